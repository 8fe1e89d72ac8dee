//! Records where a call spends its time.
//!
//! A write waits in turn for `raft_thread`, the disk, the other members and `apply_thread`. These threads read the
//! clock once per batch, and the timestamps come back with the response. A call's timings are always recorded in the
//! metrics, and logged if it was slow.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use consensus::{Entry, Index};
use proto::etcdserverpb::{RangeRequest, TxnRequest};

use super::refused_clients::Denial;

/// The stages of a call, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Receiving the request, and checking it before it is proposed.
    Receive,
    /// Waiting for `raft_thread`, which is busy with earlier requests.
    Queue,
    /// Writing and syncing the log of this member.
    LogSync,
    /// Waiting for other members: for the leader, if another member leads, and for a quorum to store the entry.
    Quorum,
    /// Applying the entry and all entries before it.
    Apply,
    /// Sending the response, as fast as the client reads it.
    Respond,
}

impl Stage {
    /// All stages, in order.
    pub(crate) const ALL: [Stage; 6] = [
        Stage::Receive,
        Stage::Queue,
        Stage::LogSync,
        Stage::Quorum,
        Stage::Apply,
        Stage::Respond,
    ];

    /// The name of the stage in metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Stage::Receive => "receive",
            Stage::Queue => "queue",
            Stage::LogSync => "log_sync",
            Stage::Quorum => "quorum",
            Stage::Apply => "apply",
            Stage::Respond => "answer",
        }
    }
}

/// When a batch of entries was written to the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LoggedBatch {
    /// The index of the last entry in the batch.
    pub last: Index,
    /// When writing started.
    pub started: Instant,
    /// When the entries were durable.
    pub synced: Instant,
}

/// Batches in the log that are not committed yet.
#[derive(Debug, Default)]
pub(crate) struct UncommittedBatches(VecDeque<LoggedBatch>);

impl UncommittedBatches {
    /// Adds a batch whose first entry has the index `first`. The batch replaces any earlier entries from that index on.
    pub(crate) fn push(&mut self, first: Index, batch: LoggedBatch) {
        let replaced = self.0.iter_mut().rev();
        for earlier in replaced.take_while(|earlier| earlier.last >= first) {
            earlier.last = Index(first.0 - 1);
        }
        self.0.push_back(batch);
    }

    /// Removes the batches that are committed up to `last`, and returns them.
    pub(crate) fn take_committed(&mut self, last: Index) -> Vec<LoggedBatch> {
        let whole = self.0.partition_point(|batch| batch.last <= last);
        let mut batches: Vec<LoggedBatch> = self.0.drain(..whole).collect();
        if batches.last().is_none_or(|batch| batch.last < last) {
            // This batch is only partly committed, so it stays in the queue.
            batches.extend(self.0.front());
        }
        batches
    }
}

/// Committed entries on their way to `apply_thread`.
pub(crate) struct CommittedEntries {
    /// The entries, in log order.
    pub entries: Vec<Entry>,
    /// When this member learned that the entries were committed.
    pub at: Instant,
    /// The batches in which the entries were written to the log. Entries written before this process started have none.
    pub logged: Vec<LoggedBatch>,
}

/// The timestamps of an entry, from the log write until it is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EntryTimings {
    /// The batch in which the entry was written to the log.
    pub logged: LoggedBatch,
    /// When this member learned that the entry was committed.
    pub committed: Instant,
    /// When the entry's effect became visible to reads.
    pub applied: Instant,
}

/// The request of a call. It is stored unformatted, and only formatted if it must be logged.
#[derive(Debug, Clone)]
pub(crate) enum TracedRequest {
    /// A proposed request, as its encoded log entry.
    Entry(Bytes),
    /// A range request.
    Range(RangeRequest),
    /// A read-only transaction.
    Txn(Arc<TxnRequest>),
}

/// The times of one call.
#[derive(Debug)]
pub(crate) struct Trace {
    started: Instant,
    /// The address of the client's connection, if it has one.
    pub(crate) client: Option<SocketAddr>,
    /// Nanoseconds spent in each stage, except the last stage.
    spent: [AtomicU64; Stage::ALL.len() - 1],
    /// Nanoseconds from the start until `raft_thread` took the last request.
    proposed_nanos: AtomicU64,
    /// Nanoseconds from the start until the last request was applied; 0 for none.
    applied: AtomicU64,
    request: OnceLock<TracedRequest>,
    outcome: AtomicI64,
    /// It is boxed, because nearly no call has one.
    denial: OnceLock<Box<Denial>>,
}

tokio::task_local! {
    /// The trace of the call that this task handles.
    pub(crate) static CURRENT: Arc<Trace>;
}

/// The trace of the call that this task handles, if the call is traced.
pub(crate) fn current() -> Option<Arc<Trace>> {
    CURRENT.try_with(Arc::clone).ok()
}

/// Runs `note` on the trace of the call that this task handles, if the call is traced.
pub(crate) fn with_current(note: impl FnOnce(&Trace)) {
    // Internal requests have no trace, so the error is ignored.
    let _ = CURRENT.try_with(|trace| note(trace));
}

impl Trace {
    /// The trace of a call that starts now.
    pub(crate) fn new(started: Instant) -> Trace {
        Trace {
            started,
            client: None,
            spent: Default::default(),
            proposed_nanos: AtomicU64::new(0),
            applied: AtomicU64::new(0),
            request: OnceLock::new(),
            outcome: AtomicI64::new(0),
            denial: OnceLock::new(),
        }
    }

