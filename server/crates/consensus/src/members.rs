//! Member IDs, the configuration, and configuration changes in etcd's encoding.
//!
//! The data of a configuration entry is a `raftpb.ConfChange` (proto2). Like etcd up to 3.6, this module writes every
//! scalar field, including zeros, and the context only if there is one:
//!
//! ```text
//! 08 id   10 type   18 node_id   22 length context
//! ```
//!
//! Readers treat an absent field as zero and skip unknown fields.

use bytes::{Bytes, BytesMut};
use prost::encoding;
use raft::eraftpb;
use raft_types::{ConfState, NodeId};
use thiserror::Error;

/// The type of a configuration change, with etcd's enum values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ConfigurationChangeKind {
    /// Adds a voter, or promotes a learner.
    AddNode = 0,
    /// Removes a member.
    RemoveNode = 1,
    /// Updates the data of a member. Does not affect the configuration.
    UpdateNode = 2,
    /// Adds a learner.
    AddLearnerNode = 3,
}

impl ConfigurationChangeKind {
    fn from_number(number: u64) -> Option<Self> {
        match number {
            0 => Some(Self::AddNode),
            1 => Some(Self::RemoveNode),
            2 => Some(Self::UpdateNode),
            3 => Some(Self::AddLearnerNode),
            _ => None,
        }
    }
}

/// A proposed configuration change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigurationChange {
    /// The ID of the request. The member that proposed the change uses the ID to find the waiting caller.
    pub id: u64,
    /// The type of the change.
    pub kind: ConfigurationChangeKind,
    /// The member to change.
    pub node_id: NodeId,
    /// Data that is opaque to this crate. etcd stores the member's JSON in it. `None` is not the same as an empty
    /// value.
    pub context: Option<Bytes>,
}

impl ConfigurationChange {
    /// The configuration that results from applying this change, once it is accepted.
    pub(crate) fn applied_to(&self, before: &ConfState) -> ConfState {
        let mut after = before.clone();
        let id = self.node_id;
        if self.kind != ConfigurationChangeKind::UpdateNode {
            after.voters.retain(|voter| *voter != id);
            after.learners.retain(|learner| *learner != id);
        }
        match self.kind {
            ConfigurationChangeKind::AddNode => after.voters.push(id),
            ConfigurationChangeKind::AddLearnerNode => after.learners.push(id),
            ConfigurationChangeKind::RemoveNode | ConfigurationChangeKind::UpdateNode => {}
        }
        after.voters.sort_unstable();
        after.learners.sort_unstable();
        after
    }

    /// Encodes the data of a log entry.
    pub fn encode(&self) -> Bytes {
        let context_length = self.context.as_ref().map_or(0, Bytes::len);
        let mut out = BytesMut::with_capacity(context_length + 4 * (1 + VARINT_BYTES_MAX));
        encoding::uint64::encode(1, &self.id, &mut out);
        encoding::uint64::encode(2, &(self.kind as u64), &mut out);
        encoding::uint64::encode(3, &self.node_id.0, &mut out);
        if let Some(context) = &self.context {
            encoding::bytes::encode(4, context, &mut out);
        }
        out.freeze()
    }

    /// Decodes the data of a log entry. The decoded context shares memory with `data`.
    ///
    /// # Errors
    /// If the data is not a valid `raftpb.ConfChange`, or its type is unknown.
    pub fn decode(data: &Bytes) -> Result<ConfigurationChange, MalformedChange> {
        let mut change = ConfigurationChange {
            id: 0,
            kind: ConfigurationChangeKind::AddNode,
            node_id: NodeId(0),
            context: None,
        };
        let mut rest = FieldReader { data, at: 0 };
        while let Some((field, value)) = rest.next()? {
            match (field, value) {
                (1, FieldValue::Scalar(id)) => change.id = id,
                (2, FieldValue::Scalar(number)) => {
                    change.kind =
                        ConfigurationChangeKind::from_number(number).ok_or(MalformedChange::UnknownType(number))?;
                }
                (3, FieldValue::Scalar(id)) => change.node_id = NodeId(id),
                (4, FieldValue::Bytes(context)) => change.context = Some(context),
                (1..=4, _) => return Err(MalformedChange::WireType { field }),
                _ => {}
            }
        }
        Ok(change)
    }

    /// The change with the raft crate's enum values; `None` if it does not affect the configuration.
    pub(crate) fn to_raft(&self) -> Option<eraftpb::ConfChange> {
        let kind = match self.kind {
            ConfigurationChangeKind::AddNode => eraftpb::ConfChangeType::AddNode,
            ConfigurationChangeKind::RemoveNode => eraftpb::ConfChangeType::RemoveNode,
            ConfigurationChangeKind::AddLearnerNode => eraftpb::ConfChangeType::AddLearnerNode,
            ConfigurationChangeKind::UpdateNode => return None,
        };
        let mut change = eraftpb::ConfChange::default();
        change.set_change_type(kind);
        change.node_id = self.node_id.0;
        Some(change)
    }
}

/// Why the data of a configuration entry cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MalformedChange {
    /// The bytes end inside a field, or a varint is longer than 64 bits.
    #[error("configuration change is truncated or malformed at byte {at}")]
    Truncated {
        /// Offset in the data.
        at: usize,
    },
    /// A known field has the wrong wire type.
    #[error("field {field} of a configuration change has the wrong wire type")]
    WireType {
        /// Number of the field.
        field: u64,
    },
    /// The type of the change is unknown in all etcd versions.
    #[error("configuration change of unknown type {0}; the known types are 0 to 3")]
    UnknownType(u64),
}

/// A 64-bit varint has at most ten bytes of seven bits each.
const VARINT_BYTES_MAX: usize = 10;
const WIRE_VARINT: u8 = 0;
const WIRE_FIXED64: u8 = 1;
const WIRE_BYTES: u8 = 2;
const WIRE_FIXED32: u8 = 5;

enum FieldValue {
    Scalar(u64),
    Bytes(Bytes),
    Skipped,
}

struct FieldReader<'a> {
    data: &'a Bytes,
    at: usize,
}

impl FieldReader<'_> {
    fn next(&mut self) -> Result<Option<(u64, FieldValue)>, MalformedChange> {
        if self.at == self.data.len() {
            return Ok(None);
        }
        let key = self.varint()?;
        let value = match (key & 7) as u8 {
            WIRE_VARINT => FieldValue::Scalar(self.varint()?),
            WIRE_BYTES => {
                let length = self.varint()?;
                FieldValue::Bytes(self.take(length)?)
            }
            WIRE_FIXED64 => self.take(8).map(|_| FieldValue::Skipped)?,
            WIRE_FIXED32 => self.take(4).map(|_| FieldValue::Skipped)?,
            _ => return Err(MalformedChange::Truncated { at: self.at }),
        };
        Ok(Some((key >> 3, value)))
    }

    fn varint(&mut self) -> Result<u64, MalformedChange> {
        let mut rest = &self.data[self.at..];
        let value = encoding::decode_varint(&mut rest).map_err(|_| MalformedChange::Truncated { at: self.at })?;
        self.at = self.data.len() - rest.len();
        Ok(value)
    }

    fn take(&mut self, length: u64) -> Result<Bytes, MalformedChange> {
        let rest = self.data.len() - self.at;
        let length = usize::try_from(length).ok().filter(|length| *length <= rest);
        let Some(length) = length else {
            return Err(MalformedChange::Truncated { at: self.at });
        };
        let taken = self.data.slice(self.at..self.at + length);
        self.at += length;
        Ok(taken)
    }
}
