//! The contents of log records: entries, the hard state, snapshot marks and metadata.

use bytes::Bytes;

use super::protobuf::{Fields, Malformed, Value, put_bytes, put_length, put_number};

/// Position of an entry in the replicated log; the first is 1.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Index(pub u64);

/// A raft term.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Term(pub u64);

/// ID of a member; 0 means none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

/// ID of a cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u64);

/// The type of an entry's data. The numbers are those of etcd's `raftpb.EntryType`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum EntryKind {
    /// The data is a request, or is empty.
    #[default]
    Normal = 0,
    /// A change of one member.
    ConfChange = 1,
    /// A change of several members.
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
    /// The request or membership change, opaque to this crate.
    pub data: Bytes,
}

/// The state that raft requires to survive a crash: `raftpb.HardState {1 term, 2 vote, 3 commit}`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HardState {
    /// The latest term that the member has seen.
    pub term: Term,
    /// The candidate that the member voted for in `term`.
    pub vote: NodeId,
    /// Index of the last entry known to be committed.
    pub commit: Index,
}

impl HardState {
    /// Whether this is the initial, all-zero hard state, which is never written to the log.
    pub fn is_empty(&self) -> bool {
        *self == HardState::default()
    }
}

/// The raft configuration: `raftpb.ConfState {1 voters, 2 learners, 3 voters_outgoing, 4 learners_next, 5 auto_leave}`.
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

/// The record of a saved snapshot: `walpb.Snapshot {1 index, 2 term, 3 conf_state}`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SnapshotMark {
    /// Index of the last entry in the snapshot.
    pub index: Index,
    /// Term of the last entry in the snapshot.
    pub term: Term,
    /// The raft configuration at `index`. Since 3.5, etcd requires it in every mark above index 0; etcd 3.4 does not
    /// write it.
    pub conf_state: Option<ConfState>,
}

/// The owner of the log: `etcdserverpb.Metadata {1 NodeID, 2 ClusterID}`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Metadata {
    /// The member that writes the log.
    pub node_id: NodeId,
    /// The cluster that the member belongs to.
    pub cluster_id: ClusterId,
}

impl Entry {
    /// Encodes the whole message except the bytes of `data`, which the caller must append. If `data` is empty, its
    /// field is omitted.
    pub(crate) fn encode_head(&self, buffer: &mut Vec<u8>) {
        put_number(buffer, 1, self.kind as u64);
        put_number(buffer, 2, self.term.0);
        put_number(buffer, 3, self.index.0);
        if !self.data.is_empty() {
            put_length(buffer, 4, self.data.len());
        }
    }

    pub(crate) fn decode(message: &[u8]) -> Result<Entry, Malformed> {
        let mut entry = Entry::default();
        for field in Fields::new(message) {
            match field? {
                (1, value) => entry.kind = EntryKind::from_number(value.number()?)?,
                (2, value) => entry.term = Term(value.counter()?),
                (3, value) => entry.index = Index(value.counter()?),
                (4, value) => entry.data = Bytes::copy_from_slice(value.bytes()?),
                _ => {}
            }
        }
        match entry.index {
            Index(0) => Err(Malformed("an entry with index 0")),
            _ => Ok(entry),
        }
    }
}

impl EntryKind {
    fn from_number(number: u64) -> Result<EntryKind, Malformed> {
        match number {
            0 => Ok(EntryKind::Normal),
            1 => Ok(EntryKind::ConfChange),
            2 => Ok(EntryKind::ConfChangeV2),
            _ => Err(Malformed("an entry of an unknown type, written by a newer version")),
        }
    }
}

impl HardState {
    pub(crate) fn encode(&self, buffer: &mut Vec<u8>) {
        put_number(buffer, 1, self.term.0);
        put_number(buffer, 2, self.vote.0);
        put_number(buffer, 3, self.commit.0);
    }

    pub(crate) fn decode(message: &[u8]) -> Result<HardState, Malformed> {
        let mut state = HardState::default();
        for field in Fields::new(message) {
            match field? {
                (1, value) => state.term = Term(value.counter()?),
                (2, value) => state.vote = NodeId(value.number()?),
                (3, value) => state.commit = Index(value.counter()?),
                _ => {}
            }
        }
        Ok(state)
    }
}

impl ConfState {
    pub(crate) fn encode(&self, buffer: &mut Vec<u8>) {
        let lists = [&self.voters, &self.learners, &self.voters_outgoing, &self.learners_next];
        for (field, list) in (1..).zip(lists) {
            for member in list {
                put_number(buffer, field, member.0);
            }
        }
        put_number(buffer, 5, u64::from(self.auto_leave));
    }

    pub(crate) fn decode(message: &[u8]) -> Result<ConfState, Malformed> {
        let mut lists: [Vec<u64>; 4] = Default::default();
        let mut auto_leave = false;
        for field in Fields::new(message) {
            match field? {
                (field @ 1..=4, value) => value.add_to(&mut lists[field as usize - 1])?,
                (5, value) => auto_leave = value.flag()?,
                _ => {}
            }
        }
        let [voters, learners, voters_outgoing, learners_next] =
            lists.map(|list| list.into_iter().map(NodeId).collect());
        Ok(ConfState {
            voters,
            learners,
            voters_outgoing,
            learners_next,
            auto_leave,
        })
    }
}

impl SnapshotMark {
    pub(crate) fn encode(&self, buffer: &mut Vec<u8>) {
        put_number(buffer, 1, self.index.0);
        put_number(buffer, 2, self.term.0);
        if let Some(conf_state) = &self.conf_state {
            let mut inner = Vec::new();
            conf_state.encode(&mut inner);
            put_bytes(buffer, 3, &inner);
        }
    }

    pub(crate) fn decode(message: &[u8]) -> Result<SnapshotMark, Malformed> {
        let mut mark = SnapshotMark::default();
        for field in Fields::new(message) {
            match field? {
                (1, value) => mark.index = Index(value.counter()?),
                (2, value) => mark.term = Term(value.counter()?),
                (3, value) => mark.conf_state = Some(ConfState::decode(value.bytes()?)?),
                _ => {}
            }
        }
        Ok(mark)
    }
}

impl Metadata {
    pub(crate) fn encode(&self, buffer: &mut Vec<u8>) {
        put_number(buffer, 1, self.node_id.0);
        put_number(buffer, 2, self.cluster_id.0);
    }

    pub(crate) fn decode(message: &[u8]) -> Result<Metadata, Malformed> {
        let mut metadata = Metadata::default();
        for field in Fields::new(message) {
            match field? {
                (1, Value::Number(id)) => metadata.node_id = NodeId(id),
                (2, Value::Number(id)) => metadata.cluster_id = ClusterId(id),
                (1 | 2, _) => return Err(Malformed("an id that is not a number")),
                _ => {}
            }
        }
        Ok(metadata)
    }
}
