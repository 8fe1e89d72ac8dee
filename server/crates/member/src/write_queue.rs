//! The writes that wait for the log, and the messages that wait for those writes.
//!
//! One batch is written at a time. Meanwhile consensus continues, and its further work is merged into the next batch,
//! which then needs only one sync.

use consensus::{Entry, Envelope, HardState, SnapshotReceived, Work, WorkNumber};
use storage::raft_snapshot::RaftSnapshot;

/// Records for the log, in this order.
#[derive(Debug, Default)]
pub struct LogWrite {
    /// A leader's snapshot, which replaces the log.
    pub snapshot: Option<SnapshotReceived>,
    /// Consecutive entries. They may overwrite the end of the log.
    pub entries: Vec<Entry>,
    /// The hard state, if it has changed.
    pub hard_state: Option<HardState>,
}

/// Everything that the journal does at once, in this order.
#[derive(Debug, Default)]
pub struct LogBatch {
    /// More than one only if a leader's snapshot arrived after other records.
    pub writes: Vec<LogWrite>,
    /// False if only the commit index has changed.
    pub must_sync: bool,
    /// Raft snapshots of states that the database has committed.
    pub snapshots: Vec<RaftSnapshot>,
}

/// What happens once a batch is durable.
#[derive(Debug)]
pub(crate) struct AfterSync {
    /// The last work that is durable then.
    pub(crate) number: WorkNumber,
    pub(crate) snapshots: Vec<SnapshotReceived>,
    pub(crate) messages: Vec<Envelope>,
}

#[derive(Debug, Default)]
pub(crate) struct WriteQueue {
    next: LogBatch,
    /// Set if the next batch needs a sync.
    after_next: Option<AfterSync>,
    is_writing: bool,
    /// Set if the batch that is being written needs a sync.
    after_current: Option<AfterSync>,
    /// Whether a new commit index is written even without entries.
    is_flush_due: bool,
}

impl WriteQueue {
    /// Queues the records of `work`. Returns its remaining actions if they need not wait for any sync.
    pub(crate) fn push(&mut self, work: Work) -> Option<AfterSync> {
        let own = AfterSync {
            number: work.number,
            snapshots: Vec::from_iter(work.snapshot.clone()),
            messages: work.messages_after_sync,
        };

        let has_records = work.must_sync || work.hard_state.is_some();
        if has_records {
            self.merge(LogWrite {
                snapshot: work.snapshot,
                entries: work.entries,
                hard_state: work.hard_state,
            });
        }
        self.next.must_sync |= work.must_sync;

        // Work is reported as durable in order. So work that needs no sync still waits for the last sync before it.
        match (&mut self.after_next, &mut self.after_current) {
            (Some(after), _) => after.extend(own),
            (None, _) if work.must_sync => self.after_next = Some(own),
            (None, Some(after)) => after.extend(own),
            (None, None) => return Some(own),
        }
        None
    }

    fn merge(&mut self, write: LogWrite) {
        // A write begins with its snapshot, so a snapshot cannot be merged behind earlier records.
        let last = match self.next.writes.last_mut() {
            Some(last) if write.snapshot.is_none() => last,
            _ => return self.next.writes.push(write),
        };
        last.hard_state = write.hard_state.or(last.hard_state);

        // The entries of a new leader replace the queued ones from their first index on.
        if let Some(first) = write.entries.first() {
            let kept = last.entries.partition_point(|entry| entry.index < first.index);
            last.entries.truncate(kept);
        }
        if last.entries.is_empty() {
            last.entries = write.entries;
        } else {
            last.entries.extend(write.entries);
        }
    }

    pub(crate) fn push_snapshot(&mut self, snapshot: RaftSnapshot) {
        self.next.snapshots.push(snapshot);
    }

    /// Makes the next batch due even if it has only a new commit index.
    pub(crate) fn flush(&mut self) {
        self.is_flush_due |= !self.next.writes.is_empty();
    }

    /// Starts the next batch, if one is due and none is being written.
    pub(crate) fn start(&mut self) -> Option<LogBatch> {
        let is_due = self.next.must_sync || self.is_flush_due || !self.next.snapshots.is_empty();
        if self.is_writing || !is_due {
            return None;
        }

        assert!(self.after_current.is_none(), "the previous batch has finished");
        assert_eq!(
            self.after_next.is_some(),
            self.next.must_sync,
            "acknowledgements follow a sync"
        );

        (self.is_writing, self.is_flush_due) = (true, false);
        self.after_current = self.after_next.take();
        Some(std::mem::take(&mut self.next))
    }

    /// Ends the current batch.
    pub(crate) fn finish(&mut self) -> Option<AfterSync> {
        assert!(self.is_writing, "no batch was started");
        self.is_writing = false;
        self.after_current.take()
    }
}

impl AfterSync {
    fn extend(&mut self, later: AfterSync) {
        assert!(later.number > self.number, "work is persisted in order");
        self.number = later.number;
        self.snapshots.extend(later.snapshots);

        for message in later.messages {
            // One acknowledgement covers all earlier ones, so a stalled disk does not collect them.
            self.messages.pop_if(|last| message.supersedes(last));
            self.messages.push(message);
        }
    }
}
