//! Encodes events for the wire: `mvccpb.Event` as a field of `WatchResponse`.
//!
//! ```text
//! 5a length { 08 01 if deleted   12 length record (of a deletion, plus 18 mod_revision)
//!             1a length previous record, if requested and present }
//! ```
//!
//! The store keeps each record as an encoded `mvccpb.KeyValue`, so the record is copied into the event without being
//! encoded again.
//!
//! Events are encoded once, back to back, into blocks. A response consists of a few slices of those blocks, so the
//! thread that sends and frees the response does no work per event.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use mvcc::{Event, EventKind, KeyValue, MvccError, View};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

/// Field 11 of `WatchResponse`, length-delimited.
const EVENTS: u8 = 11 << 3 | 2;
const TYPE: u8 = 1 << 3;
const TYPE_DELETE: u8 = 1;
const KV: u8 = 2 << 3 | 2;
const PREVIOUS: u8 = 3 << 3 | 2;
/// Field 3 of `KeyValue`.
const MOD_REVISION: u8 = 3 << 3;

/// The size of a block. A block is larger only if a single event needs more. A slice keeps its whole block in memory.
const BLOCK_BYTES: usize = 64 << 10;
/// A part of a block that is shorter than this is copied instead of sliced, so that it does not keep the block in
/// memory.
const MIN_SLICE_BYTES: usize = 4 << 10;

/// The events of one response in order.
#[derive(Debug, Clone, Default)]
pub struct EncodedEvents {
    /// The events, encoded as fields of `WatchResponse`. No event spans two chunks.
    pub chunks: Arc<[Bytes]>,
    /// The number of events.
    pub events: usize,
    /// The size of all events together.
    pub bytes: usize,
}

impl EncodedEvents {
    /// Splits the events into fragments of fewer than `bytes_max` bytes; a larger event is a fragment by itself.
    #[must_use]
    pub fn fragments(&self, bytes_max: usize) -> Vec<Vec<Bytes>> {
        let mut fragments = Vec::new();
        let (mut fragment, mut bytes) = (Vec::new(), 0);
        for chunk in self.chunks.iter() {
            let mut chunk = chunk.clone();
            while !chunk.is_empty() && bytes + chunk.len() >= bytes_max {
                let mut cut = 0;
                while cut < chunk.len() {
                    let end = cut + first_event_len(&chunk[cut..]);
                    if bytes + cut > 0 && bytes + end >= bytes_max {
                        break;
                    }
                    cut = end;
                }
                fragment.extend((cut > 0).then(|| chunk.split_to(cut)));
                fragments.push(std::mem::take(&mut fragment));
                bytes = 0;
            }
            bytes += chunk.len();
            fragment.extend((!chunk.is_empty()).then_some(chunk));
        }
        fragments.extend((!fragment.is_empty()).then_some(fragment));
        fragments
    }
}

fn first_event_len(chunk: &[u8]) -> usize {
    let body = decode_varint(&mut &chunk[1..]).expect("a chunk holds whole events");
    field_len(usize::try_from(body).expect("it is in memory"))
}

/// The size of a length-delimited field.
fn field_len(body: usize) -> usize {
    1 + encoded_len_varint(body as u64) + body
}

/// An event with everything that its encoding needs.
pub(crate) struct EventField<'a> {
    event: &'a Event,
    previous: Option<KeyValue>,
}

impl<'a> EventField<'a> {
    /// Prepares an event for encoding. Reads the previous key-value pair from `view` if that pair is requested and
    /// exists.
    pub(crate) fn read(event: &'a Event, previous: bool, view: &View) -> Result<EventField<'a>, MvccError> {
        let previous = if previous { view.previous(event)? } else { None };
        Ok(EventField { event, previous })
    }

    pub(crate) fn encoded_len(&self) -> usize {
        field_len(self.body_len())
    }

    /// If the event is a deletion, returns its revision, which the stored record of a deletion does not contain.
    fn deleted_at(&self) -> Option<u64> {
        let revision = self.event.position.revision.0.cast_unsigned();
        (self.event.kind == EventKind::Delete).then_some(revision)
    }

    fn kv_len(&self) -> usize {
        let revision = self.deleted_at().map_or(0, |at| 1 + encoded_len_varint(at));
        self.event.pair.record().len() + revision
    }

    fn body_len(&self) -> usize {
        let kind = self.deleted_at().map_or(0, |_| 2);
        let previous = self.previous.as_ref().map_or(0, |pair| field_len(pair.record().len()));
        kind + field_len(self.kv_len()) + previous
    }

    pub(crate) fn encode(&self, buffer: &mut Vec<u8>) {
        buffer.put_u8(EVENTS);
        encode_varint(self.body_len() as u64, buffer);
        if self.deleted_at().is_some() {
            buffer.put_slice(&[TYPE, TYPE_DELETE]);
        }
        buffer.put_u8(KV);
        encode_varint(self.kv_len() as u64, buffer);
        buffer.put_slice(self.event.pair.record());
        if let Some(revision) = self.deleted_at() {
            buffer.put_u8(MOD_REVISION);
            encode_varint(revision, buffer);
        }
        if let Some(pair) = &self.previous {
            buffer.put_u8(PREVIOUS);
            encode_varint(pair.record().len() as u64, buffer);
            buffer.put_slice(pair.record());
        }
    }
}

/// Watchers that receive the same events.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Recipient {
    /// The ID by which the caller identifies this group of watchers.
    pub(crate) group_id: usize,
    /// Whether the watchers requested previous key-value pairs.
    pub(crate) prev_kv: bool,
}

