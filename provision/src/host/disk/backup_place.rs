//! Whether the backups outlive the data's disk.

use std::path::Path;

use super::device::inspect_storage;
use super::measure::is_same_file_system;
use crate::config::Spec;
use crate::host::{HostError, file_error, is_data_disk_unmounted};

/// Whether the loss of the data's disk would take `dir` along. Two partitions or volumes may be on one disk.
pub(crate) fn is_on_data_disk(spec: &Spec, dir: &Path) -> Result<bool, HostError> {
    if !is_data_disk_unmounted(spec) && is_same_file_system(spec.data_dir.as_path(), dir)? {
        return Ok(true);
    }
    let disks = |path: &Path| {
        let storage = inspect_storage(path, Path::new("/sys"), Path::new("/dev"));
        storage.map_err(file_error("examine", path.display()))
    };
    let (data, other) = (disks(spec.data_dir.as_path())?.leaves, disks(dir)?.leaves);
    Ok(data.iter().any(|disk| other.iter().any(|its| its.name == disk.name)))
}