    /// Like [`Trace::new`], with the client's address.
    pub(crate) fn for_client(started: Instant, client: Option<SocketAddr>) -> Trace {
        Trace {
            client,
            ..Trace::new(started)
        }
    }

    /// When the call started.
    pub(crate) fn started(&self) -> Instant {
        self.started
    }

    /// Records the request of the call. If the call has several requests, only the first request is kept.
    pub(crate) fn record_request(&self, request: impl FnOnce() -> TracedRequest) {
        self.request.get_or_init(request);
    }

    /// The request of the call, if it was recorded.
    pub(crate) fn request(&self) -> Option<&TracedRequest> {
        self.request.get()
    }

    /// Records which permission the caller lacks. Only the first is kept, and it counts only if the call is denied.
    pub(crate) fn record_denial(&self, denial: Denial) {
        self.denial.get_or_init(|| Box::new(denial));
    }

    pub(crate) fn denial(&self) -> Option<&Denial> {
        self.denial.get().map(Box::as_ref)
    }

    /// Records the outcome: a number of keys, or for a transaction whether its compares held.
    pub(crate) fn record_result(&self, outcome: i64) {
        self.outcome.store(outcome, Ordering::Relaxed);
    }

    /// The outcome recorded by [`Trace::record_result`], or 0.
    pub(crate) fn outcome(&self) -> i64 {
        self.outcome.load(Ordering::Relaxed)
    }

    /// Records that `raft_thread` has passed the request to consensus.
    pub(crate) fn record_proposed(&self, at: Instant) {
        self.proposed_nanos.store(self.offset(at), Ordering::Relaxed);
    }

    /// Records that a request, submitted to the log at `submitted`, was applied.
    pub(crate) fn record_timings(&self, submitted: Instant, passed: &EntryTimings) {
        let EntryTimings {
            logged,
            committed,
            applied,
        } = passed;
        let taken = self.started + Duration::from_nanos(self.proposed_nanos.load(Ordering::Relaxed));
        let taken = taken.max(submitted);
        if self.applied.load(Ordering::Relaxed) == 0 {
            self.add(Stage::Receive, submitted - self.started);
        }
        self.add(Stage::Queue, taken - submitted);
        self.add(Stage::LogSync, logged.synced - logged.started);
        let until_log = logged.started.saturating_duration_since(taken);
        let until_commit = committed.saturating_duration_since(logged.synced);
        self.add(Stage::Quorum, until_log + until_commit);
        self.add(Stage::Apply, *applied - *committed);
        self.applied.store(self.offset(*applied).max(1), Ordering::Relaxed);
    }

    /// Adds to the time of a stage.
    pub(crate) fn add(&self, stage: Stage, spent: Duration) {
        let nanoseconds = u64::try_from(spent.as_nanos()).unwrap_or(u64::MAX);
        self.spent[stage as usize].fetch_add(nanoseconds, Ordering::Relaxed);
    }

    /// The time of a stage, for a call that ended at `ended`.
    pub(crate) fn spent(&self, stage: Stage, ended: Instant) -> Duration {
        let applied = self.applied.load(Ordering::Relaxed);
        match self.spent.get(stage as usize) {
            Some(spent) => Duration::from_nanos(spent.load(Ordering::Relaxed)),
            None if applied == 0 => Duration::ZERO,
            None => ended.saturating_duration_since(self.started + Duration::from_nanos(applied)),
        }
    }

    /// Whether any request of this call went through the raft log.
    pub(crate) fn is_logged(&self) -> bool {
        self.applied.load(Ordering::Relaxed) != 0
    }

    fn offset(&self, at: Instant) -> u64 {
        let offset = at.saturating_duration_since(self.started);
        u64::try_from(offset.as_nanos()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::clock;

    #[test]
    fn write_stages_sum_to_total_time() {
        let started = clock::monotonic();
        let at = |milliseconds| started + Duration::from_millis(milliseconds);
        let trace = Trace::new(started);
        trace.record_proposed(at(3));
        let logged = LoggedBatch {
            last: Index(1),
            started: at(4),
            synced: at(24),
        };
        trace.record_timings(
            at(1),
            &EntryTimings {
                logged,
                committed: at(30),
                applied: at(31),
            },
        );
        let spent = Stage::ALL.map(|stage| trace.spent(stage, at(36)).as_millis());
        assert_eq!(spent, [1, 2, 20, 7, 1, 5]);
        assert_eq!(spent.iter().sum::<u128>(), 36);
    }

    #[test]
    fn committed_entries_map_to_their_log_batches() {
        let now = clock::monotonic();
        let batch = |last| LoggedBatch {
            last: Index(last),
            started: now,
            synced: now,
        };
        let mut uncommitted = UncommittedBatches::default();
        uncommitted.push(Index(1), batch(3));
        uncommitted.push(Index(4), batch(6));
        uncommitted.push(Index(7), batch(9));
        assert_eq!(uncommitted.take_committed(Index(4)), [batch(3), batch(6)]);
        assert_eq!(uncommitted.take_committed(Index(5)), [batch(6)]);
        // A new leader replaces the uncommitted entries.
        uncommitted.push(Index(6), batch(8));
        assert_eq!(uncommitted.take_committed(Index(8)), [batch(5), batch(5), batch(8)]);
        assert_eq!(uncommitted.take_committed(Index(9)), []);
    }
}