/// Encodes events for many recipients. Each event is encoded at most twice: once with its previous pair and once
/// without.
#[derive(Default)]
pub(crate) struct Encoder {
    blocks: Vec<Vec<u8>>,
    /// The two blocks being filled: one for events without previous pairs, and one for events with them.
    open: [Option<usize>; 2],
    bytes: usize,
    selections: BTreeMap<usize, RecipientEvents>,
}

/// Consecutive events in a block.
#[derive(Clone)]
struct BlockSpan {
    block: usize,
    range: Range<usize>,
}

/// The events of one recipient.
#[derive(Default)]
struct RecipientEvents {
    runs: Vec<BlockSpan>,
    events: usize,
}

impl Encoder {
    /// Adds an event to the responses of these recipients.
    pub(crate) fn add(&mut self, view: &View, event: &Event, recipients: &[Recipient]) -> Result<(), MvccError> {
        let mut forms: [Option<BlockSpan>; 2] = [None, None];
        for &Recipient { group_id, prev_kv } in recipients {
            let run = match &mut forms[usize::from(prev_kv)] {
                Some(run) => run,
                form => form.insert(self.append(&EventField::read(event, prev_kv, view)?, prev_kv)),
            };
            let selection = self.selections.entry(group_id).or_default();
            selection.events += 1;
            match selection.runs.last_mut() {
                Some(last) if last.block == run.block && last.range.end == run.range.start => {
                    last.range.end = run.range.end;
                }
                _ => selection.runs.push(run.clone()),
            }
        }
        Ok(())
    }

    fn append(&mut self, field: &EventField<'_>, previous: bool) -> BlockSpan {
        let length = field.encoded_len();
        let open = &mut self.open[usize::from(previous)];
        let block = match *open {
            Some(block) if self.blocks[block].len() + length <= BLOCK_BYTES => block,
            _ => {
                self.blocks.push(Vec::with_capacity(length));
                *open.insert(self.blocks.len() - 1)
            }
        };
        let buffer = &mut self.blocks[block];
        let range = buffer.len()..buffer.len() + length;
        field.encode(buffer);
        self.bytes += length;
        BlockSpan { block, range }
    }

    /// The size of the blocks.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the group ID and the events of each recipient that has events. Every buffer is passed through `keep`, so
    /// that the caller can track its memory.
    pub(crate) fn finish(self, keep: impl Fn(Bytes) -> Bytes) -> impl Iterator<Item = (usize, EncodedEvents)> {
        let freeze = move |buffer: Vec<u8>| keep(buffer.into_boxed_slice().into());
        let blocks: Vec<Bytes> = self.blocks.into_iter().map(&freeze).collect();
        self.selections
            .into_iter()
            .map(move |(number, selection)| (number, selection.gather(&blocks, &freeze)))
    }
}

impl RecipientEvents {
    fn gather(self, blocks: &[Bytes], freeze: impl Fn(Vec<u8>) -> Bytes) -> EncodedEvents {
        let (mut chunks, mut copied, mut bytes) = (Vec::new(), Vec::new(), 0);
        for BlockSpan { block, range } in self.runs {
            let block = &blocks[block];
            bytes += range.len();
            let is_sliced = range.len() >= MIN_SLICE_BYTES.min(block.len());
            if !copied.is_empty() && (is_sliced || copied.len() + range.len() > BLOCK_BYTES) {
                chunks.push(freeze(std::mem::take(&mut copied)));
            }
            if is_sliced {
                chunks.push(block.slice(range));
            } else {
                copied.extend_from_slice(&block[range]);
            }
        }
        if !copied.is_empty() {
            chunks.push(freeze(copied));
        }
        EncodedEvents {
            chunks: chunks.into(),
            events: self.events,
            bytes,
        }
    }
}
