//! A raft node.
//!
//! This module wraps the raft crate. It validates the initial state, derives election timeouts from a seed, delivers
//! committed entries before they are durable on this member, and refuses or delays calls on which the crate would
//! panic.

mod catch_up;
mod deferred;
mod failover;
mod followers;
mod unsynced;
mod validate;

use std::collections::VecDeque;

use bytes::Bytes;
use raft::eraftpb::{self, EntryType, Message, MessageType};
use raft::{INVALID_ID, RawNode, SnapshotStatus, StateRole};
use raft_types::{ConfState, Entry, HardState, Index, NodeId, Term};
use slog::Logger;

pub use self::catch_up::LogRead;
use self::deferred::DeferredRequests;
pub use self::failover::DeathEvidence;
use self::failover::Failover;
use self::followers::Followers;
use self::unsynced::{SyncedParts, UnsyncedWork};
use self::validate::{check_initial, check_members, check_options, check_skipped};
use crate::conversion::{RaftConversion, optional_id};
use crate::envelope::{Envelope, EnvelopeError, ReceiverState};
use crate::error::{ConsensusError, ProposeError, ReadError};
use crate::limits::Limits;
use crate::log::{Log, hide_conf_change};
use crate::members::ConfigurationChange;
use crate::reads::ReadIndexTracker;
use crate::work::{Progress, ReadContext, Role, SnapshotReceived, Status, Work, WorkNumber};

/// Maximum size of a proposed entry. This is about the size of a log segment on disk, and far above the request limits.
pub const ENTRY_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Proposals are refused while there are more unapplied committed entries than this, as in etcd.
pub const UNAPPLIED_ENTRIES_MAX: u64 = 5_000;

/// Proposals are refused while the unapplied entries, committed or not, take more memory than this limit. A follower
/// accepts no more entries while its committed but unapplied entries exceed the limit. Without the limit, the log would
/// keep growing if a disk stalls or the quorum is lost.
pub const UNAPPLIED_BYTES_MAX: usize = 512 * 1024 * 1024;

/// Maximum size of the committed entries in a [`Work`]. Limits how much a restart with a long log delivers at once.
const COMMITTED_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// A leader puts this into the unused field `reject_hint` of its appends and heartbeats, to say that it accepts proposals
/// with a term. etcd ignores the field, and earlier releases would reject such proposals.
const ACCEPTS_PROPOSAL_TERM: u64 = 1;
/// Maximum number of deferred configuration changes. The limit is far above the number of members that could propose a
/// change at the same time.
const WAITING_CHANGES_MAX: usize = 16;

/// After stepping down, a member leaves the election to the others for this many election timeouts. With the longest
/// log, it would otherwise often win again.
const CAMPAIGN_PAUSE_TIMEOUTS: usize = 10;

/// Options of a node.
#[derive(Clone, Debug)]
pub struct Options {
    /// ID of this member.
    pub id: NodeId,
    /// Election timeout in ticks. The actual timeouts are random, between this and twice as much. A follower
    /// waits for its leader at most a quarter longer than this.
    pub election_ticks: usize,
    /// Heartbeat interval in ticks.
    pub heartbeat_ticks: usize,
    /// If true, a leader delays a new commit index until it sends the next entries or [`Node::broadcast_commit`] is
    /// called. The delay saves one message and one response per follower. If a follower proposed the entry, the commit
    /// index is still sent immediately.
    pub commit_with_entries: bool,
    /// Makes elections reproducible: the same seed and the same calls give the same elections.
    pub seed: u64,
    /// Index of the last applied entry. Entries up to this index are not delivered again. The index must be at least
    /// the snapshot's index. With [`Node::new`], there must be no configuration change between the snapshot and this
    /// index.
    pub applied: Index,
    /// The limits of replication.
    pub limits: Limits,
}

/// The snapshot that a log starts from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotMark {
    /// Index of the last entry in the snapshot; 0 if there is no snapshot.
    pub index: Index,
    /// Term of the last entry in the snapshot.
    pub term: Term,
    /// The configuration as of the last entry in the snapshot. It is empty only if there is no snapshot.
    pub conf_state: ConfState,
}

/// The state recovered from disk.
#[derive(Clone, Debug, Default)]
pub struct InitialState {
    /// The last stored hard state.
    pub hard_state: HardState,
    /// The snapshot that precedes `entries`.
    pub snapshot: SnapshotMark,
    /// All entries after the snapshot.
    pub entries: Vec<Entry>,
}

/// A raft node. The crate documentation describes how to use it.
pub struct Node {
    raw: RawNode<Log>,
    reads: ReadIndexTracker,
    /// The commit index that this member has sent to its followers, as the leader.
    broadcast_commit_index: Index,
    /// Index of the last entry that a follower proposed. The commit of such an entry is broadcast immediately, because
    /// the follower cannot respond to its client until it knows that the entry is committed.
    last_forwarded_index: Index,
    seed: u64,
    election_ticks: usize,
    failover: Failover,
    /// The last term whose leader has sent [`ACCEPTS_PROPOSAL_TERM`].
    binding_term: Term,
    /// Reads that the caller has not started yet.
    log_reads: Vec<LogRead>,
    /// Configuration changes that followers proposed while the previous change was committed but not yet applied on
    /// this leader. This happens when a follower applies the previous change first and then receives the next request.
    waiting_changes: VecDeque<Message>,
    /// The configuration at the last applied entry. The raft crate's own configuration is newer between accepting a
    /// leader's snapshot and applying it.
    members: ConfState,
    /// See [`Node::set_suffix`].
    suffix: Bytes,
    unsynced: UnsyncedWork,
    deferred: DeferredRequests,
    /// The term and vote of the last work.
    vote: (u64, u64),
    /// The highest commit index that a leader has sent, even if this member lacks the entries.
    leader_commit: Index,
    /// The last term whose election was started by a leadership transfer.
    transfer_term: Term,
    /// The term and index of this member's highest acknowledgement of entries, even if it still waits for the disk.
    acknowledged: (u64, u64),
    followers: Followers,
    /// The remaining ticks of [`CAMPAIGN_PAUSE_TIMEOUTS`].
    campaign_pause: usize,
    limits: Limits,
}

