//! Decides what a member does with proposals, reads and messages.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use consensus::{
    ConfState, ConfigurationChange, ConfigurationChangeKind, ConsensusError, DeathEvidence, Entry, EntryKind, Envelope,
    EnvelopeError, EnvelopeKind, Index, LogRead, Node, NodeId, Progress, ProposeError, Role, SnapshotReceived, Status,
    Term, UNAPPLIED_ENTRIES_MAX, Work, WorkNumber,
};
use state_machine::RequestId;
use storage::raft_snapshot::RaftSnapshot;

use crate::disk_monitor::{DatabaseActivity, DiskHealth, DiskMonitor};
use crate::group_commit::GroupCommit;
use crate::in_flight::{InFlightProposals, Missing};
use crate::reads::{ReadBatcher, ReadIndexDelays};
use crate::write_queue::{AfterSync, LogBatch, WriteQueue};

/// How long after a leadership transfer the proposals that were sent to the previous leader may take to be applied. A
/// previous leader that runs etcd has dropped them.
const FORWARDING_TIME: Duration = Duration::from_secs(1);

/// The limits of a batch of held proposals. The queues on the way to the leader's log drop what exceeds 4,096 messages
/// or 64 MiB, and must have room for the batches of all members and for new requests.
const HELD_BATCH_PROPOSALS: usize = 512;
const HELD_BATCH_BYTES: usize = 8 << 20;

/// A proposed log entry. `T` is the request's trace.
pub struct Proposal<T> {
    /// The ID of the request that waits for the proposal's result.
    pub id: RequestId,
    /// The content of the entry.
    pub content: ProposalContent,
    /// The term in which this member must be the leader, for requests that only a leader may make. If this member is
    /// not the leader in that term, the proposal is refused instead of being forwarded.
    pub required_leader_term: Option<Term>,
    /// Whether the proposal is made again if a change of leaders loses it. That is wrong for a request that was checked
    /// against the state of the cluster, unless applying it repeats the check.
    pub is_repeatable: bool,
    /// The request's trace, which is returned in [`Effect::Proposed`].
    pub trace: Option<T>,
}

/// The payload of a proposal.
pub enum ProposalContent {
    /// An encoded request.
    Request(Bytes),
    /// A change of the members.
    Configuration(ConfigurationChange),
}

/// Why a proposal gets no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposalFailure {
    /// The proposal requires the leader of a certain term, and this member is not that leader.
    NotLeader,
    /// There was no leader to accept the proposal.
    NoLeader,
    /// The request has waited too long for a leader to accept it. It will never be applied.
    Expired,
    /// The proposal is too large for a log entry.
    TooLarge,
    /// Too many entries are not applied yet.
    TooManyUnapplied,
    /// Another change of the members is in progress.
    ConfChangePending,
    /// The leader that received the proposal is gone, and this member cannot tell whether the proposal is or will be
    /// applied, or must not repeat it.
    LeaderFailed,
    /// This member's disk keeps it from following the log.
    DiskBehind,
    /// Like `DiskBehind`, but the proposal was already submitted, and may still be applied.
    Abandoned,
}

/// An action that the caller must execute, in order.
pub enum Effect<R, T> {
    /// Send messages.
    Send(Vec<Envelope>),
    /// Send this message with a snapshot of the apply loop's state.
    SendSnapshot(Envelope),
    /// Apply these entries, which are durable on a quorum. The database must not commit them before
    /// [`Status::durable`] has reached them.
    Apply(Vec<Entry>),
    /// Read entries from the log on disk, and pass them to [`RaftLoop::send_stored`].
    ReadLog(LogRead),
    /// Install a leader's snapshot.
    Install(SnapshotReceived),
    /// Notify these readers of their read index.
    ReadIndexReady(Vec<R>, Index),
    /// From now on, linearizable reads are served without ReadIndex once the state machine has applied this index.
    /// `None` disables such local reads. This effect is emitted before the messages that carry a membership change.
    LocalReads(Option<Index>),
    /// A traced request was given to consensus.
    Proposed(T),
    /// Fail this request.
    Reject(RequestId, ProposalFailure),
    /// The verdict on this member's disk has changed.
    DiskHealth(DiskHealth),
    /// This member has begun to hand its leadership to a member with a faster disk.
    HandingOver(NodeId),
    /// Publish the status of consensus; `before` is the leader that was known until now.
    Status {
        /// The status.
        now: Box<Status>,
        /// The previously known leader.
        before: Option<NodeId>,
    },
}

