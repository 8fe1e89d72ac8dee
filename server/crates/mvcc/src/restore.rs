//! Rebuilds the key index from the records when a store opens.
//!
//! The file stores records by revision, so their keys are in random order. Inserting the records one by one would need
//! a lookup per record in an index far larger than the CPU caches. Instead, records are collected into chunks and
//! sorted by key, and each chunk is merged with the index in a single pass. Chunks grow with the index, so that the
//! number of passes stays small.

use std::collections::HashMap;
use std::panic::resume_unwind;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

use bytes::Bytes;
use storage::{Bucket, Committed, key_prefix};

use crate::checkpoint::Checkpoint;
use crate::error::MvccError;
use crate::history::KeyChange;
use crate::key_block::{KEY_BYTES_MAX, shared_length};
use crate::key_index::{IndexRecord, KeyIndex};
use crate::marks::CompactionMarks;
use crate::record::{LeaseId, MalformedRecord, RecordFields};
use crate::revision::{ChangePosition, RecordKey, Revision, SUB_MAX, encode_live};
use crate::state::{KEY_BUCKET, decode_record_key};

/// Number of records in the first chunk: about 20 MiB with keys of usual length.
const CHUNK_RECORDS_MIN: u64 = 1 << 18;

/// Maximum number of records in a chunk. Such a chunk takes about 80 MiB, which is freed once the store has opened.
const CHUNK_RECORDS_MAX: u64 = 1 << 20;

/// A chunk is complete once it has this many bytes of keys, so that the offsets of its keys fit in 32 bits.
const CHUNK_KEY_BYTES: usize = 256 << 20;

/// Smaller groups of keys are sorted by comparison, and so are those that remain after this many passes.
const RADIX_GROUP_MIN: usize = 8;
const RADIX_PASSES_MAX: u32 = 4;

/// The state restored from the records of a file.
#[derive(Default)]
pub(crate) struct RestoredHistory {
    pub(crate) index: KeyIndex,
    /// Revision of the last record; 0 if there is none.
    pub(crate) last: Revision,
    /// The leases of keys whose newest record is not a tombstone.
    pub(crate) attached: HashMap<Bytes, LeaseId>,
    /// Size of the records that were read on top of a checkpoint.
    pub(crate) tail_bytes: u64,
}

/// Brings a checkpoint up to date with the records after it, and with the compaction at `compacted`.
pub(crate) fn restore_from(
    checkpoint: Checkpoint,
    records: Option<&Bucket>,
    compacted: Option<Revision>,
) -> Result<RestoredHistory, MvccError> {
    let mut restored = RestoredHistory {
        last: checkpoint.revision(),
        index: checkpoint.snapshot.index,
        attached: checkpoint.attached,
        tail_bytes: 0,
    };
    let before = ChangePosition {
        revision: restored.last,
        sub: SUB_MAX,
    };
    let mut last = Some(before);
    let tail = records.map(|records| records.range(&encode_live(before)));
    for entry in tail.transpose()?.into_iter().flatten() {
        let (stored_key, bytes) = entry?;
        let at = decode_record_key(&stored_key)?;
        check_order(last.replace(at.position), at.position)?;
        let record = decode(at.position, &bytes)?;
        attach(&mut restored.attached, at, &record);
        restored.index.insert(record.key, index_record(at, &record));
        restored.last = at.position.revision;
        restored.tail_bytes += bytes.len() as u64;
    }
    if let Some(at) = compacted {
        let next = restored.index.compact(b"", at, usize::MAX);
        assert!(next.is_none(), "the step has no limit");
    }
    Ok(restored)
}

fn index_record(at: RecordKey, fields: &RecordFields<'_>) -> IndexRecord {
    IndexRecord {
        change: KeyChange::new(at.position, at.tombstone),
        created: fields.create_revision,
        version: fields.version,
    }
}

