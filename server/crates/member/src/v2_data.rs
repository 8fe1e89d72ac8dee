//! Finds the keys of etcd's v2 API in a data directory, and keeps the member's records about them.
//!
//! Keys that etcd has stored there need the operator's consent. Those that Holdfast has received from members of etcd do not:
//! it has never stored them, and refusing to start could cost the quorum. The file `member/v2-skipped` tells the two apart.

use std::io;
use std::path::Path;

use state_machine::V2Keys;
use storage::disk::{Disk, OpenMode, parent_dir};
use storage::wal::{Entry, EntryKind, Index};
use storage::{StorageError, wal};

use crate::data_dir::{DataDirPaths, newest_snapshot};
use crate::marker::Marker;

/// No etcd of this release or a later one serves the v2 API.
pub const V2_API_REMOVED_IN: (u64, u64) = (3, 6);
const KEYS_AT_JOIN_FILE: &str = "member/v2-at-join";

/// The content of `member/v2-skipped`.
pub struct SkippedV2Keys {
    /// The last entry that may have such keys.
    pub index: Index,
    /// Some of their names.
    pub names: String,
}

impl SkippedV2Keys {
    /// # Errors
    /// If the disk fails.
    pub fn read(disk: &dyn Disk, data: &Path) -> Result<Option<SkippedV2Keys>, StorageError> {
        let parse = |text: String| {
            let (index, names) = text.split_once(' ')?;
            Some(SkippedV2Keys {
                index: Index(index.parse().ok()?),
                names: names.to_owned(),
            })
        };
        Ok(Marker::v2_skipped(data).read(disk)?.and_then(parse))
    }

    /// Must precede the write of those entries to the log.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn write(&self, disk: &dyn Disk, data: &Path) -> Result<(), StorageError> {
        Marker::v2_skipped(data).write(disk, &format!("{} {}", self.index.0, self.names))
    }
}

/// The cluster's v2 keys, as far as an unfinished join has received them. The member's own log soon loses them.
///
/// # Errors
/// If the disk fails, or the file is damaged.
pub fn read_v2_keys_at_join(disk: &dyn Disk, data: &Path) -> Result<V2Keys, StorageError> {
    let path = data.join(KEYS_AT_JOIN_FILE);
    if !disk.exists(&path).map_err(StorageError::io("look for", &path))? {
        return Ok(V2Keys::default());
    }

    let read = || -> io::Result<Vec<u8>> {
        let file = disk.open(&path, OpenMode::Read)?;
        let mut bytes = vec![0; file.size()? as usize];
        file.read_at(&mut bytes, 0).map(|()| bytes)
    };
    let bytes = read().map_err(StorageError::io("read", &path))?;
    V2Keys::from_json(&bytes).map_err(|error| StorageError::damaged(&path, error.to_string()))
}

/// Replaces the record of [`read_v2_keys_at_join`] atomically. Without keys, there is no file.
///
/// # Errors
/// If the disk fails.
pub fn write_v2_keys_at_join(disk: &dyn Disk, data: &Path, keys: &V2Keys) -> Result<(), StorageError> {
    let path = data.join(KEYS_AT_JOIN_FILE);
    let temporary = path.with_extension("tmp");
    let remove = |path: &Path| if disk.exists(path)? { disk.remove(path) } else { Ok(()) };

    let replace = || -> io::Result<()> {
        remove(&temporary)?;
        if keys.is_empty() {
            remove(&path)?;
        } else {
            let file = disk.open(&temporary, OpenMode::Create)?;
            file.write_at(&keys.to_json(), 0)?;
            file.sync()?;
            disk.rename(&temporary, &path)?;
        }
        disk.sync_dir(parent_dir(&path))
    };
    replace().map_err(StorageError::io("replace", &path))
}

/// The v2 keys that an etcd on this directory would serve. This takes no lock, so etcd may be running.
///
/// # Errors
/// If the log cannot be read.
pub fn stored_v2_keys(disk: &dyn Disk, paths: &DataDirPaths) -> Result<V2Keys, StorageError> {
    let (snapshot, start) = newest_snapshot(disk, paths, |_| ())?;
    let log = wal::read(disk, &paths.wal, start)?;
    let tree = snapshot.as_ref().map_or(&[][..], |snapshot| &snapshot.data);
    Ok(v2_keys_after(Index(0), start.index, tree, &log.entries))
}

/// The v2 keys that entries after `index` have written. `tree` is the data of the raft snapshot at `snapshot_index`.
#[must_use]
pub fn v2_keys_after(index: Index, snapshot_index: Index, tree: &[u8], entries: &[Entry]) -> V2Keys {
    let mut keys = if snapshot_index > index {
        V2Keys::of_snapshot(tree)
    } else {
        V2Keys::default()
    };
    for entry in entries {
        if entry.kind == EntryKind::Normal && entry.index > index {
            keys.apply(&entry.data);
        }
    }
    keys
}

/// Why Holdfast does not start with the v2 keys of these names, and what to do.
#[must_use]
pub fn v2_refusal(names: &str) -> String {
    format!(
        "etcd has stored keys of its v2 API, which Holdfast would drop for good: {names}. Move their clients to the v3 API, \
         and delete the keys with etcd. The log cannot tell whether a key has expired, or whether a conditional request \
         has succeeded, so etcd may no longer list them. In that case, or to drop them, set \
         --v2-deprecation=write-only-drop-data"
    )
}