/// The effects of one step, in order.
pub type Effects<R, T> = Vec<Effect<R, T>>;

/// Whether the caller of a request still waits for it.
pub type IsWaiting<'w> = &'w dyn Fn(RequestId) -> bool;

/// The limits for proposals that wait for a leader.
#[derive(Clone, Copy, Debug)]
pub struct HoldLimits {
    /// The maximum number.
    pub proposals: usize,
    /// The time after which a request fails with [`ProposalFailure::Expired`].
    pub timeout: Duration,
}

/// A proposal that waits for the leader's next round.
enum Pending<T> {
    Local(Proposal<T>),
    Forwarded(Box<Envelope>),
}

/// The raft node, together with the proposals and reads that wait for it.
pub struct RaftLoop<R, T> {
    node: Node,
    reads: ReadBatcher<R>,
    /// Proposals that may be lost in a change of leaders.
    in_flight: InFlightProposals<T>,
    next_round: GroupCommit<Pending<T>>,
    writes: WriteQueue,
    /// The effects of a work that must be durable first; see [`RaftLoop::must_sync_commit`]. Later work waits too.
    withheld: Option<(WorkNumber, Effects<R, T>)>,
    disk: DiskMonitor,
    /// Proposals that wait for a leader, for the end of a leadership transfer, for the leader's disk, or for an
    /// earlier batch of such proposals.
    held: VecDeque<Proposal<T>>,
    hold_limits: HoldLimits,
    /// For each request in `held`, the first tick that found it there.
    held_since: BTreeMap<RequestId, Duration>,
    /// The last proposal of the batch for whose commit the rest of `held` waits.
    held_behind: Option<RequestId>,
    /// The leader in the last published status.
    leader: Option<NodeId>,
    /// Whether the last [`Effect::LocalReads`] enabled local reads.
    has_local_reads: bool,
}

impl<R, T> RaftLoop<R, T> {
    /// Creates the loop. If this member is the only voter, it starts an election at once.
    #[must_use]
    pub fn new(node: Node, reads: ReadBatcher<R>, hold_limits: HoldLimits) -> RaftLoop<R, T> {
        let mut raft = RaftLoop {
            node,
            reads,
            in_flight: InFlightProposals::new(),
            next_round: GroupCommit::new(),
            writes: WriteQueue::default(),
            withheld: None,
            disk: DiskMonitor::default(),
            held: VecDeque::new(),
            hold_limits,
            held_since: BTreeMap::new(),
            held_behind: None,
            leader: None,
            has_local_reads: false,
        };
        raft.campaign_if_alone();
        raft
    }

    /// The status of consensus.
    #[must_use]
    pub fn status(&self) -> Status {
        self.node.status()
    }

    /// The replication progress of all members. Empty unless this member is the leader.
    #[must_use]
    pub fn progress(&self) -> Vec<Progress> {
        self.node.progress()
    }

    /// Accepts a proposal. On a leader, a client's request waits for the next round.
    pub fn propose(&mut self, proposal: Proposal<T>, effects: &mut Effects<R, T>) {
        match &proposal.content {
            ProposalContent::Request(data) if self.leads() && proposal.required_leader_term.is_none() => {
                let bytes = data.len();
                self.next_round.push(Pending::Local(proposal), bytes);
            }
            _ => self.submit(proposal, effects),
        }
    }

    fn leads(&self) -> bool {
        self.node.uncommitted_entries().is_some()
    }

    /// When [`RaftLoop::process`] must be called even without a further input, because proposals wait.
    #[must_use]
    pub fn next_round_due(&self) -> Option<Duration> {
        self.next_round.deadline()
    }

    /// Submits the proposals of the next round, if it is due. A member that no longer leads forwards its own.
    fn start_round(&mut self, now: Duration, effects: &mut Effects<R, T>) {
        let round = match self.node.uncommitted_entries() {
            Some(uncommitted) => self.next_round.poll(now, uncommitted),
            None => self.next_round.reset(),
        };

        for pending in round {
            match pending {
                Pending::Local(proposal) => self.submit(proposal, effects),
                // The message was checked when it arrived. If it is refused now, it counts as lost in transit.
                Pending::Forwarded(envelope) => drop(self.node.step(*envelope)),
            }
        }
    }

