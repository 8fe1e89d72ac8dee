//! Checks the messages of other members, and drops them, defers them or passes them to the raft crate.

use raft::INVALID_ID;
use raft::eraftpb::{Message, MessageType};
use raft_types::{Index, NodeId, Term};

use super::{ACCEPTS_PROPOSAL_TERM, Node, UNAPPLIED_BYTES_MAX};
use crate::envelope::{Envelope, EnvelopeError, ReceiverState};

impl Node {
    /// Processes a message from another member.
    ///
    /// # Errors
    /// If the message is not for this member, or if no correct member could have sent it. A proposal that cannot be
    /// accepted now is dropped without an error, as if it had been lost in transit.
    pub fn step(&mut self, envelope: Envelope) -> Result<(), EnvelopeError> {
        let message = envelope.validate(&self.receiver_state())?;
        self.check_leader_log(&message)?;
        self.check_follower_log(&message)?;
        self.observe(&message);
        let awaits_comparison = self.must_await_comparison(&message);
        let is_dropped = match message.msg_type {
            _ if awaits_comparison || self.unsynced.has_too_many() => true,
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
        ReceiverState {
            id: NodeId(raft.id),
            term: Term(raft.term),
            last_index: Index(raft.raft_log.last_index()),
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

    pub(super) fn step_deferred(&mut self) {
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
}
