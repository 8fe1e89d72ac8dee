//! Owns consensus: takes queued inputs, decides, and passes on messages, committed entries and the work for the disk.
//!
//! [`member::RaftLoop`] makes the decisions, which the simulation also runs. This file adds the channels, the clock and
//! the metrics. It never blocks on I/O; the threads of `raft_thread.rs` call it.

use std::sync::Arc;
use std::sync::mpsc::{Sender, TryRecvError};
use std::time::{Duration, Instant};

use consensus::{Envelope, EnvelopeError, Index, LogRead, NodeId, Status};
use member::{DiskHealth, ProposalContent, ProposalFailure, RaftLoop};
use state_machine::RequestId;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;

use crate::peer::Transport;
use crate::revision_log::RevisionLog;
use crate::revision_log::stamp::Stamper;
use crate::sys::clock;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::trace::{CommittedEntries, LoggedBatch, Trace, UncommittedBatches};
use crate::threads::apply_thread::is_small_batch;
use crate::threads::encoded_request::EncodedRequest;
use crate::threads::failure::NodeFailure;
use crate::threads::inputs::{ApplyInput, Proposal, RaftInput, ReadIndexSender};
use crate::threads::log_writer::{DiskWork, Written};
use crate::threads::raft_queue::RaftReceiver;
use crate::threads::requests::{RequestTracker, SubmitError};
use crate::threads::views::{ConsensusState, Views};

/// Maximum number of inputs taken at once, so that a flood of proposals cannot delay the sync of the log forever.
const INPUT_BATCH_MAX: usize = 4096;
/// Maximum bytes of proposals taken at once. A disk writes about this much in a few milliseconds.
const INPUT_BATCH_BYTES_MAX: usize = 8 << 20;
/// Maximum delay before followers are sent a new commit index, if no request on a follower is waiting for it. The next
/// appended entry usually carries the commit index sooner.
const COMMIT_BROADCAST_DELAY: Duration = Duration::from_millis(1);

type Effect = member::Effect<ReadIndexSender, Arc<Trace>>;

pub(crate) struct RaftDriver {
    /// Consensus, with its pending proposals and reads.
    pub raft: RaftLoop<ReadIndexSender, Arc<Trace>>,
    /// Requests from other threads.
    pub inbox: RaftReceiver,
    /// Stops the member. Once it is used, messages of other members are ignored.
    pub failure: Option<UnboundedSender<NodeFailure>>,
    /// The channel that passes committed entries to `apply_thread`. The channel is unbounded, but consensus refuses
    /// proposals while too many entries are not applied.
    pub apply: Sender<ApplyInput>,
    /// The channel to `log_reader`.
    pub log_reads: Sender<LogRead>,
    /// Sends messages to the other members.
    pub transport: Transport,
    /// The requests that wait for responses.
    pub requests: Arc<RequestTracker>,
    /// The published status of consensus.
    pub state: Arc<ConsensusState>,
    /// Duration of one tick.
    pub heartbeat_interval: Duration,
    pub metrics: Arc<Metrics>,
    /// Fails the reads that wait for entries while the disk keeps this member behind.
    pub views: Arc<Views>,
    /// The directories of the log and of the database, for messages.
    pub wal_dir: String,
    pub database_dir: String,
    pub pending: PendingWork,
    /// Set by [`RaftInput::Stop`]; no further input is processed.
    pub is_stopping: bool,
    /// When the uncommitted entries were appended to the log.
    pub uncommitted: UncommittedBatches,
    /// Effects from `raft` that have not been executed yet.
    pub effects: Vec<Effect>,
    /// Adds timestamps to entries while this member is the leader.
    pub(crate) stamper: Stamper,
    /// Provides the cluster's incarnation.
    pub(crate) revision_log: Arc<RevisionLog>,
    /// The last applied index reported to `raft`.
    pub applied: u64,
    /// When the thread started.
    pub started: Instant,
}

