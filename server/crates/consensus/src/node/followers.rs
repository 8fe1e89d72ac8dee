//! What a leader knows about its followers in addition to the raft crate's `Progress`, and the decisions based on it.
//!
//! The raft crate uses acknowledgements both for the quorum and for flow control. An acknowledgement waits for the
//! follower's disk, so a follower with a stalled disk would look like one that lacks entries. Followers therefore put
//! their *received index* into each heartbeat response: the last entry known to match the leader's log, durable or not.
//! It decides what is sent next, and never counts towards a commit. etcd neither sets nor reads that field.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};
use raft::{Progress, ProgressState, Raft, StateRole};
use raft_types::Index;

use super::catch_up::StoredReads;
use crate::limits::Limits;
use crate::log::{Log, Retention};

/// Replication has stalled if no further entry reaches a quorum for this many election timeouts.
const STALL_TIMEOUTS: usize = 5;
/// After a snapshot, entries are kept for a follower that is silent for up to this many election timeouts. etcd does
/// not respond while it loads a database.
const CATCH_UP_TIMEOUTS: usize = 60;

/// The state of one term.
#[derive(Debug, Default)]
pub(super) struct Followers {
    term: u64,
    /// A member that joins during the term is added at its first response.
    known: BTreeMap<u64, Follower>,
    /// The last entry that a quorum has acknowledged, and for how long later ones have failed to arrive.
    replicated: u64,
    stalled_ticks: usize,
}

#[derive(Debug, Default)]
struct Follower {
    silent_ticks: usize,
    received: u64,
    /// The leader's last index when it delivered a snapshot. The follower is catching up until it has that entry.
    catch_up_target: u64,
    stored_reads: StoredReads,
}

impl Follower {
    fn is_active(&self, election_ticks: usize) -> bool {
        self.silent_ticks < election_ticks
    }

    fn is_catching_up(&self, progress: &Progress, election_ticks: usize) -> bool {
        progress.state == ProgressState::Snapshot
            || progress.matched < self.catch_up_target && self.silent_ticks < CATCH_UP_TIMEOUTS * election_ticks
    }
}

impl Followers {
    /// Returns whether this member leads. A new leader assumes that all followers are active: one with a slow disk is
    /// silent until the first heartbeat.
    fn enter_term(&mut self, raft: &Raft<Log>) -> bool {
        if raft.state == StateRole::Leader && self.term != raft.term {
            let others = raft.prs().iter().filter(|(id, _)| **id != raft.id);
            *self = Followers {
                term: raft.term,
                known: others.map(|(id, _)| (*id, Follower::default())).collect(),
                ..Followers::default()
            };
        }
        self.leads(raft)
    }

    fn leads(&self, raft: &Raft<Log>) -> bool {
        raft.state == StateRole::Leader && self.term == raft.term
    }

    /// Evaluates a message before the raft crate does.
    pub(super) fn observe(&mut self, raft: &mut Raft<Log>, message: &Message) {
        if !self.enter_term(raft) || message.term != raft.term {
            return;
        }
        let last_index = raft.raft_log.last_index();
        let Some(progress) = raft.mut_prs().get_mut(message.from) else {
            return;
        };
        let follower = self.known.entry(message.from).or_default();
        follower.silent_ticks = 0;
        // The acknowledgement of a snapshot can arrive before the report of its delivery.
        if progress.state == ProgressState::Snapshot {
            follower.catch_up_target = last_index;
        }
        if message.msg_type != MessageType::MsgHeartbeatResponse {
            return;
        }
        // The index decreases if the follower has restarted without its unsynced entries.
        follower.received = message.index.max(progress.matched);
        assert!(follower.received <= last_index, "responses are validated");
        if progress.state != ProgressState::Snapshot && progress.next_idx <= follower.received {
            progress.become_replicate();
            progress.optimistic_update(follower.received);
        }
        progress.ins.free_to(follower.received);
        fill_window(raft, message.from);
    }

    pub(super) fn snapshot_delivered(&mut self, raft: &Raft<Log>, to: u64) {
        if let Some(follower) = self.known.get_mut(&to) {
            follower.silent_ticks = 0;
            follower.catch_up_target = raft.raft_log.last_index();
        }
    }

