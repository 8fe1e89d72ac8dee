//! The size of each record, for space usage reports.

use std::ops::ControlFlow;

use crate::error::MvccError;
use crate::key_index::Direction;
use crate::range::KeyRange;
use crate::record::RecordFields;
use crate::revision::{ChangePosition, Revision};
use crate::view::View;

/// A change of a key that no compaction has removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredRecord<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The size of key and value.
    pub bytes: u64,
    /// The revision of the change.
    pub revision: Revision,
    /// The revision that created the key; 0 for a deletion.
    pub created: Revision,
    /// Number of changes since the key was created; 0 for a deletion.
    pub version: i64,
    /// Whether the key still has this value.
    pub is_current: bool,
}

impl View {
    /// The size of the records that are not in the file yet.
    pub fn uncommitted_bytes(&self) -> u64 {
        self.state.recent.uncommitted_bytes() as u64
    }

    /// The size of a key and its current value, if it exists.
    ///
    /// # Errors
    /// When the record cannot be read.
    pub fn pair_bytes(&self, key: &[u8]) -> Result<Option<u64>, MvccError> {
        let pair = self.state.get(key, self.revision())?;
        Ok(pair.map(|pair| (key.len() + pair.value().len()) as u64))
    }

    /// The size of the current keys and values in a range.
    ///
    /// # Errors
    /// When a record cannot be read.
    pub fn live_bytes(&self, keys: &KeyRange) -> Result<u64, MvccError> {
        let mut positions = Vec::new();
        self.state
            .index
            .walk(keys, self.revision(), Direction::Ascending, |_, position| {
                positions.push(position);
                ControlFlow::Continue(())
            });
        positions.sort_unstable();
        positions.into_iter().try_fold(0, |bytes, position| {
            let pair = self.state.pair(position)?;
            Ok(bytes + (pair.key().len() + pair.value().len()) as u64)
        })
    }

    /// Calls `visit` for every change of the keys with a prefix, in order. This reads every record of the store, so run
    /// it on a separate thread.
    ///
    /// # Errors
    /// When a record cannot be read.
    pub fn for_each_record(&self, prefix: &[u8], mut visit: impl FnMut(StoredRecord<'_>)) -> Result<(), MvccError> {
        for entry in self.state.records_from(ChangePosition::first(Revision(0)))? {
            let (at, record) = entry?;
            let position = at.position;
            let fields =
                RecordFields::decode(&record).map_err(|source| MvccError::InvalidRecord { position, source })?;
            // Skip the record without a key that a revision bump leaves.
            if fields.key.is_empty() || !fields.key.starts_with(prefix) {
                continue;
            }
            let current = self.state.index.get(fields.key, self.state.revision);
            visit(StoredRecord {
                key: fields.key,
                bytes: (fields.key.len() + fields.value.len()) as u64,
                revision: position.revision,
                created: fields.create_revision,
                version: fields.version,
                is_current: current == Some(position),
            });
        }
        Ok(())
    }
}
