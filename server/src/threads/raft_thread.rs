//! Owns consensus and the log: takes queued inputs, decides, persists, and passes on committed entries.
//!
//! Group commit: all queued proposals are appended together and synced once. A leader sends its messages during the
//! sync; a follower sends its messages after the sync. An entry reaches `apply_thread`, and its request gets a
//! response, only once the entry is durable on this member and on a quorum.
//!
//! [`member::RaftLoop`] makes the decisions and [`member::Journal`] writes them; the simulation also runs both. This
//! file adds the channels, the clock and the metrics.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use consensus::{Envelope, Index, NodeId, Status, Work};
use member::{Journal, ProposalContent, ProposalFailure, RaftLoop};
use state_machine::RequestId;
use storage::raft_snapshot::{RaftSnapshot, SaveStep};
use storage::{StorageError, wal};

use crate::peer::Transport;
use crate::revision_log::RevisionLog;
use crate::revision_log::stamp::Stamper;
use crate::startup::data_dir::log_removed;
use crate::sys::clock;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::trace::{CommittedEntries, LoggedBatch, Trace, UncommittedBatches};
use crate::threads::encoded_request::EncodedRequest;
use crate::threads::group_commit::GroupCommit;
use crate::threads::inputs::{ApplyInput, Proposal, RaftInput, ReadIndexSender};
use crate::threads::raft_queue::RaftReceiver;
use crate::threads::requests::{RequestTracker, SubmitError};
use crate::threads::views::ConsensusState;

/// Maximum number of inputs taken at once, so that a flood of proposals cannot delay the sync of the log forever.
const INPUT_BATCH_MAX: usize = 4096;
/// Maximum bytes of proposals taken at once. A disk writes about this much in a few milliseconds.
const INPUT_BATCH_BYTES_MAX: usize = 8 << 20;
/// Maximum delay before followers are sent a new commit index, if no request on a follower is waiting for it. The next
/// appended entry usually carries the commit index sooner.
const COMMIT_BROADCAST_DELAY: Duration = Duration::from_millis(1);
/// How long surplus raft snapshots are kept before they are purged, so that a process copying the directory finds every
/// file that it has listed; etcd's value.
const PURGE_AFTER: Duration = Duration::from_secs(30);
/// Log syncs that take longer than this are reported in a log line; etcd's value.
const SLOW_SYNC: Duration = Duration::from_secs(1);

type Effect = member::Effect<ReadIndexSender, Arc<Trace>>;

pub(crate) struct RaftThread {
    /// Consensus, with its pending proposals and reads.
    pub raft: RaftLoop<ReadIndexSender, Arc<Trace>>,
    /// The log.
    pub journal: Journal,
    /// Requests from other threads.
    pub inbox: RaftReceiver,
    /// The channel that passes committed entries to `apply_thread`. The channel is unbounded, but consensus refuses
    /// proposals while too many entries are not applied.
    pub apply: Sender<ApplyInput>,
    /// Sends messages to the other members.
    pub transport: Transport,
    /// The requests that wait for responses.
    pub requests: Arc<RequestTracker>,
    /// The published status of consensus.
    pub state: Arc<ConsensusState>,
    /// Duration of one tick.
    pub heartbeat_interval: Duration,
    pub metrics: Arc<Metrics>,
    /// When to purge surplus raft snapshots; `None` if there cannot be any.
    pub purge_due: Option<Instant>,
    /// When the uncommitted entries were appended to the log.
    pub uncommitted: UncommittedBatches,
    /// Effects from `raft` that have not been executed yet.
    pub effects: Vec<Effect>,
    /// Decides how long to wait for more proposals before a sync.
    pub(crate) group_commit: GroupCommit,
    /// Adds timestamps to entries while this member is the leader.
    pub(crate) stamper: Stamper,
    /// Provides the cluster's incarnation.
    pub(crate) revision_log: Arc<RevisionLog>,
    /// The last applied index reported to `raft`.
    pub applied: u64,
    /// When the thread started.
    pub started: Instant,
}

