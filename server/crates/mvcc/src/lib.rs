//! A multi-version key-value store: revisions, ranges, compaction.
//!
//! One thread owns the [`Store`] and writes to it through a [`WriteTxn`]. Readers on any thread hold a [`View`].
//! This crate never blocks or reads the clock: the store's owner decides when to commit and when to continue a
//! compaction.

mod error;
mod located;
mod marks;
mod range;
mod range_read;
mod record;
mod revision;

// The key index: which keys exist, and the positions of their values.
mod history;
mod key_block;
mod key_index;
mod shared_index;

// Reading and writing.
mod bump;
mod checkpoint;
mod checksums;
mod compaction;
mod compaction_space;
mod hash;
mod recent;
mod restore;
mod scrub;
mod state;
mod store;
mod totals;
mod usage;
mod versions;
mod view;
mod write_txn;

pub use bump::{bump_revision, last_record_revision};
pub use checkpoint::{Checkpoint, IndexSnapshot, is_checkpoint_stale};
pub use checksums::{CHECKSUM_BUCKET, ChecksumReport, Damage, DamageKind, find_index_damage, repair_records};
pub use compaction::{CompactionState, CompactionStep, ScanResult};
pub use error::{MvccError, ReadError, RevisionError};
pub use hash::KeyHash;
pub use key_block::KEY_BYTES_MAX;
pub use key_index::FoundChanges;
pub use marks::CompactionMarks;
pub use range::{
    KeyRange, LeaseLookup, RangeContent, RangeOrder, RangeQuery, RangeResult, RecordList, RevisionFilters, SortBy,
};
pub use record::{KeyValue, LeaseId, MalformedRecord, RecordFields};
pub use restore::stored_revision;
pub use revision::{ChangePosition, RECORD_KEY_BYTES, RecordKey, Revision, SUB_MAX, TOMBSTONE_KEY_BYTES};
pub use scrub::ScrubStep;
pub use store::{BATCH_BYTES, BATCH_OPERATIONS, OpenedStore, RECENT_BYTES_MAX, Store};
pub use totals::{RecordTotal, StoredTotals};
pub use usage::{RecordAge, StoredRecord};
pub use view::View;
pub use write_txn::{DeletedKey, Event, EventKind, PutInfo, RevisionEvents, WriteTxn};
