//! `[node]`: the member's name, its directories and its data disk.

use super::load::Validator;
use super::raw::RawNode;
use super::service_dir::check_service_dir;
use super::spanned::Spanned;
use super::{AbsolutePath, DiskLabel, MemberName};
use crate::paths;

/// The disk that is mounted on the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DataDisk {
    pub(crate) label: DiskLabel,
    /// The device to format if it is blank and no disk has the label.
    pub(crate) format_blank: Option<AbsolutePath>,
}

/// The member's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NodeName {
    /// The member uses the name that the host has when the server starts, so that one image works for many hosts.
    HostName,
    /// The configured name.
    Fixed(MemberName),
}

pub(super) fn check_dirs(node: &RawNode, validator: &mut Validator<'_>) -> (AbsolutePath, Option<AbsolutePath>) {
    let data_dir = check_service_dir("node.data_dir", node.data_dir.as_ref(), validator)
        .unwrap_or_else(|| AbsolutePath::from_static(paths::DATA_DIR));
    let wal_dir = check_service_dir("node.wal_dir", node.wal_dir.as_ref(), validator);
    if let Some(wal) = &wal_dir
        && (wal.is_within(data_dir.as_str()) || data_dir.is_within(wal.as_str()))
    {
        let message = format!(
            "node.wal_dir {wal} and node.data_dir {data_dir} must not contain each other; omit wal_dir to keep the log in the data directory"
        );
        validator.reject(node.wal_dir.as_ref().map(Spanned::span), message);
    }
    (data_dir, wal_dir)
}

pub(super) fn check_data_disk(node: &RawNode, validator: &mut Validator<'_>) -> Option<DataDisk> {
    if let Some(device) = &node.format_blank {
        let message = match (device.get_ref().is_within("/dev"), &node.data_disk) {
            (true, Some(_)) => None,
            (false, _) => Some("node.format_blank must be a device, such as \"/dev/disk/by-id/virtio-data\""),
            (true, None) => Some("node.format_blank needs node.data_disk, the label for the new file system"),
        };
        if let Some(message) = message {
            validator.reject(Some(device.span()), message.to_owned());
        }
    }
    Some(DataDisk {
        label: node.data_disk.clone()?,
        format_blank: node.format_blank.as_ref().map(|device| device.get_ref().clone()),
    })
}
