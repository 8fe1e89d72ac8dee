//! A database received from a leader, `<index as 16 hex digits>.snap.db`, next to the member's own.
//!
//! The steps by which it takes effect, and what a crash after each leaves:
//!
//! 1. it is received as `tmp…`, synced and renamed: an orphan, removed once the member has passed its index;
//! 2. a raft snapshot with its index is saved, then marked in the log: from here on the log starts after entries that
//!    the member's own database may lack;
//! 3. it is renamed over the member's own database. If this is missing, [`crate::reopen`] does it at the next start.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use state_machine::read_position;
use storage::disk::{Disk, File, Lock, Open, parent_dir};
use storage::wal::Index;
use storage::{Fault, read_only};

use crate::directory::{DirectoryError, Paths};

const SUFFIX: &str = ".snap.db";
/// File name prefix of a database that is being received.
const UNFINISHED_PREFIX: &str = "tmp";
/// Files that were being written when the member, or `holdfast defrag`, stopped.
const UNFINISHED_PREFIXES: [&str; 2] = [UNFINISHED_PREFIX, DEFRAGMENTED_PREFIX];
/// File name prefix of a defragmented database until it replaces the original.
pub const DEFRAGMENTED_PREFIX: &str = "db.tmp";

/// The name of the database that was received with the snapshot at `index`.
#[must_use]
pub fn received_name(index: Index) -> String {
    format!("{:016x}{SUFFIX}", index.0)
}

/// A database that is arriving. An incomplete one is removed on drop.
pub struct Receiving {
    disk: Arc<dyn Disk>,
    file: Arc<dyn File>,
    aside: PathBuf,
    size: u64,
    is_finished: bool,
}

impl Receiving {
    /// Creates a file in the database's directory. `number` must be unique within one run of the member.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn begin(disk: Arc<dyn Disk>, folder: &Path, number: u64) -> Result<Receiving, Fault> {
        let aside = folder.join(format!("{UNFINISHED_PREFIX}{number}"));
        let opened = disk.open(&aside, Open::Create);
        Ok(Receiving {
            file: opened.map_err(Fault::io("create", &aside))?,
            disk,
            aside,
            size: 0,
            is_finished: false,
        })
    }

    /// Appends the next chunk.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn write(&mut self, piece: &[u8]) -> Result<(), Fault> {
        let written = self.file.write_at(piece, self.size);
        written.map_err(Fault::io("write", &self.aside))?;
        self.size += piece.len() as u64;
        Ok(())
    }

    /// Makes it durable.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn sync(&self) -> Result<(), Fault> {
        self.file.sync().map_err(Fault::io("sync", &self.aside))
    }

    /// Renames the synced file to the name under which the snapshot at `index` finds it. Returns its size. Only then
    /// may consensus learn of the snapshot.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn finish(mut self, index: Index) -> Result<u64, Fault> {
        let path = self.aside.with_file_name(received_name(index));
        let renamed = self.disk.rename(&self.aside, &path);
        renamed.map_err(Fault::io("rename", &self.aside))?;
        self.is_finished = true;
        let folder = parent_dir(&path);
        let synced = self.disk.sync_dir(folder);
        synced.map_err(Fault::io("sync", folder))?;
        Ok(self.size)
    }
}

impl Drop for Receiving {
    fn drop(&mut self) {
        if !self.is_finished {
            // If this fails, the next start removes the file.
            let _ = self.disk.remove(&self.aside);
        }
    }
}

fn index_of(name: &str) -> Option<Index> {
    let digits = name.strip_suffix(SUFFIX)?;
    let index = u64::from_str_radix(digits, 16).ok()?;
    (received_name(Index(index)) == name).then_some(Index(index))
}

/// Replaces the member's database with the one received with the snapshot at `index`, if the member's own lacks entries
/// before it. Returns whether it did.
pub(crate) fn adopt(disk: &dyn Disk, paths: &Paths, index: Index) -> Result<bool, DirectoryError> {
    let received = paths.snap.join(received_name(index));
    let exists = |path: &Path| disk.exists(path).map_err(Fault::io("look for", path));
    if index.0 == 0 || !exists(&received)? {
        return Ok(false);
    }
    if exists(&paths.db)? && position(disk, &paths.db)? >= index.0 {
        return Ok(false);
    }
    let holds = position(disk, &received)?;
    if holds < index.0 {
        return Err(DirectoryError::Refused {
            path: received,
            what: format!(
                "it was received with the snapshot at entry {}, but holds entries up to {holds}; \
                 remove this member from the cluster and add it again with an empty data directory",
                index.0
            ),
        });
    }
    let _lock = match exists(&paths.db)? {
        true => Some(lock(disk, &paths.db)?),
        false => None,
    };
    disk.rename(&received, &paths.db)
        .map_err(Fault::io("rename", &received))?;
    disk.sync_dir(&paths.snap)
        .map_err(Fault::io("sync", &paths.snap))?;
    Ok(true)
}

/// The last entry that the database at `path` has applied.
fn position(disk: &dyn Disk, path: &Path) -> Result<u64, DirectoryError> {
    let (committed, _lock) = read_only(disk, path)?;
    let position = read_position(&committed).map_err(|source| DirectoryError::Database {
        path: path.to_owned(),
        source,
    })?;
    Ok(position.index)
}

fn lock(disk: &dyn Disk, path: &Path) -> Result<Arc<dyn File>, Fault> {
    let file = disk
        .open(path, Open::Write)
        .map_err(Fault::io("open", path))?;
    match file
        .lock(Lock::Exclusive)
        .map_err(Fault::io("lock", path))?
    {
        true => Ok(file),
        false => Err(Fault::Locked {
            path: path.to_owned(),
        }),
    }
}

/// Removes temporary files, and received databases whose index the member has already applied. The member must be the
/// only user of the directory. Returns the removed paths.
///
/// # Errors
/// If the disk fails.
pub fn clean_snapshot_folder(
    disk: &dyn Disk,
    folder: &Path,
    applied: Index,
) -> Result<Vec<PathBuf>, Fault> {
    let is_unfinished = |name: &str| UNFINISHED_PREFIXES.iter().any(|it| name.starts_with(it));
    remove(disk, folder, |name| {
        has_passed(name, applied) || is_unfinished(name)
    })
}

/// Removes received databases whose index the member has already applied. Others may still be arriving. Returns the
/// removed paths.
///
/// # Errors
/// If the disk fails.
pub fn remove_received(
    disk: &dyn Disk,
    folder: &Path,
    applied: Index,
) -> Result<Vec<PathBuf>, Fault> {
    remove(disk, folder, |name| has_passed(name, applied))
}

fn has_passed(name: &str, applied: Index) -> bool {
    index_of(name).is_some_and(|index| index <= applied)
}

fn remove(
    disk: &dyn Disk,
    folder: &Path,
    is_old: impl Fn(&str) -> bool,
) -> Result<Vec<PathBuf>, Fault> {
    let names = disk.list(folder).map_err(Fault::io("list", folder))?;
    let mut removed = Vec::new();
    for name in names.iter().filter(|name| is_old(name)) {
        let path = folder.join(name);
        disk.remove(&path).map_err(Fault::io("remove", &path))?;
        removed.push(path);
    }
    if !removed.is_empty() {
        disk.sync_dir(folder).map_err(Fault::io("sync", folder))?;
    }
    Ok(removed)
}
