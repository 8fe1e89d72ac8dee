//! The local disks of a cloud instance, for `node.use_local_disk`. An instance that has stopped gets other ones, with
//! other serial numbers, so the disk to format is searched each time.

use std::path::{Path, PathBuf};

use super::data_disk::{Content, content_of};
use super::device::instance_disks;
use crate::config::{self, DataDisk, Spec};
use crate::host::HostError;
use crate::paths;

const LABEL: &str = "holdfast-data";

/// The file with the choice of the first boot. Its name sorts first, so that every other file overrides it.
pub(crate) fn layer_path() -> String {
    format!("{}/00-local-disk.toml", paths::IMAGE_LAYERS)
}

pub(crate) fn layer_text(device: &Path) -> String {
    let device = toml::Value::from(device.display().to_string());
    format!(
        "# Written at the first boot, because of node.use_local_disk.\n\
         [node]\ndata_disk = \"{LABEL}\"\nformat_blank = {device}\n"
    )
}

/// Whether any local disk may become the data disk. That never holds for a data disk that the operator has named: it may
/// be a network disk that is only detached.
pub(super) fn is_allowed(spec: &Spec) -> bool {
    spec.uses_local_disk
        && std::fs::read_to_string(layer_path()).is_ok_and(|layer| is_choice_of(&layer, spec.data_disk.as_ref()))
}

fn is_choice_of(layer: &str, disk: Option<&DataDisk>) -> bool {
    disk.is_some() && config::parse(layer, None).is_ok_and(|chosen| chosen.data_disk.as_ref() == disk)
}

pub(crate) struct Search {
    pub(crate) blank: Option<PathBuf>,
    /// Why each of the other disks may not be formatted.
    pub(crate) skipped: Vec<String>,
}

/// Finds a local disk that has no signature, and is not in use. It need not have zeros, because an encrypted disk reads as
/// random bytes while it is new. One that has zeros is preferred.
pub(crate) fn search() -> Result<Search, HostError> {
    let (mut zeroed, mut unrecognized, mut skipped) = (None, None, Vec::new());
    for name in instance_disks(Path::new("/sys")) {
        let device = stable_path(&Path::new("/dev").join(&name));
        let holders = std::fs::read_dir(format!("/sys/block/{name}/holders"));
        if holders.is_ok_and(|mut holders| holders.next().is_some()) {
            skipped.push(format!("{} is in use", device.display()));
            continue;
        }

        match content_of(&device)? {
            // udev has not made its link yet. Another disk with that label would take its place at some boots.
            Content::Signature(tags) if tags.contains(&format!(" LABEL=\"{LABEL}\"")) => {
                skipped.push(format!("{} already has the label {LABEL}", device.display()));
                return Ok(Search { blank: None, skipped });
            }
            Content::Signature(_) => skipped.push(format!("{} has a signature", device.display())),
            Content::Unrecognized => unrecognized = unrecognized.or(Some(device)),
            Content::Zeros => zeroed = zeroed.or(Some(device)),
        }
    }
    Ok(Search {
        blank: zeroed.or(unrecognized),
        skipped,
    })
}

/// A path for `device` that does not depend on the order in which disks are found.
fn stable_path(device: &Path) -> PathBuf {
    let links = std::fs::read_dir("/dev/disk/by-id")
        .into_iter()
        .flatten()
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|link| link.canonicalize().is_ok_and(|found| found == device));
    // The configuration does not allow udev's escapes.
    links
        .filter(|link| !link.to_string_lossy().contains('\\'))
        .min()
        .unwrap_or_else(|| device.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_that_the_operator_has_named_is_not_the_choice_of_the_first_boot() {
        let layer = layer_text(Path::new("/dev/disk/by-id/nvme-local"));
        let check = |settings: &str| {
            let spec = config::parse(settings, None).expect("valid");
            is_choice_of(&layer, spec.data_disk.as_ref())
        };
        assert!(check(&layer));
        assert!(!check(&layer.replace("nvme-local", "nvme-network")));
        assert!(!check(&layer.replace(LABEL, "network")));
        assert!(!check(""));
    }
}
