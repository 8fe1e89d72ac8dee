//! The file `member/unconfirmed`. It exists from the installation of a leader's snapshot until a comparison has
//! confirmed the data. Without it, a damaged leader and its copy would outvote the only healthy member.
//!
//! It has the ID of the sender as 16 hexadecimal digits. Any other content, such as the empty file of earlier releases,
//! stands for an unknown sender.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use storage::StorageError;
use storage::disk::{Disk, OpenMode, parent_dir};

/// The marker of a data directory.
pub struct CopyMarker {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    snapshot: Mutex<Option<Snapshot>>,
}

#[derive(Clone, Copy)]
struct Snapshot {
    /// 0 if it was installed before the start.
    index: u64,
    sender: u64,
}

impl CopyMarker {
    /// The marker in the data directory `data`.
    #[must_use]
    pub fn in_dir(disk: Arc<dyn Disk>, data: &Path) -> CopyMarker {
        let path = data.join("member/unconfirmed");
        let snapshot = disk.exists(&path).unwrap_or(true).then(|| Snapshot {
            index: 0,
            sender: read_sender(&*disk, &path).unwrap_or(0),
        });
        CopyMarker {
            disk,
            path,
            snapshot: Mutex::new(snapshot),
        }
    }

    /// The member of which the data is an unconfirmed copy; 0 if that member is unknown.
    pub fn sender(&self) -> Option<u64> {
        self.lock().map(|it| it.sender)
    }

    /// Writes the marker durably, before the snapshot at `index` is installed.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn write(&self, index: u64, sender: u64) -> Result<(), StorageError> {
        let mode = match self.lock().replace(Snapshot { index, sender }) {
            Some(_) => OpenMode::Write,
            None => OpenMode::Create,
        };
        let write = || {
            let file = self.disk.open(&self.path, mode)?;
            file.write_at(format!("{sender:016x}\n").as_bytes(), 0)?;
            file.sync()?;
            self.disk.sync_dir(parent_dir(&self.path))
        };
        write().map_err(StorageError::io("write", &self.path))
    }

    /// Removes the marker after a comparison that began at the index `applied`, unless a snapshot has followed.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn remove(&self, applied: u64) -> Result<(), StorageError> {
        let mut snapshot = self.lock();
        if snapshot.is_some_and(|it| it.index <= applied) {
            self.disk
                .remove(&self.path)
                .map_err(StorageError::io("remove", &self.path))?;
            *snapshot = None;
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Option<Snapshot>> {
        self.snapshot.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn read_sender(disk: &dyn Disk, path: &Path) -> Option<u64> {
    let mut digits = [0; 16];
    disk.open(path, OpenMode::Read).ok()?.read_at(&mut digits, 0).ok()?;
    u64::from_str_radix(std::str::from_utf8(&digits).ok()?, 16).ok()
}

#[cfg(test)]
mod tests {
    use storage::disk::simulated::SimulatedDisk;

    use super::*;

    #[test]
    fn marker_keeps_the_last_sender_and_an_empty_one_has_none() {
        let disk = Arc::new(SimulatedDisk::new());
        disk.create_dir(Path::new("/member")).unwrap();
        let open = || CopyMarker::in_dir(disk.clone(), Path::new("/"));
        assert_eq!(open().sender(), None);
        disk.open(Path::new("/member/unconfirmed"), OpenMode::Create).unwrap();
        let marker = open();
        assert_eq!(marker.sender(), Some(0));
        marker.write(5, u64::MAX).unwrap();
        marker.write(9, 7).unwrap();
        marker.remove(8).unwrap();
        assert_eq!(open().sender(), Some(7));
        marker.remove(9).unwrap();
        assert_eq!(open().sender(), None);
    }
}
