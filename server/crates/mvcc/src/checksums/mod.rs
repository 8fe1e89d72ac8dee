//! Checksums of the records, which etcd's format lacks. They are in a bucket of their own, so they are committed with
//! their records, and are part of every backup and snapshot.
//!
//! etcd and release 0.5.0 keep the bucket, but do not update it. They never change a record, so each checksum stays true.
//! They add records, which get their checksums when the store opens here again. They also delete records, but only up to
//! their last compaction. So a checksum without a record means damage if it is later than that compaction, or if the
//! compaction is the one that [`PRUNED_MARK`] names.

mod chunk;
mod quarantine;
mod read;
mod verify;

use bytes::Bytes;
use storage::{Batch, Committed};

use self::chunk::{Checksum, ChunkBuilder, Entry};
pub(crate) use self::quarantine::Quarantine;
pub(crate) use self::read::ReadVerifier;
pub use self::verify::{ChecksumReport, Damage, DamageKind, find_index_damage, repair_records};
use crate::error::MvccError;
use crate::record::KeyValue;
use crate::revision::{ChangePosition, RecordKey, Revision, encode_live, encode_mark};
use crate::state::{KEY_BUCKET, decode_record_key};

/// The bucket of the checksums. Its content differs between members that have the same records.
pub const CHECKSUM_BUCKET: &str = "holdfastChecksums";

/// The key of the last compaction that has also removed the checksums of its records. It sorts before all chunks.
const PRUNED_MARK: &str = "\0";

/// A chunk of this many entries takes a quarter of a page. Each commit writes the newest chunk again.
const CHUNK_ENTRIES_MAX: usize = 128;

/// Adds the checksums of new records to the batch.
#[derive(Default)]
pub(crate) struct ChecksumWriter {
    open: ChunkBuilder,
    /// The key under which an earlier part of the open chunk is stored.
    stored_key: Option<Bytes>,
    is_changed: bool,
}

impl ChecksumWriter {
    /// Adds the checksum of a record that is later than all others.
    pub(crate) fn add(&mut self, position: ChangePosition, pair: &KeyValue, batch: &mut Batch) {
        let checksum = Checksum::of(pair);
        self.open.push(Entry { position, checksum });
        self.is_changed = true;
        if self.open.entries() == CHUNK_ENTRIES_MAX {
            self.close_chunk(batch);
        }
    }

    /// Adds the open chunk to `batch`, which is about to be committed.
    pub(crate) fn flush(&mut self, batch: &mut Batch) {
        if !std::mem::take(&mut self.is_changed) {
            return;
        }
        let key = self.open.key();
        if let Some(outdated) = self.stored_key.replace(key.clone()) {
            batch.delete(CHECKSUM_BUCKET, outdated);
        }
        let value = self.open.value(&key);
        batch.put(CHECKSUM_BUCKET, key, value);
    }

    /// Makes later checksums go to a new chunk, so that a compaction can change all existing chunks.
    pub(crate) fn close_chunk(&mut self, batch: &mut Batch) {
        self.flush(batch);
        self.open.clear();
        self.stored_key = None;
    }
}

/// Adds the checksums of the records that another program has written. Returns whether there are any.
pub(crate) fn add_missing(committed: &Committed, batch: &mut Batch) -> Result<bool, MvccError> {
    let Some(records) = committed.bucket(KEY_BUCKET)? else {
        return Ok(false);
    };
    let last_chunk = match committed.bucket(CHECKSUM_BUCKET)? {
        Some(chunks) => chunks.last()?.filter(|(key, _)| key != PRUNED_MARK),
        None => None,
    };
    let covered = match last_chunk.map(|(key, _)| RecordKey::decode(&key)) {
        None => None,
        Some(Some(key)) => Some(key.position),
        // The verification reports this chunk. The records are usable without it.
        Some(None) => return Ok(false),
    };

    let (mut writer, mut has_added) = (ChecksumWriter::default(), false);
    for stored in records.range(&encode_live(covered.unwrap_or(ChangePosition::first(Revision(0)))))? {
        let (key, record) = stored?;
        let position = decode_record_key(&key)?.position;
        if Some(position) > covered {
            let pair = KeyValue::decode(record).map_err(|source| MvccError::InvalidRecord { position, source })?;
            writer.add(position, &pair, batch);
            has_added = true;
        }
    }
    writer.close_chunk(batch);
    Ok(has_added)
}

/// Changes of chunks: each key with its new value, or with none if the chunk is deleted.
#[derive(Default)]
pub(crate) struct PrunedChunks(Vec<(Bytes, Option<Bytes>)>);

impl PrunedChunks {
    /// Removes checksums from the chunks that end at `from` or later. It stops before the chunk that has `until`, or,
    /// without `until`, after the chunk that reaches the revision `at` of the compaction.
    ///
    /// `committed` may lack the last changes of an earlier compaction. So `is_kept` must decide about every record
    /// before `at`, not only about those that this compaction deletes.
    pub(crate) fn find(
        committed: &Committed,
        (from, until): (ChangePosition, Option<ChangePosition>),
        at: Revision,
        is_kept: impl Fn(ChangePosition) -> bool,
    ) -> Result<PrunedChunks, MvccError> {
        let mut pruned = PrunedChunks::default();
        let Some(chunks) = committed.bucket(CHECKSUM_BUCKET)? else {
            return Ok(pruned);
        };
        let (until, end) = (until.map(encode_live), encode_live(ChangePosition::first(at)));
        for stored in chunks.range(&encode_live(from))? {
            let (key, value) = stored?;
            if until.is_some_and(|until| key[..] >= until[..]) {
                break;
            }

            // A damaged chunk proves nothing about its records, and is deleted.
            let entries = chunk::decode(&key, &value).unwrap_or_default();
            let mut kept = ChunkBuilder::default();
            for entry in &entries {
                if entry.position.revision >= at || is_kept(entry.position) {
                    kept.push(*entry);
                }
            }
            if entries.is_empty() || kept.entries() < entries.len() {
                // Copy the key, so that the change does not keep the old state of the file alive.
                let value = (kept.entries() > 0).then(|| kept.value(&key));
                pruned.0.push((Bytes::copy_from_slice(&key), value));
            }
            if key[..] >= end[..] {
                break;
            }
        }
        Ok(pruned)
    }

    pub(crate) fn add_to(self, batch: &mut Batch) {
        for (key, value) in self.0 {
            match value {
                Some(value) => batch.put(CHECKSUM_BUCKET, key, value),
                None => batch.delete(CHECKSUM_BUCKET, key),
            }
        }
    }
}

/// Records that the compaction at `at` has pruned all chunks.
pub(crate) fn mark_pruned(at: Revision, batch: &mut Batch) {
    let mark = Bytes::copy_from_slice(&encode_mark(at));
    batch.put(CHECKSUM_BUCKET, PRUNED_MARK.into(), mark);
}
