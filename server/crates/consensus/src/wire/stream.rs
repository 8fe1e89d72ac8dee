//! The framing of etcd's two streams between members: the append stream and the message stream.

use bytes::{Buf, BufMut, BytesMut};
use prost::Message as _;
use raft::eraftpb::{self, MessageType};
use raft_types::NodeId;

use super::{
    Entry, MESSAGE_BYTES_MAX, MalformedMessage, Message, check_entries, entry_from_wire, entry_to_wire, to_wire,
};
use crate::envelope::Envelope;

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

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::wire::ENTRIES_MAX;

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
