//! The hash of the records that members compare: a CRC-32C over the bucket's name, then the key and value of each
//! included record, in order.

use crate::error::{MvccError, ReadError};
use crate::history::{KeyChange, record_survives};
use crate::record::RecordFields;
use crate::revision::{ChangePosition, RecordKey, Revision};
use crate::state::{KEY_BUCKET, StoreState};

/// Number of compaction hashes to keep; those with the highest revisions are kept. etcd keeps the same number. Two
/// members compare the hashes that both have.
pub(crate) const HASHES_MAX: usize = 10;

/// A hash and the revisions it covers. Only hashes with the same two revisions are comparable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyHash {
    /// CRC-32C over the records.
    pub hash: u32,
    /// The last compaction before the hash was computed, if any.
    pub compact_revision: Option<Revision>,
    /// The last revision that the hash includes.
    pub revision: Revision,
}

/// Returns the hash at a revision.
pub(crate) fn hash(state: &StoreState, requested: Option<Revision>) -> Result<KeyHash, ReadError> {
    let cached = state.hashes.iter().find(|hash| Some(hash.revision) == requested);
    if let Some(cached) = cached {
        return Ok(*cached);
    }
    let revision = state.resolve_revision(requested, state.revision)?;
    let mut digest = Digest::new(state.compacted, state.index.has_any_key(revision));
    for record in state.records_from(ChangePosition::first(Revision(0)))? {
        let (key, record) = record?;
        if key.position.revision > revision {
            break;
        }
        digest.add(key, record.bytes(), |any_survives| {
            let change = KeyChange::new(key.position, key.tombstone);
            let fields = RecordFields::decode(record.bytes()).map_err(|source| MvccError::InvalidRecord {
                position: key.position,
                source,
            })?;
            let survives_at = |at| record_survives(change, state.index.last_change(fields.key, at), at);
            match (any_survives, state.compacted) {
                // Exclude records that the last compaction deletes, even if it has not deleted them yet.
                (false, Some(compacted)) => Ok(survives_at(compacted)),
                _ => Ok(!key.tombstone && survives_at(revision)),
            }
        })?;
    }
    Ok(digest.finish(revision))
}

/// A hash that is being computed.
#[derive(Debug, Clone)]
pub(crate) struct Digest {
    hash: u32,
    compacted: Option<Revision>,
    /// Whether any record remains after a compaction at the hash's revision. If no record remains, etcd's hash includes
    /// all records that the last compaction kept.
    any_survives: bool,
}

impl Digest {
    pub(crate) fn new(compacted: Option<Revision>, any_survives: bool) -> Digest {
        Digest {
            hash: crc32c::crc32c(KEY_BUCKET.as_bytes()),
            compacted,
            any_survives,
        }
    }

    /// Adds the next record to the hash, unless it is excluded.
    ///
    /// For a record up to the last compaction, `is_included(any_survives)` decides whether it is hashed. If the
    /// argument is true, the callback must return whether the record survives a compaction at the hash's revision. If
    /// the argument is false, the callback must return whether the record survives the last compaction.
    pub(crate) fn add(
        &mut self,
        key: RecordKey,
        record: &[u8],
        is_included: impl FnOnce(bool) -> Result<bool, MvccError>,
    ) -> Result<(), MvccError> {
        if let Some(compacted) = self.compacted
            && key.position.revision <= compacted
        {
            let is_tombstone_at_compaction = key.tombstone && key.position.revision == compacted;
            if is_tombstone_at_compaction || !is_included(self.any_survives)? {
                return Ok(());
            }
        }
        let (key, length) = key.encode();
        self.hash = crc32c::crc32c_append(self.hash, &key[..length]);
        self.hash = crc32c::crc32c_append(self.hash, record);
        Ok(())
    }

    pub(crate) fn finish(self, revision: Revision) -> KeyHash {
        KeyHash {
            hash: self.hash,
            compact_revision: self.compacted,
            revision,
        }
    }
}
