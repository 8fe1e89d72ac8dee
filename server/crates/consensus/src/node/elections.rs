//! Decides when this member campaigns, steps down or transfers its leadership.

use raft::{INVALID_ID, StateRole};
use raft_types::{NodeId, Term};

use super::Node;

/// After stepping down, a member leaves the election to the others for this many election timeouts. With the longest
/// log, it would otherwise often win again.
const CAMPAIGN_PAUSE_TIMEOUTS: usize = 10;

impl Node {
    /// Advances the clock by one tick.
    pub fn tick(&mut self) {
        self.has_reported_divergence = false;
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

    /// Transfers leadership as soon as `to` has the whole log. Until then, for at most an election timeout,
    /// local proposals are refused, and those of other members wait. `to` must be a voter. A follower can name only
    /// itself, and sends the request to its leader.
    pub fn transfer_leader(&mut self, to: NodeId) {
        if to.is_valid() {
            self.raw.transfer_leader(to.0);
        }
    }

    /// The last term whose election was started by a leadership transfer.
    pub fn transfer_term(&self) -> Term {
        self.transfer_term
    }

    pub(super) fn must_not_campaign(&self) -> bool {
        self.campaign_pause > 0 || self.is_sole_voter_with_unsynced_log() || self.has_pending_snapshot()
    }

    /// Whether this member is the only voter and has entries that are not durable yet. It would win an election at
    /// once, so it must wait for its disk first.
    fn is_sole_voter_with_unsynced_log(&self) -> bool {
        let raft = &self.raw.raft;
        raft.promotable() && raft.prs().is_singleton() && raft.raft_log.persisted < raft.raft_log.last_index()
    }

    /// Replaces the random election timeout, which the raft crate chooses whenever its role or term changes, with a
    /// reproducible one.
    pub(super) fn randomize_election_timeout(&mut self) {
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
