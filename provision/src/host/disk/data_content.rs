//! Says whether a host has a member's data. `status`, `deploy` and `recover` all ask here.
//!
//! A reinstalled host has not mounted its data disk yet. The disk is then mounted read-only, in a mount namespace that ends
//! with the call.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::sched::{CloneFlags, unshare};
use provision_base::subprocess::Subprocess;

use super::data_disk::{by_label, is_data_disk_unmounted};
use crate::config::{DataDisk, Spec};
use crate::desired::render::data_mount;
use crate::host::records::state_file;
use crate::host::{HostError, file_error, parent_dir};
use crate::paths;

const LOCK_FILE: &str = "/run/provision/data-disk.lock";
/// Any directory that exists will do, because no other process sees the mount.
const MOUNT_POINT: &str = "/tmp";

/// Also true if that is unknown. An empty file system has no data.
pub(crate) fn has_data(spec: &Spec) -> bool {
    read_data_dir(spec, has_member).unwrap_or(true)
}

fn has_member(dir: &Path) -> bool {
    state_file::may_exist(&dir.join("member"))
}

/// Calls `read` with the data directory, or with the data disk if that is not mounted yet.
///
/// # Errors
/// When that disk cannot be mounted.
pub(crate) fn read_data_dir<T: Send>(spec: &Spec, read: impl FnOnce(&Path) -> T + Send) -> Result<T, HostError> {
    let dir = spec.data_dir.as_path();
    match &spec.data_disk {
        Some(disk) if is_data_disk_unmounted(spec) && !has_member(dir) => read_unmounted(spec, disk, read),
        _ => Ok(read(dir)),
    }
}

fn read_unmounted<T: Send>(spec: &Spec, disk: &DataDisk, read: impl FnOnce(&Path) -> T + Send) -> Result<T, HostError> {
    let device = by_label(disk);
    let _lock = lock_mounting()?;

    // A read-only mount would make that of systemd fail, which may come at any time once the host has the unit.
    let (unit, _) = data_mount(spec, disk).map_err(|error| HostError::Other(error.into()))?;
    if Path::new(paths::UNIT_DIR).join(&unit).exists() {
        let why = std::io::Error::other(format!("it is not mounted; see: systemctl status {unit}"));
        return Err(file_error("read", device.display())(why));
    }

    let in_own_namespace = || {
        unshare(CloneFlags::CLONE_NEWNS).map_err(|error| file_error("mount", device.display())(error.into()))?;
        let mount = || Subprocess::new("mount").arg("--no-mtab");
        mount().args(["--make-rprivate", "/"]).run()?;
        mount().args(["-o", "ro"]).arg(&device).arg(MOUNT_POINT).run()?;
        let content = read(Path::new(MOUNT_POINT));
        Subprocess::new("umount").args(["--no-mtab", MOUNT_POINT]).run()?;
        Ok(content)
    };
    std::thread::scope(|scope| scope.spawn(in_own_namespace).join().expect("the thread does not panic"))
}

/// Keeps other processes from mounting the disk read-only, until the result is dropped.
pub(super) fn lock_mounting() -> Result<File, HostError> {
    let lock = || {
        std::fs::create_dir_all(parent_dir(Path::new(LOCK_FILE)))?;
        let file = File::options().create(true).append(true).mode(0o600).open(LOCK_FILE)?;
        file.lock().map(|()| file)
    };
    lock().map_err(file_error("lock", LOCK_FILE))
}
