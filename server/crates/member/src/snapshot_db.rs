//! A database received from a leader. It is stored as `<index as 16 hex digits>.snap.db` next to the member's own
//! database.
//!
//! The received database takes effect in three steps. Each step also describes the state after a crash:
//!
//! 1. it is received as `tmp…`, verified, synced and renamed: an orphan, removed once the member has passed its index;
//! 2. a raft snapshot with its index is saved, then marked in the log: from here on the log starts after entries that
//!    the member's own database may lack;
//! 3. it is renamed over the member's own database. If this is missing, [`crate::reopen`] does it at the next start.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use state_machine::{StateMachineError, read_position, verify_for_start};
use storage::disk::{Disk, File, LockKind, OpenMode, parent_dir};
use storage::wal::Index;
use storage::{StorageError, open_read_only};

use crate::data_dir::{DataDirError, DataDirPaths};

const SUFFIX: &str = ".snap.db";
/// File name prefix of a database that is being received.
const TEMP_PREFIX: &str = "tmp";
/// Name prefixes of the incomplete files that remain if the member, or `holdfast defrag`, stops while writing.
const TEMP_PREFIXES: [&str; 2] = [TEMP_PREFIX, DEFRAGMENTED_PREFIX];
/// File name prefix of a defragmented database until it replaces the original.
pub const DEFRAGMENTED_PREFIX: &str = "db.tmp";

/// A database is synced after every this many received bytes. A single sync of gigabytes would stall the log.
const SYNC_BYTES: u64 = 32 << 20;

/// The name of the database that was received with the snapshot at `index`.
#[must_use]
pub fn snapshot_db_name(index: Index) -> String {
    format!("{:016x}{SUFFIX}", index.0)
}

/// A database that is being received from the leader. If the transfer is incomplete, the file is removed on drop.
pub struct IncomingSnapshot {
    disk: Arc<dyn Disk>,
    file: Arc<dyn File>,
    temp_path: PathBuf,
    size: u64,
    is_finished: bool,
}

impl IncomingSnapshot {
    /// Creates a file in the database's directory. `number` must be unique within one run of the member.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn create(disk: Arc<dyn Disk>, dir: &Path, number: u64) -> Result<IncomingSnapshot, StorageError> {
        let temp_path = dir.join(format!("{TEMP_PREFIX}{number}"));
        let opened = disk.open(&temp_path, OpenMode::Create);
        Ok(IncomingSnapshot {
            file: opened.map_err(StorageError::io("create", &temp_path))?,
            disk,
            temp_path,
            size: 0,
            is_finished: false,
        })
    }

    /// Appends the next chunk.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn write(&mut self, chunk: &[u8]) -> Result<(), StorageError> {
        self.file
            .write_at(chunk, self.size)
            .map_err(StorageError::io("write", &self.temp_path))?;

        let before = self.size;
        self.size += chunk.len() as u64;
        let is_sync_due = before / SYNC_BYTES != self.size / SYNC_BYTES;
        if is_sync_due {
            self.sync()?;
        }
        Ok(())
    }

    /// Syncs the received data to disk.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn sync(&self) -> Result<(), StorageError> {
        self.file.sync().map_err(StorageError::io("sync", &self.temp_path))
    }

    /// Verifies the checksums, so that a leader's damaged database does not replace an intact one.
    ///
    /// # Errors
    /// If no member could start from the received data, or the disk fails.
    pub fn verify(&self) -> Result<(), StateMachineError> {
        let (committed, _lock) = open_read_only(&*self.disk, &self.temp_path)?;
        verify_for_start(&committed)
    }

    /// Renames the synced file to the database name for the snapshot at `index`, and returns the file's size. Consensus
    /// must not learn of the snapshot before this call.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn finish(mut self, index: Index) -> Result<u64, StorageError> {
        let path = self.temp_path.with_file_name(snapshot_db_name(index));
        self.disk
            .rename(&self.temp_path, &path)
            .map_err(StorageError::io("rename", &self.temp_path))?;
        self.is_finished = true;

        let dir = parent_dir(&path);
        self.disk.sync_dir(dir).map_err(StorageError::io("sync", dir))?;
        Ok(self.size)
    }
}

impl Drop for IncomingSnapshot {
    fn drop(&mut self) {
        if !self.is_finished {
            // If this fails, the next start removes the file.
            let _ = self.disk.remove(&self.temp_path);
        }
    }
}