    /// Passes a proposal to consensus, or queues it until there is a leader.
    fn submit(&mut self, mut proposal: Proposal<T>, effects: &mut Effects<R, T>) {
        let lacks_leadership = proposal.required_leader_term.is_some_and(|term| !self.leads_in(term));
        if lacks_leadership {
            effects.push(Effect::Reject(proposal.id, ProposalFailure::NotLeader));
            return;
        }
        if self.disk.health().is_refusing {
            effects.push(Effect::Reject(proposal.id, ProposalFailure::DiskBehind));
            return;
        }
        if self.leader.is_none() {
            self.hold(proposal, &ProposeError::NoLeader, effects);
            return;
        }

        let proposed = match &proposal.content {
            ProposalContent::Request(data) => self.node.propose(data.clone()),
            ProposalContent::Configuration(change) => self.node.propose_configuration(change),
        };
        match proposed {
            Ok(()) => {
                effects.extend(proposal.trace.take().map(Effect::Proposed));
                self.in_flight
                    .record(proposal, self.node.term(), self.node.binds_proposals());
            }
            Err(error) if error.needs_leader() => self.hold(proposal, &error, effects),
            Err(error) => effects.push(reject(proposal.id, &error)),
        }
    }

    /// Sets the stamp that this member appends to the requests that it accepts as the leader.
    pub fn set_stamp(&mut self, stamp: Bytes) {
        self.node.set_suffix(stamp);
    }

    fn leads_in(&self, term: Term) -> bool {
        let status = self.node.status();
        status.role == Role::Leader && status.term == term
    }

    /// Queues a proposal until there is a leader, because elections are short.
    fn hold(&mut self, proposal: Proposal<T>, reason: &ProposeError, effects: &mut Effects<R, T>) {
        if self.held.len() < self.hold_limits.proposals {
            self.held.push_back(proposal);
        } else {
            effects.push(reject(proposal.id, reason));
        }
    }

    /// Proposes the next batch of held proposals, if there is a leader by now.
    fn propose_held(&mut self, is_waiting: IsWaiting<'_>, effects: &mut Effects<R, T>) {
        if self.is_batch_in_progress() {
            return;
        }
        self.held_behind = None;
        if self.leader.is_none() || self.held.is_empty() {
            return;
        }

        // The queue is taken out, because `submit` may put a proposal back into it.
        let mut rest = std::mem::take(&mut self.held);
        let (mut count, mut bytes, mut last) = (0, 0, None);
        while count < HELD_BATCH_PROPOSALS
            && bytes < HELD_BATCH_BYTES
            && let Some(proposal) = rest.pop_front()
        {
            if is_waiting(proposal.id) {
                count += 1;
                if let ProposalContent::Request(data) = &proposal.content {
                    bytes += data.len();
                }
                last = Some(proposal.id);
                self.submit(proposal, effects);
            }
        }

        // If a proposal is held again, the leader is not ready, and the next tick or write makes another attempt.
        if self.held.is_empty() && !rest.is_empty() {
            self.held_behind = last;
        }
        self.held.append(&mut rest);
    }

    /// Whether the last batch of held proposals is uncommitted, or so much is unapplied that the next may be refused.
    fn is_batch_in_progress(&self) -> bool {
        self.held_behind.is_some_and(|last| {
            let status = self.node.status();
            let has_apply_backlog = status.commit.0 > status.applied.0 + UNAPPLIED_ENTRIES_MAX / 2;
            self.in_flight.is_uncommitted(last) || has_apply_backlog
        })
    }

    /// Queues a linearizable read for the next ReadIndex request.
    pub fn read(&mut self, reader: R) {
        self.reads.enqueue(reader);
    }

    /// See [`Node::commit_confirmed_by`].
    #[must_use]
    pub fn commit_confirmed_by(&self, follower: NodeId, term: Term) -> Option<Index> {
        self.node.commit_confirmed_by(follower, term)
    }

    /// Processes a message from another member.
    ///
    /// # Errors
    /// When the message is not valid, or not for this member.
    pub fn step(&mut self, envelope: Envelope) -> Result<(), EnvelopeError> {
        if !envelope.is_proposal() || !self.leads() {
            return self.node.step(envelope);
        }

        // A follower's proposal joins the next round. It is checked now, while the caller can still get the error.
        self.node.check(&envelope)?;
        let bytes = envelope.entry_bytes();
        self.next_round.push(Pending::Forwarded(Box::new(envelope)), bytes);
        Ok(())
    }

