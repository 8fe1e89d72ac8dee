//! The wire format of messages between etcd members: `raftpb.Message` (proto2).
//!
//! ```text
//!  1 type    2 to     3 from      4 term    5 logTerm   6 index   7 entries
//!  8 commit  9 snapshot  10 reject  11 rejectHint  12 context
//! Entry:    1 type   2 term   3 index   4 data
//! Snapshot: 1 data   2 metadata { 1 conf_state, 2 index, 3 term }
//! ```
//!
//! etcd up to 3.6 writes fields whose value is zero, later versions omit them, and all versions read both forms. Fields
//! 13 and up have a different meaning in the raft crate than in etcd, so they are neither written nor read.

mod stream;

use bytes::Bytes;
use prost::encoding::{self, DecodeContext};
use prost::{DecodeError, Message as _};
use raft::eraftpb::{self, EntryType, MessageType};
use thiserror::Error;

pub use self::stream::{
    AppendReader, AppendWriter, Frame, read_length_prefixed, write_length_prefixed, write_length_prefixed_heartbeat,
};
use crate::envelope::Envelope;

/// Maximum size of a received message, in bytes; etcd's value.
pub const MESSAGE_BYTES_MAX: u64 = 512 << 20;

/// Maximum number of entries in a message. The limit bounds memory use, because even an empty entry takes a hundred
/// times as much memory decoded as encoded. Valid messages stay within the limit: a leader sends at most 1 MiB of
/// entries at a time, and each entry has at least four bytes.
const ENTRIES_MAX: u64 = 1 << 18;

