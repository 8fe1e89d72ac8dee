//! Write transactions.

use bytes::Bytes;

use crate::error::{MvccError, ReadError};
use crate::range::{KeyRange, LeaseLookup, RangeQuery, RangeResult};
use crate::range_read::RangeRead;
use crate::record::{KeyValue, LeaseId, NewRecord, RecordFields};
use crate::revision::{ChangePosition, RecordKey, Revision};
use crate::state::KEY_BUCKET;
use crate::store::Store;

/// Number of keys that are deleted each time the index lock is taken. Deleting this many keys blocks readers for a few
/// microseconds.
const DELETE_BATCH_KEYS: usize = 64;

/// A write transaction. Its changes share one revision, and later operations see earlier ones. A transaction without
/// changes creates no revision.
///
/// A transaction cannot be rolled back, so the caller must check everything before the first change. A transaction with
/// changes must be finished; dropping it panics.
pub struct WriteTxn<'a> {
    store: &'a mut Store,
    events: Vec<Event>,
}

/// A change of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The position of the change in the history.
    pub position: ChangePosition,
    /// Whether the change is a put or a deletion.
    pub kind: EventKind,
    /// The pair after the change. For a deleted key only the key and `mod_revision` are set.
    pub pair: KeyValue,
}

/// Kind of an [`Event`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// The key was created or updated.
    Put,
    /// The key was deleted.
    Delete,
}

/// The result of a put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PutInfo {
    /// Position of the previous value, for [`WriteTxn::pair`]; `None` if the key is new.
    pub previous: Option<ChangePosition>,
    /// The revision that created the key.
    pub create_revision: Revision,
    /// Number of changes since the key was created, including this put.
    pub version: i64,
}

/// A deleted key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletedKey {
    /// The key.
    pub key: Bytes,
    /// Position of the key's last value, for [`WriteTxn::pair`].
    pub previous: ChangePosition,
}

/// A finished transaction that changed something.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RevisionEvents {
    /// The revision that the transaction created.
    pub revision: Revision,
    /// The transaction's changes, in order.
    pub events: Vec<Event>,
}

