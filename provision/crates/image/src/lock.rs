use std::fs::{File, TryLockError};
use std::path::Path;

use super::error::{ImageError, file_error};

/// An exclusive lock on a directory, released on drop or when the process exits.
pub(super) struct DirLock {
    _file: File,
}

impl DirLock {
    /// Creates the directory and locks it. Fails if another run holds the lock.
    pub(super) fn acquire(dir: &Path) -> Result<Self, ImageError> {
        std::fs::create_dir_all(dir).map_err(file_error("create", dir))?;
        let path = dir.join("lock");
        let lock = File::create(&path).map_err(file_error("create", &path))?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { _file: lock }),
            Err(TryLockError::WouldBlock) => Err(ImageError::Busy { path }),
            Err(TryLockError::Error(error)) => Err(file_error("lock", &path)(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_exclusive_until_dropped() {
        let dir = tempfile::tempdir().expect("a directory can be made");
        let first = DirLock::acquire(dir.path()).expect("it is free");
        assert!(matches!(DirLock::acquire(dir.path()), Err(ImageError::Busy { .. })));
        drop(first);
        DirLock::acquire(dir.path()).expect("it is free again");
    }
}
