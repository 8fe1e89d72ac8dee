//! Snapshots for readers.

use std::sync::Arc;

use bytes::BytesMut;
use storage::Committed;

use crate::error::{MvccError, ReadError};
use crate::hash::{self, KeyHash};
use crate::key_index::FoundChanges;
use crate::range::{KeyRange, LeaseLookup, RangeQuery, RangeResult, RecordList};
use crate::range_read::RangeRead;
use crate::record::{KeyValue, LeaseId};
use crate::revision::{ChangePosition, RecordKey, Revision};
use crate::state::{RecordRef, StoreState};
use crate::write_txn::Event;

/// Stepping over this many records costs about as much as a lookup from the root of the file.
const NEARBY_RECORDS: usize = 4;

/// A snapshot of the store: immutable, cheap to clone, and readable from any thread. Later writes, commits and
/// compactions do not affect it.
///
/// While a clone is alive, the file's pages that it uses are not reused. So a long-lived view keeps space from being
/// reclaimed.
#[derive(Clone)]
pub struct View {
    pub(crate) state: Arc<StoreState>,
}

impl View {
    /// The revision of the last change.
    pub fn revision(&self) -> Revision {
        self.state.revision
    }

    /// The oldest readable revision; `None` if there was no compaction.
    pub fn compact_revision(&self) -> Option<Revision> {
        self.state.compacted
    }

    /// The committed state of the file, for its other buckets and for backups.
    pub fn committed(&self) -> &Committed {
        &self.state.committed
    }

    /// The last revision in [`View::committed`].
    pub fn committed_revision(&self) -> Revision {
        self.state.committed_revision
    }

    /// Number of existing keys.
    pub fn live_keys(&self) -> u64 {
        self.state.index.live()
    }

    /// Reads a range.
    ///
    /// # Errors
    /// If the revision is older than the last compaction or newer than the current one, or a record cannot be read.
    pub fn range(&self, query: &RangeQuery) -> Result<RangeResult, ReadError> {
        RangeRead::new(&self.state, query, self.revision(), None)?.result()
    }

    /// Like [`View::range`], but faster for a query without values.
    ///
    /// # Errors
    /// See [`View::range`].
    pub fn range_with_leases(&self, query: &RangeQuery, lease_of: LeaseLookup<'_>) -> Result<RangeResult, ReadError> {
        RangeRead::new(&self.state, query, self.revision(), Some(lease_of))?.result()
    }

