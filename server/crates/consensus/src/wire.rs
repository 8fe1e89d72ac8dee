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

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::encoding::{self, DecodeContext};
use prost::{DecodeError, Message as _};
use raft::eraftpb::{self, EntryType, MessageType};
use raft_types::{Index, NodeId, Term};
use thiserror::Error;

use crate::conversion::RaftConversion;
use crate::envelope::Envelope;
use crate::node::SnapshotMark;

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

const FRAME_HEARTBEAT: u8 = 0;
const FRAME_ENTRIES: u8 = 1;
const FRAME_MESSAGE: u8 = 2;

/// Encodes the append stream, etcd's "msgappv2". Each connection needs its own writer.
///
/// ```text
/// 0                                                     keepalive
/// 1  u64 count  count x (u64 size, Entry)  u64 commit    continues the previous frame
/// 2  u64 size  Message                                   a whole message
/// ```
///
/// Numbers are big-endian. Both ends remember the term and index of the last entry, so that most messages contain only
/// their entries.
#[derive(Debug, Default)]
pub struct AppendWriter {
    term: u64,
    index: u64,
}

impl AppendWriter {
    /// Encodes an append message.
    ///
    /// # Panics
    /// If [`Envelope::is_append`] is false.
    pub fn write(&mut self, envelope: &Envelope, out: &mut BytesMut) {
        assert!(envelope.is_append(), "only append messages use this stream");
        let message = envelope.message();
        let follows = message.index == self.index && message.log_term == self.term && message.term == self.term;
        if follows {
            out.put_u8(FRAME_ENTRIES);
            out.put_u64(message.entries.len() as u64);
            for entry in message.entries.iter().map(entry_to_wire) {
                put_length_prefixed(&entry, out);
            }
            out.put_u64(message.commit);
            self.index = self.index.saturating_add(message.entries.len() as u64);
        } else {
            out.put_u8(FRAME_MESSAGE);
            write_length_prefixed(envelope, out);
            (self.term, self.index) = end_of(envelope);
        }
    }

    /// Encodes a keepalive frame.
    pub fn write_heartbeat(out: &mut BytesMut) {
        out.put_u8(FRAME_HEARTBEAT);
    }
}

/// Term and index at which the next message of the same term starts.
fn end_of(envelope: &Envelope) -> (u64, u64) {
    let message = envelope.message();
    let last = message.entries.last().map(|entry| entry.index);
    (message.term, last.unwrap_or(message.index))
}

/// A decoded frame of a stream.
#[derive(Debug, PartialEq)]
pub enum Frame {
    /// A keepalive frame.
    Heartbeat,
    /// A message.
    Envelope(Envelope),
}

/// Decodes the append stream of an [`AppendWriter`] or etcd. Each connection needs its own reader.
#[derive(Debug)]
pub struct AppendReader {
    from: NodeId,
    to: NodeId,
    term: u64,
    index: u64,
    /// The incomplete frame with entries at the start of the received data.
    partial: Option<PartialFrame>,
}

/// Progress in an incomplete frame with entries.
#[derive(Debug, Clone, Copy)]
struct PartialFrame {
    count: u64,
    /// Number of entries that are complete.
    complete_entries: u64,
    /// End of the last complete entry.
    end: usize,
}

impl AppendReader {
    /// A reader for the connection on which `from` sends to `to`.
    pub fn new(from: NodeId, to: NodeId) -> AppendReader {
        AppendReader {
            from,
            to,
            term: 0,
            index: 0,
            partial: None,
        }
    }

    /// Removes the next frame from the start of `received`. Returns `None` if the frame is incomplete. Until the frame
    /// is complete, the caller may only append to `received`.
    ///
    /// # Errors
    /// If the data is invalid. The connection must then be closed.
    pub fn read(&mut self, received: &mut BytesMut) -> Result<Option<Frame>, MalformedMessage> {
        match received.first() {
            None => Ok(None),
            Some(&FRAME_HEARTBEAT) => {
                received.advance(1);
                Ok(Some(Frame::Heartbeat))
            }
            Some(&FRAME_ENTRIES) => self.read_entries(received),
            Some(&FRAME_MESSAGE) => {
                let Some(body) = peek_length_prefix(received, 1)? else {
                    return Ok(None);
                };
                received.advance(1 + size_of::<u64>());
                let envelope = Envelope::decode(received.split_to(body).freeze())?;
                if !envelope.is_append() {
                    return Err(MalformedMessage::NotAppend(envelope.message().msg_type as i32));
                }
                (self.term, self.index) = end_of(&envelope);
                Ok(Some(Frame::Envelope(envelope)))
            }
            Some(&other) => Err(MalformedMessage::Frame(other)),
        }
    }

