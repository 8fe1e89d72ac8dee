//! A raft node.
//!
//! This module wraps the raft crate. It validates the initial state, derives election timeouts from a seed, delivers
//! committed entries before they are durable on this member, and refuses or delays calls on which the crate would
//! panic.

mod catch_up;
mod checksums;
mod configuration;
mod deferred;
mod divergence;
mod elections;
mod failover;
mod followers;
mod incoming;
mod outgoing;
mod proposals;
mod read_index;
mod ready;
mod unsynced;
mod validate;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use raft::eraftpb::Message;
use raft::{INVALID_ID, RawNode, StateRole};
use raft_types::{ConfState, Entry, HardState, Index, NodeId, Term};
use slog::Logger;

pub use self::catch_up::LogRead;
use self::checksums::StoredChecksum;
use self::deferred::DeferredRequests;
pub use self::failover::DeathEvidence;
use self::failover::Failover;
use self::followers::Followers;
use self::unsynced::UnsyncedWork;
use self::validate::{check_initial, check_members, check_options, check_skipped};
use crate::conversion::{RaftConversion, optional_id};
use crate::error::ConsensusError;
use crate::limits::Limits;
use crate::log::Log;
use crate::reads::ReadIndexTracker;
use crate::work::{Progress, Role, Status};

/// Maximum size of a proposed entry. This is about the size of a log segment on disk, and far above the request limits.
pub const ENTRY_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Proposals are refused while there are more unapplied committed entries than this, as in etcd.
pub const UNAPPLIED_ENTRIES_MAX: u64 = 5_000;

/// Proposals are refused while the unapplied entries, committed or not, take more memory than this limit. A follower
/// accepts no more entries while its committed but unapplied entries exceed the limit. Without the limit, the log would
/// keep growing if a disk stalls or the quorum is lost.
pub const UNAPPLIED_BYTES_MAX: usize = 512 * 1024 * 1024;

/// Maximum size of the committed entries in a [`crate::Work`]. Limits how much a restart with a long log delivers at
/// once.
const COMMITTED_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// A leader puts this into the unused field `reject_hint` of its appends and heartbeats, to say that it accepts proposals
/// with a term. etcd ignores the field, and earlier releases would reject such proposals.
const ACCEPTS_PROPOSAL_TERM: u64 = 1;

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
    /// Whether this leader has told a follower since the last tick that their logs have diverged.
    has_reported_divergence: bool,
    /// The term and ID of the leader whose log is known to match this member's.
    matching_leader: Option<(u64, u64)>,
    /// By the ID of the follower, which may be this member.
    checksums: BTreeMap<u64, StoredChecksum>,
    /// The last term whose election was started by a leadership transfer.
    transfer_term: Term,
    /// The term and index of this member's highest acknowledgement of entries, even if it still waits for the disk.
    acknowledged: (u64, u64),
    followers: Followers,
    /// The remaining ticks for which this member leaves the election to the others, after it has stepped down.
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
            has_reported_divergence: false,
            matching_leader: None,
            checksums: BTreeMap::new(),
            transfer_term: Term(0),
            acknowledged: (0, 0),
            followers: Followers::default(),
            campaign_pause: 0,
            limits: options.limits,
        };
        node.randomize_election_timeout();
        Ok(node)
    }

    /// The current term.
    pub fn term(&self) -> Term {
        Term(self.raw.raft.term)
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

    /// The number of entries that are not committed yet. `None` unless this member is the leader.
    pub fn uncommitted_entries(&self) -> Option<usize> {
        let log = &self.raw.raft.raft_log;
        self.leader_term().map(|_| (log.last_index() - log.committed) as usize)
    }

    fn committed(&self) -> Index {
        Index(self.raw.raft.raft_log.committed)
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

    /// Whether a leader's snapshot was accepted but is not applied yet. In an election the raft crate would then search
    /// entries covered by the snapshot for configuration changes, and fail because they are not in the log.
    fn has_pending_snapshot(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        log.unstable.snapshot.is_some() || self.raw.store().first_retained_index().0 > log.applied + 1
    }

    /// Whether this member is the leader and the only member. Leadership is required because only a leader knows that
    /// no unapplied entry adds another member.
    fn is_sole_leader(&self) -> bool {
        let raft = &self.raw.raft;
        raft.state == StateRole::Leader && raft.prs().iter().nth(1).is_none()
    }

    /// The current term if this member is the leader, otherwise `None`.
    fn leader_term(&self) -> Option<u64> {
        let raft = &self.raw.raft;
        (raft.state == StateRole::Leader).then_some(raft.term)
    }

    fn conf_state(&self) -> ConfState {
        ConfState::from_raft(self.raw.raft.prs().conf().to_conf_state())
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
