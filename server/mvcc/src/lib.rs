//! A multi-version key-value store: revisions, ranges, compaction.
//!
//! One thread owns the [`Store`] and writes to it through a [`WriteTxn`]. Readers on any thread hold a [`View`].
//! Nothing here blocks or reads the clock: the owner decides when to commit and when to continue a compaction.

mod range;
mod record;
mod refusal;
mod revision;

// The key index: which keys exist, and the positions of their values.
mod history;
mod index;
mod key_block;
mod key_index;

// Reading and writing.
mod bump;
mod change;
mod compaction;
mod hash;
mod recent;
mod restore;
mod state;
mod store;
mod usage;
mod versions;
mod view;

pub use bump::{bump, last_recorded};
pub use change::{Change, Changed, Event, EventKind, PutAnswer, Removed};
pub use compaction::{CompactionState, CompactionStep, Scanned};
pub use hash::KeyHash;
pub use key_block::KEY_BYTES_MAX;
pub use range::{Content, Filters, KeyRange, Order, RangeAnswer, RangeQuery, RecordList, SortBy};
pub use record::{KeyValue, LeaseId, Malformed};
pub use refusal::{Fault, ReadError, Refusal};
pub use revision::{Position, RECORD_KEY_BYTES, RecordKey, Revision, SUB_MAX, TOMBSTONE_KEY_BYTES};
pub use store::{BATCH_BYTES, BATCH_OPERATIONS, Opened, RECENT_BYTES_MAX, Store};
pub use usage::Stored;
pub use view::View;
