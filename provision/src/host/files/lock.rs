//! A file lock that allows one command at a time. The kernel releases it when the process ends.

use std::fs::{File, OpenOptions, TryLockError};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use nix::sys::stat::{major, minor};

use crate::command::{CommandError, ErrorKind, Hint};
use crate::host::{HostError, Ownership, file_error};

/// The mode of the lock file. Anyone who may write to the file can take the lock.
const LOCK_MODE: u32 = 0o640;

/// A held lock; released when dropped.
#[derive(Debug)]
pub(crate) struct FileLock {
    _file: File,
}

/// Takes the lock at `path`; `None` if another process holds it.
///
/// # Errors
/// When the file cannot be opened or locked for another reason.
pub(crate) fn try_lock(path: &Path) -> Result<Option<FileLock>, HostError> {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(LOCK_MODE)
        .open(path)
        .map_err(file_error("open the lock", path.display()))?;
    if let Some((user, group)) = Ownership::from_parent_dir(path, LOCK_MODE)?.ids {
        std::os::unix::fs::fchown(&file, Some(user), Some(group))
            .map_err(file_error("set the owner of the lock", path.display()))?;
    }
    try_lock_file(file, path)
}

/// Takes a lock on a directory itself; `None` if another process holds it.
///
/// # Errors
/// When the directory cannot be opened or locked for another reason.
pub(crate) fn try_lock_dir(path: &Path) -> Result<Option<FileLock>, HostError> {
    let dir = File::open(path).map_err(file_error("open", path.display()))?;
    try_lock_file(dir, path)
}

/// Whether a process holds the lock at `path`. Taking the lock to find out could make another command fail.
pub(crate) fn is_held(path: &Path) -> bool {
    let (Ok(file), Ok(locks)) = (path.metadata(), std::fs::read_to_string("/proc/locks")) else {
        return false;
    };
    let id = format!("{:02x}:{:02x}:{}", major(file.dev()), minor(file.dev()), file.ino());
    locks.split_whitespace().any(|field| field == id)
}

/// The error of a command that cannot get the lock at `path`.
pub(crate) fn held_by_another_command(path: &Path) -> CommandError {
    let cause = format!(
        "another provision command is changing this host (lock: {})",
        path.display()
    );
    CommandError::new(ErrorKind::Locked, cause).hint(Hint::text("wait until it has finished"))
}

fn try_lock_file(file: File, path: &Path) -> Result<Option<FileLock>, HostError> {
    match file.try_lock() {
        Ok(()) => Ok(Some(FileLock { _file: file })),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(file_error("take the lock", path.display())(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_exclusive_and_released_on_drop() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("lock");
        let first = try_lock(&path).expect("lock");
        assert!(first.is_some());
        assert!(try_lock(&path).expect("lock").is_none());
        assert!(is_held(&path));
        drop(first);
        assert!(!is_held(&path));
        assert!(try_lock(&path).expect("lock").is_some());
        let first = try_lock_dir(dir.path()).expect("lock");
        assert!(first.is_some());
        assert!(try_lock_dir(dir.path()).expect("lock").is_none());
    }
}
