//! The file `member/index-checkpoint`: an [`mvcc::Checkpoint`], followed by its SHA-256.
//!
//! The file is only a cache. It is used only if the database's meta page names its hash, which commits of other
//! programs do not pass on; see [`storage::CheckpointId`]. A new checkpoint takes effect in three steps, and a start
//! after any of them finds either the old one or the new one:
//!
//! 1. it is written to `index-checkpoint.new` and synced;
//! 2. a commit that includes its revision names it;
//! 3. it is renamed.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use mvcc::{Checkpoint, IndexSnapshot};
use sha2::{Digest as _, Sha256};
use state_machine::Leases;
use storage::disk::{Disk, OpenMode, parent_dir};
use storage::{CheckpointId, StorageError, Store};

/// The file is synced after this many bytes, so that a sync of the log never waits for all of it.
const SYNC_BYTES: u64 = 8 << 20;
const ID_BYTES: u64 = size_of::<CheckpointId>() as u64;

/// Why a start reads the whole database although there is a checkpoint.
#[derive(Debug, thiserror::Error)]
pub enum UnusableCheckpoint {
    /// The meta page names no checkpoint.
    #[error("another program has written the database, or a snapshot has replaced it")]
    NotNamed,
    /// No file ends with the hash in the meta page.
    #[error("it is missing, truncated, or belongs to another database")]
    NotFound,
    /// The content does not match the hash.
    #[error("it is damaged")]
    Damaged,
    /// See [`Checkpoint::decode`].
    #[error("its format is unknown")]
    UnknownFormat,
    /// See [`Checkpoint::fits`].
    #[error("it is older than the last compaction")]
    Stale,
    /// The disk has failed.
    #[error(transparent)]
    Unreadable(#[from] StorageError),
}

/// The checkpoint of a data directory.
#[derive(Clone)]
pub struct CheckpointFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    new_path: PathBuf,
}

impl CheckpointFile {
    /// The checkpoint in the data directory `data`.
    #[must_use]
    pub fn in_dir(disk: &Arc<dyn Disk>, data: &Path) -> CheckpointFile {
        CheckpointFile {
            disk: disk.clone(),
            path: data.join("member/index-checkpoint"),
            new_path: data.join("member/index-checkpoint.new"),
        }
    }

    /// Step 1. Returns the id of the checkpoint and its size.
    ///
    /// # Errors
    /// If the disk fails or is full. The previous checkpoint stays valid.
    pub fn write(&self, index: &IndexSnapshot, leases: &Leases) -> Result<(CheckpointId, u64), StorageError> {
        self.remove(&self.new_path);
        self.write_new(index, leases)
            .map_err(StorageError::io("write", &self.new_path))
            .inspect_err(|_| self.remove(&self.new_path))
    }

    fn write_new(&self, index: &IndexSnapshot, leases: &Leases) -> std::io::Result<(CheckpointId, u64)> {
        let file = self.disk.open(&self.new_path, OpenMode::Create)?;
        let attached = leases
            .iter()
            .flat_map(|(id, lease)| lease.keys().map(move |key| (&key[..], id)));

        let (mut hash, mut size, mut synced) = (Sha256::new(), 0, 0);
        index.encode(attached, |piece| {
            hash.update(piece);
            file.write_at(piece, size)?;
            size += piece.len() as u64;

            if size - synced < SYNC_BYTES {
                return Ok(());
            }
            synced = size;
            file.sync()
        })?;

        // The file and its name must be durable before a commit names the checkpoint.
        let id: CheckpointId = hash.finalize().into();
        file.write_at(&id, size)?;
        file.sync()?;
        self.disk.sync_dir(parent_dir(&self.path))?;
        Ok((id, size + ID_BYTES))
    }

    /// Step 3.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn activate(&self) -> Result<(), StorageError> {
        self.disk
            .rename(&self.new_path, &self.path)
            .map_err(StorageError::io("rename", &self.new_path))
    }

    /// Removes the checkpoint, so that the next start reads and checks the whole database.
    pub fn discard(&self) {
        self.remove(&self.path);
        self.remove(&self.new_path);
    }

    fn remove(&self, path: &Path) {
        // The file usually does not exist. If it cannot be removed, writing the next checkpoint reports that.
        let _ = self.disk.remove(path);
    }

    /// Loads the checkpoint of a store that was just opened. `None` if neither the store nor the directory has one.
    ///
    /// # Errors
    /// If there is a checkpoint that cannot be used.
    pub(crate) fn load(&self, store: &Store) -> Result<Option<Checkpoint>, UnusableCheckpoint> {
        let Some(id) = store.checkpoint() else {
            let exists = self.disk.exists(&self.path).is_ok_and(|exists| exists);
            return if exists {
                Err(UnusableCheckpoint::NotNamed)
            } else {
                Ok(None)
            };
        };

        // After a crash between steps 2 and 3, the named checkpoint is still in the new file.
        let bytes = match self.read(&self.new_path, id) {
            Ok(Some(bytes)) => self.activate().map(|()| bytes)?,
            _ => self.read(&self.path, id)?.ok_or(UnusableCheckpoint::NotFound)?,
        };
        self.remove(&self.new_path);

        if Sha256::digest(&bytes)[..] != id {
            return Err(UnusableCheckpoint::Damaged);
        }
        let checkpoint = Checkpoint::decode(&bytes).ok_or(UnusableCheckpoint::UnknownFormat)?;

        // If the database cannot be read, the scan that follows reports it.
        match checkpoint.fits(store.committed()) {
            Ok(true) => Ok(Some(checkpoint)),
            Ok(false) | Err(_) => Err(UnusableCheckpoint::Stale),
        }
    }

    /// The content of the file at `path` without its last bytes, if those are `id`.
    fn read(&self, path: &Path, id: CheckpointId) -> Result<Option<Vec<u8>>, StorageError> {
        let read = || -> std::io::Result<_> {
            if !self.disk.exists(path)? {
                return Ok(None);
            }

            // The last bytes identify the file, so another checkpoint is rejected without reading all of it.
            let file = self.disk.open(path, OpenMode::Read)?;
            let Some(size) = file.size()?.checked_sub(ID_BYTES) else {
                return Ok(None);
            };
            let mut last = CheckpointId::default();
            file.read_at(&mut last, size)?;
            if last != id {
                return Ok(None);
            }

            let mut bytes = vec![0; size as usize];
            file.read_at(&mut bytes, 0)?;
            Ok(Some(bytes))
        };
        read().map_err(StorageError::io("read", path))
    }
}
