//! The state that readers see. It is an immutable view of the newest applied state, and is replaced as a whole after
//! each batch of entries.

use std::mem::replace;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::{ArcSwap, Guard};
use consensus::Index;
use mvcc::View;
use proto::holdfastpb::QuotaRecord;
use state_machine::{Alarms, Auth, Downgrade, Leases, LogPosition, Members, StateMachine};
use tokio::sync::watch;

use crate::threads::database_progress::DatabaseProgress;
use crate::threads::durable_index::DurableIndex;
use crate::threads::grant_watch::{self, GrantChanges, GrantWatch};
use crate::threads::requests::SubmitError;

/// Everything that readers see at one moment.
pub(crate) struct AppliedState {
    /// The key space.
    pub view: View,
    /// The position of the last entry that was applied to this state.
    pub applied: LogPosition,
    /// Users and roles.
    pub auth: Arc<Auth>,
    /// All leases.
    pub leases: Leases,
    /// The members of the cluster.
    pub members: Arc<Members>,
    /// The active alarms.
    pub alarms: Arc<Alarms>,
    /// The downgrade in progress, if any.
    pub downgrade: Arc<Downgrade>,
    /// The last scan of the quota guard.
    pub quota_record: Arc<QuotaRecord>,
    /// Bytes of the database's pages as of its last commit.
    pub size: u64,
    /// Bytes of the database's pages that are in use.
    pub size_in_use: u64,
}

/// Free bytes that do not count against the quota, which may itself be only a few pages. The allowance is needed
/// because pages freed by a commit are reused one commit later than in etcd, and even a defragmentation leaves some
/// free pages.
const QUOTA_ALLOWANCE_BYTES: u64 = 256 << 10;

impl AppliedState {
    /// The database size that is compared with the quota. Free pages do not count, up to `free_bytes` or the allowance.
    pub(crate) fn size_against_quota(&self, free_bytes: u64) -> u64 {
        self.size - QUOTA_ALLOWANCE_BYTES.max(free_bytes).min(self.size - self.size_in_use)
    }

    pub(crate) fn from_machine(machine: &mut StateMachine) -> AppliedState {
        let view = machine.view();
        AppliedState {
            applied: machine.applied(),
            auth: machine.auth(),
            leases: machine.leases().clone(),
            members: machine.members(),
            alarms: machine.alarms(),
            downgrade: machine.downgrade(),
            quota_record: machine.quota_record(),
            size: view.committed().size(),
            size_in_use: view.committed().size_in_use(),
            view,
        }
    }
}

/// The latest [`AppliedState`]. Only `apply_thread` stores a new state; all other threads load the state without
/// waiting.
pub(crate) struct Views {
    latest: ArcSwap<AppliedState>,
    /// Notifies callers that wait for an entry to be applied.
    progress: watch::Sender<ApplyProgress>,
    grant_changes: Arc<GrantChanges>,
    /// Set while the disk keeps this member from following the log.
    is_refusing: AtomicBool,
}

struct ApplyProgress {
    /// Index of the last entry applied.
    applied: u64,
    /// Set when no later state will be published.
    is_closed: bool,
}

impl Views {
    /// Starts with the state found at startup.
    pub(crate) fn new(state: AppliedState) -> Views {
        let progress = ApplyProgress {
            applied: state.applied.index,
            is_closed: false,
        };
        Views {
            progress: watch::Sender::new(progress),
            grant_changes: Arc::new(GrantChanges::new(state.auth.clone())),
            latest: ArcSwap::from_pointee(state),
            is_refusing: AtomicBool::new(false),
        }
    }

    /// The latest state, for a short read.
    pub(crate) fn load(&self) -> Guard<Arc<AppliedState>> {
        self.latest.load()
    }

    /// The latest state, to be kept for longer.
    pub(crate) fn load_full(&self) -> Arc<AppliedState> {
        self.latest.load_full()
    }

    /// Follows the grants of a user; `None` is an anonymous caller.
    pub(crate) fn watch_grants(&self, user: Option<String>) -> GrantWatch {
        self.grant_changes.watch(user)
    }

    /// Waits for a state in which the entry at `index` is applied. Fails if no such state will be published soon.
    pub(crate) async fn wait_applied(&self, index: Index) -> Result<Arc<AppliedState>, SubmitError> {
        let is_refusing = || self.is_refusing.load(Ordering::Acquire);
        let state = self.load();
        if state.applied.index >= index.0 && !is_refusing() {
            return Ok(Guard::into_inner(state));
        }
        drop(state);
        let (mut progress, mut failure) = (self.progress.subscribe(), None);
        let has_ended = |progress: &ApplyProgress| {
            if is_refusing() {
                failure = Some(SubmitError::DiskBehind);
            } else if progress.applied < index.0 && progress.is_closed {
                failure = Some(SubmitError::Stopped);
            }
            failure.is_some() || progress.applied >= index.0
        };
        // The sender belongs to `self` and cannot have been dropped, so this wait cannot fail.
        drop(progress.wait_for(has_ended).await);
        failure.map_or_else(|| Ok(self.load_full()), Err)
    }

    /// While set, [`Views::wait_applied`] fails.
    pub(crate) fn set_refusing(&self, is_refusing: bool) {
        self.is_refusing.store(is_refusing, Ordering::Release);
        self.progress.send_modify(|_| {});
    }

