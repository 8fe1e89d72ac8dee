//! Finds the keys of etcd's v2 API that a start on a data directory would drop.
//!
//! Keys that etcd has stored there need the operator's consent. Those that Holdfast has received from members of etcd do not:
//! it has never stored them, and refusing to start could cost the quorum. The file `member/v2-skipped` tells the two apart.

use std::path::Path;

use state_machine::V2Keys;
use storage::disk::Disk;
use storage::raft_snapshot::RaftSnapshot;
use storage::wal::{Entry, EntryKind, Index};
use storage::{StorageError, wal};

use crate::data_dir::{DataDirPaths, newest_snapshot};
use crate::marker::Marker;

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

/// The names of some v2 keys that etcd has stored in a directory, if there are any. This takes no lock, so etcd may be running.
///
/// # Errors
/// If the log cannot be read.
pub fn stored_v2_keys(disk: &dyn Disk, paths: &DataDirPaths) -> Result<Option<String>, StorageError> {
    let (snapshot, start) = newest_snapshot(disk, paths, |_| ())?;
    let log = wal::read(disk, &paths.wal, start)?;
    find_v2_keys(disk, paths, snapshot.as_ref(), &log.entries)
}

pub(crate) fn find_v2_keys(
    disk: &dyn Disk,
    paths: &DataDirPaths,
    snapshot: Option<&RaftSnapshot>,
    entries: &[Entry],
) -> Result<Option<String>, StorageError> {
    let skipped = SkippedV2Keys::read(disk, &paths.data)?.map_or(Index(0), |skipped| skipped.index);
    let mut keys = match snapshot {
        Some(snapshot) if snapshot.index > skipped => V2Keys::of_snapshot(&snapshot.data),
        _ => V2Keys::default(),
    };
    for entry in entries
        .iter()
        .filter(|entry| entry.kind == EntryKind::Normal && entry.index > skipped)
    {
        keys.apply(&entry.data);
    }
    Ok(keys.names())
}

/// Why Holdfast does not start with the v2 keys of these names, and what to do.
#[must_use]
pub fn v2_refusal(names: &str) -> String {
    format!(
        "etcd has keys of its v2 API, which Holdfast would drop for good: {names}. Move their clients to the v3 API, and \
         delete the keys with etcd. To drop them instead, set --v2-deprecation=write-only-drop-data"
    )
}
