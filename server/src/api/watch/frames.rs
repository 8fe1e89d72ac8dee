//! Encodes watch responses for the connection.
//!
//! ```text
//! gRPC     00 length(4)
//! response 0a header   10 watch_id   18 created   20 canceled   28 compact_revision
//!          32 cancel_reason   38 fragment   5a event  5a event ...
//! ```

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};
use proto::etcdserverpb::{ResponseHeader, WatchResponse};
use tokio::sync::Notify;
use watchers::Encoded;

use crate::http::Answers;

const HEADER: u8 = 1 << 3 | 2;
/// Fields 3 and 4 of the header.
const REVISION: u8 = 3 << 3;
const TERM: u8 = 4 << 3;
const WATCH_ID: u8 = 2 << 3;
const FRAGMENT: u8 = 7 << 3;
/// Bytes of gRPC's prefix before each message.
pub(super) const PREFIX_BYTES: usize = 5;
/// What precedes the events of a response: the prefix, the header with its four numbers, the id and the fragment flag.
const HEAD_BYTES_MAX: usize = PREFIX_BYTES + 2 + 4 * 11 + 11 + 2;
/// Buffered bytes that make a piece of their own: two HTTP/2 frames.
const PIECE_BYTES: usize = 32 << 10;
/// An event of this size or more is passed on without a copy; copying a smaller one is cheaper.
const SHARED_FROM_BYTES: usize = 16 << 10;

/// Sends a response without events.
pub(super) fn send(response: &WatchResponse, to: &mut dyn Answers) {
    let length = response.encoded_len();
    let mut message = Vec::with_capacity(PREFIX_BYTES + length);
    put_prefix(length, &mut message);
    response.encode_raw(&mut message);
    to.send(&message, &[]);
}

fn put_prefix(length: usize, into: &mut impl BufMut) {
    into.put_u8(0);
    into.put_u32(u32::try_from(length).expect("a response is shorter than 4 GiB"));
}

/// The header of all responses of a member. Most of it never changes, and is encoded once.
pub(super) struct Header<'a> {
    /// The fields with the ids.
    pub(super) ids: &'a [u8],
    /// The revision of the store.
    pub(super) revision: i64,
    /// The term of consensus.
    pub(super) term: u64,
}

impl Header<'_> {
    /// The fields that are never the same for long.
    fn rest(&self) -> impl Iterator<Item = (u8, u64)> {
        let fields = [(REVISION, self.revision.cast_unsigned()), (TERM, self.term)];
        fields.into_iter().filter(|(_, value)| *value != 0)
    }

    fn encoded_len(&self) -> usize {
        let lengths = self.rest().map(|(_, value)| 1 + encoded_len_varint(value));
        self.ids.len() + lengths.sum::<usize>()
    }

    fn encode(&self, into: &mut impl BufMut) {
        into.put_slice(self.ids);
        for (tag, value) in self.rest() {
            into.put_u8(tag);
            encode_varint(value, into);
        }
    }
}

/// The fields with the ids of a member in the headers of its responses.
pub(super) fn ids(cluster_id: u64, member_id: u64) -> Vec<u8> {
    let header = ResponseHeader {
        cluster_id,
        member_id,
        ..Default::default()
    };
    header.encode_to_vec()
}

/// The events of one revision, or of several from history, on their way to the watchers of a stream.
pub(super) struct Events<'a> {
    /// The header of the responses.
    pub(super) header: Header<'a>,
    /// The events.
    pub(super) encoded: &'a Encoded,
    /// A response that is not smaller is split between events.
    pub(super) part_bytes_max: Option<usize>,
}

impl Events<'_> {
    /// Sends them to the watcher with this id.
    pub(super) fn send(&self, id: i64, to: &mut dyn Answers) {
        let mut events = &self.encoded.events[..];
        // The fragment flag takes two bytes, the id at most eleven.
        let head_bytes = 2 + self.header.encoded_len() + 13;
        let whole = |max: usize| head_bytes + self.encoded.bytes < max;
        if self.part_bytes_max.is_none_or(whole) || events.len() < 2 {
            self.response(id, events, self.encoded.bytes, false, to);
            return;
        }
        let bytes_max = self.part_bytes_max.unwrap_or(usize::MAX);
        let bytes_max = bytes_max.saturating_sub(head_bytes);
        while !events.is_empty() {
            let mut bytes = events[0].len();
            let mut count = 1;
            while let Some(next) = events.get(count)
                && bytes + next.len() < bytes_max
            {
                bytes += next.len();
                count += 1;
            }
            let (part, rest) = events.split_at(count);
            self.response(id, part, bytes, !rest.is_empty(), to);
            events = rest;
        }
    }

    fn response(&self, id: i64, events: &[Bytes], bytes: usize, cut: bool, to: &mut dyn Answers) {
        let id = id.cast_unsigned();
        let id_bytes = match id {
            0 => 0,
            id => 1 + encoded_len_varint(id),
        };
        let header_bytes = self.header.encoded_len();
        let length = 2 + header_bytes + id_bytes + if cut { 2 } else { 0 } + bytes;
        let mut head = [0; HEAD_BYTES_MAX];
        let mut rest = &mut head[..];
        put_prefix(length, &mut rest);
        rest.put_u8(HEADER);
        // Four numbers take less than 128 bytes.
        encode_varint(header_bytes as u64, &mut rest);
        self.header.encode(&mut rest);
        if id != 0 {
            rest.put_u8(WATCH_ID);
            encode_varint(id, &mut rest);
        }
        if cut {
            rest.put_slice(&[FRAGMENT, 1]);
        }
        let used = HEAD_BYTES_MAX - rest.len();
        to.send(&head[..used], events);
    }
}

