//! Reads entries from the log on disk for followers that catch up, and for comparisons of two logs.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use consensus::{Entry, LogRead, NodeId, Term};
use storage::StorageError;
use storage::disk::Disk;
use storage::wal::{SnapshotPoint, TailError, WalTailer};

/// Executes each [`LogRead`]. It blocks on the disk.
pub struct LogReader {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Where each follower's last read has ended. A new tailer must scan its segment from the beginning.
    tailers: BTreeMap<NodeId, WalTailer>,
}

impl LogReader {
    /// A reader of the log in the directory `dir`.
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>, dir: PathBuf) -> LogReader {
        LogReader {
            disk,
            dir,
            tailers: BTreeMap::new(),
        }
    }

    /// Returns the first of the requested entries.
    ///
    /// # Errors
    /// If their segment was removed, or cannot be read.
    pub fn read(&mut self, read: LogRead) -> Result<Vec<Entry>, TailError> {
        let after = SnapshotPoint {
            index: read.after,
            term: Term(0),
        };
        // The member may have got this entry in a snapshot, so its absence is no damage.
        if read.is_for_checksum {
            return WalTailer::open(self.disk.clone(), &self.dir, after)?.read(read.committed, read.bytes_max);
        }

        let mut tailer = match self.tailers.remove(&read.to) {
            Some(tailer) if tailer.last().index == read.after => tailer,
            _ => WalTailer::open(self.disk.clone(), &self.dir, after)?,
        };
        let entries = tailer.read(read.committed, read.bytes_max)?;

        // The tailer takes a bad record in the newest segment for a write in progress, but this entry was synced.
        let lacks_synced_entry = entries.is_empty() && read.after < read.committed;
        if lacks_synced_entry {
            let what = format!("the log cannot be read after entry {}", read.after);
            return Err(StorageError::damaged(&self.dir, what).into());
        }

        self.tailers.insert(read.to, tailer);
        Ok(entries)
    }

    /// Closes the files, which may have been removed meanwhile.
    pub fn close(&mut self) {
        self.tailers.clear();
    }
}