#[derive(Clone, PartialEq, prost::Message)]
struct Message {
    #[prost(int32, optional, tag = "1")]
    kind: Option<i32>,
    #[prost(uint64, optional, tag = "2")]
    to: Option<u64>,
    #[prost(uint64, optional, tag = "3")]
    from: Option<u64>,
    #[prost(uint64, optional, tag = "4")]
    term: Option<u64>,
    #[prost(uint64, optional, tag = "5")]
    log_term: Option<u64>,
    #[prost(uint64, optional, tag = "6")]
    index: Option<u64>,
    #[prost(message, repeated, tag = "7")]
    entries: Vec<Entry>,
    #[prost(uint64, optional, tag = "8")]
    commit: Option<u64>,
    #[prost(message, optional, tag = "9")]
    snapshot: Option<Snapshot>,
    #[prost(bool, optional, tag = "10")]
    reject: Option<bool>,
    #[prost(uint64, optional, tag = "11")]
    reject_hint: Option<u64>,
    #[prost(bytes = "bytes", optional, tag = "12")]
    context: Option<Bytes>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Entry {
    #[prost(int32, optional, tag = "1")]
    kind: Option<i32>,
    #[prost(uint64, optional, tag = "2")]
    term: Option<u64>,
    #[prost(uint64, optional, tag = "3")]
    index: Option<u64>,
    #[prost(bytes = "bytes", optional, tag = "4")]
    data: Option<Bytes>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Snapshot {
    #[prost(bytes = "bytes", optional, tag = "1")]
    data: Option<Bytes>,
    #[prost(message, optional, tag = "2")]
    metadata: Option<SnapshotMetadata>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SnapshotMetadata {
    #[prost(message, optional, tag = "1")]
    conf_state: Option<ConfState>,
    #[prost(uint64, optional, tag = "2")]
    index: Option<u64>,
    #[prost(uint64, optional, tag = "3")]
    term: Option<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ConfState {
    #[prost(uint64, repeated, packed = "false", tag = "1")]
    voters: Vec<u64>,
    #[prost(uint64, repeated, packed = "false", tag = "2")]
    learners: Vec<u64>,
    #[prost(uint64, repeated, packed = "false", tag = "3")]
    voters_outgoing: Vec<u64>,
    #[prost(uint64, repeated, packed = "false", tag = "4")]
    learners_next: Vec<u64>,
    #[prost(bool, optional, tag = "5")]
    auto_leave: Option<bool>,
}

/// Why a message cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MalformedMessage {
    /// The data is not a valid protobuf message.
    #[error("not a raft message: {0}")]
    InvalidProtobuf(String),
    /// The message type does not exist.
    #[error("a raft message of unknown type {0}")]
    Kind(i32),
    /// The type of an entry does not exist.
    #[error("an entry of unknown type {0}")]
    EntryKind(i32),
    /// The message exceeds [`MESSAGE_BYTES_MAX`].
    #[error("a raft message of {0} bytes is larger than the limit of {MESSAGE_BYTES_MAX}")]
    TooLarge(u64),
    /// The message has more than `ENTRIES_MAX` entries.
    #[error("a raft message of {0} entries; the limit is {ENTRIES_MAX}")]
    TooManyEntries(u64),
    /// The frame type does not exist.
    #[error("a frame of unknown type {0}")]
    Frame(u8),
    /// The message is not allowed on the append stream.
    #[error("a message of type {0} on the append stream")]
    NotAppend(i32),
}

impl From<DecodeError> for MalformedMessage {
    fn from(error: DecodeError) -> MalformedMessage {
        MalformedMessage::InvalidProtobuf(error.to_string())
    }
}

impl Envelope {
    /// Encodes the message for another member.
    pub fn encode(&self) -> Bytes {
        to_wire(self.message()).encode_to_vec().into()
    }

    /// Decodes a message from another member. [`crate::Node::step`] checks its content.
    ///
    /// # Errors
    /// If the data is not a valid message.
    pub fn decode(bytes: Bytes) -> Result<Envelope, MalformedMessage> {
        check_entries(count_entries(&bytes)?)?;
        let message = Message::decode(bytes)?;
        Ok(Envelope::received(from_wire(message)?))
    }
}

fn check_entries(count: u64) -> Result<(), MalformedMessage> {
    if count <= ENTRIES_MAX {
        Ok(())
    } else {
        Err(MalformedMessage::TooManyEntries(count))
    }
}

/// Counts the entries of an encoded [`Message`] without decoding them.
fn count_entries(mut message: &[u8]) -> Result<u64, DecodeError> {
    const ENTRIES: u32 = 7;
    let mut count = 0;
    while !message.is_empty() {
        let (tag, wire_type) = encoding::decode_key(&mut message)?;
        count += u64::from(tag == ENTRIES);
        encoding::skip_field(wire_type, tag, &mut message, DecodeContext::default())?;
    }
    Ok(count)
}

fn to_wire(message: &eraftpb::Message) -> Message {
    let non_zero = |value: u64| (value != 0).then_some(value);
    Message {
        kind: Some(message.msg_type as i32),
        to: Some(message.to),
        from: Some(message.from),
        term: Some(message.term),
        log_term: non_zero(message.log_term),
        index: non_zero(message.index),
        entries: message.entries.iter().map(entry_to_wire).collect(),
        commit: non_zero(message.commit),
        snapshot: message.snapshot.as_ref().map(snapshot_to_wire),
        reject: message.reject.then_some(true),
        reject_hint: non_zero(message.reject_hint),
        context: (!message.context.is_empty()).then(|| message.context.clone()),
    }
}

fn entry_to_wire(entry: &eraftpb::Entry) -> Entry {
    Entry {
        kind: Some(entry.entry_type as i32),
        term: Some(entry.term),
        index: Some(entry.index),
        data: (!entry.data.is_empty()).then(|| entry.data.clone()),
    }
}

fn snapshot_to_wire(snapshot: &eraftpb::Snapshot) -> Snapshot {
    let metadata = snapshot.get_metadata();
    let conf_state = metadata.get_conf_state();
    Snapshot {
        data: Some(snapshot.data.clone()),
        metadata: Some(SnapshotMetadata {
            conf_state: Some(ConfState {
                voters: conf_state.voters.clone(),
                learners: conf_state.learners.clone(),
                auto_leave: Some(false),
                ..ConfState::default()
            }),
            index: Some(metadata.index),
            term: Some(metadata.term),
        }),
    }
}

fn from_wire(message: Message) -> Result<eraftpb::Message, MalformedMessage> {
    let entries: Result<Vec<_>, _> = message.entries.into_iter().map(entry_from_wire).collect();
    let mut read = eraftpb::Message {
        msg_type: kind_from_wire(message.kind.unwrap_or(0))?,
        to: message.to.unwrap_or(0),
        from: message.from.unwrap_or(0),
        term: message.term.unwrap_or(0),
        log_term: message.log_term.unwrap_or(0),
        index: message.index.unwrap_or(0),
        entries: entries?.into(),
        commit: message.commit.unwrap_or(0),
        reject: message.reject.unwrap_or(false),
        reject_hint: message.reject_hint.unwrap_or(0),
        context: message.context.unwrap_or_default(),
        ..Default::default()
    };
    // etcd 3.5 writes an empty snapshot into every message, so a snapshot with index 0 is ignored.
    if let Some(snapshot) = message.snapshot.map(snapshot_from_wire)
        && snapshot.get_metadata().index != 0
    {
        read.set_snapshot(snapshot);
    }
    Ok(read)
}

fn entry_from_wire(entry: Entry) -> Result<eraftpb::Entry, MalformedMessage> {
    let kind = entry.kind.unwrap_or(0);
    Ok(eraftpb::Entry {
        entry_type: match kind {
            0 => EntryType::EntryNormal,
            1 => EntryType::EntryConfChange,
            2 => EntryType::EntryConfChangeV2,
            _ => return Err(MalformedMessage::EntryKind(kind)),
        },
        term: entry.term.unwrap_or(0),
        index: entry.index.unwrap_or(0),
        data: entry.data.unwrap_or_default(),
        ..Default::default()
    })
}

fn snapshot_from_wire(snapshot: Snapshot) -> eraftpb::Snapshot {
    let metadata = snapshot.metadata.unwrap_or_default();
    let conf_state = metadata.conf_state.unwrap_or_default();
    let mut members = eraftpb::ConfState::default();
    members.set_voters(conf_state.voters);
    members.set_learners(conf_state.learners);
    members.set_voters_outgoing(conf_state.voters_outgoing);
    members.set_learners_next(conf_state.learners_next);
    members.set_auto_leave(conf_state.auto_leave.unwrap_or(false));
    let mut read = eraftpb::Snapshot {
        data: snapshot.data.unwrap_or_default(),
        ..Default::default()
    };
    let mark = read.mut_metadata();
    mark.index = metadata.index.unwrap_or(0);
    mark.term = metadata.term.unwrap_or(0);
    mark.set_conf_state(members);
    read
}

/// etcd and the raft crate use the same enum values. etcd has further message types, which are never sent to other
/// members.
pub(crate) fn kind_from_wire(number: i32) -> Result<MessageType, MalformedMessage> {
    const KINDS: [MessageType; 19] = [
        MessageType::MsgHup,
        MessageType::MsgBeat,
        MessageType::MsgPropose,
        MessageType::MsgAppend,
        MessageType::MsgAppendResponse,
        MessageType::MsgRequestVote,
        MessageType::MsgRequestVoteResponse,
        MessageType::MsgSnapshot,
        MessageType::MsgHeartbeat,
        MessageType::MsgHeartbeatResponse,
        MessageType::MsgUnreachable,
        MessageType::MsgSnapStatus,
        MessageType::MsgCheckQuorum,
        MessageType::MsgTransferLeader,
        MessageType::MsgTimeoutNow,
        MessageType::MsgReadIndex,
        MessageType::MsgReadIndexResp,
        MessageType::MsgRequestPreVote,
        MessageType::MsgRequestPreVoteResponse,
    ];
    usize::try_from(number)
        .ok()
        .and_then(|number| KINDS.get(number).copied())
        .ok_or(MalformedMessage::Kind(number))
}