/// What the driver has to do later.
#[derive(Default)]
pub(crate) struct PendingWork {
    /// The time of the next tick, and of the next broadcast of the commit index.
    tick_due: Option<Instant>,
    commit_due: Option<Instant>,
    /// See [`DiskWork::installed`].
    installed: Option<Index>,
    /// Callers that wait for the next disk work, and for the one in progress.
    awaiting_next: Vec<oneshot::Sender<()>>,
    awaiting_current: Vec<oneshot::Sender<()>>,
    /// The last reported verdict on the disk.
    disk_health: DiskHealth,
    has_sent: bool,
    /// A batch that the raft thread may apply itself; see [`RaftDriver::pass_on_small_batch`].
    small_batch: Option<CommittedEntries>,
}

impl RaftDriver {
    pub(super) fn start(&mut self) {
        self.pending.tick_due = Some(clock::monotonic() + self.heartbeat_interval);
        self.update_stamp();
        self.process_ready(clock::monotonic());
    }

    /// Handles the queued inputs and the deadlines.
    pub(super) fn process_queued(&mut self) {
        if self.is_stopping {
            // Further inputs and deadlines would only keep the standby thread busy.
            while self.inbox.try_recv().is_ok() {}
            self.pending.tick_due = Some(clock::monotonic() + self.heartbeat_interval);
            self.pending.commit_due = None;
            return self.process_ready(clock::monotonic());
        }
        match self.inbox.try_recv() {
            Ok(input) => self.process_inputs(input),
            Err(TryRecvError::Empty) => {}
            Err(TryRecvError::Disconnected) => self.is_stopping = true,
        }
        self.process_deadlines();
    }

    /// Whether messages were passed to the streams since the last call.
    pub(super) fn take_has_sent(&mut self) -> bool {
        std::mem::take(&mut self.pending.has_sent)
    }

    pub(super) fn small_batch(&self) -> Option<&[consensus::Entry]> {
        Some(&self.pending.small_batch.as_ref()?.entries)
    }

    pub(super) fn take_small_batch(&mut self) -> Option<CommittedEntries> {
        self.pending.small_batch.take()
    }

    /// Sends a small batch to `apply_thread`. Unless the caller takes that batch, this must precede every wait.
    pub(super) fn pass_on_small_batch(&mut self) {
        if let Some(committed) = self.take_small_batch() {
            self.send_to_apply(ApplyInput::Entries(committed));
        }
    }

    /// Keeps the order of the inputs.
    fn send_to_apply(&mut self, input: ApplyInput) {
        self.pass_on_small_batch();
        // If `apply_thread` has stopped, it has reported the cause, and this thread is stopped next.
        let _ = self.apply.send(input);
    }

    /// When [`RaftDriver::process_queued`] must be called, even without an input.
    pub(super) fn next_deadline(&self) -> Instant {
        let round_due = self.raft.next_round_due().map(|due| self.started + due);
        let deadlines = [self.pending.tick_due, self.pending.commit_due, round_due];
        let next = deadlines.into_iter().flatten().min();
        next.unwrap_or(self.started)
    }

    /// Under load there is always an input and no wait times out, so this follows each batch of inputs.
    fn process_deadlines(&mut self) {
        let now = clock::monotonic();
        if self.pending.tick_due.is_some_and(|due| now >= due) {
            self.tick(now);
        }
        if self.pending.commit_due.is_some_and(|due| now >= due) {
            self.raft.broadcast_commit();
        }
        self.process_ready(now);
    }

    /// The work that is due for the disk. If it is not empty, [`RaftDriver::finish_disk_work`] must follow.
    pub(super) fn take_disk_work(&mut self, now: Instant) -> DiskWork {
        if self.is_stopping {
            self.raft.flush();
        }
        let work = DiskWork {
            batch: self.raft.start_write(now - self.started),
            installed: self.pending.installed.take(),
            purge_snapshots: false,
        };
        self.pending.awaiting_current = std::mem::take(&mut self.pending.awaiting_next);
        if work.is_empty() {
            self.notify_log_waiters();
        }
        work
    }