impl<'a> WriteTxn<'a> {
    pub(crate) fn new(store: &'a mut Store) -> WriteTxn<'a> {
        WriteTxn {
            store,
            events: Vec::new(),
        }
    }

    /// The revision that reads in this transaction see: the store's revision until the first change, and the new
    /// revision afterwards.
    pub fn revision(&self) -> Revision {
        if self.events.is_empty() {
            self.store.revision()
        } else {
            self.new_revision()
        }
    }

    /// Whether there are no changes so far.
    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// Sets the value of `key` and attaches it to a lease, or to none. The caller must have rejected an empty key.
    pub fn put(&mut self, key: &[u8], value: &[u8], lease: Option<LeaseId>) -> PutInfo {
        let position = self.next_position();
        let outcome = self.store.state.index.put(key, position);
        let fields = RecordFields {
            key,
            value,
            create_revision: outcome.created,
            mod_revision: position.revision,
            version: outcome.version,
            lease,
        };
        let at = RecordKey::live(position);
        self.add(at, NewRecord::live(at, &fields));
        PutInfo {
            previous: outcome.previous.map(|metadata| metadata.position),
            create_revision: outcome.created,
            version: outcome.version,
        }
    }

    /// Deletes all keys of a range and returns them in key order.
    pub fn delete_range(&mut self, range: &KeyRange) -> Vec<DeletedKey> {
        let count = self.store.state.index.count(range, self.revision());
        let count = usize::try_from(count).expect("the keys are in memory");
        let mut removed = Vec::with_capacity(count);
        if count > 1 {
            // Reserve the memory up front. Page faults take half the time of a large delete, and growing the vectors
            // incrementally would cause more page faults.
            self.events.reserve(count);
            self.store.batch.reserve(KEY_BUCKET, count);
        }
        while removed.len() < count {
            let first = self.next_position();
            let keys_max = DELETE_BATCH_KEYS.min(count - removed.len());
            let index = &mut self.store.state.index;
            let keys = index.tombstone_range(range, first, keys_max);
            assert_eq!(keys.len(), keys_max, "the counted keys exist");
            for (key, previous) in keys {
                let at = RecordKey::tombstone(self.next_position());
                let record = NewRecord::tombstone(at, &key);
                removed.push(DeletedKey {
                    key: record.pair.key_bytes(),
                    previous,
                });
                self.add(at, record);
            }
        }
        removed
    }

    /// Reads a range. At the current revision the result includes this transaction's own changes. Revisions are checked
    /// as in [`View::range`](crate::View::range); a transaction that must not fail half-way has to check them first.
    ///
    /// # Errors
    /// See [`View::range`](crate::View::range).
    pub fn range(&self, query: &RangeQuery) -> Result<RangeResult, ReadError> {
        RangeRead::new(&self.store.state, query, self.revision(), None)?.result()
    }

    /// Like [`WriteTxn::range`], but faster for a query without values.
    ///
    /// # Errors
    /// See [`View::range`](crate::View::range).
    pub fn range_with_leases(&self, query: &RangeQuery, lease_of: LeaseLookup<'_>) -> Result<RangeResult, ReadError> {
        RangeRead::new(&self.store.state, query, self.revision(), Some(lease_of))?.result()
    }

    /// The pair of `key` as this transaction sees it.
    ///
    /// # Errors
    /// When the record cannot be read.
    pub fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, MvccError> {
        self.store.state.get(key, self.revision())
    }

    /// Whether `key` exists as this transaction sees it. Reads no record.
    pub fn exists(&self, key: &[u8]) -> bool {
        self.store.exists(key)
    }

    /// The oldest readable revision; `None` if there was no compaction.
    pub fn compact_revision(&self) -> Option<Revision> {
        self.store.compact_revision()
    }

    /// The pair at a position from [`PutInfo`] or [`DeletedKey`].
    ///
    /// # Errors
    /// When the record cannot be read.
    pub fn pair(&self, position: ChangePosition) -> Result<KeyValue, MvccError> {
        self.store.state.pair(position)
    }

    /// Ends the transaction and returns its changes, or `None` if there are none.
    pub fn finish(mut self) -> Option<RevisionEvents> {
        let events = std::mem::take(&mut self.events);
        if events.is_empty() {
            return None;
        }
        let revision = self.new_revision();
        self.store.state.revision = revision;
        Some(RevisionEvents { revision, events })
    }

    fn new_revision(&self) -> Revision {
        self.store.revision().next()
    }

    fn next_position(&self) -> ChangePosition {
        let sub = u32::try_from(self.events.len()).expect("fewer changes than SUB_MAX");
        ChangePosition {
            revision: self.new_revision(),
            sub,
        }
    }

    fn add(&mut self, at: RecordKey, record: NewRecord) {
        let NewRecord { stored_key, pair } = record;
        self.store.batch.put(KEY_BUCKET, stored_key, pair.record().clone());
        self.store.checksums.add(at.position, &pair, &mut self.store.batch);
        self.store.state.recent.push(at, pair.record().clone());
        self.store.state.written.add(pair.record());
        if self.events.is_empty() {
            // Most transactions have only one change, so reserve space for exactly one event.
            self.events.reserve_exact(1);
        }
        self.events.push(Event::new(at, pair));
    }
}

impl Drop for WriteTxn<'_> {
    fn drop(&mut self) {
        assert!(
            self.events.is_empty() || std::thread::panicking(),
            "a write transaction with changes was dropped before it was finished"
        );
    }
}

impl Event {
    /// Whether the event created its key.
    pub fn is_creation(&self) -> bool {
        self.kind == EventKind::Put && self.pair.create_revision == self.pair.mod_revision && self.pair.version == 1
    }

    fn new(at: RecordKey, pair: KeyValue) -> Event {
        let kind = if at.tombstone {
            EventKind::Delete
        } else {
            EventKind::Put
        };
        Event {
            position: at.position,
            kind,
            pair,
        }
    }

    pub(crate) fn from_record(at: RecordKey, record: Bytes) -> Result<Event, MvccError> {
        let position = at.position;
        let mut pair = KeyValue::decode(record).map_err(|source| MvccError::InvalidRecord { position, source })?;
        if at.tombstone {
            pair.mod_revision = position.revision;
        }
        Ok(Event::new(at, pair))
    }
}
