//! The size of each record, for space usage reports.

use crate::error::MvccError;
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
    /// Number of changes since the key was created; 0 for a deletion.
    pub version: i64,
    /// Whether the key still has this value.
    pub age: RecordAge,
}

/// Whether a record is still needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordAge {
    /// The key has this value.
    Current,
    /// A past version or a deletion.
    Past,
    /// Like `Past`, and a compaction at the horizon of the scan would remove it.
    Obsolete,
    /// A running compaction is about to remove it.
    Compacted,
}

impl View {
    /// The size of the records that are not in the file yet.
    pub fn uncommitted_bytes(&self) -> u64 {
        self.state.recent.uncommitted_bytes() as u64
    }

    /// The current record of a key, if the key exists.
    ///
    /// # Errors
    /// When the record cannot be read.
    pub fn current_record<'k>(&self, key: &'k [u8]) -> Result<Option<StoredRecord<'k>>, MvccError> {
        let pair = self.state.get(key, self.revision())?;
        Ok(pair.map(|pair| StoredRecord {
            key,
            bytes: (key.len() + pair.value().len()) as u64,
            revision: pair.mod_revision,
            version: pair.version,
            age: RecordAge::Current,
        }))
    }

    /// Calls `visit` for every change of the keys with a prefix, in order. This reads every record of the store,
    /// so run it on a separate thread.
    ///
    /// # Errors
    /// When a record cannot be read.
    pub fn for_each_record(
        &self,
        prefix: &[u8],
        horizon: Option<Revision>,
        mut visit: impl FnMut(StoredRecord<'_>),
    ) -> Result<(), MvccError> {
        let horizon = horizon
            .min(Some(self.revision()))
            .filter(|it| Some(*it) > self.compact_revision());
        for entry in self.state.records_from(ChangePosition::first(Revision(0)))? {
            let (at, record) = entry?;
            let (position, record) = (at.position, record.bytes());
            let fields =
                RecordFields::decode(record).map_err(|source| MvccError::InvalidRecord { position, source })?;
            // Skip the record without a key that a revision bump leaves.
            if fields.key.is_empty() || !fields.key.starts_with(prefix) {
                continue;
            }
            let is_visible_at = |revision| self.state.index.get(fields.key, revision) == Some(position);
            let is_removed_by = |compaction: Revision| position.revision <= compaction && !is_visible_at(compaction);
            let age = if is_visible_at(self.revision()) {
                RecordAge::Current
            } else if self.compact_revision().is_some_and(is_removed_by) {
                RecordAge::Compacted
            } else if horizon.is_some_and(is_removed_by) {
                RecordAge::Obsolete
            } else {
                RecordAge::Past
            };
            visit(StoredRecord {
                key: fields.key,
                bytes: (fields.key.len() + fields.value.len()) as u64,
                revision: position.revision,
                version: fields.version,
                age,
            });
        }
        Ok(())
    }
}