    fn read_entries(&mut self, received: &mut BytesMut) -> Result<Option<Frame>, MalformedMessage> {
        // First check whether the frame is complete, so that nothing is decoded twice.
        let Some((count, end)) = self.end_of_entries(received)? else {
            return Ok(None);
        };
        let Some(commit) = peek_u64(received, end) else {
            return Ok(None);
        };
        self.partial = None;
        let mut frame = received.split_to(end + size_of::<u64>()).freeze();
        frame.advance(1 + size_of::<u64>());
        let mut entries = Vec::new();
        for _ in 0..count {
            let size = frame.get_u64() as usize;
            let entry = Entry::decode(frame.split_to(size))?;
            entries.push(entry_from_wire(entry)?);
        }
        let message = eraftpb::Message {
            msg_type: MessageType::MsgAppend,
            from: self.from.0,
            to: self.to.0,
            term: self.term,
            log_term: self.term,
            index: self.index,
            entries: entries.into(),
            commit,
            ..Default::default()
        };
        self.index = self.index.saturating_add(count);
        Ok(Some(Frame::Envelope(Envelope::received(message))))
    }

    /// Returns the number of entries in the first frame and the offset where they end, or `None` if the frame is
    /// incomplete. The scan continues where the previous call stopped, because a large frame arrives in many pieces.
    fn end_of_entries(&mut self, received: &[u8]) -> Result<Option<(u64, usize)>, MalformedMessage> {
        if self.partial.is_none() {
            let Some(count) = peek_u64(received, 1) else {
                return Ok(None);
            };
            check_entries(count)?;
            let end = 1 + size_of::<u64>();
            self.partial = Some(PartialFrame {
                count,
                complete_entries: 0,
                end,
            });
        }
        let partial = self.partial.as_mut().expect("just set");
        while partial.complete_entries < partial.count {
            let Some(size) = peek_length_prefix(received, partial.end)? else {
                return Ok(None);
            };
            partial.complete_entries += 1;
            partial.end += size_of::<u64>() + size;
            if partial.end as u64 > MESSAGE_BYTES_MAX {
                return Err(MalformedMessage::TooLarge(partial.end as u64));
            }
        }
        Ok(Some((partial.count, partial.end)))
    }
}

/// Encodes a message for the message stream or the head of a snapshot: `u64 size, Message`.
pub fn write_length_prefixed(envelope: &Envelope, out: &mut BytesMut) {
    put_length_prefixed(&to_wire(envelope.message()), out);
}

/// Encodes the keepalive message of the message stream: a heartbeat without a sender.
pub fn write_length_prefixed_heartbeat(out: &mut BytesMut) {
    let message = Message {
        kind: Some(MessageType::MsgHeartbeat as i32),
        to: Some(0),
        from: Some(0),
        ..Message::default()
    };
    put_length_prefixed(&message, out);
}

fn put_length_prefixed(message: &impl prost::Message, out: &mut BytesMut) {
    out.put_u64(message.encoded_len() as u64);
    message.encode(out).expect("the buffer grows");
}

/// Removes the next message of the message stream from the start of `received`. Returns `None` if it is incomplete.
///
/// # Errors
/// If the data is invalid. The connection must then be closed.
pub fn read_length_prefixed(received: &mut BytesMut) -> Result<Option<Frame>, MalformedMessage> {
    let Some(body) = peek_length_prefix(received, 0)? else {
        return Ok(None);
    };
    received.advance(size_of::<u64>());
    let envelope = Envelope::decode(received.split_to(body).freeze())?;
    let message = envelope.message();
    let is_keepalive = message.msg_type == MessageType::MsgHeartbeat && message.from == 0;
    Ok(Some(if is_keepalive {
        Frame::Heartbeat
    } else {
        Frame::Envelope(envelope)
    }))
}

/// Reads the length prefix at offset `at`. Returns `None` until the prefix and the data that follows it have been
/// received completely.
fn peek_length_prefix(received: &[u8], at: usize) -> Result<Option<usize>, MalformedMessage> {
    let Some(size) = peek_u64(received, at) else {
        return Ok(None);
    };
    if size > MESSAGE_BYTES_MAX {
        return Err(MalformedMessage::TooLarge(size));
    }
    let end = at + size_of::<u64>() + size as usize;
    Ok((received.len() >= end).then_some(size as usize))
}

fn peek_u64(received: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_be_bytes(*received.get(at..)?.first_chunk()?))
}