    /// Reports that a message to member `id` could not be delivered.
    pub fn report_unreachable(&mut self, id: NodeId) {
        self.node.report_unreachable(id);
    }

    /// Reports that the server of member `id` seems to have died.
    pub fn report_dead(&mut self, id: NodeId, evidence: DeathEvidence) {
        // A candidate must sync its vote before it requests others, and a leader with a slow disk hands over anyway.
        self.node.report_dead(id, evidence, !self.disk.health().is_slow);
    }

    /// Sends a follower the result of an [`Effect::ReadLog`]; no entries if the read has failed.
    pub fn send_stored(&mut self, read: LogRead, entries: &[Entry]) {
        self.node.send_stored(read, entries);
    }

    /// Reports whether a snapshot was delivered to member `id`.
    pub fn snapshot_sent(&mut self, id: NodeId, success: bool) {
        self.node.report_snapshot(id, success);
    }

    /// Transfers leadership to member `to`.
    pub fn transfer_leader(&mut self, to: NodeId) {
        self.node.transfer_leader(to);
    }

    /// Reports that everything up to this index was applied and its responses were sent.
    pub fn applied(&mut self, index: Index) {
        self.node.applied(index);
        self.in_flight.applied(index);
        if self.leader.is_none() {
            // At startup, the members are only known once their log entries are applied, so check again whether this
            // member is the only voter.
            self.campaign_if_alone();
        }
    }

    /// Repeats the proposals that a change of leaders has lost, and fails those whose outcome is unknown. Returns whether
    /// there were any.
    fn resolve_missing(&mut self, is_waiting: IsWaiting<'_>, effects: &mut Effects<R, T>) -> bool {
        let missing = self.in_flight.take_missing();
        if missing.is_empty() {
            return false;
        }

        // Lost proposals are older than the held ones. They were accepted before, so their number is not limited.
        for missing in missing.into_iter().rev() {
            match missing {
                Missing::Lost(proposal) => self.held.push_front(proposal),
                Missing::Unknown(id) => effects.push(Effect::Reject(id, ProposalFailure::LeaderFailed)),
            }
        }
        self.propose_held(is_waiting, effects);
        true
    }

    /// Applies a configuration change and returns the resulting configuration. Pass `None` for a change that was
    /// rejected and has no effect.
    ///
    /// # Errors
    /// When no voter would be left.
    pub fn apply_configuration(&mut self, change: Option<&ConfigurationChange>) -> Result<ConfState, ConsensusError> {
        self.node.apply_configuration(change)
    }

    /// Drops the in-memory entries before this index.
    pub fn compact_log(&mut self, index: Index) {
        self.node.compact_log(index);
    }

    /// Starts an election at once if this member is the only voter, because no other member could become the leader.
    fn campaign_if_alone(&mut self) {
        let status = self.node.status();
        if status.voters == [status.id] {
            self.node.campaign();
        }
    }

    /// Reports what the database's disk is doing, for the next tick.
    pub fn report_database(&mut self, activity: DatabaseActivity) {
        self.disk.database = activity;
    }

    /// Advances the clock by one tick. Times are relative to an arbitrary epoch.
    pub fn tick(&mut self, now: Duration, is_waiting: IsWaiting<'_>, effects: &mut Effects<R, T>) {
        self.node.tick();
        self.reads.tick(now);
        self.writes.flush();

        let status = self.node.status();
        self.in_flight.tick(now, is_waiting);
        self.check_disk(now, &status, effects);

        self.held.retain(|proposal| is_waiting(proposal.id));
        self.propose_held(is_waiting, effects);
        self.expire_held(now, effects);
    }

    /// Fails the requests that have been held for too long. Only this loop knows that no leader has them, so that their
    /// clients can safely repeat them. A change of the members waits as long as its caller does.
    fn expire_held(&mut self, now: Duration, effects: &mut Effects<R, T>) {
        let earlier = std::mem::take(&mut self.held_since);
        self.held.retain(|proposal| {
            let since = earlier.get(&proposal.id).copied().unwrap_or(now);
            let is_request = matches!(proposal.content, ProposalContent::Request(_));
            let has_expired = is_request && now >= since + self.hold_limits.timeout;
            if has_expired {
                effects.push(Effect::Reject(proposal.id, ProposalFailure::Expired));
            } else {
                self.held_since.insert(proposal.id, since);
            }
            !has_expired
        });
    }

