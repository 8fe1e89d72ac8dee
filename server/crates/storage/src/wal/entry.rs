//! The encoding of log records: entries, the hard state, snapshot marks and metadata.

use bytes::Bytes;
use etcd_types::ClusterId;
use raft_types::{ConfState, Entry, EntryKind, HardState, Index, NodeId, Term};

use super::protobuf::{Fields, Malformed, Value, put_bytes, put_length, put_number};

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

/// Encodes the whole message except the bytes of `data`, which the caller must append. If `data` is empty, its
/// field is omitted.
pub(crate) fn encode_entry_head(entry: &Entry, buffer: &mut Vec<u8>) {
    put_number(buffer, 1, entry.kind as u64);
    put_number(buffer, 2, entry.term.0);
    put_number(buffer, 3, entry.index.0);
    if !entry.data.is_empty() {
        put_length(buffer, 4, entry.data.len());
    }
}

pub(crate) fn decode_entry(message: &[u8]) -> Result<Entry, Malformed> {
    let mut entry = Entry::default();
    for field in Fields::new(message) {
        match field? {
            (1, value) => entry.kind = entry_kind(value.number()?)?,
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

fn entry_kind(number: u64) -> Result<EntryKind, Malformed> {
    match number {
        0 => Ok(EntryKind::Normal),
        1 => Ok(EntryKind::ConfChange),
        2 => Ok(EntryKind::ConfChangeV2),
        _ => Err(Malformed("an entry of an unknown type, written by a newer version")),
    }
}

pub(crate) fn encode_hard_state(state: &HardState, buffer: &mut Vec<u8>) {
    put_number(buffer, 1, state.term.0);
    put_number(buffer, 2, state.vote.0);
    put_number(buffer, 3, state.commit.0);
}

pub(crate) fn decode_hard_state(message: &[u8]) -> Result<HardState, Malformed> {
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

pub(crate) fn encode_conf_state(conf_state: &ConfState, buffer: &mut Vec<u8>) {
    let lists = [
        &conf_state.voters,
        &conf_state.learners,
        &conf_state.voters_outgoing,
        &conf_state.learners_next,
    ];
    for (field, list) in (1..).zip(lists) {
        for member in list {
            put_number(buffer, field, member.0);
        }
    }
    put_number(buffer, 5, u64::from(conf_state.auto_leave));
}

pub(crate) fn decode_conf_state(message: &[u8]) -> Result<ConfState, Malformed> {
    let mut lists: [Vec<u64>; 4] = Default::default();
    let mut auto_leave = false;
    for field in Fields::new(message) {
        match field? {
            (field @ 1..=4, value) => value.add_to(&mut lists[field as usize - 1])?,
            (5, value) => auto_leave = value.flag()?,
            _ => {}
        }
    }
    let [voters, learners, voters_outgoing, learners_next] = lists.map(|list| list.into_iter().map(NodeId).collect());
    Ok(ConfState {
        voters,
        learners,
        voters_outgoing,
        learners_next,
        auto_leave,
    })
}

impl SnapshotMark {
    pub(crate) fn encode(&self, buffer: &mut Vec<u8>) {
        put_number(buffer, 1, self.index.0);
        put_number(buffer, 2, self.term.0);
        if let Some(conf_state) = &self.conf_state {
            let mut inner = Vec::new();
            encode_conf_state(conf_state, &mut inner);
            put_bytes(buffer, 3, &inner);
        }
    }

    pub(crate) fn decode(message: &[u8]) -> Result<SnapshotMark, Malformed> {
        let mut mark = SnapshotMark::default();
        for field in Fields::new(message) {
            match field? {
                (1, value) => mark.index = Index(value.counter()?),
                (2, value) => mark.term = Term(value.counter()?),
                (3, value) => mark.conf_state = Some(decode_conf_state(value.bytes()?)?),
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
