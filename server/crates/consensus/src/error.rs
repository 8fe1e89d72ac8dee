//! The errors of a node.

use raft_types::{Index, NodeId, Term};
use thiserror::Error;

use crate::node::ENTRY_BYTES_MAX;

/// Why a node cannot start, or why a configuration change failed.
#[derive(Debug, Error)]
pub enum ConsensusError {
    /// The member ID is reserved.
    #[error("member id {0} is reserved")]
    ReservedId(NodeId),
    /// The election timeout is not valid for the heartbeat interval.
    #[error(
        "invalid election timeout ({election} ticks) or heartbeat interval ({heartbeat} ticks); \
         the interval needs at least 1 tick, the timeout more than the interval"
    )]
    InvalidTicks {
        /// Election timeout in ticks.
        election: usize,
        /// Heartbeat interval in ticks.
        heartbeat: usize,
    },
    /// The configuration stored with a snapshot or with the database is invalid.
    #[error("the configuration stored with the state at index {index} is invalid: {reason}")]
    InvalidMembers {
        /// Index of the last entry that the snapshot or database includes.
        index: Index,
        /// What is wrong.
        reason: String,
    },
    /// Entries are missing or repeated.
    #[error("the log is not contiguous: entry {found} follows entry {after}")]
    Gap {
        /// The last index before the gap.
        after: Index,
        /// The next index found.
        found: Index,
    },
    /// An entry's term is lower than the term of an earlier entry, or is out of range.
    #[error("entry {index} has the invalid term {term}")]
    EntryTerm {
        /// Index of the entry.
        index: Index,
        /// Its term.
        term: Term,
    },
    /// A term or an index is impossibly high.
    #[error("term {term} or snapshot index {index} is out of range")]
    OutOfRange {
        /// Term of the hard state.
        term: Term,
        /// Index of the snapshot.
        index: Index,
    },
    /// Committed entries are missing.
    #[error(
        "commit index {commit} is outside the log, which has {snapshot} (snapshot) to {last}; \
         part of the log is missing: restore this member from its peers or from a backup"
    )]
    CommitOutOfRange {
        /// Commit index of the hard state.
        commit: Index,
        /// Index of the snapshot.
        snapshot: Index,
        /// Index of the last entry.
        last: Index,
    },
    /// The state machine and the log do not match.
    #[error(
        "the state machine has applied index {applied}, but the log has {snapshot} (snapshot) to \
         {last}; the database and the log do not match, or part of one is missing"
    )]
    AppliedOutOfRange {
        /// Index that the state machine has applied.
        applied: Index,
        /// Index of the snapshot.
        snapshot: Index,
        /// Index of the last entry.
        last: Index,
    },
    /// The configuration at the applied index would be unknown.
    #[error("entry {index} changes the members but would be skipped, because {applied} is applied")]
    SkippedConfiguration {
        /// Index of the entry.
        index: Index,
        /// The applied index.
        applied: Index,
    },
    /// An error of the raft crate.
    #[error("{0}")]
    Raft(String),
}

/// Why a proposal was refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ProposeError {
    /// No leader is known.
    #[error("no leader is known; try again")]
    NoLeader,
    /// The leader is transferring leadership or was removed.
    #[error("the proposal was dropped; try again")]
    Dropped,
    /// This member leads, and [`crate::Limits::unsynced_bytes`] of entries wait for its disk.
    #[error("too many entries wait for the disk; try again")]
    DiskBacklog,
    /// The proposal is empty. Empty entries are reserved for the first entry of a leader's term.
    #[error("a proposal must not be empty")]
    Empty,
    /// The proposal is larger than [`ENTRY_BYTES_MAX`].
    #[error("a proposal of {bytes} bytes is larger than the limit of {ENTRY_BYTES_MAX}")]
    TooLarge {
        /// Size of the proposal.
        bytes: usize,
    },
    /// More than [`UNAPPLIED_ENTRIES_MAX`](crate::UNAPPLIED_ENTRIES_MAX) committed entries are not applied yet.
    #[error("{entries} committed entries are not applied yet; try again later")]
    TooManyUnapplied {
        /// The number of unapplied entries.
        entries: u64,
    },
    /// The unapplied entries take more than [`UNAPPLIED_BYTES_MAX`](crate::UNAPPLIED_BYTES_MAX).
    #[error("{bytes} bytes are not committed and applied yet; try again later")]
    TooManyUnappliedBytes {
        /// The size of the unapplied entries.
        bytes: usize,
    },
    /// Another configuration change may still be in progress.
    #[error("another membership change is not applied yet; try again")]
    ConfigurationPending,
    /// The member ID is reserved.
    #[error("member id {0} is reserved")]
    ReservedId(NodeId),
}

impl ProposeError {
    /// Whether the proposal failed only because there is no leader that accepts it.
    pub fn needs_leader(&self) -> bool {
        matches!(
            self,
            ProposeError::NoLeader | ProposeError::Dropped | ProposeError::DiskBacklog
        )
    }
}

/// Why a linearizable read is not possible now.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ReadError {
    /// No leader is known.
    #[error("no leader is known; try again")]
    NoLeader,
    /// The leader is new: it knows the commit index only after it has committed an entry of its own term.
    #[error("the leader has not committed an entry of its term yet; try again")]
    NothingCommitted,
    /// The follower does not know yet whether its committed entries are those of its leader.
    #[error("this member's log has not been compared with the leader's yet; try again")]
    LogNotCompared,
}
