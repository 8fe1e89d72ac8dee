//! The store, which the writer owns.
//!
//! One thread owns the [`Store`]. Changes take effect in memory at once and are collected in a batch. From time to time
//! the owner takes the batch, has another thread commit it, and passes the new state of the file back:
//!
//! ```text
//! change ... change   take_batch ─► storage commit ─► batch_committed
//!                     change ... change               (continues meanwhile)
//! ```

use std::sync::Arc;

use bytes::Bytes;
use storage::{Batch, Committed};

use crate::checkpoint::{Checkpoint, IndexSnapshot};
use crate::checksums::{self, CHECKSUM_BUCKET, ChecksumReport, ChecksumWriter};
use crate::compaction::{Compaction, META_BUCKET};
use crate::error::{MvccError, ReadError};
use crate::marks::CompactionMarks;
use crate::range::{RangeQuery, RangeResult};
use crate::range_read::RangeRead;
use crate::recent::RecentRecords;
use crate::record::{KeyValue, LeaseId};
use crate::restore::{restore, restore_from};
use crate::revision::Revision;
use crate::shared_index::SharedIndex;
use crate::state::{KEY_BUCKET, StoreState};
use crate::totals::RecordTotal;
use crate::view::View;
use crate::write_txn::WriteTxn;

/// A batch with this many operations is committed at once. etcd has the same limit.
pub const BATCH_OPERATIONS: usize = 10_000;

/// A batch of this size in bytes is committed at once. Writing it takes some tens of milliseconds on a slow disk.
pub const BATCH_BYTES: usize = 16 << 20;

/// When the uncommitted records reach this size, the owner must wait for the commit in progress before it makes further
/// changes. The limit is many times the size of the two batches that normally exist.
pub const RECENT_BYTES_MAX: usize = 256 << 20;

/// A multi-version key-value store, open for writing. See the module documentation.
pub struct Store {
    pub(crate) state: StoreState,
    pub(crate) batch: Batch,
    pub(crate) batches: BatchTracker,
    pub(crate) checksums: ChecksumWriter,
    pub(crate) compaction: Compaction,
    /// [`Store::written_bytes`] without the current batch.
    taken_bytes: u64,
    /// The records from this revision on were read into the index when the store opened.
    first_indexed: Revision,
}

/// Tracks the current batch and the batch that is being committed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BatchTracker {
    /// Number of the current batch.
    pub(crate) current: u64,
    /// The last revision of the batch that is being committed.
    in_flight: Option<Revision>,
}

impl BatchTracker {
    /// Number of the last durable batch.
    pub(crate) fn durable(self) -> u64 {
        self.current - if self.in_flight.is_some() { 2 } else { 1 }
    }
}

/// A newly opened store.
pub struct OpenedStore {
    /// The store.
    pub store: Store,
    /// The keys that are attached to a lease.
    pub attached: Vec<(Bytes, LeaseId)>,
}

impl Store {
    /// Restores the store from a file. A compaction that was scheduled but not finished is resumed: see
    /// [`Store::compaction_state`]. The first batch adds missing buckets and checksums.
    ///
    /// # Errors
    /// When the file cannot be read or contains invalid data.
    pub fn open(committed: Committed) -> Result<OpenedStore, MvccError> {
        Store::open_from(committed, None)
    }

    /// Like [`Store::open`], but reads only the records after `checkpoint`, which must [fit](Checkpoint::fits).
    ///
    /// # Errors
    /// When the file cannot be read or contains invalid data.
    pub fn open_from(committed: Committed, checkpoint: Option<Checkpoint>) -> Result<OpenedStore, MvccError> {
        let mut batch = Batch::new();
        let records = committed.bucket(KEY_BUCKET)?;
        let meta = committed.bucket(META_BUCKET)?;
        for (name, bucket) in [(KEY_BUCKET, &records), (META_BUCKET, &meta)] {
            if bucket.is_none() {
                if committed.bucket(CHECKSUM_BUCKET)?.is_some() {
                    return Err(MvccError::MissingBucket(name));
                }
                batch.create_bucket(name);
            }
        }
        let CompactionMarks { scheduled, finished } = CompactionMarks::read(&committed)?;
        let compacted = scheduled.max(finished);
        let first_indexed = checkpoint.as_ref().map_or(Revision(0), |it| it.revision().next());
        let restored = match checkpoint {
            Some(checkpoint) => restore_from(checkpoint, records.as_ref(), compacted)?,
            None => restore(records.as_ref())?,
        };
        // A resumed compaction prunes the checksums in the file, so it must wait for those of the first batch.
        let awaited_batch = u64::from(checksums::add_missing(&committed, &mut batch)?);
        committed.release_resident_pages();
        let marks = compacted.unwrap_or(Revision::FIRST);
        let revision = restored.last.max(Revision::FIRST).max(marks);
        let state = StoreState {
            index: SharedIndex::new(restored.index),
            recent: RecentRecords::default(),
            chunks: committed.bucket(CHECKSUM_BUCKET)?,
            ignores_checksums: false,
            committed,
            records,
            committed_revision: revision,
            revision,
            compacted,
            hashes: Arc::default(),
            quarantine: Arc::default(),
            written: RecordTotal::default(),
        };
        let store = Store {
            state,
            batch,
            batches: BatchTracker {
                current: 1,
                in_flight: None,
            },
            checksums: ChecksumWriter::default(),
            compaction: Compaction::resume(scheduled, finished, awaited_batch),
            taken_bytes: restored.tail_bytes,
            first_indexed,
        };
        Ok(OpenedStore {
            store,
            attached: restored.attached.into_iter().collect(),
        })
    }

