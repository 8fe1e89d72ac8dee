//! The output of a node: the work for the caller, and its status.

use bytes::Bytes;
use raft_types::{Entry, HardState, Index, NodeId, Term};

use crate::envelope::Envelope;
use crate::node::SnapshotMark;

/// Sequence number of a [`Work`]. Work must be persisted in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WorkNumber(pub(crate) u64);

/// The actions that the caller must execute next, like raft's `Ready`. See the crate documentation for the order.
#[derive(Debug, PartialEq)]
pub struct Work {
    /// Pass this to [`crate::Node::persisted`] once the work is durable.
    pub number: WorkNumber,
    /// Messages to send at once, without waiting for the disk.
    pub messages: Vec<Envelope>,
    /// A snapshot that replaces the log and the applied state. The snapshot's content arrived with the leader's
    /// message. Record the snapshot in the log before `entries`, and apply it before the `committed` entries of any
    /// later work.
    pub snapshot: Option<SnapshotReceived>,
    /// Entries to append to the log, in this order. They may overwrite uncommitted entries of an earlier leader at the
    /// end of the log.
    pub entries: Vec<Entry>,
    /// The hard state to write to the log after `entries`.
    pub hard_state: Option<HardState>,
    /// Whether to sync `entries` and `hard_state` before calling `persisted`. False if only the commit index changed,
    /// which can be determined again after an election.
    pub must_sync: bool,
    /// Messages to send only after this and all earlier work is durable.
    pub messages_after_sync: Vec<Envelope>,
    /// Entries to apply, in order. They are durable on a quorum, which need not include this member.
    pub committed: Vec<Entry>,
    /// Confirmed reads, which may be executed once their index is applied.
    pub reads: Vec<ReadReady>,
}

/// A snapshot received from the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotReceived {
    /// The last entry in the snapshot, and the configuration at that entry.
    pub mark: SnapshotMark,
    /// The data of the snapshot message, which is opaque to this crate.
    pub data: Bytes,
    /// The member that sent it, if that is certain.
    pub sender: Option<crate::NodeId>,
}

/// ID of a request for a linearizable read. The caller must never use a value twice, not even to retry the same read or
/// after a restart. Otherwise a late response to the first request would confirm the second request at an outdated
/// index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReadContext(pub u64);

/// The confirmation of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadReady {
    /// The confirmed request.
    pub context: ReadContext,
    /// The read is linearizable once this index is applied.
    pub index: Index,
}

/// The role of a node in its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// Follows a leader or waits for one.
    Follower,
    /// Runs a pre-vote: checks whether it could win an election, without increasing the term.
    PreCandidate,
    /// Requests votes in an election.
    Candidate,
    /// The leader of the term.
    Leader,
}

/// The status of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// ID of the node.
    pub id: NodeId,
    /// The node's role in `term`.
    pub role: Role,
    /// The node's current term.
    pub term: Term,
    /// The candidate that the node voted for in `term`.
    pub vote: Option<NodeId>,
    /// The known leader of `term`.
    pub leader: Option<NodeId>,
    /// Highest index known to be committed.
    pub commit: Index,
    /// Highest commit index that a leader has sent. It is above `commit` while this member lacks entries.
    pub leader_commit: Index,
    /// An index up to which the log on this member's disk has the committed entries. The database must not get ahead of
    /// the highest such index.
    pub durable: Index,
    /// Size of the entries that are not durable on this member.
    pub unsynced_bytes: usize,
    /// See [`crate::Limits::unsynced_bytes`].
    pub unsynced_bytes_max: usize,
    /// Highest index reported by [`crate::Node::applied`].
    pub applied: Index,
    /// Highest index reported durable by [`crate::Node::persisted`].
    pub persisted: Index,
    /// Index of the last entry, durable or not.
    pub last_index: Index,
    /// Index of the first entry still held in memory, or `last_index + 1` if no entry is in memory.
    pub first_index: Index,
    /// Bytes of the entries held in memory.
    pub log_bytes: usize,
    /// Voting members, ascending.
    pub voters: Vec<NodeId>,
    /// Learners, ascending.
    pub learners: Vec<NodeId>,
    /// The member to which the leader is transferring leadership.
    pub transferee: Option<NodeId>,
    /// Whether this member leads although its entries reach no quorum, or has just stepped down for that reason.
    pub is_replication_stalled: bool,
}

/// The replication progress of a member, as known to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The member, which may be the leader itself.
    pub id: NodeId,
    /// The member's log matches the leader's log up to this index.
    pub matched: Index,
}
