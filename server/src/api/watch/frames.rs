//! Encodes watch responses for the connection.
//!
//! ```text
//! gRPC     00 length(4)
//! response 0a header   10 watch_id   18 created   20 canceled   28 compact_revision
//!          32 cancel_reason   38 fragment   5a event  5a event ...
//! ```

use std::io::Write;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};
use proto::etcdserverpb::{ResponseHeader, WatchResponse};
use tokio::sync::Notify;
use watchers::EncodedEvents;

use crate::http::ResponseSink;

const HEADER: u8 = 1 << 3 | 2;
/// The protobuf tags of fields 3 and 4 of the response header.
const REVISION: u8 = 3 << 3;
const TERM: u8 = 4 << 3;
const WATCH_ID: u8 = 2 << 3;
const FRAGMENT: u8 = 7 << 3;
/// Bytes of gRPC's prefix before each message.
pub(super) const PREFIX_BYTES: usize = 5;
/// Maximum size of the part before the events: the gRPC prefix, the header with its four varints, the watch id and the
/// fragment flag.
const HEAD_BYTES_MAX: usize = PREFIX_BYTES + 2 + 4 * 11 + 11 + 2;
/// The buffer is emitted as a chunk when it reaches this size, which equals two HTTP/2 frames.
pub(super) const CHUNK_BYTES: usize = 32 << 10;
/// Events of this size or more are passed on without a copy. For smaller events, copying is cheaper.
const ZERO_COPY_BYTES_MIN: usize = 16 << 10;
/// The range of message sizes that are compressed for a client that sends gzip. Smaller messages gain too little, and
/// larger ones would occupy a runtime thread for too long. gRPC allows this choice per message.
const COMPRESSED_BYTES: RangeInclusive<usize> = 1 << 10..=4 << 20;

/// Sends a response without events.
pub(super) fn send(response: &WatchResponse, sink: &mut dyn ResponseSink) {
    let length = response.encoded_len();
    let mut message = Vec::with_capacity(PREFIX_BYTES + length);
    put_prefix(length, &mut message);
    response.encode_raw(&mut message);
    sink.send(&message, &[]);
}

fn put_prefix(length: usize, into: &mut impl BufMut) {
    into.put_u8(0);
    into.put_u32(u32::try_from(length).expect("a response is shorter than 4 GiB"));
}

/// The response header of a member's watch responses. The cluster and member ids never change, so they are encoded only
/// once.
pub(super) struct WatchHeader<'a> {
    /// The encoded cluster and member id fields.
    pub(super) ids: &'a [u8],
    /// The revision of the store.
    pub(super) revision: i64,
    /// The raft term.
    pub(super) term: u64,
}

impl WatchHeader<'_> {
    /// The fields that change between responses.
    fn varying_fields(&self) -> impl Iterator<Item = (u8, u64)> {
        let fields = [(REVISION, self.revision.cast_unsigned()), (TERM, self.term)];
        fields.into_iter().filter(|(_, value)| *value != 0)
    }

    fn encoded_len(&self) -> usize {
        let lengths = self.varying_fields().map(|(_, value)| 1 + encoded_len_varint(value));
        self.ids.len() + lengths.sum::<usize>()
    }

    fn encode(&self, into: &mut impl BufMut) {
        into.put_slice(self.ids);
        for (tag, value) in self.varying_fields() {
            into.put_u8(tag);
            encode_varint(value, into);
        }
    }
}

/// Encodes the cluster and member id fields of a response header.
pub(super) fn encode_ids(cluster_id: u64, member_id: u64) -> Vec<u8> {
    let header = ResponseHeader {
        cluster_id,
        member_id,
        ..Default::default()
    };
    header.encode_to_vec()
}

/// A batch of events to send to the watchers of a stream. It holds one revision, or several revisions if it was read
/// from history.
pub(super) struct EventBatch<'a> {
    /// The header of the responses.
    pub(super) header: WatchHeader<'a>,
    /// The events.
    pub(super) encoded: &'a EncodedEvents,
    /// A response of this size or more is split into fragments at event boundaries.
    pub(super) fragment_bytes_max: Option<usize>,
}

