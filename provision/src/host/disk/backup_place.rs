//! Whether the backups outlive the data's disk, and whether the log is therefore archived.
//!
//! The settings alone cannot say that: the disk of an image appears at its first boot, and an operator can mount another
//! one at any time. So the archiver's service is installed unless the settings turn it off, and waits while
//! [`is_archived`] is false.

use std::path::Path;

use super::device::inspect_storage;
use super::measure::is_same_file_system;
use crate::config::Spec;
use crate::host::{HostError, file_error, is_data_disk_unmounted};

/// Whether this host's log is archived, if `dir` is its backup directory.
pub(crate) fn is_archived(spec: &Spec, dir: &Path) -> bool {
    let archive = &spec.backup.archive;
    if !archive.is_default || !archive.enabled || spec.backup.remote.is_some() {
        return archive.enabled;
    }

    // A file system that cannot be examined may have just failed. The archive must then be kept and used.
    !matches!(is_on_data_file_system(spec, dir), Ok(true))
}

/// Whether the loss of the data's disk would take `dir` along. Two partitions or volumes may be on one disk.
pub(crate) fn is_on_data_disk(spec: &Spec, dir: &Path) -> Result<bool, HostError> {
    if is_on_data_file_system(spec, dir)? {
        return Ok(true);
    }
    let disks = |path: &Path| {
        let storage = inspect_storage(path, Path::new("/sys"), Path::new("/dev"));
        storage.map_err(file_error("examine", path.display()))
    };
    let (data, other) = (disks(spec.data_dir.as_path())?.leaves, disks(dir)?.leaves);
    Ok(data.iter().any(|disk| other.iter().any(|its| its.name == disk.name)))
}

fn is_on_data_file_system(spec: &Spec, dir: &Path) -> Result<bool, HostError> {
    Ok(!is_data_disk_unmounted(spec) && is_same_file_system(spec.data_dir.as_path(), dir)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUCKET: &str = "backup.remote = { kind = 's3', endpoint = 'https://s3.example.net', bucket = 'backups', \
                          region = 'us-east-1', credentials = 'credential:s3', encrypt_to = [] }";

    #[test]
    fn log_is_archived_by_default_where_the_backups_outlive_the_data() {
        let (same, other) = (Path::new("/var/lib/not-created/backups"), Path::new("/proc/backups"));
        for (settings, on_same, on_other) in [
            ("", false, true),
            ("backup.archive.keep = '1d'", false, true),
            (BUCKET, true, true),
            ("backup.archive.enabled = true", true, true),
            ("backup.archive.enabled = false", false, false),
            ("backup.enabled = false", false, false),
            (&format!("{BUCKET}\nbackup.enabled = false"), false, false),
            ("backup.enabled = false\nbackup.archive.enabled = true", true, true),
        ] {
            let text = format!("node.data_dir = '/var/lib/not-created/data'\n{settings}");
            let spec = crate::config::parse(&text, None).expect("valid");
            let found = (is_archived(&spec, same), is_archived(&spec, other));
            assert_eq!(found, (on_same, on_other), "{settings}");
        }
    }
}