    /// [`RaftDriver::process_queued`] must follow. It takes the inputs before it passes on what the write has
    /// committed, so that the group commit can tell the proposals that arrived meanwhile from those that react.
    pub(super) fn finish_disk_work(&mut self, work: &DiskWork, written: &Written) {
        self.notify_log_waiters();
        let Some(batch) = &work.batch else { return };
        if let Some(times) = written.sync {
            for write in &batch.writes {
                if let (Some(first), Some(last)) = (write.entries.first(), write.entries.last()) {
                    let logged = LoggedBatch {
                        last: last.index,
                        started: times.started,
                        synced: times.synced,
                    };
                    self.uncommitted.push(first.index, logged);
                }
            }
        }
        if let Some(index) = written.needed_from {
            self.raft.compact_log(index);
        }
        let (now, is_waiting) = (clock::monotonic(), |id| self.requests.is_waiting(id));
        self.raft
            .finish_write(now - self.started, &is_waiting, &mut self.effects);
    }

    fn notify_log_waiters(&mut self) {
        for reply in self.pending.awaiting_current.drain(..) {
            // The caller may have stopped waiting, so a send error is ignored.
            let _ = reply.send(());
        }
    }

    /// Processes the queued inputs.
    fn process_inputs(&mut self, first: RaftInput) {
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
                RaftInput::CommitConfirmedBy(follower, term, reply) => {
                    // The caller may have stopped waiting, so a send error is ignored.
                    let _ = reply.send(self.raft.commit_confirmed_by(follower, term));
                }
                RaftInput::Step(envelope) => {
                    if envelope.is_proposal() {
                        self.update_stamp();
                    }
                    bytes += envelope.entry_bytes();
                    self.step(envelope);
                }
                RaftInput::Unreachable(id) => self.raft.report_unreachable(id),
                RaftInput::PeerDown(id, evidence) => self.raft.report_dead(id, evidence),
                RaftInput::StoredEntries(read, entries) => self.raft.send_stored(read, &entries),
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
                    self.pending.installed = Some(index);
                }
                RaftInput::Configuration { change, reply } => {
                    let configuration = self
                        .raft
                        .apply_configuration(change.as_ref())
                        .expect("apply_thread rejects changes that leave no voter");
                    // `apply_thread` is blocked until this reply arrives, so the result of the send is ignored.
                    let _ = reply.send(configuration);
                }
                RaftInput::SaveSnapshot(snapshot) => self.raft.save_snapshot(snapshot),
                RaftInput::AwaitLog(reply) => self.pending.awaiting_next.push(reply),
                RaftInput::Ping(reply) => self.send_to_apply(ApplyInput::Ping(reply)),
                RaftInput::Stop => {
                    self.is_stopping = true;
                    return;
                }
            }
            taken += 1;
            let more = taken + proposed < INPUT_BATCH_MAX && bytes < INPUT_BATCH_BYTES_MAX;
            next = if more { self.inbox.try_recv().ok() } else { None };
        }
    }

    /// Passes the applied index of `apply_thread` to consensus.
    fn refresh_applied(&mut self) {
        let applied = self.state.applied();
        if applied > self.applied {
            self.applied = applied;
            self.raft.applied(Index(applied));
        }
    }

    /// Updates the timestamp for new entries from the clock. This method is called after a proposal has arrived, so
    /// that a timestamp is never earlier than its request, however long the thread was paused.
    fn update_stamp(&mut self) {
        let (wall, monotonic) = clock::with_monotonic(|| self.transport.cluster_time());
        let incarnation = self.revision_log.incarnation.get();
        let Some(stamp) = self.stamper.update(wall, monotonic, incarnation) else {
            return;
        };
        // Propose one no-op with the old timestamp and one with the new. The pair records the time range that the clock
        // step affects, even in an idle cluster.
        if stamp.is_after_step {
            tracing::warn!("the clock was stepped; undo and restore refuse times in the skipped or repeated range");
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
            is_repeatable: false,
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
        self.raft.propose(proposal, &mut self.effects);
        size
    }

    fn step(&mut self, envelope: Envelope) {
        let Some(failure) = &self.failure else { return };
        let from = envelope.from();
        match self.raft.step(envelope) {
            Ok(()) => {}
            Err(lost @ EnvelopeError::LogLost { .. }) => {
                // Sending only fails if the member has already stopped.
                let _ = failure.send(NodeFailure::LogLost(lost));
                self.failure = None;
            }
            Err(conflict @ EnvelopeError::Diverged { .. }) => {
                let _ = failure.send(NodeFailure::Diverged(conflict.to_string()));
                self.failure = None;
            }
            Err(refusal) => {
                self.metrics.server.messages_refused.inc();
                tracing::warn!(%from, %refusal, "rejected a message from another member");
            }
        }
    }

    /// Takes the output of consensus, and executes all effects.
    fn process_ready(&mut self, now: Instant) {
        let is_waiting = |id| self.requests.is_waiting(id);
        self.raft.process(now - self.started, &is_waiting, &mut self.effects);
        // The vector is drained and then put back, so that its allocation is reused.
        let mut effects = std::mem::take(&mut self.effects);
        for effect in effects.drain(..) {
            self.execute(effect);
        }
        self.effects = effects;
        let due = self.pending.commit_due.unwrap_or(now + COMMIT_BROADCAST_DELAY);
        self.pending.commit_due = self.raft.has_unsent_commit().then_some(due);
    }

    fn execute(&mut self, effect: Effect) {
        match effect {
            Effect::Send(envelopes) => {
                self.pending.has_sent = true;
                self.transport.send(envelopes);
            }
            Effect::SendSnapshot(envelope) => self.send_to_apply(ApplyInput::SendSnapshot(envelope)),
            Effect::Apply(entries) => self.deliver(entries),
            Effect::ReadLog(read) => {
                // If the reader has stopped, it has reported the cause.
                let _ = self.log_reads.send(read);
            }
            Effect::Install(received) => self.send_to_apply(ApplyInput::Install(received)),
            Effect::ReadIndexReady(readers, index) => {
                for reader in readers {
                    // The caller may have stopped waiting, so a send error is ignored.
                    let _ = reader.send(index);
                }
            }
            Effect::LocalReads(from) => self.state.set_local_reads(from),
            Effect::Proposed(trace) => trace.record_proposed(clock::monotonic()),
            Effect::Reject(id, refusal) => self.reject(id, refusal),
            Effect::DiskHealth(health) => self.report_disk(health),
            Effect::HandingOver(to) => {
                self.metrics.disk.slow_leader_transfers.inc();
                tracing::warn!(%to, "transferring leadership to a member with a faster disk");
            }
            Effect::Status { now, before } => self.publish(&now, before),
        }
    }

    fn reject(&self, id: RequestId, refusal: ProposalFailure) {
        let reason = match refusal {
            ProposalFailure::NotLeader | ProposalFailure::NoLeader => SubmitError::NoLeader,
            ProposalFailure::Expired => SubmitError::NotProposedInTime,
            ProposalFailure::LeaderFailed => SubmitError::LeaderFailed,
            ProposalFailure::Abandoned => SubmitError::TimedOut,
            ProposalFailure::DiskBehind => SubmitError::DiskBehind,
            ProposalFailure::TooLarge => SubmitError::TooLarge,
            ProposalFailure::ConfChangePending => SubmitError::MembersChanging,
            ProposalFailure::TooManyUnapplied => SubmitError::TooManyRequests,
        };
        self.requests.reject(id, reason);
    }

    fn deliver(&mut self, entries: Vec<consensus::Entry>) {
        let Some(last) = entries.last() else {
            return;
        };
        self.state.revocations.record(&entries, self.applied);
        let committed = CommittedEntries {
            logged: self.uncommitted.take_committed(last.index),
            at: clock::monotonic(),
            entries,
        };
        if self.pending.small_batch.is_none() && is_small_batch(&committed.entries) {
            self.pending.small_batch = Some(committed);
        } else {
            self.send_to_apply(ApplyInput::Entries(committed));
        }
    }

    /// Publishes the status of consensus, and logs a change of the leader.
    fn publish(&self, status: &Status, before: Option<NodeId>) {
        let (id, term) = (status.id, status.term.0);
        if status.is_replication_stalled && !self.state.is_replication_stalled() {
            tracing::warn!(
                "stepped-down" = status.leader.is_none(),
                "this leader's entries reach no quorum although its heartbeats do; check the MTU and the packet \
                 loss between the members"
            );
        }
        match (before, status.leader) {
            (Some(before), Some(leader)) if before != leader => {
                tracing::info!("raft.node: {id} changed leader from {before} to {leader} at term {term}");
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
        self.metrics.disk.wal_unsynced_bytes.set(status.unsynced_bytes as u64);
        self.state.store(status);
    }

    fn report_disk(&mut self, health: DiskHealth) {
        let before = std::mem::replace(&mut self.pending.disk_health, health);
        let dir = &self.wal_dir;
        match (before.is_slow, health.is_slow) {
            (false, true) => tracing::warn!(
                "wal-dir" = dir,
                "this member's disk is slow: writes to its log take more than 100 ms"
            ),
            (true, false) => tracing::info!("wal-dir" = dir, "this member's disk is fast again"),
            _ => {}
        }
        let database = &self.database_dir;
        match (before.is_database_stalled, health.is_database_stalled) {
            (false, true) => tracing::warn!(
                "database-dir" = database,
                "this member's disk is slow: a commit of its database takes more than 5 s"
            ),
            (true, false) => tracing::info!("database-dir" = database, "the commit has ended"),
            _ => {}
        }
        match (before.is_refusing, health.is_refusing) {
            (false, true) => {
                tracing::warn!("refusing writes and linearizable reads until this member's disk has caught up");
            }
            (true, false) => tracing::info!("accepting requests again"),
            _ => {}
        }
        let is_slow = health.is_slow || health.is_database_stalled;
        self.metrics.disk.is_slow.set(is_slow.into());
        self.views.set_refusing(health.is_refusing);
    }

    /// Counts the ReadIndex requests that were delayed, and the heartbeats of the coming tick if they are late. As in
    /// etcd, a heartbeat to a follower is late if it follows the previous one by more than two intervals.
    fn count_delays(&mut self, now: Instant) {
        let (metrics, reads) = (&self.metrics.server, self.raft.take_read_delays());
        metrics.slow_read_indexes.inc_by(reads.slow);
        metrics.read_indexes_failed.inc_by(reads.interrupted);
        let status = self.raft.status();
        let is_late = self
            .pending
            .tick_due
            .is_some_and(|due| now > due + self.heartbeat_interval);
        if is_late && status.leader == Some(status.id) {
            let followers = self.views.load().members.iter().count().saturating_sub(1);
            metrics.heartbeat_send_failures.inc_by(followers as u64);
        }
    }

    fn tick(&mut self, now: Instant) {
        self.count_delays(now);
        self.update_stamp();
        self.refresh_applied();
        let is_waiting = |id| self.requests.is_waiting(id);
        self.raft.report_database(self.state.database.activity(now));
        self.raft.retain_readers(|reader| !reader.is_closed());
        self.raft.tick(now - self.started, &is_waiting, &mut self.effects);
        // Ticks that were missed during a pause of the thread are skipped, because catching up would only cause
        // elections.
        self.pending.tick_due = Some(now + self.heartbeat_interval);
    }
}
