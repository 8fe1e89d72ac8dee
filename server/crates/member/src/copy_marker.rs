//! The file `member/unconfirmed`. It exists from the installation of a leader's snapshot until all voters have
//! confirmed the data. Without it, a damaged leader and its copy would outvote the only healthy member.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use storage::StorageError;
use storage::disk::{Disk, OpenMode, parent_dir};

/// The marker of a data directory.
pub struct CopyMarker {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// The log index of the snapshot, or 0 if it was installed before the start.
    snapshot: Mutex<Option<u64>>,
}

impl CopyMarker {
    /// The marker in the data directory `data`.
    #[must_use]
    pub fn in_dir(disk: Arc<dyn Disk>, data: &Path) -> CopyMarker {
        let path = data.join("member/unconfirmed");
        let may_exist = disk.exists(&path).unwrap_or(true);
        CopyMarker {
            disk,
            path,
            snapshot: Mutex::new(may_exist.then_some(0)),
        }
    }

    /// Whether the data is an unconfirmed copy.
    pub fn exists(&self) -> bool {
        self.lock().is_some()
    }

    /// Creates the marker durably, before the snapshot at `index` is installed.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn write(&self, index: u64) -> Result<(), StorageError> {
        if self.lock().replace(index).is_some() {
            return Ok(());
        }
        self.disk
            .open(&self.path, OpenMode::Create)
            .and_then(|_| self.disk.sync_dir(parent_dir(&self.path)))
            .map_err(StorageError::io("write", &self.path))
    }

    /// Removes the marker after a comparison that began at the index `applied`, unless a snapshot has followed.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn remove(&self, applied: u64) -> Result<(), StorageError> {
        let mut snapshot = self.lock();
        if snapshot.is_some_and(|index| index <= applied) {
            self.disk
                .remove(&self.path)
                .map_err(StorageError::io("remove", &self.path))?;
            *snapshot = None;
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Option<u64>> {
        self.snapshot.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