/// The kind of a message, which determines the stream that carries it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EnvelopeKind {
    /// Entries from the leader, possibly none.
    Append,
    /// The response to an append message.
    AppendResponse,
    /// A snapshot, sent instead of entries that the leader no longer has.
    Snapshot,
    /// Any other message.
    Other,
}

impl Envelope {
    /// Whether this is an append message, which an [`AppendWriter`] can encode.
    pub fn is_append(&self) -> bool {
        self.kind() == EnvelopeKind::Append
    }

    /// Whether this is a proposal that another member has forwarded.
    pub fn is_proposal(&self) -> bool {
        self.message().msg_type == MessageType::MsgPropose
    }

    /// The kind of the message.
    pub fn kind(&self) -> EnvelopeKind {
        match self.message().msg_type {
            MessageType::MsgAppend => EnvelopeKind::Append,
            MessageType::MsgAppendResponse => EnvelopeKind::AppendResponse,
            MessageType::MsgSnapshot => EnvelopeKind::Snapshot,
            _ => EnvelopeKind::Other,
        }
    }

    /// The index of the snapshot in the message, if there is a snapshot.
    pub fn snapshot_index(&self) -> Option<Index> {
        let snapshot = self.message().snapshot.as_ref()?;
        Some(Index(snapshot.get_metadata().index))
    }

    /// Replaces the snapshot in the message. This is needed because the snapshot is created when the message is sent,
    /// not when the node decides to send it. `data` is opaque to this crate; in etcd it is the v2 store as JSON.
    pub fn with_snapshot(mut self, mark: &SnapshotMark, data: Bytes) -> Envelope {
        let mut snapshot = eraftpb::Snapshot {
            data,
            ..Default::default()
        };
        let metadata = snapshot.mut_metadata();
        metadata.index = mark.index.0;
        metadata.term = mark.term.0;
        metadata.set_conf_state(mark.conf_state.to_raft());
        self.message_mut().set_snapshot(snapshot);
        self
    }

    /// The size of the message's entries in bytes.
    pub fn entry_bytes(&self) -> usize {
        self.message().entries.iter().map(|entry| entry.data.len()).sum()
    }