impl EventBatch<'_> {
    /// Sends the events to the watcher `id`.
    pub(super) fn send(&self, id: i64, sink: &mut dyn ResponseSink) {
        let encoded = self.encoded;
        // The 13 bytes are for the fragment flag (two bytes) and the watch id (at most eleven).
        let head_bytes = 2 + self.header.encoded_len() + 13;
        let is_exceeded = |max: &usize| head_bytes + encoded.bytes >= *max;
        let Some(bytes_max) = self.fragment_bytes_max.filter(is_exceeded) else {
            self.send_response(id, &encoded.chunks, encoded.bytes, false, sink);
            return;
        };
        let fragments = encoded.fragments(bytes_max.saturating_sub(head_bytes));
        for (number, chunks) in fragments.iter().enumerate() {
            let bytes = chunks.iter().map(Bytes::len).sum();
            self.send_response(id, chunks, bytes, number + 1 < fragments.len(), sink);
        }
    }

    fn send_response(&self, id: i64, events: &[Bytes], bytes: usize, is_fragment: bool, sink: &mut dyn ResponseSink) {
        let id = id.cast_unsigned();
        let id_bytes = match id {
            0 => 0,
            id => 1 + encoded_len_varint(id),
        };
        let header_bytes = self.header.encoded_len();
        let length = 2 + header_bytes + id_bytes + if is_fragment { 2 } else { 0 } + bytes;
        let mut head = [0; HEAD_BYTES_MAX];
        let mut rest = &mut head[..];
        put_prefix(length, &mut rest);
        rest.put_u8(HEADER);
        // The header's four varints take less than 128 bytes, so the header's length is encoded in one byte.
        encode_varint(header_bytes as u64, &mut rest);
        self.header.encode(&mut rest);
        if id != 0 {
            rest.put_u8(WATCH_ID);
            encode_varint(id, &mut rest);
        }
        if is_fragment {
            rest.put_slice(&[FRAGMENT, 1]);
        }
        let used = HEAD_BYTES_MAX - rest.len();
        sink.send(&head[..used], events);
    }
}

/// Collects messages into chunks.
#[derive(Default)]
pub(super) struct FrameBuffer {
    buffer: BytesMut,
    chunks: Vec<Bytes>,
    /// Bytes in `chunks`.
    bytes: usize,
    late: Arc<Notify>,
    is_gzip: bool,
}

impl ResponseSink for FrameBuffer {
    fn send(&mut self, first: &[u8], rest: &[Bytes]) {
        let bytes = first.len() + rest.iter().map(Bytes::len).sum::<usize>();
        if self.is_gzip && COMPRESSED_BYTES.contains(&bytes) {
            let message = gzip(&first[PREFIX_BYTES..], rest).expect("writes to memory");
            self.buffer.put_u8(1);
            self.buffer.put_u32(u32::try_from(message.len()).expect("a few MiB"));
            self.buffer.put_slice(&message);
            return;
        }
        self.buffer.put_slice(first);
        for event in rest {
            if event.len() < ZERO_COPY_BYTES_MIN {
                self.buffer.put_slice(event);
            } else {
                self.finish_chunk();
                self.bytes += event.len();
                self.chunks.push(event.clone());
            }
            if self.buffer.len() >= CHUNK_BYTES {
                self.finish_chunk();
            }
        }
    }

    fn is_full(&self) -> bool {
        self.bytes + self.buffer.len() >= CHUNK_BYTES
    }

    fn disconnect(&self) -> &Arc<Notify> {
        &self.late
    }
}

fn gzip(first: &[u8], rest: &[Bytes]) -> std::io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(first)?;
    rest.iter().try_for_each(|chunk| encoder.write_all(chunk))?;
    encoder.finish()
}

