//! Determines the index that must be applied before a linearizable read (ReadIndex).

use raft::{INVALID_ID, StateRole};
use raft_types::{Index, NodeId, Term};

use super::Node;
use crate::error::ReadError;
use crate::work::ReadContext;

impl Node {
    /// Requests the index that must be applied before a linearizable read (ReadIndex). A follower requests the index
    /// from the leader. The result is returned in [`crate::Work::reads`]. If a message is lost or the leader changes,
    /// no result arrives, and the caller must retry with a new context.
    ///
    /// # Errors
    /// If there is currently no leader that could respond, or this member's log has not been compared with the leader's.
    pub fn read_index(&mut self, context: ReadContext) -> Result<(), ReadError> {
        self.reads.set_leader_term(self.leader_term());
        let raft = &self.raw.raft;
        if raft.leader_id == INVALID_ID {
            return Err(ReadError::NoLeader);
        }
        let context = if raft.state != StateRole::Leader {
            if !self.matches_leader() {
                return Err(ReadError::LogNotCompared);
            }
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

    /// Returns the commit index if this member is the leader and the only member, has committed an entry in its term,
    /// and has no unapplied configuration change; otherwise `None`. Such a change could add a member, which might apply
    /// it and act on it before this one does.
    pub fn sole_leader_commit(&self) -> Option<Index> {
        let raft = &self.raw.raft;
        let is_sole = self.is_sole_leader() && !raft.has_pending_conf() && raft.commit_to_current_term();
        is_sole.then(|| self.committed())
    }

    pub(super) fn confirm_reads(&mut self) {
        self.reads.set_leader_term(self.leader_term());
        let confirmed = std::mem::take(&mut self.raw.raft.read_states);
        self.reads.confirm(confirmed);
    }
}
