//! Proposes and applies configuration changes, one at a time.

use raft::eraftpb::{self, EntryType, Message};
use raft::{INVALID_ID, StateRole};
use raft_types::{ConfState, Index};

use super::Node;
use crate::error::{ConsensusError, ProposeError};
use crate::members::ConfigurationChange;

/// Maximum number of deferred configuration changes. The limit is far above the number of members that could propose a
/// change at the same time.
const WAITING_CHANGES_MAX: usize = 16;

impl Node {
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

    /// Whether a proposal is a configuration change that the raft crate would drop now, but would accept once the
    /// previous change is applied.
    pub(super) fn must_defer_conf_change(&self, proposal: &Message) -> bool {
        let is_change = |entry: &eraftpb::Entry| entry.entry_type == EntryType::EntryConfChange;
        let raft = &self.raw.raft;
        self.leader_term().is_some()
            && raft.has_pending_conf()
            && raft.pending_conf_index <= raft.raft_log.committed
            && self.waiting_changes.len() < WAITING_CHANGES_MAX
            && proposal.entries.iter().any(is_change)
    }

    pub(super) fn propose_waiting_change(&mut self) {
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
}