fn index_of(name: &str) -> Option<Index> {
    let digits = name.strip_suffix(SUFFIX)?;
    let index = u64::from_str_radix(digits, 16).ok()?;
    (snapshot_db_name(Index(index)) == name).then_some(Index(index))
}

/// Replaces the member's database with the database received with the snapshot at `index`, if the member's database has
/// not applied the entries up to that snapshot. Returns whether it was replaced.
pub(crate) fn adopt(disk: &dyn Disk, paths: &DataDirPaths, index: Index) -> Result<bool, DataDirError> {
    let received = paths.snap.join(snapshot_db_name(index));
    let exists = |path: &Path| disk.exists(path).map_err(StorageError::io("look for", path));
    if index == Index(0) || !exists(&received)? {
        return Ok(false);
    }

    let has_reached_snapshot = exists(&paths.db)? && read_applied_index(disk, &paths.db)? >= index;
    if has_reached_snapshot {
        return Ok(false);
    }

    // The log begins after the snapshot, so it cannot supply entries that the received database lacks.
    let received_index = read_applied_index(disk, &received)?;
    if received_index < index {
        return Err(DataDirError::Unusable {
            path: received,
            what: format!(
                "it was received with the snapshot at entry {}, but holds entries up to {received_index}; \
                 remove this member from the cluster and add it again with an empty data directory",
                index.0
            ),
        });
    }

    // The lock fails if another process has the old database open.
    let _lock = if exists(&paths.db)? {
        Some(lock(disk, &paths.db)?)
    } else {
        None
    };
    disk.rename(&received, &paths.db)
        .map_err(StorageError::io("rename", &received))?;
    disk.sync_dir(&paths.snap)
        .map_err(StorageError::io("sync", &paths.snap))?;
    Ok(true)
}

/// The index of the last entry applied to the database at `path`.
fn read_applied_index(disk: &dyn Disk, path: &Path) -> Result<Index, DataDirError> {
    let (committed, _lock) = open_read_only(disk, path)?;
    let position = read_position(&committed).map_err(|source| DataDirError::Database {
        path: path.to_owned(),
        source,
    })?;
    Ok(Index(position.index))
}

fn lock(disk: &dyn Disk, path: &Path) -> Result<Arc<dyn File>, StorageError> {
    let file = disk
        .open(path, OpenMode::Write)
        .map_err(StorageError::io("open", path))?;
    if file.lock(LockKind::Exclusive).map_err(StorageError::io("lock", path))? {
        Ok(file)
    } else {
        Err(StorageError::Locked { path: path.to_owned() })
    }
}

/// Removes temporary files, and received databases whose index the member has already applied. The member must be the
/// only user of the directory. Returns the removed paths.
///
/// # Errors
/// If the disk fails.
pub fn clean_snapshot_dir(disk: &dyn Disk, dir: &Path, applied: Index) -> Result<Vec<PathBuf>, StorageError> {
    let is_unfinished = |name: &str| TEMP_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    remove(disk, dir, |name| is_stale(name, applied) || is_unfinished(name))
}

/// Removes received databases whose index the member has already applied, and returns the removed paths. Other files
/// are kept, because they may still be being received.
///
/// # Errors
/// If the disk fails.
pub fn remove_stale_snapshot_dbs(disk: &dyn Disk, dir: &Path, applied: Index) -> Result<Vec<PathBuf>, StorageError> {
    remove(disk, dir, |name| is_stale(name, applied))
}

fn is_stale(name: &str, applied: Index) -> bool {
    index_of(name).is_some_and(|index| index <= applied)
}

fn remove(disk: &dyn Disk, dir: &Path, is_old: impl Fn(&str) -> bool) -> Result<Vec<PathBuf>, StorageError> {
    let names = disk.list(dir).map_err(StorageError::io("list", dir))?;

    let mut removed = Vec::new();
    for name in names.iter().filter(|name| is_old(name)) {
        let path = dir.join(name);
        disk.remove(&path).map_err(StorageError::io("remove", &path))?;
        removed.push(path);
    }

    if !removed.is_empty() {
        disk.sync_dir(dir).map_err(StorageError::io("sync", dir))?;
    }
    Ok(removed)
}
