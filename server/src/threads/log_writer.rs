//! Executes the batches of the log on disk, with their metrics, and removes files that are no longer needed.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use consensus::Index;
use member::{Journal, LogBatch, SavedSnapshot};
use storage::raft_snapshot::{RaftSnapshot, SaveStep};
use storage::{StorageError, wal};

use crate::startup::data_dir::log_removed;
use crate::sys::clock;
use crate::telemetry::metrics::Metrics;
use crate::threads::v2_writes::V2Writes;

/// How long surplus raft snapshots are kept before they are purged, so that a process copying the directory finds every
/// file that it has listed; etcd's value.
const PURGE_AFTER: Duration = Duration::from_secs(30);
/// Log syncs that take longer than this are reported in a log line; etcd's value.
const SLOW_SYNC: Duration = Duration::from_secs(1);
/// Removed segments are freed at 50 MiB/s. Discarding one step takes a disk about as long as a sync of the log.
const FREE_STEP_BYTES: u64 = 1 << 20;
const FREE_PAUSE: Duration = Duration::from_millis(20);

pub(crate) struct LogWriter {
    journal: Journal,
    v2_writes: Arc<V2Writes>,
    metrics: Arc<Metrics>,
    /// When to purge surplus raft snapshots; `None` if there cannot be any.
    purge_due: Option<Instant>,
}

/// The disk work of one round.
#[derive(Default)]
pub(super) struct DiskWork {
    pub(super) batch: Option<LogBatch>,
    /// Databases that leaders have sent are not needed up to this index.
    pub(super) installed: Option<Index>,
    pub(super) purge_snapshots: bool,
}

#[derive(Default)]
pub(super) struct Written {
    pub(super) sync: Option<SyncTimes>,
    /// The entries before this index are no longer needed in memory.
    pub(super) needed_from: Option<Index>,
}

#[derive(Clone, Copy)]
pub(super) struct SyncTimes {
    pub(super) started: Instant,
    pub(super) synced: Instant,
}

impl DiskWork {
    pub(super) fn is_empty(&self) -> bool {
        self.batch.is_none() && self.installed.is_none() && !self.purge_snapshots
    }
}

impl LogWriter {
    pub(crate) fn new(journal: Journal, v2_writes: Arc<V2Writes>, metrics: Arc<Metrics>) -> LogWriter {
        LogWriter {
            journal,
            v2_writes,
            metrics,
            purge_due: None,
        }
    }

    pub(super) fn is_purge_due(&self, now: Instant) -> bool {
        self.purge_due.is_some_and(|due| due <= now)
    }

    pub(super) fn execute(&mut self, work: &DiskWork) -> Result<Written, StorageError> {
        let mut written = Written::default();
        if let Some(batch) = &work.batch {
            written.sync = self.write(batch)?;
            for snapshot in &batch.snapshots {
                written.needed_from = Some(self.save_snapshot(snapshot)?);
            }
        }
        if let Some(index) = work.installed {
            self.remove_received(index)?;
        }
        if work.purge_snapshots {
            self.purge_due = None;
            self.journal.purge_snapshots()?;
        }
        Ok(written)
    }

    /// Makes the last commit index durable, at the member's stop.
    pub(super) fn close(mut self) -> Result<(), StorageError> {
        self.journal.sync()
    }

    fn write(&mut self, batch: &LogBatch) -> Result<Option<SyncTimes>, StorageError> {
        let mut started = clock::monotonic();
        for write in &batch.writes {
            if self.v2_writes.record(write)? {
                self.metrics.server.v2_writes_skipped.inc();
            }
            self.journal.write(write, snapshot_metrics(&self.metrics, started))?;
            if let Some(received) = &write.snapshot {
                let (index, term) = (received.mark.index.0, received.mark.term.0);
                tracing::info!(index, term, "received a snapshot");
                started = clock::monotonic();
            }
        }
        if !batch.must_sync {
            return Ok(None);
        }
        let written = clock::monotonic();
        let disk = &self.metrics.disk;
        disk.wal_write_duration.observe((written - started).as_secs_f64());
        disk.wal_write_bytes.set(self.journal.bytes_written());
        self.journal.sync()?;
        let synced = clock::monotonic();
        let took = synced - written;
        disk.wal_fsync_duration.observe(took.as_secs_f64());
        if took >= SLOW_SYNC {
            tracing::warn!(took = ?took, "expected-duration" = ?SLOW_SYNC, "slow fdatasync");
        }
        Ok(Some(SyncTimes { started, synced }))
    }

    fn save_snapshot(&mut self, snapshot: &RaftSnapshot) -> Result<Index, StorageError> {
        let on_step = snapshot_metrics(&self.metrics, clock::monotonic());
        let SavedSnapshot { needed_from, removed } = self.journal.save_snapshot(snapshot, on_step)?;
        free_in_background(removed);
        self.purge_due.get_or_insert_with(|| clock::monotonic() + PURGE_AFTER);
        self.remove_received(snapshot.index)?;
        tracing::info!(
            "snapshot-index" = snapshot.index.0,
            "snapshot-term" = snapshot.term.0,
            "saved snapshot to disk"
        );
        Ok(needed_from)
    }

    /// Removes databases that leaders have sent and consensus did not need.
    fn remove_received(&self, applied: wal::Index) -> Result<(), StorageError> {
        let files = self.journal.files();
        let removed = member::remove_stale_snapshot_dbs(&*files.disk, &files.snapshot_dir, applied)?;
        log_removed(&removed);
        Ok(())
    }
}

/// Each call has its own thread, so the pace rises with the rate at which the log grows.
fn free_in_background(removed: Vec<wal::RemovedSegment>) {
    if removed.is_empty() {
        return;
    }
    let free = || {
        for segment in removed {
            if let Err(error) = segment.free_in_steps(FREE_STEP_BYTES, || thread::sleep(FREE_PAUSE)) {
                tracing::debug!(%error, "cannot free a removed log segment in steps");
            }
        }
    };
    // If no thread can be started, the segments are freed here, at once.
    let _ = thread::Builder::new().name("wal-removal".to_owned()).spawn(free);
}

/// Measures how long the steps of saving a raft snapshot take.
fn snapshot_metrics(metrics: &Metrics, started: Instant) -> impl FnMut(SaveStep) {
    let mut before = started;
    move |step| {
        let now = clock::monotonic();
        let took = (now - std::mem::replace(&mut before, now)).as_secs_f64();
        match step {
            SaveStep::Encoded => metrics.disk.snap_marshalling_duration.observe(took),
            SaveStep::Written => {}
            SaveStep::Synced => {
                metrics.disk.snap_fsync_duration.observe(took);
                let whole = now - started;
                metrics.disk.snap_save_duration.observe(whole.as_secs_f64());
            }
        }
    }
}