    /// Notifies waiters that there will be no later state.
    pub(crate) fn close(&self) {
        self.progress.send_modify(|progress| progress.is_closed = true);
    }

    pub(crate) fn publish(&self, state: AppliedState) {
        let applied = state.applied.index;
        if grant_watch::version(&state.auth) == grant_watch::version(&self.load().auth) {
            self.latest.store(Arc::new(state));
        } else {
            let auth = state.auth.clone();
            self.grant_changes
                .announce(&auth, || self.latest.store(Arc::new(state)));
        }
        self.progress
            .send_if_modified(|before| replace(&mut before.applied, applied) != applied);
    }
}

/// The status of consensus, as `raft_thread` last saw it. The fields are updated independently, so they do not form a
/// consistent snapshot.
#[derive(Default)]
pub(crate) struct ConsensusState {
    term: AtomicU64,
    commit: AtomicU64,
    /// The index of [`member::Effect::LocalReads`], or 0.
    local_reads_from: AtomicU64,
    leader: AtomicU64,
    vote: AtomicU64,
    is_replication_stalled: AtomicBool,
    /// Index of the last entry that this member has applied, and whose callers have their results.
    applied: AtomicU64,
    leaders: watch::Sender<u64>,
    leader_lost_at: arc_swap::ArcSwapOption<std::time::Instant>,
    pub(crate) durable: DurableIndex,
    pub(crate) database: DatabaseProgress,
    pub(crate) revocations: crate::threads::pending_revocations::PendingRevocations,
}

impl ConsensusState {
    /// The current term.
    pub(crate) fn term(&self) -> u64 {
        self.term.load(Ordering::Acquire)
    }

    /// The leader of the current term; 0 if no leader is known.
    pub(crate) fn leader(&self) -> u64 {
        self.leader.load(Ordering::Acquire)
    }

    /// When this member last lost its leader; `None` if it never has.
    pub(crate) fn leader_lost_at(&self) -> Option<std::time::Instant> {
        self.leader_lost_at.load().as_deref().copied()
    }

    /// The member that this member voted for in the current term; 0 if it has not voted.
    pub(crate) fn vote(&self) -> u64 {
        self.vote.load(Ordering::Acquire)
    }

    /// See [`consensus::Status::is_replication_stalled`].
    pub(crate) fn is_replication_stalled(&self) -> bool {
        self.is_replication_stalled.load(Ordering::Acquire)
    }

    /// The highest committed index.
    pub(crate) fn commit(&self) -> u64 {
        self.commit.load(Ordering::Acquire)
    }

    /// Index of the last entry that this member has applied. Only `apply_thread` sets the index.
    pub(crate) fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// Records that all entries up to `index` are applied.
    pub(crate) fn set_applied(&self, index: Index) {
        self.applied.store(index.0, Ordering::Release);
    }

    /// Whether this member leads as the only member, with no membership change in progress.
    pub(crate) fn is_sole_leader(&self) -> bool {
        self.local_reads_from.load(Ordering::Acquire) != 0
    }

    /// Whether the state at `applied` includes every write that any member has acknowledged so far. That holds if this
    /// member is the sole leader, and the state includes all entries that were committed while other members could
    /// still acknowledge writes.
    pub(crate) fn can_read_locally(&self, applied: LogPosition) -> bool {
        (1..=applied.index).contains(&self.local_reads_from.load(Ordering::Acquire))
    }

    pub(crate) fn set_local_reads(&self, from: Option<Index>) {
        let from = from.map_or(0, |index| index.0);
        self.local_reads_from.store(from, Ordering::Release);
    }

    /// Subscribes to the id of the leader; 0 for none.
    pub(crate) fn watch_leader(&self) -> watch::Receiver<u64> {
        self.leaders.subscribe()
    }

    pub(crate) fn store(&self, status: &consensus::Status) {
        self.term.store(status.term.0, Ordering::Release);
        self.commit.store(status.commit.0, Ordering::Release);
        self.is_replication_stalled
            .store(status.is_replication_stalled, Ordering::Release);
        self.durable.advance(status.durable);
        let vote = status.vote.map_or(0, |id| id.0);
        self.vote.store(vote, Ordering::Release);
        let leader = status.leader.map_or(0, |id| id.0);
        if leader == 0 && self.leader() != 0 {
            self.leader_lost_at
                .store(Some(Arc::new(crate::sys::clock::monotonic())));
        }
        self.leader.store(leader, Ordering::Release);
        self.leaders
            .send_if_modified(|before| replace(before, leader) != leader);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// [L5] In a cluster of two, the other member has acknowledged a write and is then removed. Both entries are in one
    /// batch, which this member is still applying.
    #[test]
    fn reads_skip_read_index_only_after_earlier_committed_entries_are_applied() {
        let at = |index| LogPosition { index, term: 3 };
        let state = ConsensusState::default();
        assert!(!state.can_read_locally(at(9)));
        state.set_local_reads(Some(Index(9)));
        assert!(!state.can_read_locally(at(5)));
        assert!(state.can_read_locally(at(9)));
        state.set_local_reads(None);
        assert!(!state.can_read_locally(at(9)));
    }
}
