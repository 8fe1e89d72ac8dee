//! Metadata that the database lacks: the time and author of each revision, and the cluster's incarnation.
//!
//! All of it comes from the entries of the log. The files are optional: a failed write is only logged, and etcd ignores
//! them. Missing records are reported as unknown, never guessed.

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
use moment::timeline::{ClockId, Reading};
use storage::disk::Disk;
use tokio::sync::watch;

use authors::Authors;
pub(crate) use incarnation::Incarnation;
pub(crate) use times::RevisionAt;
use times::{Batch, Times};

use crate::clock;

/// The times and authors of a member's changes. `apply_thread` records them, `commit_thread` writes them.
pub(crate) struct Chronicle {
    pub(crate) times: Times,
    pub(crate) authors: Authors,
    pub(crate) incarnation: Incarnation,
    /// The end of the log at startup. Entries up to there were committed at some earlier time.
    recovered_index: u64,
    /// The term of the last entry with a stamp.
    stamped_term: AtomicU64,
    /// The index and the revision of the last snapshot that was received.
    snapshots: watch::Sender<Option<(u64, i64)>>,
}

/// The position of a member's database and log at startup.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Recovered {
    pub(crate) applied_index: u64,
    pub(crate) revision: i64,
    /// The last index of the log.
    pub(crate) last_index: u64,
}

/// When a change was made, and by whom, as far as that is known.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Circumstances {
    pub(crate) time: Option<Reading>,
    pub(crate) user: Option<String>,
}

impl Chronicle {
    /// Opens the files in this directory.
    pub(crate) fn open(disk: &Arc<dyn Disk>, directory: &Path, found: Recovered) -> Chronicle {
        Chronicle {
            times: Times::open(disk.clone(), directory, found.applied_index, found.revision),
            authors: Authors::open(disk.clone(), directory),
            incarnation: Incarnation::open(disk.clone(), directory, found.last_index),
            recovered_index: found.last_index,
            stamped_term: AtomicU64::new(0),
            snapshots: watch::Sender::new(None),
        }
    }

    /// Records an applied entry, with the store's revision before and after it.
    pub(crate) fn note(&self, entry: &Entry, revision_before: i64, last_revision: i64) {
        if entry.kind != EntryKind::Normal || entry.data.is_empty() {
            return;
        }
        let index = entry.index.0;
        let mut begins_incarnation = false;
        let time = match stamp::read(&entry.data) {
            Some(stamp) => {
                let term_before = self.stamped_term.swap(entry.term.0, Ordering::Relaxed);
                begins_incarnation = stamp.is_proposal && term_before != entry.term.0;
                self.incarnation.note(&stamp, index);
                stamp::reading(&stamp, entry.term.0)
            }
            None if index > self.recovered_index => Reading {
                clock: ClockId::LOCAL,
                second: clock::since_unix_epoch().as_secs(),
            },
            None => return,
        };
        let batch = Batch {
            time,
            last_index: index,
            revision_before,
            last_revision,
        };
        if begins_incarnation {
            self.times.note_incarnation(batch);
        }
        self.times.note(batch);
    }

    /// A leader's snapshot has replaced the entries up to `index`.
    pub(crate) fn note_snapshot(&self, index: u64, revision: i64) {
        self.snapshots.send_replace(Some((index, revision)));
    }

    /// Subscribes to [`RevisionLog::record_snapshot`].
    pub(crate) fn snapshots(&self) -> watch::Receiver<Option<(u64, i64)>> {
        self.snapshots.subscribe()
    }

    /// Writes the buffered records.
    pub(crate) fn write(&self) {
        self.incarnation.write();
        self.times.write();
        self.authors.write();
    }

    /// When and by whom changes were made, for ascending revisions.
    pub(crate) fn reader(&self) -> Reader<'_> {
        Reader {
            chronicle: self,
            time: Until::default(),
            user: Until::default(),
        }
    }
}

/// Caches the last lookup, which usually covers the following revisions too.
pub(crate) struct Reader<'a> {
    chronicle: &'a Chronicle,
    time: Until<Option<Reading>>,
    user: Until<Option<String>>,
}

impl Reader<'_> {
    pub(crate) fn of(&mut self, revision: i64) -> io::Result<Circumstances> {
        if revision > self.time.last {
            self.time = self.chronicle.times.of(revision)?;
        }
        if revision > self.user.last {
            self.user = self.chronicle.authors.of(revision)?;
        }
        Ok(Circumstances {
            time: self.time.value,
            user: self.user.value.clone(),
        })
    }
}

/// A value that is valid up to the revision `last`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Until<T> {
    value: T,
    last: i64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Every update under these mutexes is a single step, so a panic leaves them consistent.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
