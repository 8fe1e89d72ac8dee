//! Replaces a leader that is silent, or whose process has died. The latter needs no election timeout.
//!
//! A follower that has evidence forgets the leader, so that it grants pre-votes, and requests them itself. It succeeds
//! only if a majority has forgotten the leader too, so one broken link deposes nobody. All followers get their evidence
//! at about the same time. They avoid a split vote by their [`Rank`]: the others withdraw in favour of the best.

use std::cmp::Reverse;

use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, StateRole};
use raft_types::NodeId;

use super::Node;

/// After a refused connection, a leader counts as dead once it has been silent for this many ticks.
const SILENCE_TICKS: usize = 3;
/// After a split vote, the better candidate tries again within this many ticks.
const SPLIT_VOTE_TICKS: usize = 2;

/// A sign that the process of another member has died.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeathEvidence {
    /// Its stream has just ended, and its host refuses the next connection.
    StreamEnded,
    /// Its host refuses connections. That can have other reasons, such as a firewall.
    Refused,
}

/// The longest log is best, because the others cannot win against it. Then the lowest ID.
type Rank = (u64, u64, Reverse<u64>);

#[derive(Debug, Default)]
pub(super) struct Failover {
    /// The term of the dead leader.
    term: u64,
    /// For how long this member repeats its requests and ranks those of others.
    ticks_left: usize,
}

impl Node {
    /// Reports that the process of `id` seems to be dead. If `id` is the leader, an election starts at once. Unless
    /// `may_lead` is set, this member only votes in it.
    ///
    /// A leader that may run etcd keeps its election timeout, because a firewall gives the same evidence. etcd renews
    /// leases for up to two election timeouts after it has lost its quorum, and the next leader adds only one to them.
    pub fn report_dead(&mut self, id: NodeId, evidence: DeathEvidence, may_lead: bool) {
        let raft = &self.raw.raft;
        let is_convincing = evidence == DeathEvidence::StreamEnded || raft.election_elapsed >= SILENCE_TICKS;
        let runs_holdfast = self.binding_term == self.term();
        if raft.state == StateRole::Follower && raft.leader_id == id.0 && is_convincing && runs_holdfast {
            self.replace_leader(may_lead);
        }
    }

    fn replace_leader(&mut self, may_lead: bool) {
        let raft = &mut self.raw.raft;
        let term = raft.term;
        raft.become_follower(term, INVALID_ID);
        self.randomize_election_timeout();
        self.failover = Failover {
            term,
            ticks_left: self.election_ticks,
        };
        if may_lead {
            self.campaign();
        }
    }

    fn is_replacing_dead_leader(&self) -> bool {
        let raft = &self.raw.raft;
        self.failover.ticks_left > 0 && self.failover.term == raft.term && raft.state == StateRole::PreCandidate
    }

    /// Advances the raft crate's clock. Replaces a leader that has been silent for too long, and repeats the requests that
    /// members which still follow it have ignored.
    pub(super) fn tick_election(&mut self) {
        let raft = &self.raw.raft;
        // The ranks prevent a split vote, so the upper part of the random timeout would only delay the clients.
        let timeout = raft
            .randomized_election_timeout()
            .min(self.election_ticks + self.election_ticks / 4);
        let follows = raft.state == StateRole::Follower && raft.leader_id != INVALID_ID && raft.promotable();
        if follows && raft.election_elapsed + 1 >= timeout {
            self.replace_leader(true);
        } else {
            self.raw.tick();
            if self.is_replacing_dead_leader() {
                self.campaign();
            }
        }
        self.failover.ticks_left = self.failover.ticks_left.saturating_sub(1);
    }

    /// Handles a competitor's request for a vote, before the raft crate does. Returns whether to ignore the request.
    pub(super) fn outranks(&mut self, request: &Message) -> bool {
        let is_pre_vote = match request.msg_type {
            MessageType::MsgRequestPreVote if self.is_replacing_dead_leader() => true,
            MessageType::MsgRequestVote if self.raw.raft.state == StateRole::Candidate => false,
            _ => return false,
        };
        let raft = &mut self.raw.raft;
        let term = raft.term;
        if request.term != term + u64::from(is_pre_vote) {
            return false;
        }
        let own: Rank = (raft.raft_log.last_term(), raft.raft_log.last_index(), Reverse(raft.id));
        let is_better = own > (request.log_term, request.index, Reverse(request.from));
        match (is_pre_vote, is_better) {
            // The competitor has forgotten the leader by now, so it will grant this member's request.
            (true, true) => self.campaign(),
            (true, false) => raft.become_follower(term, INVALID_ID),
            (false, true) => {
                let soon = raft.randomized_election_timeout().saturating_sub(SPLIT_VOTE_TICKS);
                raft.election_elapsed = raft.election_elapsed.max(soon);
            }
            (false, false) => {}
        }
        is_pre_vote && is_better
    }
}
