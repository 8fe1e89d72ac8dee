//! Reads the current keys of a backup.

use std::any::Any;
use std::path::Path;

use holdfast_server::for_tools::wire;
use mvcc::{KeyRange, RangeQuery, View};
use proto::mvccpb::KeyValue;
use storage::disk::real::RealDisk;
use storage::open_read_only;

use super::file::{ADVICE, SnapshotFile};
use crate::CommandError;

/// A verified backup, open for reading.
pub(crate) struct SnapshotKeys {
    view: View,
    _lock: Box<dyn Any>,
}

impl SnapshotKeys {
    pub(crate) fn open(path: &Path) -> Result<SnapshotKeys, CommandError> {
        let file = SnapshotFile::open(&RealDisk, path)?;
        if !file.has_hash() {
            return Err(CommandError::data(format!(
                "{} has no hash at its end: it is truncated or not a snapshot; {ADVICE}",
                path.display()
            )));
        }
        file.check_hash()?;
        let (committed, lock) = open_read_only(&RealDisk, path)?;
        storage::check(&committed)?;
        Ok(SnapshotKeys {
            view: mvcc::Store::open(committed)?.store.view(),
            _lock: Box::new(lock),
        })
    }

    pub(crate) fn revision(&self) -> i64 {
        self.view.revision().0
    }

    pub(crate) fn read(&self, keys: KeyRange) -> Result<Vec<KeyValue>, CommandError> {
        let range = self
            .view
            .range(&RangeQuery::new(keys))
            .map_err(|error| CommandError::data(format!("{error}; {ADVICE}")))?;
        Ok(range.pairs.iter().map(wire::key_value).collect())
    }
}