/// Reads all records and builds the index. One thread reads and sorts chunks while another thread merges them; both
/// tasks take about the same time.
pub(crate) fn restore(records: Option<&Bucket>) -> Result<RestoredHistory, MvccError> {
    let Some(records) = records else {
        return Ok(RestoredHistory::default());
    };
    thread::scope(|scope| {
        // The channel has no buffer, so a full chunk waits until the previous chunk is merged, and at most two chunks
        // are in memory.
        let (sender, chunks) = sync_channel::<SortedChunk>(0);
        let merging = scope.spawn(move || {
            let mut index = KeyIndex::default();
            for chunk in chunks {
                chunk.move_into(&mut index);
            }
            index
        });
        let read = read_chunks(records, &sender);
        drop(sender);
        let index = merging.join().unwrap_or_else(|panic| resume_unwind(panic));
        let (last, attached) = read?;
        Ok(RestoredHistory {
            index,
            last,
            attached,
            tail_bytes: 0,
        })
    })
}

type LeaseByKey = HashMap<Bytes, LeaseId>;

fn read_chunks(records: &Bucket, sender: &SyncSender<SortedChunk>) -> Result<(Revision, LeaseByKey), MvccError> {
    let mut attached = HashMap::new();
    let mut chunk = Chunk::after(0, 0);
    let mut total_records = 0;
    let mut last = None;
    records.visit(|stored_key, record| {
        let at = decode_record_key(stored_key)?;
        check_order(last, at.position)?;
        last = Some(at.position);
        let record = decode(at.position, record)?;
        attach(&mut attached, at, &record);
        chunk.push(at, &record);
        if chunk.is_full() {
            total_records += chunk.records.len() as u64;
            let next = Chunk::after(total_records, chunk.keys.len());
            // Sending fails only if the merging thread panicked, which is propagated later.
            let _ = sender.send(std::mem::replace(&mut chunk, next).sort());
        }
        Ok::<(), MvccError>(())
    })?;
    let _ = sender.send(chunk.sort());
    let last = last.map_or(Revision(0), |position: ChangePosition| position.revision);
    Ok((last, attached))
}

fn attach(attached: &mut LeaseByKey, at: RecordKey, record: &RecordFields<'_>) {
    match record.lease.filter(|_| !at.tombstone) {
        Some(lease) => drop(attached.insert(Bytes::copy_from_slice(record.key), lease)),
        None if attached.is_empty() => {}
        None => drop(attached.remove(record.key)),
    }
}

/// Checks that positions strictly ascend. The file's key order does not guarantee this, because a live record and a
/// tombstone at the same position have different keys.
fn check_order(last: Option<ChangePosition>, position: ChangePosition) -> Result<(), MvccError> {
    if last < Some(position) {
        return Ok(());
    }
    Err(MvccError::InvalidEntry {
        bucket: KEY_BUCKET,
        entry: position.to_string(),
        what: "exists twice",
    })
}

fn decode(position: ChangePosition, record: &[u8]) -> Result<RecordFields<'_>, MvccError> {
    let record_error = |source| MvccError::InvalidRecord { position, source };
    let fields = RecordFields::decode(record).map_err(record_error)?;
    if fields.key.len() <= KEY_BYTES_MAX {
        Ok(fields)
    } else {
        Err(record_error(MalformedRecord(
            "the key is longer than any request allows",
        )))
    }
}

/// Records that are not in the index yet.
struct Chunk {
    keys: Vec<u8>,
    records: Vec<ChunkRecord>,
    records_max: usize,
}

struct ChunkRecord {
    start: u32,
    end: u32,
    record: IndexRecord,
}

impl Chunk {
    /// An empty chunk that will be merged after `before` records, with an expected key size of `key_bytes`. Memory is
    /// allocated up front, because growing would copy everything several times. The first chunk is not preallocated,
    /// because most files do not fill it.
    fn after(before: u64, key_bytes: usize) -> Chunk {
        let records_max = (before / 2).clamp(CHUNK_RECORDS_MIN, CHUNK_RECORDS_MAX) as usize;
        Chunk {
            keys: Vec::with_capacity(key_bytes),
            records: Vec::with_capacity(if before == 0 { 0 } else { records_max }),
            records_max,
        }
    }

    fn push(&mut self, at: RecordKey, fields: &RecordFields<'_>) {
        let start = self.offset();
        self.keys.extend_from_slice(fields.key);
        let record = index_record(at, fields);
        self.records.push(ChunkRecord {
            start,
            end: self.offset(),
            record,
        });
    }