    fn check_disk(&mut self, now: Duration, status: &Status, effects: &mut Effects<R, T>) {
        let before = self.disk.health();
        let should_hand_over = self.disk.sample(now, status);
        if should_hand_over
            && status.transferee.is_none()
            && let Some(to) = self.best_follower(status)
        {
            self.disk.transferred(now);
            self.node.transfer_leader(to);
            effects.push(Effect::HandingOver(to));
        }

        let health = self.disk.health();
        if health != before {
            effects.push(Effect::DiskHealth(health));
        }

        // The requests fail now instead of at their timeout, so that their clients can turn to another member.
        if health.is_refusing {
            let submitted = self.in_flight.take_all();
            effects.extend(submitted.map(|id| Effect::Reject(id, ProposalFailure::Abandoned)));
            let held = self.held.drain(..);
            effects.extend(held.map(|proposal| Effect::Reject(proposal.id, ProposalFailure::DiskBehind)));
        }
    }

    /// The voter whose durable log is longest.
    fn best_follower(&self, status: &Status) -> Option<NodeId> {
        let is_candidate = |member: &Progress| member.id != status.id && status.voters.contains(&member.id);
        self.node
            .progress()
            .into_iter()
            .filter(is_candidate)
            .max_by_key(|follower| (follower.matched, follower.id))
            .map(|follower| follower.id)
    }

    /// See [`ReadBatcher::take_delays`].
    pub fn take_read_delays(&mut self) -> ReadIndexDelays {
        self.reads.take_delays()
    }

    /// Drops the waiting readers for which `keep` is false.
    pub fn retain_readers(&mut self, keep: impl FnMut(&R) -> bool) {
        self.reads.retain(keep);
    }

    /// Whether other members do not know yet that an entry is committed.
    #[must_use]
    pub fn has_unsent_commit(&self) -> bool {
        self.node.has_unsent_commit()
    }

    /// Sends the commit index to the followers.
    pub fn broadcast_commit(&mut self) {
        self.node.broadcast_commit();
    }

    /// Handles the output of consensus: adds its effects, and queues its writes for [`RaftLoop::start_write`].
    pub fn process(&mut self, now: Duration, is_waiting: IsWaiting<'_>, effects: &mut Effects<R, T>) {
        self.start_round(now, effects);

        loop {
            let commit = self.node.sole_leader_commit();
            if commit.is_some() != self.has_local_reads {
                self.has_local_reads = commit.is_some();
                effects.push(Effect::LocalReads(commit));
            }

            // This call is repeated after each work, because the work may have completed the ReadIndex request in
            // flight, and the reads that arrived meanwhile need a new request.
            self.reads.send_request(&mut self.node, now);

            // Each of these steps can give consensus more work, so the loop ends only when none of them applies.
            if self.withheld.is_none()
                && let Some(work) = self.node.next_work()
            {
                self.handle_work(work, effects);
            } else if self.publish_status(now, effects) {
                self.reads.leader_changed(self.leader);
                self.propose_held(is_waiting, effects);
            } else if self.held_behind.is_some() && !self.is_batch_in_progress() {
                self.propose_held(is_waiting, effects);
            } else if !self.resolve_missing(is_waiting, effects) {
                break;
            }
        }
        effects.extend(self.node.take_log_reads().into_iter().map(Effect::ReadLog));
    }

    /// Adds the effects of `work` that need not wait for the disk, and queues the rest behind its writes.
    fn handle_work(&mut self, mut work: Work, effects: &mut Effects<R, T>) {
        let first_effect = effects.len();
        let must_sync_commit = self.must_sync_commit(&work.committed);

        // These messages leave before the write, so that the followers sync while the leader does.
        send(std::mem::take(&mut work.messages), effects);

        if let Some(snapshot) = &work.snapshot {
            self.in_flight.skipped_to(&snapshot.mark);
        }
        let committed = std::mem::take(&mut work.committed);
        if !committed.is_empty() {
            self.in_flight.committed(&committed);
            effects.push(Effect::Apply(committed));
        }

        if let Some((readers, index)) = self.reads.take_confirmed(&work.reads) {
            effects.push(Effect::ReadIndexReady(readers, index));
        }

        // Any of the effects above could reveal the commit, so all of them wait for its sync.
        if must_sync_commit {
            work.must_sync = true;
            self.withheld = Some((work.number, effects.split_off(first_effect)));
        }

        if let Some(after) = self.writes.push(work) {
            self.persisted(after, effects);
        }
    }