    /// Like [`View::range`], for a [list](RangeQuery::is_list). Zero-copy: the records are borrowed from the
    /// store. If the query omits the values, the records are encoded into `buffer` instead, and `lease_of` must
    /// return the lease that a key has in this view.
    ///
    /// # Errors
    /// See [`View::range`].
    pub fn records<'v>(
        &'v self,
        query: &RangeQuery,
        lease_of: impl Fn(&[u8]) -> Option<LeaseId>,
        buffer: &'v mut BytesMut,
    ) -> Result<RecordList<'v>, ReadError> {
        debug_assert!(query.is_list());
        RangeRead::new(&self.state, query, self.revision(), Some(&lease_of))?.records(buffer)
    }

    /// Number of keys in `keys` at `revision`, or at the current revision if `revision` is `None`. The cost depends on
    /// how many keys changed since that revision, not on the number of keys. Further counts at that revision are cheap.
    ///
    /// # Errors
    /// See [`View::range`].
    pub fn count(&self, keys: &KeyRange, revision: Option<Revision>) -> Result<u64, ReadError> {
        let revision = self.state.resolve_revision(revision, self.state.revision)?;
        Ok(self.state.index.count(keys, revision))
    }

    /// The pair of `key` at `revision`, or at the current revision if `revision` is `None`.
    ///
    /// # Errors
    /// See [`View::range`].
    pub fn get(&self, key: &[u8], revision: Option<Revision>) -> Result<Option<KeyValue>, ReadError> {
        let revision = self.state.resolve_revision(revision, self.state.revision)?;
        Ok(self.state.get(key, revision)?)
    }

    /// The changes from revision `from` on, in order, as watchers receive them. Up to the compacted revision, only
    /// changes that the compaction kept are included.
    ///
    /// # Errors
    /// If `from` is older than the last compaction. A future revision yields no changes.
    pub fn history(&self, from: Revision) -> Result<impl Iterator<Item = Result<Event, MvccError>> + '_, ReadError> {
        self.state
            .resolve_revision(Some(from.min(self.state.revision)), self.state.revision)?;
        Ok(self.history_from(ChangePosition::first(from))?)
    }

    /// Like [`View::history`], from a position that the caller knows not to be compacted.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn history_from(
        &self,
        from: ChangePosition,
    ) -> Result<impl Iterator<Item = Result<Event, MvccError>> + '_, MvccError> {
        let records = self.verified_records(from)?;
        Ok(records.map(|record| record.and_then(|(at, record)| Event::from_record(at, record.share()))))
    }

    /// The records from `from` on. A scan must not pass a changed or missing one, whose key may have been the one it wants.
    pub(crate) fn verified_records(
        &self,
        from: ChangePosition,
    ) -> Result<impl Iterator<Item = Result<(RecordKey, RecordRef<'_>), MvccError>>, MvccError> {
        let mut verifier = self.state.verifier();
        let mut previous = match from.sub.checked_sub(1) {
            Some(sub) => ChangePosition { sub, ..from },
            None => ChangePosition::first(Revision(from.revision.0.saturating_sub(1))),
        };
        Ok(self.state.records_from(from)?.map(move |record| {
            let (at, record) = record?;
            let sequence = self.check_sequence(std::mem::replace(&mut previous, at.position), at.position);
            if let (Err(MvccError::MissingRecord { position }), false) = (sequence, self.state.ignores_checksums) {
                return Err(MvccError::ChangedRecord { position });
            }
            verifier.verify(at.position, record.bytes())?;
            Ok((at, record))
        }))
    }

    /// Finds the first `changes_max` changes from position `from` on that belong to one of the key ranges. Each range
    /// has the revision from which its changes count. This reads only the index, and of that only the parts that have
    /// changed.
    ///
    /// Returns `None` if the search would visit more than `budget` entries of the index, or if only a scan of the
    /// history gives the right result.
    pub fn find_changes<'k>(
        &self,
        ranges: impl Iterator<Item = (&'k KeyRange, Revision)>,
        from: ChangePosition,
        changes_max: usize,
        budget: usize,
    ) -> Option<FoundChanges> {
        // The index and the file keep different changes of the compacted revision (see `record_survives`). A damaged
        // record may be in the index under a wrong key, and its event would then be missing without an error.
        if self.state.compacted >= Some(from.revision) || self.state.quarantine.has_records_from(from) {
            return None;
        }
        let ranges = ranges.map(|(keys, first)| (keys, from.max(ChangePosition::first(first))));
        let end = ChangePosition::first(self.revision().next());
        self.state.index.find_changes(ranges, end, changes_max, budget)
    }

    /// The changes at these positions, which must ascend.
    pub fn events_at(
        &self,
        positions: impl IntoIterator<Item = ChangePosition>,
    ) -> impl Iterator<Item = Result<Event, MvccError>> {
        let (mut cursor, mut verifier) = (None, self.state.verifier());
        positions.into_iter().map(move |position| {
            self.state.quarantine.check(position)?;
            let is_reached =
                |record: &Result<(RecordKey, _), _>| !matches!(record, Ok((at, _)) if at.position < position);
            let nearby = cursor.iter_mut().flatten().take(NEARBY_RECORDS).find(is_reached);
            let found = match nearby {
                Some(record) => Some(record),
                None => cursor.insert(self.state.records_from(position)?).next(),
            };
            let (at, record) = found
                .transpose()?
                .filter(|(at, _)| at.position == position)
                .ok_or(MvccError::MissingRecord { position })?;
            verifier.verify(position, record.bytes())?;
            Event::from_record(at, record.share())
        })
    }

    /// The pair before an event, that is, at the previous revision. `None` if the event created the key, or if that
    /// revision was compacted.
    ///
    /// # Errors
    /// When the record cannot be read.
    pub fn previous(&self, event: &Event) -> Result<Option<KeyValue>, MvccError> {
        let before = Revision(event.position.revision.0 - 1);
        let resolved = self.state.resolve_revision(Some(before), self.revision());
        if event.is_creation() || resolved.is_err() {
            return Ok(None);
        }
        self.state.get(event.pair.key(), before)
    }

    /// The hash of all records up to a revision, which members compare with each other; `None` means the current
    /// revision. This reads every record, unless a compaction has stored the hash, so run it on a separate thread.
    ///
    /// # Errors
    /// See [`View::range`].
    pub fn hash(&self, revision: Option<Revision>) -> Result<KeyHash, ReadError> {
        hash::hash(&self.state, revision)
    }

    /// The hashes stored by finished compactions, oldest first.
    pub fn compaction_hashes(&self) -> &[KeyHash] {
        &self.state.hashes
    }
}