impl Node {
    /// Starts from the state recovered from disk.
    ///
    /// A commit index below `options.applied` is raised to `options.applied`, and a term below the last entry's term is
    /// raised to that term. Both can occur if the last write to the log was torn between the entries and the hard
    /// state.
    ///
    /// # Errors
    /// If the options, hard state, snapshot and entries contradict each other.
    pub fn new(options: &Options, initial: InitialState) -> Result<Node, ConsensusError> {
        check_options(options)?;
        check_initial(options, &initial)?;
        check_skipped(options, &initial)?;
        let members = initial.snapshot.conf_state.clone();
        Node::start(options, initial, &members)
    }

    /// Like [`Node::new`], but starts with the configuration at `options.applied`. Earlier configuration changes are
    /// not evaluated again: whether they were effective depended on the state at the time they were applied, which no
    /// longer exists.
    ///
    /// # Errors
    /// See [`Node::new`].
    pub fn resume(options: &Options, initial: InitialState, members: &ConfState) -> Result<Node, ConsensusError> {
        check_options(options)?;
        check_initial(options, &initial)?;
        check_members(options.applied, members)?;
        Node::start(options, initial, members)
    }

    /// Starts from a validated state.
    fn start(options: &Options, initial: InitialState, members: &ConfState) -> Result<Node, ConsensusError> {
        let InitialState {
            mut hard_state,
            snapshot,
            entries,
        } = initial;
        hard_state.commit = hard_state.commit.max(options.applied);
        let last_term = entries.last().map_or(snapshot.term, |entry| entry.term);
        if last_term > hard_state.term {
            hard_state.term = last_term;
            hard_state.vote = NodeId(INVALID_ID);
        }
        let state = raft::RaftState::new(hard_state.to_raft(), members.to_raft());
        let log = Log::new((snapshot.index, snapshot.term), entries, state, options.applied);
        let null_logger = Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&raft_config(options), log, &null_logger)
            .map_err(|error| ConsensusError::Raft(error.to_string()))?;
        let mut node = Node {
            raw,
            reads: ReadIndexTracker::default(),
            broadcast_commit_index: Index(0),
            last_forwarded_index: Index(0),
            seed: options.seed,
            election_ticks: options.election_ticks,
            failover: Failover::default(),
            binding_term: Term(0),
            log_reads: Vec::new(),
            waiting_changes: VecDeque::new(),
            members: members.clone(),
            suffix: Bytes::new(),
            unsynced: UnsyncedWork::default(),
            deferred: DeferredRequests::default(),
            vote: (hard_state.term.0, hard_state.vote.0),
            leader_commit: Index(0),
            transfer_term: Term(0),
            acknowledged: (0, 0),
            followers: Followers::default(),
            campaign_pause: 0,
            limits: options.limits,
        };
        node.randomize_election_timeout();
        Ok(node)
    }

    /// Advances the clock by one tick.
    pub fn tick(&mut self) {
        self.deferred.tick();
        self.followers.tick(&self.raw.raft);
        self.check_replication();
        if self.raw.raft.state != StateRole::Leader && self.must_not_campaign() {
            return;
        }
        self.tick_election();
        self.randomize_election_timeout();
    }

    /// Steps down if this member's entries reach no quorum, provided that the others can elect a leader. If they
    /// cannot, it stays, so that reads and lease renewals continue.
    fn check_replication(&mut self) {
        let raft = &mut self.raw.raft;
        if self.followers.is_replication_stalled(raft) && self.followers.form_quorum(raft) {
            let term = raft.term;
            raft.become_follower(term, INVALID_ID);
            self.campaign_pause = CAMPAIGN_PAUSE_TIMEOUTS * self.election_ticks;
            self.randomize_election_timeout();
        } else if raft.leader_id == INVALID_ID {
            self.campaign_pause = self.campaign_pause.saturating_sub(1);
        } else {
            self.campaign_pause = 0;
        }
    }

    /// Starts an election now instead of waiting for the timeout. Has no effect on a leader or a learner, or while a
    /// leader's snapshot or committed configuration changes are not applied yet.
    pub fn campaign(&mut self) {
        if !self.raw.raft.promotable() || self.must_not_campaign() {
            return;
        }
        // An error means that an election is not possible now. The next timeout tries again.
        let _ = self.raw.campaign();
        self.randomize_election_timeout();
    }

    /// Proposes a command. The command may still be lost, and is known to be committed only when [`Work::committed`]
    /// contains it.
    ///
    /// # Errors
    /// If the proposal will certainly not be committed.
    pub fn propose(&mut self, data: Bytes) -> Result<(), ProposeError> {
        self.propose_entry(EntryType::EntryNormal, data)
    }

    /// The current term.
    pub fn term(&self) -> Term {
        Term(self.raw.raft.term)
    }

    /// Whether a proposal that is made now is appended in the current term or never. Otherwise the leader may forward it
    /// to a later leader.
    pub fn binds_proposals(&self) -> bool {
        self.leader_term().is_some() || self.binding_term == self.term()
    }

    /// Sets the bytes that this member appends to each command that it accepts as the leader, including forwarded ones.
    pub fn set_suffix(&mut self, suffix: Bytes) {
        self.suffix = suffix;
    }

    fn append_suffix(&self, proposal: &mut Message) {
        if self.leader_term().is_none() || self.suffix.is_empty() {
            return;
        }
        for entry in &mut *proposal.entries {
            if entry.entry_type == EntryType::EntryNormal && !entry.data.is_empty() {
                entry.data = [&entry.data[..], &self.suffix].concat().into();
            }
        }
    }

    /// Proposes a configuration change. Only one can be in progress at a time.
    ///
    /// # Errors
    /// If the proposal will certainly not be committed.
    pub fn propose_configuration(&mut self, change: &ConfigurationChange) -> Result<(), ProposeError> {
        if !change.node_id.is_valid() {
            return Err(ProposeError::ReservedId(change.node_id));
        }
        if self.raw.raft.state == StateRole::Leader && self.raw.raft.has_pending_conf() {
            // A new leader counts every entry of earlier terms as a change, until it has applied them.
            let log = &self.raw.raft.raft_log;
            let is_new = log.term(log.applied).is_ok_and(|term| term < self.raw.raft.term);
            return Err(if is_new {
                ProposeError::Dropped
            } else {
                ProposeError::ConfigurationPending
            });
        }
        self.propose_entry(EntryType::EntryConfChange, change.encode())
    }

    /// Applies a configuration change and returns the new configuration. Pass `None` for an entry that was refused and
    /// has no effect.
    ///
    /// # Errors
    /// If the change would leave no voter. The configuration does not change then.
    pub fn apply_configuration(&mut self, change: Option<&ConfigurationChange>) -> Result<ConfState, ConsensusError> {
        let change = change.filter(|change| change.node_id.is_valid());
        if let Some(change) = change.filter(|_| self.has_pending_snapshot()) {
            // The pending snapshot already includes this change, and maybe later ones, so the raft crate's
            // configuration is left alone.
            self.members = change.applied_to(&self.members);
            return Ok(self.members.clone());
        }
        let Some(change) = change.and_then(ConfigurationChange::to_raft) else {
            return Ok(self.members.clone());
        };
        self.raw
            .apply_conf_change(&change)
            .map_err(|error| ConsensusError::Raft(error.to_string()))?;
        let raft = &mut self.raw.raft;
        if raft.state == StateRole::Leader && !raft.promotable() {
            // A leader that is no longer a voter must step down. Otherwise the raft crate would continue as the leader
            // and fail when its own writes become durable.
            let term = raft.term;
            raft.become_follower(term, INVALID_ID);
        }
        self.randomize_election_timeout();
        // The change may have made this member the only voter, in which case the waiting reads are now confirmed.
        self.confirm_reads();
        let members = self.conf_state();
        self.raw.mut_store().set_conf_state(members.clone());
        self.members = members.clone();
        Ok(members)
    }

    /// Processes a message from another member.
    ///
    /// # Errors
    /// If the message is not for this member, or if no correct member could have sent it. A proposal that cannot be
    /// accepted now is dropped without an error, as if it had been lost in transit.
    pub fn step(&mut self, envelope: Envelope) -> Result<(), EnvelopeError> {
        let message = envelope.validate(&self.receiver_state())?;
        self.observe(&message);
        let is_dropped = match message.msg_type {
            _ if self.unsynced.has_too_many() => true,
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => self.outranks(&message),
            MessageType::MsgPropose => self.unapplied_bytes() > UNAPPLIED_BYTES_MAX,
            // Heartbeats are still accepted, so this member keeps following the leader. Empty appends are dropped too:
            // their rejection would make the leader send the entries again before this member can take them.
            MessageType::MsgAppend => self.is_apply_backlogged() || self.is_disk_backlogged(),
            // The leader has changed since this member sent the request, so it has sent another one.
            MessageType::MsgReadIndex => message.from == self.raw.raft.id,
            MessageType::MsgTimeoutNow => self.must_not_campaign(),
            // Only a leader should receive a transfer request. Other members drop it, because the raft crate would
            // panic when forwarding it.
            MessageType::MsgTransferLeader => self.leader_term().is_none(),
            _ => false,
        };
        if is_dropped {
            return Ok(());
        }
        if self.must_defer(&message) {
            self.deferred.push(message, 2 * self.election_ticks);
            return Ok(());
        }
        self.step_valid(message)
    }

    /// Checks a message without processing it.
    ///
    /// # Errors
    /// As [`Node::step`].
    pub fn check(&self, envelope: &Envelope) -> Result<(), EnvelopeError> {
        envelope.check(&self.receiver_state())
    }

    fn receiver_state(&self) -> ReceiverState {
        let raft = &self.raw.raft;
        let committed = raft.raft_log.committed;
        let committed_term = raft.raft_log.term(committed).unwrap_or(0);
        ReceiverState {
            id: NodeId(raft.id),
            term: Term(raft.term),
            is_leader: raft.state == StateRole::Leader,
            last_index: Index(raft.raft_log.last_index()),
            committed: (Index(committed), Term(committed_term)),
        }
    }

    /// Records what a message tells about the cluster, even if the message is then dropped.
    fn observe(&mut self, message: &Message) {
        let term = Term(message.term);
        let is_from_leader = matches!(message.msg_type, MessageType::MsgAppend | MessageType::MsgHeartbeat);
        if is_from_leader && message.reject_hint == ACCEPTS_PROPOSAL_TERM {
            self.binding_term = self.binding_term.max(term);
        }
        match message.msg_type {
            MessageType::MsgAppend => {
                self.leader_commit = self.leader_commit.max(Index(message.commit));
            }
            MessageType::MsgHeartbeat | MessageType::MsgReadIndexResp => {
                self.leader_commit = self.leader_commit.max(Index(message.index));
            }
            MessageType::MsgTimeoutNow => {
                self.transfer_term = self.transfer_term.max(Term(term.0 + 1));
            }
            MessageType::MsgRequestVote if message.context == raft::CAMPAIGN_TRANSFER => {
                self.transfer_term = self.transfer_term.max(term);
            }
            _ => {}
        }
    }

    /// Whether the raft crate would drop a request that this member can soon accept or forward.
    fn must_defer(&self, message: &Message) -> bool {
        let raft = &self.raw.raft;
        let is_leader = self.leader_term().is_some();
        match message.msg_type {
            MessageType::MsgPropose if self.is_for_another_term(message) => false,
            MessageType::MsgPropose if is_leader => raft.lead_transferee.is_some() || self.is_disk_backlogged(),
            MessageType::MsgPropose => raft.leader_id == INVALID_ID && raft.term == self.transfer_term.0,
            MessageType::MsgReadIndex => is_leader && !raft.commit_to_current_term(),
            _ => false,
        }
    }

    /// Whether a proposal is bound to a term that this member does not lead. Its sender will repeat it.
    fn is_for_another_term(&self, proposal: &Message) -> bool {
        proposal.term != 0 && self.leader_term() != Some(proposal.term)
    }

    fn step_deferred(&mut self) {
        while self.deferred.front().is_some_and(|it| !self.must_defer(it)) {
            let message = self.deferred.pop().expect("not empty");
            // A refused request counts as lost in transit.
            let _ = self.step_valid(message);
        }
    }

    fn step_valid(&mut self, mut message: Message) -> Result<(), EnvelopeError> {
        let from = NodeId(message.from);
        self.reads.set_leader_term(self.leader_term());
        if message.msg_type == MessageType::MsgReadIndex
            && let Some(term) = self.leader_term()
        {
            if !self.reads.register_remote(&mut message) {
                return Ok(());
            }
            // A member ignores messages of earlier terms. So by accepting the response, the follower confirms this
            // term just as its response to a heartbeat would. etcd members do the same.
            if let Some(index) = self.commit_confirmed_by(from, Term(term)) {
                self.raw.raft.msgs.push(Message {
                    msg_type: MessageType::MsgReadIndexResp,
                    from: self.raw.raft.id,
                    to: from.0,
                    term,
                    index: index.0,
                    entries: message.entries,
                    ..Default::default()
                });
                return Ok(());
            }
        }
        let is_proposal = message.msg_type == MessageType::MsgPropose;
        if is_proposal && self.is_for_another_term(&message) {
            return Ok(());
        }
        if is_proposal && self.must_defer_conf_change(&message) {
            self.waiting_changes.push_back(message);
            return Ok(());
        }
        if is_proposal {
            self.append_suffix(&mut message);
        }
        self.followers.observe(&mut self.raw.raft, &message);
        // Only a heartbeat response starts a snapshot, because only then is it known which entries the follower has.
        // After a lost message, the raft crate assumes that it has just the acknowledged ones.
        let is_heartbeat_response = message.msg_type == MessageType::MsgHeartbeatResponse;
        let is_response = is_heartbeat_response || message.msg_type == MessageType::MsgAppendResponse;
        let is_from_follower = is_response && self.leader_term() == Some(message.term);
        let next_index = |node: &Node| node.raw.raft.prs().get(from.0).map(|it| it.next_idx);
        let rejection = message.reject.then(|| (message.log_term, next_index(self)));
        self.raw.mut_store().offers_snapshot = is_heartbeat_response && self.needs_stored_after(from.0).is_none();
        let is_commit_notice = self.is_commit_notice(&message);
        let stepped = self.raw.step(message);
        self.raw.mut_store().offers_snapshot = false;
        if is_from_follower {
            let moved_back = rejection.filter(|(_, next)| *next != next_index(self));
            let rejected_term = moved_back.map_or(0, |(term, _)| term);
            self.continue_catch_up(from.0, rejected_term, is_heartbeat_response || moved_back.is_some());
        }
        if is_commit_notice {
            let is_acknowledgement = |it: &mut Message| it.msg_type == MessageType::MsgAppendResponse && !it.reject;
            self.raw.raft.msgs.pop_if(is_acknowledgement);
        }
        if is_proposal && self.leader_term().is_some() {
            self.last_forwarded_index = Index(self.raw.raft.raft_log.last_index());
        }
        self.randomize_election_timeout();
        self.confirm_reads();
        match stepped {
            Err(raft::Error::StepPeerNotFound) => Err(EnvelopeError::UnknownMember(from)),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Whether `message` is an append that only advances the commit index, so that its acknowledgement would repeat the
    /// last one and wake the leader for nothing. If that one was lost, the leader repeats the append after the next
    /// heartbeat. The commit index is then no longer new, so it gets a response.
    fn is_commit_notice(&self, message: &Message) -> bool {
        message.msg_type == MessageType::MsgAppend
            && message.entries.is_empty()
            && (message.term, message.index) == self.acknowledged
            && message.term == self.raw.raft.term
            && message.commit.min(message.index) > self.committed().0
    }

    /// Requests the index that must be applied before a linearizable read (ReadIndex). A follower requests the index
    /// from the leader. The result is returned in [`Work::reads`]. If a message is lost or the leader changes, no
    /// result arrives, and the caller must retry with a new context.
    ///
    /// # Errors
    /// If there is currently no leader that could respond.
    pub fn read_index(&mut self, context: ReadContext) -> Result<(), ReadError> {
        self.reads.set_leader_term(self.leader_term());
        let raft = &self.raw.raft;
        if raft.leader_id == INVALID_ID {
            return Err(ReadError::NoLeader);
        }
        let context = if raft.state != StateRole::Leader {
            context.0.to_be_bytes().to_vec()
        } else if raft.commit_to_current_term() {
            self.reads.register_local(context)
        } else {
            return Err(ReadError::NothingCommitted);
        };
        self.raw.read_index(context);
        self.confirm_reads();
        Ok(())
    }

    /// The read index for a read on `follower`, which is in `term` at some time after the read has begun. `None` unless
    /// this member leads that term and forms a quorum with `follower`.
    ///
    /// This is ReadIndex without its round of heartbeats. A later leader needs the vote of one of the two, so none can
    /// have been elected before the read began.
    pub fn commit_confirmed_by(&self, follower: NodeId, term: Term) -> Option<Index> {
        let raft = &self.raw.raft;
        let voters = raft.prs().conf().voters().ids();
        let is_quorum = follower.0 != raft.id
            && voters.contains(follower.0)
            && voters.contains(raft.id)
            && raft::majority(voters.len()) == 2;
        let is_current = self.leader_term() == Some(term.0) && raft.commit_to_current_term();
        (is_quorum && is_current).then(|| self.committed())
    }

    /// Transfers leadership as soon as `to` has the whole log. Until then, for at most an election timeout,
    /// local proposals are refused, and those of other members wait. Has no effect unless this member is the leader and
    /// `to` is another voter.
    pub fn transfer_leader(&mut self, to: NodeId) {
        if to.is_valid() {
            self.raw.transfer_leader(to.0);
        }
    }

    /// Reports that a message to `id` could not be delivered. A leader then sends it fewer messages for a while.
    pub fn report_unreachable(&mut self, id: NodeId) {
        self.raw.report_unreachable(id.0);
    }

    /// Reports whether `id` has accepted a snapshot.
    pub fn report_snapshot(&mut self, id: NodeId, success: bool) {
        let status = if success {
            self.followers.snapshot_delivered(&self.raw.raft, id.0);
            SnapshotStatus::Finish
        } else {
            SnapshotStatus::Failure
        };
        self.raw.report_snapshot(id.0, status);
    }

    /// The replication progress of the members. Empty unless this member is the leader.
    pub fn progress(&self) -> Vec<Progress> {
        if self.leader_term().is_none() {
            return Vec::new();
        }
        self.raw
            .raft
            .prs()
            .iter()
            .map(|(&id, progress)| Progress {
                id: NodeId(id),
                matched: Index(progress.matched),
            })
            .collect()
    }

    /// Whether this member is the leader and has a commit index that its followers do not know and that the raft crate
    /// will not send by itself.
    pub fn has_unsent_commit(&self) -> bool {
        self.leader_term().is_some()
            && self.committed() > self.broadcast_commit_index
            && !self.raw.raft.should_bcast_commit()
            && !self.is_sole_leader()
    }

    /// Sends the commit index to the followers if they do not know it; see [`Options::commit_with_entries`].
    pub fn broadcast_commit(&mut self) {
        if self.has_unsent_commit() {
            self.raw.raft.bcast_append();
            self.broadcast_commit_index = self.committed();
        }
    }

    /// The number of entries that are not committed yet. `None` unless this member is the leader.
    pub fn uncommitted_entries(&self) -> Option<usize> {
        let log = &self.raw.raft.raft_log;
        self.leader_term().map(|_| (log.last_index() - log.committed) as usize)
    }

    fn committed(&self) -> Index {
        Index(self.raw.raft.raft_log.committed)
    }

    /// Returns the next [`Work`] (raft's `Ready`), or `None` if there is nothing to do.
    pub fn next_work(&mut self) -> Option<Work> {
        self.step_deferred();
        if self.last_forwarded_index > self.broadcast_commit_index {
            self.broadcast_commit();
        }
        let has_reads = self.reads.has_ready();
        let next = |raw: &mut RawNode<Log>| (raw.has_ready() || has_reads).then(|| raw.ready());
        // Entries that follow a leader's snapshot wait until the snapshot is durable, because it is applied only then.
        let mut ready = if self.raw.snap().is_some() || self.unsynced.has_snapshot() {
            next(&mut self.raw)
        } else {
            self.with_committed_as_persisted(next)
        }?;
        let snapshot = (!ready.snapshot().is_empty()).then(|| snapshot_received(ready.snapshot(), &self.raw.raft));
        let number = WorkNumber(ready.number());
        let convert = |entries: Vec<_>| entries.into_iter().map(Entry::from_raft).collect();
        let entries: Vec<Entry> = convert(ready.take_entries());
        let vote = (self.raw.raft.term, self.raw.raft.vote);
        let parts = SyncedParts {
            entry_bytes: entries.iter().map(Entry::bytes).sum(),
            has_vote: std::mem::replace(&mut self.vote, vote) != vote,
            has_snapshot: snapshot.is_some(),
        };
        self.unsynced.add(number, ready.must_sync().then_some(parts));
        let mut work = Work {
            number,
            messages: Vec::new(),
            hard_state: ready.hs().cloned().map(HardState::from_raft),
            must_sync: ready.must_sync(),
            messages_after_sync: Vec::new(),
            committed: convert(ready.take_committed_entries()),
            reads: self.reads.take_ready(),
            snapshot,
            entries,
        };
        assert!(
            work.must_sync || (work.entries.is_empty() && work.snapshot.is_none()),
            "new data is synced"
        );
        assert!(
            work.snapshot.is_none() || work.committed.is_empty(),
            "a snapshot is applied first"
        );
        assert!(work.committed.last().is_none_or(|last| last.index <= self.committed()));
        // The raft crate makes every message of a follower wait for the disk, and none of a leader.
        let messages = ready.take_messages().into_iter();
        for message in messages.chain(ready.take_persisted_messages()) {
            if self.unsynced.must_wait(&message) {
                self.add_envelopes(message, &mut work.messages_after_sync);
            } else {
                self.add_envelopes(message, &mut work.messages);
            }
        }
        if let Some(snapshot) = &work.snapshot {
            self.raw.mut_store().restore(&snapshot.mark);
        }
        self.raw.mut_store().append(work.entries.clone());
        self.raw.advance_append_async(ready);
        Some(work)
    }

    /// Calls the raft crate as if all committed entries were durable here. Version 0.7 otherwise neither delivers the
    /// others nor accepts that they are applied. The two calls that are made this way do not count the leader's own
    /// log towards a quorum.
    fn with_committed_as_persisted<T>(&mut self, call: impl FnOnce(&mut RawNode<Log>) -> T) -> T {
        let log = &mut self.raw.raft.raft_log;
        let persisted = log.persisted;
        log.persisted = persisted.max(log.committed);
        let result = call(&mut self.raw);
        self.raw.raft.raft_log.persisted = persisted;
        result
    }

    /// The last entry that is both committed and durable on this member.
    fn durable(&self) -> Index {
        // While a leader's snapshot is not durable, the commit index refers to the leader's log and not to this one.
        let log = &self.raw.raft.raft_log;
        if self.raw.snap().is_some() || self.unsynced.has_snapshot() {
            return Index(0);
        }
        Index(log.committed.min(log.persisted))
    }

    /// Reports that this work and all earlier work is durable. The next [`Node::next_work`] returns the entries
    /// committed as a result.
    pub fn persisted(&mut self, number: WorkNumber) {
        self.unsynced.persisted(number);
        self.raw.on_persist_ready(number.0);
    }

    /// The last term whose election was started by a leadership transfer.
    pub fn transfer_term(&self) -> Term {
        self.transfer_term
    }

    /// Reports that all entries up to `index` are applied. Old entries may be dropped from memory.
    ///
    /// # Panics
    /// If `index` was not delivered yet, or is lower than an index reported before.
    pub fn applied(&mut self, index: Index) {
        let needed = self.followers.retention(&self.raw.raft, &self.limits);
        let budget = if self.is_sole_leader() {
            0
        } else {
            self.limits.log_bytes
        };
        let persisted = Index(self.raw.raft.raft_log.persisted);
        let had_pending_snapshot = self.has_pending_snapshot();
        self.with_committed_as_persisted(|raw| raw.advance_apply_to(index.0));
        self.propose_waiting_change();
        if had_pending_snapshot && !self.has_pending_snapshot() {
            self.members = self.conf_state();
        }
        let log = self.raw.mut_store();
        log.advance_applied(index);
        log.compact_to_budget(persisted, budget, needed);
    }

    /// Whether a proposal is a configuration change that the raft crate would drop now, but would accept once the
    /// previous change is applied.
    fn must_defer_conf_change(&self, proposal: &Message) -> bool {
        let is_change = |entry: &eraftpb::Entry| entry.entry_type == EntryType::EntryConfChange;
        let raft = &self.raw.raft;
        self.leader_term().is_some()
            && raft.has_pending_conf()
            && raft.pending_conf_index <= raft.raft_log.committed
            && self.waiting_changes.len() < WAITING_CHANGES_MAX
            && proposal.entries.iter().any(is_change)
    }

    fn propose_waiting_change(&mut self) {
        if self.waiting_changes.is_empty() || self.raw.raft.has_pending_conf() {
            return;
        }
        if self.leader_term().is_none() {
            self.waiting_changes.clear();
        } else if let Some(proposal) = self.waiting_changes.pop_front() {
            // If the proposal is refused now, it is dropped as if it had been lost in transit.
            let _ = self.raw.step(proposal);
            self.last_forwarded_index = Index(self.raw.raft.raft_log.last_index());
        }
    }

    /// Drops applied entries up to `upto` from memory, and returns the index of the last dropped entry. A follower that
    /// needs them later gets a snapshot. Entries that a follower still needs are kept, within the [`Limits`] that
    /// [`Node::applied`] enforces.
    pub fn compact_log(&mut self, upto: Index) -> Index {
        let needed = self.followers.retention(&self.raw.raft, &self.limits);
        let persisted = Index(self.raw.raft.raft_log.persisted);
        let (log, upto) = (self.raw.mut_store(), upto.min(persisted).min(needed.after));
        let compacted = log.compact(upto);
        log.release_stored(upto.min(compacted));
        compacted
    }

    /// The status of the node.
    pub fn status(&self) -> Status {
        let raft = &self.raw.raft;
        let ConfState { voters, learners, .. } = self.conf_state();
        Status {
            id: NodeId(raft.id),
            role: match raft.state {
                StateRole::Follower => Role::Follower,
                StateRole::PreCandidate => Role::PreCandidate,
                StateRole::Candidate => Role::Candidate,
                StateRole::Leader => Role::Leader,
            },
            term: Term(raft.term),
            vote: optional_id(raft.vote),
            leader: optional_id(raft.leader_id),
            commit: Index(raft.raft_log.committed),
            leader_commit: self.leader_commit,
            applied: Index(raft.raft_log.applied),
            durable: self.durable(),
            unsynced_bytes: self.unsynced.bytes(),
            unsynced_bytes_max: self.limits.unsynced_bytes,
            persisted: Index(raft.raft_log.persisted),
            last_index: Index(raft.raft_log.last_index()),
            first_index: self.raw.store().first_retained_index(),
            log_bytes: self.raw.store().bytes(),
            voters,
            learners,
            transferee: raft.lead_transferee.and_then(optional_id),
            is_replication_stalled: self.campaign_pause > 0 || self.followers.is_replication_stalled(raft),
        }
    }

    fn propose_entry(&mut self, kind: EntryType, data: Bytes) -> Result<(), ProposeError> {
        self.check_proposal(&data)?;
        let mut entry = eraftpb::Entry {
            entry_type: kind,
            data,
            ..Default::default()
        };
        hide_conf_change(&mut entry);
        let mut message = Message {
            msg_type: MessageType::MsgPropose,
            from: self.raw.raft.id,
            entries: vec![entry].into(),
            // The raft crate forwards no proposal that has a term, so `add_envelopes` moves it there.
            log_term: if self.binds_proposals() { self.raw.raft.term } else { 0 },
            ..Default::default()
        };
        self.append_suffix(&mut message);
        self.raw.raft.step(message).map_err(|_| ProposeError::Dropped)?;
        if self.leader_term().is_some() {
            // The message with the new entry also carries the commit index, so no separate broadcast is needed.
            self.broadcast_commit_index = self.committed();
        }
        Ok(())
    }

    fn check_proposal(&self, data: &Bytes) -> Result<(), ProposeError> {
        let raft = &self.raw.raft;
        if data.is_empty() {
            return Err(ProposeError::Empty);
        }
        if data.len() > ENTRY_BYTES_MAX {
            return Err(ProposeError::TooLarge { bytes: data.len() });
        }
        if raft.leader_id == INVALID_ID {
            return Err(ProposeError::NoLeader);
        }
        let waiting = raft.raft_log.committed - raft.raft_log.applied;
        if waiting > UNAPPLIED_ENTRIES_MAX {
            return Err(ProposeError::TooManyUnapplied { entries: waiting });
        }
        if self.leader_term().is_some() && self.is_disk_backlogged() {
            return Err(ProposeError::DiskBacklog);
        }
        let bytes = self.unapplied_bytes();
        if bytes > UNAPPLIED_BYTES_MAX {
            return Err(ProposeError::TooManyUnappliedBytes { bytes });
        }
        Ok(())
    }

    /// Size of the unapplied entries, including unstable ones that are not in the log yet.
    fn unapplied_bytes(&self) -> usize {
        self.raw.store().unapplied_bytes() + self.raw.raft.raft_log.unstable.entries_size
    }

    /// Whether the committed but unapplied entries exceed [`UNAPPLIED_BYTES_MAX`]. Uncommitted entries do not count,
    /// because an incoming append message may replace them.
    fn is_apply_backlogged(&self) -> bool {
        let log = self.raw.store();
        log.unapplied_bytes() > UNAPPLIED_BYTES_MAX && log.unapplied_bytes_up_to(self.committed()) > UNAPPLIED_BYTES_MAX
    }

    fn is_disk_backlogged(&self) -> bool {
        self.unsynced.bytes() + self.raw.raft.raft_log.unstable.entries_size >= self.limits.unsynced_bytes
    }

    /// Whether this member is the only voter and has entries that are not durable yet. It would win an election at
    /// once, so it must wait for its disk first.
    fn is_sole_voter_with_unsynced_log(&self) -> bool {
        let raft = &self.raw.raft;
        raft.promotable() && raft.prs().is_singleton() && raft.raft_log.persisted < raft.raft_log.last_index()
    }

    /// Whether a leader's snapshot was accepted but is not applied yet. In an election the raft crate would then search
    /// entries covered by the snapshot for configuration changes, and fail because they are not in the log.
    fn has_pending_snapshot(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        log.unstable.snapshot.is_some() || self.raw.store().first_retained_index().0 > log.applied + 1
    }

    fn must_not_campaign(&self) -> bool {
        self.campaign_pause > 0 || self.is_sole_voter_with_unsynced_log() || self.has_pending_snapshot()
    }

    /// Whether this member is the leader and the only member. Leadership is required because only a leader knows that
    /// no unapplied entry adds another member.
    fn is_sole_leader(&self) -> bool {
        let raft = &self.raw.raft;
        raft.state == StateRole::Leader && raft.prs().iter().nth(1).is_none()
    }

    /// Returns the commit index if this member is the leader and the only member, has committed an entry in its term,
    /// and has no unapplied configuration change; otherwise `None`. Such a change could add a member, which might apply
    /// it and act on it before this one does.
    pub fn sole_leader_commit(&self) -> Option<Index> {
        let raft = &self.raw.raft;
        let is_sole = self.is_sole_leader() && !raft.has_pending_conf() && raft.commit_to_current_term();
        is_sole.then(|| self.committed())
    }

    /// The current term if this member is the leader, otherwise `None`.
    fn leader_term(&self) -> Option<u64> {
        let raft = &self.raw.raft;
        (raft.state == StateRole::Leader).then_some(raft.term)
    }

    fn confirm_reads(&mut self) {
        self.reads.set_leader_term(self.leader_term());
        let confirmed = std::mem::take(&mut self.raw.raft.read_states);
        self.reads.confirm(confirmed);
    }

    fn add_envelopes(&mut self, mut message: Message, envelopes: &mut Vec<Envelope>) {
        let is_sent = match message.msg_type {
            MessageType::MsgReadIndexResp => self.reads.restore_context(&mut message),
            MessageType::MsgAppend => {
                message.reject_hint = ACCEPTS_PROPOSAL_TERM;
                self.fix_previous_index(&mut message)
            }
            MessageType::MsgAppendResponse if !message.reject => {
                self.acknowledged = self.acknowledged.max((message.term, message.index));
                true
            }
            MessageType::MsgHeartbeat => {
                // The field `commit` is capped at the follower's last acknowledgement. This one, which etcd ignores,
                // shows a follower that it lags even while it gets no entries.
                message.index = self.committed().0;
                message.reject_hint = ACCEPTS_PROPOSAL_TERM;
                true
            }
            MessageType::MsgHeartbeatResponse => {
                // The received index; see `followers.rs`. Committed entries match the log of every later leader.
                let (term, index) = self.acknowledged;
                let acknowledged = if term == message.term { index } else { 0 };
                message.index = message.commit.max(acknowledged);
                true
            }
            MessageType::MsgPropose => {
                // A proposal that is forwarded again may return to its first sender, who leads by now. Earlier
                // releases reject messages from themselves.
                message.from = self.raw.raft.id;
                message.term = std::mem::take(&mut message.log_term);
                true
            }
            _ => true,
        };
        if is_sent {
            let chunks = Envelope::split(message).into_iter();
            envelopes.extend(chunks.map(Envelope::outgoing));
        }
    }

    /// Makes the index and log term of an append message refer to the entry that precedes the message's first entry.
    /// Returns whether the message can be sent.
    ///
    /// The raft crate adds new entries to an empty append message that is still queued, even if the recipient has since
    /// turned out to need earlier entries. Without this fix, an etcd member would acknowledge an entry that it does not
    /// have.
    fn fix_previous_index(&self, message: &mut Message) -> bool {
        let before = match message.entries.first() {
            Some(first) if first.index != message.index + 1 => first.index - 1,
            _ => return true,
        };
        let Ok(term) = self.raw.raft.raft_log.term(before) else {
            return false;
        };
        (message.index, message.log_term) = (before, term);
        true
    }

    fn conf_state(&self) -> ConfState {
        ConfState::from_raft(self.raw.raft.prs().conf().to_conf_state())
    }

    /// Replaces the random election timeout, which the raft crate chooses whenever its role or term changes, with a
    /// reproducible one.
    fn randomize_election_timeout(&mut self) {
        let raft = &mut self.raw.raft;
        let random = [raft.id, raft.term, raft.state as u64]
            .into_iter()
            .fold(self.seed, |state, word| splitmix64(state ^ splitmix64(word)));
        let extra = (random % self.election_ticks as u64) as usize;
        raft.set_randomized_election_timeout(self.election_ticks + extra);
    }
}

/// The finalizer of splitmix64.
fn splitmix64(word: u64) -> u64 {
    let word = word.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

fn snapshot_received(snapshot: &eraftpb::Snapshot, raft: &raft::Raft<Log>) -> SnapshotReceived {
    let metadata = snapshot.get_metadata();
    SnapshotReceived {
        mark: SnapshotMark {
            index: Index(metadata.index),
            term: Term(metadata.term),
            conf_state: ConfState::from_raft(metadata.get_conf_state().clone()),
        },
        data: snapshot.data.clone(),
        // No earlier leader has an entry of the current term.
        sender: (metadata.term == raft.term && raft.leader_id != 0).then_some(NodeId(raft.leader_id)),
    }
}

fn raft_config(options: &Options) -> raft::Config {
    raft::Config {
        id: options.id.0,
        election_tick: options.election_ticks,
        heartbeat_tick: options.heartbeat_ticks,
        min_election_tick: options.election_ticks,
        max_election_tick: 2 * options.election_ticks,
        applied: options.applied.0,
        max_size_per_msg: options.limits.append_bytes as u64,
        max_inflight_msgs: options.limits.appends_in_flight,
        max_committed_size_per_ready: COMMITTED_BYTES_MAX,
        check_quorum: true,
        pre_vote: true,
        batch_append: true,
        skip_bcast_commit: options.commit_with_entries,
        ..Default::default()
    }
}