/// Collects messages into pieces.
#[derive(Default)]
pub(super) struct Frames {
    buffer: BytesMut,
    pieces: Vec<Bytes>,
    /// Bytes in `pieces`.
    bytes: usize,
    late: Arc<Notify>,
}

impl Answers for Frames {
    fn send(&mut self, first: &[u8], rest: &[Bytes]) {
        self.buffer.put_slice(first);
        for event in rest {
            if event.len() < SHARED_FROM_BYTES {
                self.buffer.put_slice(event);
            } else {
                self.cut_piece();
                self.bytes += event.len();
                self.pieces.push(event.clone());
            }
            if self.buffer.len() >= PIECE_BYTES {
                self.cut_piece();
            }
        }
    }

    fn are_full(&self) -> bool {
        self.bytes + self.buffer.len() >= PIECE_BYTES
    }

    fn late(&self) -> &Arc<Notify> {
        &self.late
    }
}

impl Frames {
    fn cut_piece(&mut self) {
        if !self.buffer.is_empty() {
            let piece = self.buffer.split().freeze();
            self.bytes += piece.len();
            self.pieces.push(piece);
        }
    }

    /// Whether there is nothing to send.
    pub(super) fn are_empty(&self) -> bool {
        self.pieces.is_empty() && self.buffer.is_empty()
    }

    /// Returns the collected pieces.
    pub(super) fn take(&mut self) -> Vec<Bytes> {
        self.cut_piece();
        self.bytes = 0;
        std::mem::take(&mut self.pieces)
    }
}

#[cfg(test)]
mod tests {
    use proto::mvccpb::{Event, KeyValue};

    use super::*;

    fn event(value_bytes: usize) -> Event {
        let kv = KeyValue {
            key: "k".into(),
            value: vec![7; value_bytes].into(),
            mod_revision: 5,
            ..Default::default()
        };
        Event {
            kv: Some(kv),
            ..Default::default()
        }
    }

    fn encoded(events: &[Event]) -> Encoded {
        let field = |event: &Event| {
            let response = WatchResponse {
                events: vec![event.clone()],
                ..Default::default()
            };
            Bytes::from(response.encode_to_vec())
        };
        Encoded::new(events.iter().map(field).collect())
    }

    fn read(frames: &mut Frames) -> Vec<WatchResponse> {
        let all = frames.take().concat();
        let mut rest = &all[..];
        let mut responses = Vec::new();
        while !rest.is_empty() {
            let length = u32::from_be_bytes(rest[1..5].try_into().expect("four bytes")) as usize;
            responses.push(WatchResponse::decode(&rest[5..5 + length]).expect("a response"));
            rest = &rest[5 + length..];
        }
        responses
    }

    #[test]
    fn responses_read_back_as_they_were_meant() {
        let header = ResponseHeader {
            cluster_id: u64::MAX,
            member_id: u64::MAX,
            revision: i64::MAX,
            raft_term: u64::MAX,
        };
        let events = [event(3), event(SHARED_FROM_BYTES), event(PIECE_BYTES)];
        let mut frames = Frames::default();
        let ids = ids(u64::MAX, u64::MAX);
        let all = Events {
            header: Header {
                ids: &ids,
                revision: i64::MAX,
                term: u64::MAX,
            },
            encoded: &encoded(&events),
            part_bytes_max: None,
        };
        for id in [0, 5, -1] {
            all.send(id, &mut frames);
        }
        let responses = read(&mut frames);
        assert_eq!(responses.len(), 3);
        for (response, id) in responses.iter().zip([0, 5, -1]) {
            assert_eq!(response.watch_id, id);
            assert_eq!(response.header, Some(header));
            assert_eq!(response.events, events);
            assert!(!response.fragment);
        }
    }

    /// [WA-21]
    #[test]
    fn a_response_that_is_too_large_is_cut_between_events() {
        let send = |events: &[Event], part_bytes_max, frames: &mut Frames| {
            let encoded = encoded(events);
            let events = Events {
                header: Header {
                    ids: &[],
                    revision: 0,
                    term: 0,
                },
                encoded: &encoded,
                part_bytes_max: Some(part_bytes_max),
            };
            events.send(-3, frames);
        };
        let events: Vec<Event> = (0..5).map(|_| event(1000)).collect();
        let mut frames = Frames::default();
        send(&events, 2500, &mut frames);
        let responses = read(&mut frames);
        let counts: Vec<usize> = responses.iter().map(|part| part.events.len()).collect();
        assert_eq!(counts, [2, 2, 1]);
        let cut: Vec<bool> = responses.iter().map(|part| part.fragment).collect();
        assert_eq!(cut, [true, true, false]);
        assert!(responses.iter().all(|part| part.watch_id == -3));
        send(&events[..1], 500, &mut frames);
        assert_eq!(read(&mut frames).len(), 1);
    }
}
