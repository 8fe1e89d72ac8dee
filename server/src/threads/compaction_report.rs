//! Reports on a running compaction: records how long the compaction delays other work, and writes etcd's log line when
//! the compaction ends.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mvcc::Revision;

use crate::sys::clock;
use crate::telemetry::logging::format_size;
use crate::telemetry::metrics::Metrics;
use crate::threads::views::AppliedState;

/// Tracks the compactions of `apply_thread`, which runs one at a time.
pub(crate) struct CompactionReport {
    metrics: Arc<Metrics>,
    running: Option<RunningCompaction>,
}

struct RunningCompaction {
    at: Revision,
    started: Instant,
    deleted: u64,
}

impl CompactionReport {
    pub(crate) fn new(metrics: Arc<Metrics>) -> CompactionReport {
        CompactionReport { metrics, running: None }
    }

    /// Records one step of compacting the index at revision `at`. No entries were applied during the step.
    pub(crate) fn record_index_step(&mut self, at: Revision, since: Instant) {
        self.running(at, since);
        let pause = &self.metrics.compaction.index_pause;
        pause.observe(milliseconds(clock::monotonic() - since));
    }

    /// Records one step of deleting records. No entries were applied during the step.
    pub(crate) fn record_deletions(&mut self, at: Revision, since: Instant, records: usize) {
        let records = records as u64;
        self.running(at, since).deleted += records;
        let metrics = &self.metrics.compaction;
        metrics.keys.inc_by(records);
        metrics.pause.observe(milliseconds(clock::monotonic() - since));
    }

    /// Records the end of the compaction; `state` is the state after it.
    pub(crate) fn record_finished(&mut self, state: &AppliedState) {
        let Some(running) = self.running.take() else {
            return;
        };
        let took = clock::monotonic() - running.started;
        let metrics = &self.metrics.compaction;
        metrics.total.observe(milliseconds(took));
        let now = clock::since_unix_epoch().as_secs();
        metrics.last.set(i64::try_from(now).unwrap_or(i64::MAX));
        let hashes = state.view.compaction_hashes();
        let own = hashes.iter().find(|hash| hash.revision == running.at);
        tracing::info!(
            "compact-revision" = running.at.0,
            ?took,
            "number-of-keys-compacted" = running.deleted,
            hash = own.map(|own| own.hash),
            "current-db-size-bytes" = state.size,
            "current-db-size" = format_size(state.size),
            "current-db-size-in-use-bytes" = state.size_in_use,
            "current-db-size-in-use" = format_size(state.size_in_use),
            "finished scheduled compaction"
        );
    }

    /// Forgets the running compaction, after a snapshot has replaced the state.
    pub(crate) fn reset(&mut self) {
        self.running = None;
    }

    fn running(&mut self, at: Revision, since: Instant) -> &mut RunningCompaction {
        self.running.get_or_insert(RunningCompaction {
            at,
            started: since,
            deleted: 0,
        })
    }
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}