    /// The sender's term; 0 in proposals and read requests.
    pub fn term(&self) -> Term {
        Term(self.message().term)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn hex(text: &str) -> Bytes {
        let digits: Vec<u8> = text.bytes().filter(u8::is_ascii_hexdigit).collect();
        let byte = |pair: &[u8]| {
            let pair = std::str::from_utf8(pair).expect("digits");
            u8::from_str_radix(pair, 16).expect("digits")
        };
        digits.chunks(2).map(byte).collect()
    }

    /// Bytes that etcd 3.5.30 sent.
    #[test]
    fn etcd_message_stream_keepalive_is_decoded() {
        let sent = "000000000000001e 0808 1000 1800 2000 2800 3000 4000
            4a0a12080a0228001000180050005800";
        let mut received = BytesMut::from(&hex(sent)[..]);
        assert_eq!(read_length_prefixed(&mut received), Ok(Some(Frame::Heartbeat)));
        assert!(received.is_empty());
    }

    /// Bytes that etcd 3.5.30 sent after a full message at index 9 with entry 10.
    #[test]
    fn etcd_msgappv2_entries_frame_takes_index_and_term_from_previous_message() {
        let mut first = eraftpb::Message {
            msg_type: MessageType::MsgAppend,
            from: 2,
            to: 1,
            term: 4,
            log_term: 4,
            index: 9,
            commit: 9,
            ..Default::default()
        };
        first.entries = vec![entry(4, 10, b"put")].into();
        let first = Envelope::received(first);
        let mut sent = BytesMut::new();
        AppendWriter::default().write(&first, &mut sent);
        assert_eq!(sent[0], FRAME_MESSAGE);
        sent.extend_from_slice(&hex("01 0000000000000000 000000000000000a"));

        let mut reader = AppendReader::new(NodeId(2), NodeId(1));
        assert_eq!(reader.read(&mut sent), Ok(Some(Frame::Envelope(first))));
        let Ok(Some(Frame::Envelope(commit))) = reader.read(&mut sent) else {
            panic!("a frame");
        };
        let commit = commit.message();
        assert_eq!((commit.index, commit.term, commit.commit), (10, 4, 10));
        assert!(sent.is_empty());
    }

    #[test]
    fn invalid_frame_headers_are_rejected_early() {
        let mut huge = BytesMut::from(&hex("ffffffffffffffff")[..]);
        assert_eq!(
            read_length_prefixed(&mut huge),
            Err(MalformedMessage::TooLarge(u64::MAX))
        );
        let mut reader = AppendReader::new(NodeId(2), NodeId(1));
        let mut unknown = BytesMut::from(&[9][..]);
        assert_eq!(reader.read(&mut unknown), Err(MalformedMessage::Frame(9)));
    }

    #[test]
    fn entry_count_per_message_is_limited() {
        let frame = |count: u64| {
            let mut frame = BytesMut::new();
            frame.put_u8(FRAME_ENTRIES);
            frame.put_u64(count);
            frame
        };
        let mut reader = AppendReader::new(NodeId(2), NodeId(1));
        let refused = reader.read(&mut frame(ENTRIES_MAX + 1));
        let too_many = MalformedMessage::TooManyEntries(ENTRIES_MAX + 1);
        assert_eq!(refused, Err(too_many.clone()));
        assert_eq!(reader.read(&mut frame(ENTRIES_MAX)), Ok(None));

        // Field 7 with length 0.
        let entries = |count: u64| hex("3a00").repeat(count as usize);
        let read = |count| Envelope::decode(entries(count).into());
        assert_eq!(read(ENTRIES_MAX + 1), Err(too_many));
        let whole = read(ENTRIES_MAX).expect("a message");
        assert_eq!(whole.message().entries.len() as u64, ENTRIES_MAX);
    }

    #[test]
    fn partial_frame_is_not_rescanned() {
        let mut reader = AppendReader::new(NodeId(2), NodeId(1));
        let mut received = BytesMut::from(&hex("01 0000000000000002 0000000000000000")[..]);
        assert_eq!(reader.read(&mut received), Ok(None));
        // Overwrite the size of the first entry with an invalid value, so that the read fails if it scans that entry
        // again.
        received[9..17].fill(0xff);
        received.put_u64(0);
        assert_eq!(reader.read(&mut received), Ok(None));
        let partial = reader.partial.expect("a frame has begun");
        assert_eq!((partial.complete_entries, partial.end), (2, received.len()));
    }

    fn entry(term: u64, index: u64, data: &'static [u8]) -> eraftpb::Entry {
        eraftpb::Entry {
            term,
            index,
            data: Bytes::from_static(data),
            ..Default::default()
        }
    }

    prop_compose! {
        /// Append messages of a leader to a follower, mostly consecutive.
        fn appends()(
            steps in prop::collection::vec((0..3u64, 0..4u64, 0..3u64, any::<bool>()), 1..20),
        ) -> Vec<Envelope> {
            let (mut term, mut index, mut sent) = (1, 0, Vec::new());
            for (raise, count, back, jump) in steps {
                term += raise / 2;
                if jump {
                    index = index.max(back) - back;
                }
                let log_term = if index == 0 { 0 } else { term };
                let entries: Vec<_> =
                    (1..=count).map(|step| entry(term, index + step, b"x")).collect();
                let message = eraftpb::Message {
                    msg_type: MessageType::MsgAppend,
                    from: 2, to: 1, term, log_term, index, commit: index,
                    entries: entries.into(),
                    ..Default::default()
                };
                index += count;
                sent.push(Envelope::received(message));
            }
            sent
        }
    }

    proptest! {
        #[test]
        fn append_stream_round_trips_in_any_chunk_size(
            sent in appends(), chunk in 1..40usize,
        ) {
            let (mut writer, mut bytes) = (AppendWriter::default(), BytesMut::new());
            for envelope in &sent {
                writer.write(envelope, &mut bytes);
                AppendWriter::write_heartbeat(&mut bytes);
            }
            let mut reader = AppendReader::new(NodeId(2), NodeId(1));
            let (mut received, mut read) = (BytesMut::new(), Vec::new());
            for chunk in bytes.chunks(chunk) {
                received.extend_from_slice(chunk);
                while let Some(frame) = reader.read(&mut received).expect("whole frames") {
                    if let Frame::Envelope(envelope) = frame {
                        read.push(envelope);
                    }
                }
            }
            prop_assert_eq!(read, sent);
            prop_assert!(received.is_empty());
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = Envelope::decode(bytes.clone().into());
            let mut received = BytesMut::from(&bytes[..]);
            while let Ok(Some(_)) = read_length_prefixed(&mut received) {}
            let mut received = BytesMut::from(&bytes[..]);
            let mut reader = AppendReader::new(NodeId(2), NodeId(1));
            while let Ok(Some(_)) = reader.read(&mut received) {}
        }
    }
}