impl RaftThread {
    /// Runs the thread's loop until the thread receives [`RaftInput::Stop`].
    pub(crate) fn run(mut self) -> Result<(), StorageError> {
        self.update_stamp();
        self.process_ready()?;
        let mut next_tick = clock::monotonic() + self.heartbeat_interval;
        let mut commit_due: Option<Instant> = None;
        loop {
            let next = commit_due.map_or(next_tick, |due| due.min(next_tick));
            let wait = next.saturating_duration_since(clock::monotonic());
            match self.inbox.recv(1, wait) {
                Ok(input) => {
                    if !self.process_inputs(input)? {
                        return self.stop();
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return self.stop(),
            }
            // Under load there is always an input and the wait never times out, so the deadlines are checked in every
            // iteration.
            let now = clock::monotonic();
            if now >= next_tick {
                next_tick = self.tick(next_tick)?;
            }
            if commit_due.is_some_and(|due| now >= due) {
                self.raft.broadcast_commit();
            }
            self.process_ready()?;
            commit_due = if self.raft.has_unsent_commit() {
                commit_due.or(Some(now + COMMIT_BROADCAST_DELAY))
            } else {
                None
            };
        }
    }

    /// Processes the queued inputs. Returns false when the thread must stop.
    fn process_inputs(&mut self, first: RaftInput) -> Result<bool, StorageError> {
        self.refresh_applied();
        let mut bytes = 0;
        let mut next = Some(first);
        let (mut taken, mut proposed) = (0, 0);
        while let Some(input) = next {
            match input {
                RaftInput::Propose(proposal) => {
                    self.update_stamp();
                    proposed += 1;
                    bytes += self.propose(proposal);
                }
                RaftInput::ProposeAll(proposals) => {
                    self.update_stamp();
                    proposed += proposals.len();
                    for proposal in proposals {
                        bytes += self.propose(proposal);
                    }
                }
                RaftInput::Read(reader) => self.raft.read(reader),
                RaftInput::Step(envelope) => {
                    if envelope.entry_bytes() > 0 && !envelope.is_append() {
                        self.update_stamp();
                    }
                    bytes += envelope.entry_bytes();
                    self.step(envelope);
                }
                RaftInput::Unreachable(id) => self.raft.report_unreachable(id),
                RaftInput::PeerDown(id) => self.raft.report_dead(id),
                RaftInput::SnapshotSent(id, success) => self.raft.snapshot_sent(id, success),
                RaftInput::TransferLeadership(to) => self.raft.transfer_leader(to),
                RaftInput::Progress(reply) => {
                    // The caller may have stopped waiting, so a send error is ignored.
                    let _ = reply.send(self.raft.progress());
                }
                RaftInput::Applied => self.refresh_applied(),
                RaftInput::Installed(index) => {
                    // Entries after the snapshot may have been applied by now, so read the current applied index
                    // instead of using `index`.
                    self.refresh_applied();
                    self.remove_received(wal::Index(index.0))?;
                }
                RaftInput::Configuration { change, reply } => {
                    let configuration = self
                        .raft
                        .apply_configuration(change.as_ref())
                        .expect("apply_thread rejects changes that leave no voter");
                    // `apply_thread` is blocked until this reply arrives, so the result of the send is ignored.
                    let _ = reply.send(configuration);
                }
                RaftInput::SaveSnapshot(snapshot) => self.save_snapshot(&snapshot)?,
                RaftInput::Ping(reply) => {
                    // If `apply_thread` has stopped, it has already reported the cause, so a send error is ignored.
                    let _ = self.apply.send(ApplyInput::Ping(reply));
                }
                RaftInput::Stop => return Ok(false),
            }
            taken += 1;
            let more = taken + proposed < INPUT_BATCH_MAX && bytes < INPUT_BATCH_BYTES_MAX;
            next = if more {
                self.inbox.try_recv().or_else(|| self.await_more(proposed))
            } else {
                None
            };
        }
        self.group_commit.start_batch(proposed);
        Ok(true)
    }

    /// Group commit: waits for clients that are expected to send their next request. Only a single-member cluster
    /// waits, since in a larger cluster the wait would also delay the other members.
    fn await_more(&mut self, proposed: usize) -> Option<RaftInput> {
        if !self.state.is_sole_leader() {
            return None;
        }
        while let Some(wait) = self
            .group_commit
            .remaining_wait(proposed, clock::monotonic())
        {
            let missing = self.group_commit.missing(proposed);
            if let Ok(input) = self.inbox.recv(missing, wait) {
                return Some(input);
            }
        }
        None
    }

    /// Passes the applied index of `apply_thread` to consensus.
    fn refresh_applied(&mut self) {
        let applied = self.state.applied();
        if applied > self.applied {
            self.applied = applied;
            self.raft.applied(Index(applied), &mut self.effects);
        }
    }

    /// Updates the timestamp for new entries from the clock. This method is called after a proposal has arrived, so
    /// that a timestamp is never earlier than its request, however long the thread was paused.
    fn update_stamp(&mut self) {
        let clocks = clock::with_monotonic(|| self.transport.cluster_time());
        let incarnation = self.revision_log.incarnation.get();
        let Some(stamp) = self.stamper.update(clocks, incarnation) else {
            return;
        };
        // Propose one no-op with the old timestamp and one with the new. The pair records the time range that the clock
        // step affects, even in an idle cluster.
        if stamp.is_after_step {
            tracing::warn!(
                "the clock was stepped; undo and restore refuse times in the skipped or repeated range"
            );
            self.propose_no_op();
        }
        self.raft.set_stamp(stamp.field);
        if stamp.is_after_step {
            self.propose_no_op();
        }
    }

    /// Proposes a no-op request, if this member is the leader.
    fn propose_no_op(&mut self) {
        self.propose(Proposal {
            id: RequestId(0),
            content: ProposalContent::Request(EncodedRequest::no_op().into()),
            required_leader_term: Some(self.raft.status().term),
            trace: None,
        });
    }

    /// Submits a proposal, and returns its size.
    fn propose(&mut self, proposal: Proposal) -> usize {
        let size = match &proposal.content {
            ProposalContent::Request(data) => data.len(),
            ProposalContent::Configuration(_) => {
                // Consensus rejects a membership change while the previous change is unapplied. Refresh the applied
                // index, since the client may already have received the response to the previous change.
                self.refresh_applied();
                0
            }
        };
        let is_waiting = |id| self.requests.is_waiting(id);
        self.raft.propose(proposal, &is_waiting, &mut self.effects);
        size
    }

    fn step(&mut self, envelope: Envelope) {
        let from = envelope.from();
        if let Err(refusal) = self.raft.step(envelope) {
            self.metrics.server.messages_refused.inc();
            tracing::warn!(%from, %refusal, "rejected a message from another member");
        }
    }

    /// Executes effects and persists pending work until consensus has none left.
    fn process_ready(&mut self) -> Result<(), StorageError> {
        loop {
            let is_waiting = |id| self.requests.is_waiting(id);
            let now = clock::monotonic() - self.started;
            let work = self.raft.next_work(now, &is_waiting, &mut self.effects);
            // The vector is drained and then put back, so that its allocation is reused.
            let mut effects = std::mem::take(&mut self.effects);
            for effect in effects.drain(..) {
                self.execute(effect);
            }
            self.effects = effects;
            let Some(work) = work else {
                return Ok(());
            };
            self.persist(&work)?;
            self.raft.persisted(work, &mut self.effects);
        }
    }

    fn execute(&mut self, effect: Effect) {
        // Send errors are ignored: if `apply_thread` has stopped, it has reported the cause, and this thread is stopped
        // next.
        match effect {
            Effect::Send(envelopes) => self.transport.send(envelopes),
            Effect::SendSnapshot(envelope) => {
                let _ = self.apply.send(ApplyInput::SendSnapshot(envelope));
            }
            Effect::Apply(entries) => self.send_to_apply(entries),
            Effect::Install(received) => {
                let _ = self.apply.send(ApplyInput::Install(received));
            }
            Effect::ReadIndexReady(readers, index) => {
                for reader in readers {
                    // The caller may have stopped waiting, so a send error is ignored.
                    let _ = reader.send(index);
                }
            }
            Effect::LocalReads(from) => self.state.set_local_reads(from),
            Effect::Proposed(trace) => trace.record_proposed(clock::monotonic()),
            Effect::Reject(id, refusal) => self.reject(id, refusal),
            Effect::Status { now, before } => self.publish(&now, before),
        }
    }

    fn reject(&self, id: RequestId, refusal: ProposalFailure) {
        let (reason, has_failed) = match refusal {
            ProposalFailure::NotLeader => (SubmitError::NoLeader, false),
            ProposalFailure::LeaderFailed => (SubmitError::LeaderFailed, false),
            ProposalFailure::NoLeader => (SubmitError::NoLeader, true),
            ProposalFailure::TooLarge => (SubmitError::TooLarge, true),
            ProposalFailure::ConfChangePending => (SubmitError::MembersChanging, true),
            ProposalFailure::TooManyUnapplied => (SubmitError::TooManyRequests, true),
        };
        if has_failed {
            self.metrics.server.proposals_failed.inc();
        }
        self.requests.reject(id, reason);
    }

    fn send_to_apply(&mut self, entries: Vec<consensus::Entry>) {
        let Some(last) = entries.last() else {
            return;
        };
        self.state.revocations.record(&entries, self.applied);
        let committed = CommittedEntries {
            logged: self.uncommitted.take_committed(last.index),
            at: clock::monotonic(),
            entries,
        };
        let _ = self.apply.send(ApplyInput::Entries(committed));
    }

    /// Publishes the status of consensus, and logs a change of the leader.
    fn publish(&self, status: &Status, before: Option<NodeId>) {
        let (id, term) = (status.id, status.term.0);
        match (before, status.leader) {
            (Some(before), Some(leader)) if before != leader => {
                tracing::info!(
                    "raft.node: {id} changed leader from {before} to {leader} at term {term}"
                );
            }
            (None, Some(leader)) => {
                tracing::info!("raft.node: {id} elected leader {leader} at term {term}");
            }
            (Some(before), None) => {
                tracing::warn!("raft.node: {id} lost leader {before} at term {term}");
            }
            _ => {}
        }
        if status.leader.is_some() && before != status.leader {
            self.metrics.server.leader_changes_seen.inc();
        }
        self.state.store(status);
    }

    fn persist(&mut self, work: &Work) -> Result<(), StorageError> {
        let mut started = clock::monotonic();
        let on_step = Self::snapshot_metrics(&self.metrics);
        let must_sync = self.journal.write(work, on_step)?;
        if let Some(received) = &work.snapshot {
            let (index, term) = (received.mark.index.0, received.mark.term.0);
            tracing::info!(index, term, "received a snapshot");
            started = clock::monotonic();
        }
        if !must_sync {
            return Ok(());
        }
        let written = clock::monotonic();
        let disk = &self.metrics.disk;
        disk.wal_write_duration
            .observe((written - started).as_secs_f64());
        disk.wal_write_bytes.set(self.journal.bytes_written());
        self.journal.sync()?;
        let synced = clock::monotonic();
        if let (Some(first), Some(last)) = (work.entries.first(), work.entries.last()) {
            let batch = LoggedBatch {
                last: last.index,
                started,
                synced,
            };
            self.uncommitted.push(first.index, batch);
        }
        let took = synced - written;
        self.group_commit.record_sync(took);
        disk.wal_fsync_duration.observe(took.as_secs_f64());
        if took >= SLOW_SYNC {
            tracing::warn!(took = ?took, "expected-duration" = ?SLOW_SYNC, "slow fdatasync");
        }
        Ok(())
    }

    fn tick(&mut self, due: Instant) -> Result<Instant, StorageError> {
        self.update_stamp();
        self.refresh_applied();
        let is_waiting = |id| self.requests.is_waiting(id);
        let now = clock::monotonic();
        self.raft.retain_readers(|reader| !reader.is_closed());
        self.raft
            .tick(now - self.started, &is_waiting, &mut self.effects);
        self.journal.write_commit()?;
        if self.purge_due.is_some_and(|due| due <= now) {
            self.purge_due = None;
            self.journal.purge_snapshots()?;
        }
        // Ticks that were missed during a pause of the thread are skipped, because catching up would only cause
        // elections.
        Ok(clock::monotonic().max(due) + self.heartbeat_interval)
    }

    fn save_snapshot(&mut self, snapshot: &RaftSnapshot) -> Result<(), StorageError> {
        let on_step = Self::snapshot_metrics(&self.metrics);
        let needed_from = self.journal.save_snapshot(snapshot, on_step)?;
        self.raft.compact_log(needed_from);
        self.purge_due
            .get_or_insert_with(|| clock::monotonic() + PURGE_AFTER);
        self.remove_received(snapshot.index)?;
        tracing::info!(
            "snapshot-index" = snapshot.index.0,
            "snapshot-term" = snapshot.term.0,
            "saved snapshot to disk"
        );
        Ok(())
    }

    /// Measures how long the steps of saving a raft snapshot take.
    fn snapshot_metrics(metrics: &Arc<Metrics>) -> impl FnMut(SaveStep) + use<> {
        let metrics = metrics.clone();
        let started = clock::monotonic();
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

    /// Removes databases that leaders have sent and consensus did not need.
    fn remove_received(&self, applied: wal::Index) -> Result<(), StorageError> {
        let files = self.journal.files();
        let removed =
            member::remove_stale_snapshot_dbs(&*files.disk, &files.snapshot_dir, applied)?;
        log_removed(&removed);
        Ok(())
    }

    fn stop(mut self) -> Result<(), StorageError> {
        self.journal.write_commit()?;
        self.journal.sync()
    }
}
