//! The file `member/unconfirmed`. It exists from the installation of a leader's snapshot until a comparison has
//! confirmed the data. Without it, a damaged leader and its copy would outvote the only healthy member.
//!
//! It has the ID of the sender as 16 hexadecimal digits. Any other content, such as the empty file of earlier releases,
//! stands for an unknown sender.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use consensus::Index;
use state_machine::MemberId;
use storage::StorageError;
use storage::disk::{Disk, OpenMode, parent_dir};

const UNKNOWN_SENDER: MemberId = MemberId(0);

/// The marker of a data directory.
pub struct CopyMarker {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    snapshot: Mutex<Option<Snapshot>>,
}

#[derive(Clone, Copy)]
struct Snapshot {
    /// 0 if it was installed before the start.
    index: Index,
    sender: MemberId,
}

impl CopyMarker {
    /// The marker in the data directory `data`.
    #[must_use]
    pub fn in_dir(disk: Arc<dyn Disk>, data: &Path) -> CopyMarker {
        let path = data.join("member/unconfirmed");

        // If the disk cannot tell whether the marker exists, the safe assumption is that the data is a copy.
        let is_copy = disk.exists(&path).unwrap_or(true);
        let snapshot = is_copy.then(|| Snapshot {
            index: Index(0),
            sender: read_sender(&*disk, &path).unwrap_or(UNKNOWN_SENDER),
        });

        CopyMarker {
            disk,
            path,
            snapshot: Mutex::new(snapshot),
        }
    }

    /// The member of which the data is an unconfirmed copy; 0 if that member is unknown.
    pub fn sender(&self) -> Option<u64> {
        self.lock().map(|snapshot| snapshot.sender.0)
    }

    /// Writes the marker durably, before the snapshot at `index` is installed.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn write(&self, index: u64, sender: u64) -> Result<(), StorageError> {
        let snapshot = Snapshot {
            index: Index(index),
            sender: MemberId(sender),
        };
        let mode = match self.lock().replace(snapshot) {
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
        let was_compared = snapshot.is_some_and(|installed| installed.index <= Index(applied));
        if was_compared {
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

fn read_sender(disk: &dyn Disk, path: &Path) -> Option<MemberId> {
    let mut digits = [0; 16];
    disk.open(path, OpenMode::Read).ok()?.read_at(&mut digits, 0).ok()?;
    let text = std::str::from_utf8(&digits).ok()?;
    u64::from_str_radix(text, 16).ok().map(MemberId)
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
