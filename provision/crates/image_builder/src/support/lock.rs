use std::fs::{File, TryLockError};
use std::path::Path;

use provision_base::progress::Step;

use crate::support::error::{ImageError, file_error};
use crate::support::sudo::{chown_to_caller, create_dir_for_caller};

/// An exclusive lock on a directory, released on drop or when the process exits.
pub(crate) struct DirLock {
    _file: File,
}

impl DirLock {
    /// Creates the directory and locks it. Fails if another run holds the lock.
    pub(crate) fn acquire(dir: &Path) -> Result<Self, ImageError> {
        create_dir_for_caller(dir)?;
        let path = dir.join("lock");
        let lock = open(&path)?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { _file: lock }),
            Err(TryLockError::WouldBlock) => Err(ImageError::Busy { path }),
            Err(TryLockError::Error(error)) => Err(file_error("lock", &path)(error)),
        }
    }

    /// Creates the directory and locks it for `phase`. Waits while another run holds that lock, which is separate from
    /// the one of [`DirLock::acquire`].
    pub(crate) fn wait(dir: &Path, phase: &'static str) -> Result<Self, ImageError> {
        create_dir_for_caller(dir)?;
        let path = dir.join(format!("{phase}.lock"));
        let lock = open(&path)?;
        if lock.try_lock().is_err() {
            let what = format!("Waiting for another run that uses {}", dir.display());
            Step::run(phase, what, || lock.lock()).map_err(file_error("lock", &path))?;
        }
        Ok(Self { _file: lock })
    }
}

/// Opens a lock file. An existing one keeps its owner.
fn open(path: &Path) -> Result<File, ImageError> {
    let is_new = !path.exists();
    let file = File::create(path).map_err(file_error("create", path))?;
    if is_new {
        chown_to_caller(path)?;
    }
    Ok(file)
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

    #[test]
    fn second_run_waits_until_the_first_ends() {
        let dir = tempfile::tempdir().expect("a directory can be made");
        // A bake holds this lock if its output directory is also the cache.
        let _bake = DirLock::acquire(dir.path()).expect("it is free");
        let first = DirLock::wait(dir.path(), "base").expect("it is free");
        std::thread::scope(|scope| {
            let second = scope.spawn(|| DirLock::wait(dir.path(), "base"));
            std::thread::sleep(std::time::Duration::from_millis(20));
            assert!(!second.is_finished());
            drop(first);
            second.join().expect("no panic").expect("it is free again");
        });
    }
}