    /// Makes reads return records as they are on disk. This is the last resort for a store without a better copy.
    pub fn ignore_checksums(&mut self) {
        (self.state.chunks, self.state.ignores_checksums) = (None, true);
    }

    /// Verifies the records that were read into the index when the store opened. Those in a checkpoint were verified
    /// before it was written.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn verify_indexed_records(&self) -> Result<ChecksumReport, MvccError> {
        let report = self.view().verify_checksums(self.first_indexed..=Revision(i64::MAX));
        self.state.committed.release_resident_pages();
        report
    }

    /// The revision of the last change.
    pub fn revision(&self) -> Revision {
        self.state.revision
    }

    /// The oldest readable revision; `None` if there was no compaction.
    pub fn compact_revision(&self) -> Option<Revision> {
        self.state.compacted
    }

    /// A view of the current state, for readers.
    pub fn view(&self) -> View {
        View {
            state: Arc::new(self.state.view()),
        }
    }

    /// The current index, for a checkpoint.
    pub fn index_snapshot(&self) -> IndexSnapshot {
        IndexSnapshot {
            index: self.state.index.clone_index(),
            revision: self.state.revision,
        }
    }

    /// The size of all changes since the checkpoint that the store was opened from, or else since it was opened. It
    /// only grows.
    pub fn written_bytes(&self) -> u64 {
        self.taken_bytes + self.batch.bytes() as u64
    }

    /// Begins a write transaction.
    pub fn write_txn(&mut self) -> WriteTxn<'_> {
        WriteTxn::new(self)
    }

    /// Reads a range of the current state, without the cost of creating a view.
    ///
    /// # Errors
    /// See [`View::range`].
    pub fn range(&self, query: &RangeQuery) -> Result<RangeResult, ReadError> {
        RangeRead::new(&self.state, query, self.state.revision, None)?.result()
    }

    /// The current pair of `key`.
    ///
    /// # Errors
    /// When the record cannot be read.
    pub fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, MvccError> {
        self.state.get(key, self.state.revision)
    }

    /// Whether `key` exists. Reads no record.
    pub fn exists(&self, key: &[u8]) -> bool {
        self.state.index.exists(key)
    }

    /// The committed state of the file.
    pub fn committed(&self) -> &Committed {
        &self.state.committed
    }

    /// The current batch. Callers add their own changes to it, so that these are part of the same commit.
    pub fn batch_mut(&mut self) -> &mut Batch {
        &mut self.batch
    }

    /// The current batch.
    pub fn batch(&self) -> &Batch {
        &self.batch
    }

    /// Whether the batch is large enough to be committed before the timer expires.
    pub fn wants_commit(&self) -> bool {
        self.batch.operations() >= BATCH_OPERATIONS || self.batch.bytes() >= BATCH_BYTES
    }

    /// Size of the uncommitted records in bytes. At [`RECENT_BYTES_MAX`] the owner waits for the commit in progress.
    pub fn recent_bytes(&self) -> usize {
        self.state.recent.bytes()
    }

    /// Heap memory of the key index in bytes. Walks the whole index.
    pub fn index_bytes(&self) -> usize {
        self.state.index.heap_bytes()
    }

    /// Returns the current batch, which the caller must commit. Only one commit can be in progress, so call
    /// [`Store::batch_committed`] before taking the next batch.
    pub fn take_batch(&mut self) -> Batch {
        assert!(self.batches.in_flight.is_none(), "another batch is being committed");
        self.checksums.flush(&mut self.batch);
        self.batches.in_flight = Some(self.state.revision);
        self.batches.current += 1;
        self.compaction.copied_bytes = 0;
        self.taken_bytes = self.written_bytes();
        std::mem::take(&mut self.batch)
    }

    /// Sets the state of the file after the batch from [`Store::take_batch`] was committed.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn batch_committed(&mut self, committed: Committed) -> Result<(), MvccError> {
        let revision = self.batches.in_flight.take().expect("a batch is being committed");
        self.state.set_committed(committed, revision)?;
        self.compaction.committed(self.batches.durable());
        Ok(())
    }

    /// Switches to a new state of the file that has the same content in different pages, for example after a rewrite.
    /// No commit may be in progress.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn file_rewritten(&mut self, committed: Committed) -> Result<(), MvccError> {
        assert!(
            self.batches.in_flight.is_none(),
            "the file must be rewritten between commits"
        );
        let revision = self.state.committed_revision;
        self.state.set_committed(committed, revision)
    }
}
