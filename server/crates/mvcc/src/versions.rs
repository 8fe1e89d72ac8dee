//! The versions of keys that can still be read, for history queries.

use crate::error::MvccError;
use crate::history::{KeyChange, record_survives};
use crate::range::KeyRange;
use crate::revision::{ChangePosition, Revision};
use crate::view::View;
use crate::write_txn::Event;

impl View {
    /// The positions of the changes that [`View::versions`] returns for one key.
    pub fn version_positions(&self, key: &[u8]) -> Vec<ChangePosition> {
        self.state
            .index
            .changes(key, self.revision())
            .into_iter()
            .filter(|change| self.survives_compaction(*change, key))
            .map(KeyChange::position)
            .collect()
    }

    /// Whether a change survives the last compaction, even if that compaction has not processed the change yet.
    fn survives_compaction(&self, change: KeyChange, key: &[u8]) -> bool {
        let compacted = self.compact_revision().unwrap_or(Revision(0));
        let last = self.state.index.last_change(key, compacted);
        record_survives(change, last, compacted)
    }

    /// The changes of keys from a position on, in order. First come the values that the last compaction kept because
    /// they were current at its revision, then all changes since that compaction.
    ///
    /// A query for a single key reads only that key's records. A query for a range scans the records of the whole
    /// store, so run it on a separate thread.
    ///
    /// # Errors
    /// When a record cannot be read.
    pub fn versions<'a>(
        &'a self,
        keys: &'a KeyRange,
        from: ChangePosition,
    ) -> Result<Box<dyn Iterator<Item = Result<Event, MvccError>> + 'a>, MvccError> {
        if let KeyRange::Single(key) = keys {
            let positions = self
                .version_positions(key)
                .into_iter()
                .filter(move |position| *position >= from);
            return Ok(Box::new(self.events_at(positions)));
        }
        let records = self.verified_records(from)?;
        let events = records.map(|record| {
            let (at, record) = record?;
            Event::from_record(at, record.share()).map(|event| (at, event))
        });
        Ok(Box::new(events.filter_map(move |event| {
            let (at, event) = match event {
                Ok(found) => found,
                Err(error) => return Some(Err(error)),
            };
            let key = event.pair.key();
            // Skip the record without a key that a revision bump leaves.
            let is_in_range = !key.is_empty() && keys.contains(key);
            let change = KeyChange::new(at.position, at.tombstone);
            (is_in_range && self.survives_compaction(change, key)).then_some(Ok(event))
        })))
    }
}