impl FrameBuffer {
    /// Creates a buffer, which compresses its messages if `is_gzip` is set.
    pub(super) fn new(is_gzip: bool) -> FrameBuffer {
        FrameBuffer {
            is_gzip,
            ..FrameBuffer::default()
        }
    }

    fn finish_chunk(&mut self) {
        if !self.buffer.is_empty() {
            let chunk = self.buffer.split().freeze();
            self.bytes += chunk.len();
            self.chunks.push(chunk);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.chunks.is_empty() && self.buffer.is_empty()
    }

    /// Returns the collected chunks.
    pub(super) fn take(&mut self) -> Vec<Bytes> {
        self.finish_chunk();
        self.bytes = 0;
        std::mem::take(&mut self.chunks)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use mvcc::{KeyRange, LeaseId, Revision};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::{array, option};
    use proto::mvccpb::{Event, KeyValue};
    use watchers::{Limits, NewWatcher, WatchFilter, WatcherStream, Watchers};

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

    fn encoded(events: &[Event]) -> EncodedEvents {
        let field = |event: &Event| {
            let response = WatchResponse {
                events: vec![event.clone()],
                ..Default::default()
            };
            Bytes::from(response.encode_to_vec())
        };
        let chunks: Arc<[Bytes]> = events.iter().map(field).collect();
        EncodedEvents {
            events: events.len(),
            bytes: chunks.iter().map(Bytes::len).sum(),
            chunks,
        }
    }

    fn read(frames: &mut FrameBuffer) -> Vec<WatchResponse> {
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

    /// Generates varints of every encoded length, and 0, which protobuf omits.
    fn number() -> impl Strategy<Value = u64> {
        (any::<u64>(), 0..=64u32).prop_map(|(bits, shift)| bits.checked_shr(shift).unwrap_or(0))
    }

    /// Generates value sizes near the boundaries where a length varint grows by a byte, or where events become
    /// zero-copy.
    fn value_bytes() -> impl Strategy<Value = usize> {
        prop_oneof![4 => 0..140usize, 1 => 4050..4100usize, 1 => 16_330..16_400usize]
    }

    /// Applies one revision for each operation. An operation with a value size and a lease is a put, and one without is
    /// a deletion. Returns the events both as the server encodes them and as generated protobuf messages.
    fn history(operations: &[(u8, Option<(usize, u64)>)], previous: bool) -> (EncodedEvents, Vec<Event>) {
        struct Captured(EncodedEvents);
        impl watchers::WatchSink for Captured {
            fn send_events(&mut self, events: watchers::OutgoingEvents<'_>, _: impl Iterator<Item = i64>) {
                self.0 = events.encoded.clone();
            }
            fn is_full(&self) -> bool {
                false
            }
            fn send_progress(&mut self, _: Option<i64>, _: Revision) {}
            fn send_compacted(&mut self, _: i64, _: Revision) {}
        }

        let disk = Arc::new(storage::disk::simulated::SimulatedDisk::new());
        let store = storage::Store::create(disk, "/db".as_ref()).expect("a store");
        let mut store = mvcc::Store::open(store.committed().clone()).expect("open").store;
        let (mut pairs, mut events) = (BTreeMap::<u8, KeyValue>::new(), Vec::new());
        for &(name, put) in operations {
            let mut change = store.write_txn();
            let mut kv = KeyValue {
                key: vec![name].into(),
                mod_revision: events.len() as i64 + 2,
                ..Default::default()
            };
            let before = pairs.remove(&name);
            if let Some((bytes, lease)) = put {
                kv.value = vec![7; bytes].into();
                kv.lease = lease.cast_signed();
                kv.version = before.as_ref().map_or(1, |old| old.version + 1);
                kv.create_revision = (before.as_ref()).map_or(kv.mod_revision, |old| old.create_revision);
                change.put(&kv.key, &kv.value, (lease != 0).then_some(LeaseId(kv.lease)));
                pairs.insert(name, kv.clone());
            } else {
                change.delete_range(&KeyRange::Single(kv.key.clone()));
            }
            if change.finish().is_some() {
                events.push(Event {
                    r#type: i32::from(put.is_none()),
                    kv: Some(kv),
                    prev_kv: before.filter(|_| previous),
                });
            }
        }
        let view = store.view();
        let all = Watchers::new(view.revision(), Limits::default());
        let mut stream = WatcherStream::open(Arc::new(all));
        let watcher = NewWatcher {
            interest: WatchFilter {
                keys: KeyRange::All,
                puts: true,
                deletes: true,
                prev_kv: previous,
                fragment: true,
            },
            start: Revision(1),
            progress_notify: false,
        };
        stream.add(0, watcher, view.revision());
        let plan = stream.catch_up().plan(&view, usize::MAX).expect("history");
        let mut captured = Captured(EncodedEvents::default());
        stream.apply_catch_up(plan.read(|bytes| bytes).expect("history"), &mut captured);
        (captured.0, events)
    }

    proptest! {
           #[test]
           fn response_encoding_matches_prost(
               operations in vec((0..3u8, option::weighted(0.7, (value_bytes(), number()))), 0..20),
               previous: bool,
               [cluster_id, member_id, revision, raft_term, id] in array::uniform5(number()),
               fragment_bytes_max in option::of(prop_oneof![0..500usize, 0..100_000usize]),
           ) {
               let (encoded, events) = history(&operations, previous);
               prop_assume!(!events.is_empty());
               let (revision, watch_id) = (revision.cast_signed(), id.cast_signed());
               let ids = encode_ids(cluster_id, member_id);
               let header = WatchHeader { ids: &ids, revision, term: raft_term };
               let mut frames = FrameBuffer::default();
               EventBatch { header, encoded: &encoded, fragment_bytes_max }.send(watch_id, &mut frames);
    let sent: Vec<u8> = frames.chunks.concat().into_iter().chain(frames.buffer.to_vec()).collect();

               // The expected fragments are built independently. Only the number of events in each fragment is taken
               // from the actual output.
               let (mut expected, mut rest) = (Vec::new(), &events[..]);
               for fragment in read(&mut frames) {
                   let part = rest.split_off(..fragment.events.len()).expect("no more events");
                   let response = WatchResponse {
                       header: Some(ResponseHeader { cluster_id, member_id, revision, raft_term }),
                       watch_id,
                       fragment: !rest.is_empty(),
                       events: part.to_vec(),
                       ..Default::default()
                   };
                   let length = response.encoded_len();
                   let fits = fragment_bytes_max.is_none_or(|max| length < max);
                   prop_assert!(part.len() == 1 || part.len() > 1 && fits);
                   expected.push(0);
                   expected.extend((length as u32).to_be_bytes());
                   expected.extend(response.encode_to_vec());
               }
               prop_assert!(rest.is_empty());
               prop_assert_eq!(sent, expected);
           }
       }

    /// [WA-21]
    #[test]
    fn oversized_response_is_fragmented_between_events() {
        let send = |events: &[Event], fragment_bytes_max, frames: &mut FrameBuffer| {
            let encoded = encoded(events);
            let events = EventBatch {
                header: WatchHeader {
                    ids: &[],
                    revision: 0,
                    term: 0,
                },
                encoded: &encoded,
                fragment_bytes_max: Some(fragment_bytes_max),
            };
            events.send(-3, frames);
        };
        let events: Vec<Event> = (0..5).map(|_| event(1000)).collect();
        let mut frames = FrameBuffer::default();
        send(&events, 2500, &mut frames);
        let responses = read(&mut frames);
        let counts: Vec<usize> = responses.iter().map(|part| part.events.len()).collect();
        assert_eq!(counts, [2, 2, 1]);
        let is_fragment: Vec<bool> = responses.iter().map(|part| part.fragment).collect();
        assert_eq!(is_fragment, [true, true, false]);
        assert!(responses.iter().all(|part| part.watch_id == -3));
        send(&events[..1], 500, &mut frames);
        assert_eq!(read(&mut frames).len(), 1);
    }
}