    /// Whether the commit of these entries must be durable here before a client or another member learns of it.
    ///
    /// That holds for a removal from two voters. If the remaining one forgot the commit in a crash, it would need the
    /// vote of a member that has exited for good. Of three or more voters, the remaining ones are a quorum either way.
    fn must_sync_commit(&self, committed: &[Entry]) -> bool {
        let has_removal = committed
            .iter()
            .filter(|entry| entry.kind == EntryKind::ConfChange)
            .filter_map(|entry| ConfigurationChange::decode(&entry.data).ok())
            .any(|change| change.kind == ConfigurationChangeKind::RemoveNode);
        has_removal && self.node.status().voters.len() == 2
    }

    /// Queues a raft snapshot of a state that the database has committed.
    pub fn save_snapshot(&mut self, snapshot: RaftSnapshot) {
        self.writes.push_snapshot(snapshot);
    }

    /// Makes a new commit index due for writing. Otherwise it waits for the next entries or the next tick.
    pub fn flush(&mut self) {
        self.writes.flush();
    }

    /// Returns the next batch for the journal, if one is due and the previous one has finished. The effects of
    /// [`RaftLoop::process`] must be executed first.
    pub fn start_write(&mut self, now: Duration) -> Option<LogBatch> {
        let batch = self.writes.start()?;
        self.disk.write_started(now);
        Some(batch)
    }

    /// Reports that the batch is written and synced, and adds the effects that had to wait for that. Call
    /// [`RaftLoop::process`] next.
    pub fn finish_write(&mut self, now: Duration, is_waiting: IsWaiting<'_>, effects: &mut Effects<R, T>) {
        self.disk.write_finished(now);
        if let Some(after) = self.writes.finish() {
            self.persisted(after, effects);
        }
        self.propose_held(is_waiting, effects);
    }

    fn persisted(&mut self, after: AfterSync, effects: &mut Effects<R, T>) {
        self.node.persisted(after.number);

        effects.extend(after.snapshots.into_iter().map(Effect::Install));
        send(after.messages, effects);
        if let Some((_, withheld)) = self.withheld.take_if(|(number, _)| *number <= after.number) {
            effects.extend(withheld);
        }
    }

    /// Publishes the status; returns whether the leader has changed.
    fn publish_status(&mut self, now: Duration, effects: &mut Effects<R, T>) -> bool {
        let status = self.node.status();
        let before = std::mem::replace(&mut self.leader, status.leader);
        let has_changed = before != status.leader;

        // After a transfer, the previous leader is still running, and may forward the proposals that it has received.
        let has_new_leader = has_changed && status.leader.is_some();
        let was_transferred = has_new_leader && status.term == self.node.transfer_term();
        if was_transferred {
            self.in_flight.wait_until(now + FORWARDING_TIME);
            self.disk.transferred(now);
        }

        effects.push(Effect::Status {
            now: Box::new(status),
            before,
        });
        has_changed
    }
}

fn reject<R, T>(id: RequestId, error: &ProposeError) -> Effect<R, T> {
    let reason = match error {
        ProposeError::NoLeader => ProposalFailure::NoLeader,
        ProposeError::DiskBacklog => ProposalFailure::DiskBehind,
        ProposeError::TooLarge { .. } => ProposalFailure::TooLarge,
        // A membership change is validated against the current members, so it is rejected instead of being queued
        // behind a pending change.
        ProposeError::ConfigurationPending => ProposalFailure::ConfChangePending,
        _ => ProposalFailure::TooManyUnapplied,
    };
    Effect::Reject(id, reason)
}

/// Adds the effects that send these messages. Snapshot messages go through the apply loop, which owns the state that
/// they carry.
fn send<R, T>(envelopes: Vec<Envelope>, effects: &mut Effects<R, T>) {
    // Snapshots are rare, so the usual case avoids the allocation of a partition.
    let is_snapshot = |envelope: &Envelope| envelope.kind() == EnvelopeKind::Snapshot;
    let (snapshots, others) = if envelopes.iter().any(is_snapshot) {
        envelopes.into_iter().partition(is_snapshot)
    } else {
        (Vec::new(), envelopes)
    };

    if !others.is_empty() {
        effects.push(Effect::Send(others));
    }
    effects.extend(snapshots.into_iter().map(Effect::SendSnapshot));
}

#[cfg(test)]
mod tests;