    fn offset(&self) -> u32 {
        u32::try_from(self.keys.len()).expect("bounded by CHUNK_KEY_BYTES and KEY_BYTES_MAX")
    }

    /// Whether the chunk is ready to be merged.
    fn is_full(&self) -> bool {
        self.records.len() >= self.records_max || self.keys.len() >= CHUNK_KEY_BYTES
    }

    fn key(&self, entry: &ChunkRecord) -> &[u8] {
        &self.keys[entry.start as usize..entry.end as usize]
    }

    fn sort(self) -> SortedChunk {
        let mut order: Vec<(u64, u32)> = (0..).zip(&self.records).map(|(slot, _)| (0, slot)).collect();
        self.sort_group(&mut order, RADIX_PASSES_MAX);
        let slots = order.into_iter().map(|(_, slot)| slot).collect();
        SortedChunk { chunk: self, slots }
    }

    /// An MSD radix sort of slots, with digits of 8 bytes. A comparison of whole keys would miss the CPU's caches. The
    /// slots ascend with the positions, so they order the records of one key.
    fn sort_group(&self, group: &mut [(u64, u32)], passes: u32) {
        let key = |slot: u32| self.key(&self.records[slot as usize]);
        if passes == 0 || group.len() <= RADIX_GROUP_MIN {
            return group.sort_unstable_by_key(|(_, slot)| (key(*slot), *slot));
        }

        let first = key(group[0].1);
        let shared = group.iter().fold(first.len(), |shared, (_, slot)| {
            if key(*slot).starts_with(&first[..shared]) {
                shared
            } else {
                shared_length(key(*slot), first)
            }
        });
        for (digit, slot) in &mut *group {
            *digit = key_prefix(&key(*slot)[shared..]);
        }
        group.sort_unstable();

        // Keys with equal digits may still differ in later bytes, or in trailing zeros.
        for equal in group.chunk_by_mut(|left, right| left.0 == right.0) {
            self.sort_group(equal, passes - 1);
        }
    }
}

/// A chunk and the order of its records, by key and then by position.
struct SortedChunk {
    chunk: Chunk,
    slots: Vec<u32>,
}

impl SortedChunk {
    fn move_into(self, index: &mut KeyIndex) {
        if self.slots.is_empty() {
            return;
        }
        index.merge(self.slots.iter().map(|slot| {
            let entry = &self.chunk.records[*slot as usize];
            (self.chunk.key(entry), entry.record)
        }));
    }
}

/// The revision at which a store opens from this file.
///
/// # Errors
/// When the file cannot be read.
pub fn stored_revision(committed: &Committed) -> Result<Revision, MvccError> {
    let compacted = stored_compaction(committed)?.unwrap_or_default();
    Ok(crate::last_record_revision(committed)?
        .max(compacted)
        .max(Revision::FIRST))
}

/// The revision of the last compaction, which need not have finished.
pub(crate) fn stored_compaction(committed: &Committed) -> Result<Option<Revision>, MvccError> {
    Ok(CompactionMarks::read(committed)?.latest())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Keys consist of few long parts and of zeros, so that many share several digits.
        #[test]
        fn chunk_is_sorted_by_key_and_then_by_position(
            keys in prop::collection::vec(prop::collection::vec(0..4_usize, 0..8), 0..400),
        ) {
            let parts: [&[u8]; 4] = [b"/registry/", b"/registrz/", b"\0", b"a"];
            let keys = Vec::from_iter(keys.iter().map(|key| key.iter().flat_map(|part| parts[*part]).copied().collect::<Vec<u8>>()));
            let mut chunk = Chunk::after(0, 0);
            for (revision, key) in (1..).zip(&keys) {
                let at = RecordKey::live(ChangePosition::first(Revision(revision)));
                chunk.push(at, &RecordFields { key, ..RecordFields::default() });
            }
            let mut expected = Vec::from_iter((0..).take(keys.len()));
            expected.sort_by_key(|slot: &u32| &keys[*slot as usize]);
            prop_assert_eq!(chunk.sort().slots, expected);
        }
    }
}
