//! Makes the seed disk of a cluster's host.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use provision_base::seed_disk;

use crate::host::{HostError, file_error};

/// The content of the disk of host `name`. Works in the directory `scratch`, which it creates and removes.
pub(super) fn make_disk(scratch: &Path, name: &str, user_data: &str) -> Result<Vec<u8>, HostError> {
    // An interrupted run may have left the directory. If it cannot be removed, creating it fails.
    let _ = std::fs::remove_dir_all(scratch);
    let created = DirBuilder::new().mode(0o700).create(scratch);
    created.map_err(file_error("create", scratch.display()))?;
    let disk = format_and_fill(scratch, name, user_data);
    std::fs::remove_dir_all(scratch).map_err(file_error("remove", scratch.display()))?;
    disk
}

fn format_and_fill(dir: &Path, name: &str, user_data: &str) -> Result<Vec<u8>, HostError> {
    let meta_data = format!("instance-id: \"{name}\"\nlocal-hostname: \"{name}\"\n");
    for (file, text) in [("user-data", user_data), ("meta-data", &meta_data)] {
        let path = dir.join(file);
        std::fs::write(&path, text).map_err(file_error("write", path.display()))?;
    }
    seed_disk::make(dir)?;
    let disk = dir.join(seed_disk::FILE_NAME);
    std::fs::read(&disk).map_err(file_error("read", disk.display()))
}
