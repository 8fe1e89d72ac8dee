//! `/var/lib/etcd`, if the member's data is below it.
//!
//! Each installation of Debian's `etcd-server` sets the mode of that directory to 0700, and leaves its owner alone. So
//! the member keeps its access only as the owner.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::servers::DATABASE;
use crate::config::Spec;
use crate::host::{Host, HostError, RealHost, file_error};

const DIR: &str = "/var/lib/etcd";

/// Whether [`claim`] has something to do.
pub(crate) fn is_unclaimed(spec: &Spec) -> Result<bool, HostError> {
    Ok(new_owner(spec)?.is_some())
}

pub(crate) fn claim(spec: &Spec) -> Result<(), HostError> {
    new_owner(spec)?.map_or(Ok(()), set_owner)
}

/// Gives the directory to the user that etcd runs as, if the service's account has it.
pub(crate) fn give_back(etcd_user: u32, service_user: Option<u32>) -> Result<(), HostError> {
    match owner()? {
        Some(owner) if Some(owner) == service_user => set_owner(etcd_user),
        _ => Ok(()),
    }
}

/// The service's account, if it needs the directory and does not have it yet.
fn new_owner(spec: &Spec) -> Result<Option<u32>, HostError> {
    let dirs = Vec::from_iter(
        std::iter::once(&spec.data_dir)
            .chain(&spec.wal_dir)
            .map(|dir| dir.as_path()),
    );
    if !dirs.iter().any(|dir| dir.starts_with(DIR)) {
        return Ok(None);
    }
    let (Some(owner), Some(service)) = (owner()?, RealHost::open(None)?.service_ids()?) else {
        return Ok(None);
    };
    if owner == service.user {
        return Ok(None);
    }

    // Another etcd with its data in the directory would lose its access instead.
    for entry in std::fs::read_dir(DIR).map_err(file_error("read", DIR))? {
        let path = entry.map_err(file_error("read", DIR))?.path();
        if !dirs.contains(&path.as_path()) && path.join(DATABASE).exists() {
            return Ok(None);
        }
    }
    Ok(Some(service.user))
}

fn owner() -> Result<Option<u32>, HostError> {
    match std::fs::metadata(DIR) {
        Ok(metadata) => Ok(Some(metadata.uid())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(file_error("access", DIR)(error)),
    }
}

fn set_owner(user: u32) -> Result<(), HostError> {
    std::os::unix::fs::chown(Path::new(DIR), Some(user), None).map_err(file_error("set the owner of", DIR))
}
