//! Raft's basic types, which `consensus` orders and `storage` writes. Both crates export them again, and each has its
//! own encoding of them.

use std::fmt;

use bytes::Bytes;

/// Position of an entry in the replicated log; the first is 1.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Index(pub u64);

/// A raft term.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Term(pub u64);

/// ID of a member; 0 means none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

/// The type of an entry's data. The numbers are those of etcd's `raftpb.EntryType`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum EntryKind {
    /// The data is a request, or is empty.
    #[default]
    Normal = 0,
    /// A change of one member.
    ConfChange = 1,
    /// A change of several members. etcd never writes it, and refuses to apply it.
    ConfChangeV2 = 2,
}

/// An entry of the replicated log: `raftpb.Entry {1 type, 2 term, 3 index, 4 data}`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Entry {
    /// The type of the data.
    pub kind: EntryKind,
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The entry's position in the log.
    pub index: Index,
    /// The request or membership change.
    pub data: Bytes,
}

/// The state that raft requires to survive a crash: `raftpb.HardState {1 term, 2 vote, 3 commit}`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HardState {
    /// The latest term that the member has seen.
    pub term: Term,
    /// The candidate that the member voted for in `term`; 0 means none.
    pub vote: NodeId,
    /// Index of the last entry known to be committed. After a crash it may be lower than the actual one.
    pub commit: Index,
}

/// The raft configuration: `raftpb.ConfState {1 voters, 2 learners, 3 voters_outgoing, 4 learners_next, 5 auto_leave}`.
///
/// etcd never uses joint configurations. Their fields are only read from files and written back.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConfState {
    /// Voting members.
    pub voters: Vec<NodeId>,
    /// Non-voting members.
    pub learners: Vec<NodeId>,
    /// The previous voters during a joint configuration change.
    pub voters_outgoing: Vec<NodeId>,
    /// Voters that become learners when the joint configuration change ends.
    pub learners_next: Vec<NodeId>,
    /// Whether the joint configuration change ends automatically.
    pub auto_leave: bool,
}

impl HardState {
    /// Whether this is the initial, all-zero hard state, which is never written to the log.
    pub fn is_empty(&self) -> bool {
        *self == HardState::default()
    }
}

impl fmt::Display for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for NodeId {
    /// Lower-case hexadecimal without leading zeros, as etcd prints member IDs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

impl NodeId {
    /// Whether a member may have this ID. 0 means "none", and etcd's raft reserves the two highest values.
    pub fn is_valid(self) -> bool {
        self.0 != 0 && self.0 < u64::MAX - 1
    }
}

impl Entry {
    /// Memory used by the entry, in bytes.
    pub fn bytes(&self) -> usize {
        self.data.len() + size_of::<Entry>()
    }

    /// The CRC-32C of the entry's term and data.
    pub fn checksum(&self) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c(&self.term.0.to_le_bytes()), &self.data)
    }
}

impl ConfState {
    /// A configuration that is not a joint one.
    pub fn new(voters: Vec<NodeId>, learners: Vec<NodeId>) -> ConfState {
        ConfState {
            voters,
            learners,
            ..ConfState::default()
        }
    }

    /// Returns the first reason why this configuration is invalid, if there is one.
    pub fn validation_error(&self) -> Option<String> {
        let mut all: Vec<NodeId> = self.voters.iter().chain(&self.learners).copied().collect();
        if let Some(id) = all.iter().find(|id| !id.is_valid()) {
            return Some(format!("member id {id} is reserved"));
        }
        all.sort_unstable();
        if let Some(pair) = all.windows(2).find(|pair| pair[0] == pair[1]) {
            return Some(format!("member {} is listed twice", pair[0]));
        }
        if self.voters.is_empty() && !self.learners.is_empty() {
            return Some("there are learners but no voter".to_owned());
        }
        None
    }
}
