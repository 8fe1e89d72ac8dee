//! Metadata that the database lacks: the time and author of each revision, and the cluster's incarnation.
//!
//! This metadata is derived from the raft log entries. Its files are optional: a failed write is only logged, and etcd
//! ignores the files. Missing records are reported as unknown, never guessed.

mod authors;
mod incarnation;
pub(crate) mod stamp;
mod table;
mod times;

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use consensus::{Entry, EntryKind};
use storage::disk::Disk;
use timespec::timeline::{ClockId, ClockReading};
use tokio::sync::watch;

use authors::Authors;
pub(crate) use incarnation::Incarnation;
pub(crate) use times::{RevisionAt, last_recorded_index};
use times::{RevisionTimes, TimeRecord};

use crate::sys::clock;

/// The times and authors of a member's changes. `apply_thread` records them, `commit_thread` writes them.
pub(crate) struct RevisionLog {
    pub(crate) times: RevisionTimes,
    pub(crate) authors: Authors,
    pub(crate) incarnation: Incarnation,
    /// The last log index at startup. Entries up to this index may be old, so the local clock cannot date them.
    recovered_index: u64,
    /// The term of the last entry with a stamp.
    stamped_term: AtomicU64,
    /// The index and the revision of the last snapshot that was received.
    snapshots: watch::Sender<Option<(u64, i64)>>,
}

/// The position of a member's database and log at startup.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RecoveredPosition {
    pub(crate) applied_index: u64,
    pub(crate) revision: i64,
    /// The last index of the log.
    pub(crate) last_index: u64,
}

/// When a change was made, and by whom, as far as that is known.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RevisionMetadata {
    pub(crate) time: Option<ClockReading>,
    pub(crate) user: Option<String>,
}

impl RevisionLog {
    /// Opens the metadata files in `directory`.
    pub(crate) fn open(disk: &Arc<dyn Disk>, directory: &Path, recovered: RecoveredPosition) -> RevisionLog {
        RevisionLog {
            times: RevisionTimes::open(disk.clone(), directory, recovered.applied_index, recovered.revision),
            authors: Authors::open(disk.clone(), directory),
            incarnation: Incarnation::open(disk.clone(), directory, recovered.last_index),
            recovered_index: recovered.last_index,
            stamped_term: AtomicU64::new(0),
            snapshots: watch::Sender::new(None),
        }
    }

    /// Records the time and incarnation of an applied entry, given the store's revision before and after the entry.
    pub(crate) fn record_entry(&self, entry: &Entry, revision_before: i64, last_revision: i64) {
        if entry.kind != EntryKind::Normal || entry.data.is_empty() {
            return;
        }
        let index = entry.index.0;
        let mut begins_incarnation = false;
        let time = match stamp::read(&entry.data) {
            Some(stamp) => {
                let term_before = self.stamped_term.swap(entry.term.0, Ordering::Relaxed);
                begins_incarnation = stamp.is_proposal && term_before != entry.term.0;
                self.incarnation.record(&stamp, index);
                stamp::reading(&stamp, entry.term.0)
            }
            None if index > self.recovered_index => ClockReading {
                clock: ClockId::LOCAL,
                second: clock::since_unix_epoch().as_secs(),
            },
            None => return,
        };
        let batch = TimeRecord {
            time,
            last_index: index,
            revision_before,
            last_revision,
        };
        if begins_incarnation {
            self.times.record_incarnation(batch);
        }
        self.times.record(batch);
    }

    /// Notifies subscribers that a snapshot from the leader has replaced the entries up to `index`.
    pub(crate) fn record_snapshot(&self, index: u64, revision: i64) {
        self.snapshots.send_replace(Some((index, revision)));
    }

    /// Subscribes to [`RevisionLog::record_snapshot`].
    pub(crate) fn watch_snapshots(&self) -> watch::Receiver<Option<(u64, i64)>> {
        self.snapshots.subscribe()
    }

    /// Writes the buffered records.
    pub(crate) fn flush(&self) {
        self.incarnation.flush();
        self.times.flush();
        self.authors.flush();
    }

    /// Returns a reader for the time and author of revisions, which must be looked up in ascending order.
    pub(crate) fn reader(&self) -> MetadataReader<'_> {
        MetadataReader {
            revision_log: self,
            time: ValidUntil::default(),
            user: ValidUntil::default(),
        }
    }
}

/// Looks up the time and author of revisions. The reader caches its last lookup, which usually covers the following
/// revisions too.
pub(crate) struct MetadataReader<'a> {
    revision_log: &'a RevisionLog,
    time: ValidUntil<Option<ClockReading>>,
    user: ValidUntil<Option<String>>,
}

impl MetadataReader<'_> {
    pub(crate) fn get(&mut self, revision: i64) -> io::Result<RevisionMetadata> {
        if revision > self.time.last {
            self.time = self.revision_log.times.time_of(revision)?;
        }
        if revision > self.user.last {
            self.user = self.revision_log.authors.author_at(revision)?;
        }
        Ok(RevisionMetadata {
            time: self.time.value,
            user: self.user.value.clone(),
        })
    }
}

/// A value that is valid up to the revision `last`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct ValidUntil<T> {
    value: T,
    last: i64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Every update under these mutexes is a single step, so a panic leaves them consistent.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