    /// The reads from disk for a follower of this leader, and the last entry that the follower is known to have.
    pub(super) fn stored_reads(&mut self, raft: &Raft<Log>, id: u64) -> Option<(&mut StoredReads, Index)> {
        let matched = raft.prs().get(id).filter(|_| self.leads(raft))?.matched;
        let follower = self.known.get_mut(&id)?;
        Some((&mut follower.stored_reads, Index(follower.received.max(matched))))
    }

    /// The entries to keep for followers that lack them.
    pub(super) fn retention(&mut self, raft: &Raft<Log>, limits: &Limits) -> Retention {
        let mut retention = Retention::NONE;
        if !self.enter_term(raft) {
            return retention;
        }
        for (_, follower, progress) in self.with_progress(raft) {
            let bytes = if follower.is_catching_up(progress, raft.election_timeout()) {
                limits.log_bytes_for_snapshot
            } else if follower.is_active(raft.election_timeout()) {
                limits.log_bytes_for_slow_follower
            } else {
                continue;
            };
            let needed_after = Index(progress.matched.max(progress.pending_snapshot));
            retention.after = retention.after.min(needed_after);
            retention.bytes = retention.bytes.max(bytes);
        }
        retention
    }

    pub(super) fn tick(&mut self, raft: &Raft<Log>) {
        if !self.enter_term(raft) {
            return;
        }
        self.known.retain(|id, follower| {
            follower.silent_ticks += 1;
            raft.prs().get(*id).is_some()
        });
        let last_index = raft.raft_log.last_index();
        let replicated = self.quorum_index(raft, |_, progress| progress.matched);
        // Entries that only wait for disks, or behind a snapshot, would wait under any other leader too.
        let expected = self.quorum_index(raft, |follower, progress| {
            if follower.is_catching_up(progress, raft.election_timeout()) {
                last_index
            } else {
                follower.received.max(progress.matched)
            }
        });
        assert!(replicated <= expected && expected <= last_index);
        let is_stalled = replicated < last_index && expected == replicated && replicated == self.replicated;
        self.stalled_ticks = if is_stalled { self.stalled_ticks + 1 } else { 0 };
        self.replicated = replicated;
    }

    /// Whether this member leads, but its entries do not reach a quorum. Heartbeats may still pass, because they are
    /// small and have their own connection.
    pub(super) fn is_replication_stalled(&self, raft: &Raft<Log>) -> bool {
        self.leads(raft) && self.stalled_ticks >= STALL_TIMEOUTS * raft.election_timeout()
    }

    /// Whether the followers that respond could elect a leader. This member would not vote for their shorter logs.
    pub(super) fn form_quorum(&self, raft: &Raft<Log>) -> bool {
        let voters = raft.prs().conf().voters().ids();
        self.with_progress(raft)
            .filter(|(id, follower, _)| voters.contains(*id) && follower.is_active(raft.election_timeout()))
            .count()
            >= raft::majority(voters.len())
    }

    /// The highest index that a quorum has reached. The leader counts with its whole log.
    fn quorum_index(&self, raft: &Raft<Log>, index: impl Fn(&Follower, &Progress) -> u64) -> u64 {
        let voters = raft.prs().conf().voters().ids();
        let mut indexes: Vec<u64> = self
            .with_progress(raft)
            .filter(|(id, ..)| voters.contains(*id))
            .map(|(_, follower, progress)| index(follower, progress))
            .chain([raft.raft_log.last_index()])
            .collect();
        indexes.sort_unstable();
        indexes
            .into_iter()
            .nth_back(raft::majority(voters.len()) - 1)
            .unwrap_or(0)
    }

    fn with_progress<'a>(&'a self, raft: &'a Raft<Log>) -> impl Iterator<Item = (u64, &'a Follower, &'a Progress)> {
        self.known
            .iter()
            .filter_map(|(id, follower)| Some((*id, follower, raft.prs().get(*id)?)))
    }
}

/// Sends entries until the window is full, as the raft crate does only after an acknowledgement.
fn fill_window(raft: &mut Raft<Log>, to: u64) {
    let available = raft.raft_log.first_index()..=raft.raft_log.last_index();
    let can_send =
        |it: &Progress| it.state == ProgressState::Replicate && !it.is_paused() && available.contains(&it.next_idx);
    while raft.prs().get(to).is_some_and(can_send) {
        raft.send_append(to);
    }
}
