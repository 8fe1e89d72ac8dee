//! An immutable state of the store, and how its records are read.

use std::sync::Arc;

use bytes::Bytes;
use storage::{Bucket, Committed, ValueRef};

use crate::checksums::{CHECKSUM_BUCKET, Quarantine, ReadVerifier};
use crate::error::{MvccError, RevisionError};
use crate::hash::KeyHash;
use crate::located::{LocatedKey, LocatedKeys};
use crate::recent::RecentRecords;
use crate::record::KeyValue;
use crate::revision::{ChangePosition, RECORD_KEY_BYTES, RecordKey, Revision, encode_live};
use crate::shared_index::SharedIndex;
use crate::totals::RecordTotal;

/// The bucket of the records.
pub(crate) const KEY_BUCKET: &str = "key";

/// A state of the store, held by the writer or by a view. The writer and the views share the underlying data.
pub(crate) struct StoreState {
    pub(crate) index: SharedIndex,
    pub(crate) recent: RecentRecords,
    pub(crate) committed: Committed,
    pub(crate) records: Option<Bucket>,
    /// The checksums of `records`, unless reads ignore them.
    pub(crate) chunks: Option<Bucket>,
    pub(crate) ignores_checksums: bool,
    /// Records up to this revision are in `records`, later ones in `recent`.
    pub(crate) committed_revision: Revision,
    pub(crate) revision: Revision,
    pub(crate) compacted: Option<Revision>,
    /// Hashes stored by compactions, by ascending revision.
    pub(crate) hashes: Arc<Vec<KeyHash>>,
    pub(crate) quarantine: Arc<Quarantine>,
    /// The records that were written since the store was opened.
    pub(crate) written: RecordTotal,
}

impl StoreState {
    /// An immutable snapshot of the current state, for readers.
    pub(crate) fn view(&self) -> StoreState {
        StoreState {
            index: self.index.view(self.revision),
            recent: self.recent.clone(),
            committed: self.committed.clone(),
            records: self.records.clone(),
            chunks: self.chunks.clone(),
            ignores_checksums: self.ignores_checksums,
            committed_revision: self.committed_revision,
            revision: self.revision,
            compacted: self.compacted,
            hashes: self.hashes.clone(),
            quarantine: self.quarantine.clone(),
            written: self.written,
        }
    }

    pub(crate) fn set_committed(&mut self, committed: Committed, revision: Revision) -> Result<(), MvccError> {
        assert!(
            (self.committed_revision..=self.revision).contains(&revision),
            "commits follow the applied revisions"
        );
        self.records = committed.bucket(KEY_BUCKET)?;
        if !self.ignores_checksums {
            self.chunks = committed.bucket(CHECKSUM_BUCKET)?;
        }
        self.committed = committed;
        self.committed_revision = revision;
        self.recent.drop_up_to(revision);
        Ok(())
    }

    /// Every record must pass this before it is returned to a client.
    pub(crate) fn verifier(&self) -> ReadVerifier<'_> {
        ReadVerifier::new(self.chunks.as_ref(), &self.quarantine, self.committed_revision)
    }

    /// Resolves the revision of a request, and fails if that revision is not readable. `current` is the current
    /// revision.
    pub(crate) fn resolve_revision(
        &self,
        requested: Option<Revision>,
        current: Revision,
    ) -> Result<Revision, RevisionError> {
        let revision = requested.unwrap_or(current);
        if revision > current {
            return Err(RevisionError::FutureRevision { current });
        }
        match self.compacted {
            Some(oldest) if revision < oldest => Err(RevisionError::Compacted { oldest }),
            _ => Ok(revision),
        }
    }

    pub(crate) fn get(&self, key: &[u8], revision: Revision) -> Result<Option<KeyValue>, MvccError> {
        self.index
            .get(key, revision)
            .map(|position| self.checked_pair(LocatedKey { key, position }))
            .transpose()
    }

    fn checked_pair(&self, located: LocatedKey<'_>) -> Result<KeyValue, MvccError> {
        let pair = self.pair(located.position)?;
        located.check(pair.key())?;
        Ok(pair)
    }

    /// The pair whose record is at `position`, which must come from the index.
    pub(crate) fn pair(&self, position: ChangePosition) -> Result<KeyValue, MvccError> {
        self.quarantine.check(position)?;
        let record = if position.revision > self.committed_revision {
            self.recent.get(position).map(|found| found.record.clone())
        } else if let Some(records) = &self.records {
            records.get(&encode_live(position))?
        } else {
            None
        };
        if let Some(record) = &record {
            self.verifier().verify(position, record)?;
        }
        decode_pair(position, record)
    }

    /// Reads the records of the keys in `slots`, in the order of the file. `read` gets each with its slot. A record is
    /// verified first, unless `is_confirmed` holds for it.
    pub(crate) fn read_each<'s>(
        &'s self,
        keys: &LocatedKeys,
        slots: impl Iterator<Item = usize>,
        is_confirmed: impl Fn(usize, &[u8]) -> bool,
        mut read: impl FnMut(usize, RecordRef<'s>) -> Result<(), MvccError>,
    ) -> Result<(), MvccError> {
        let mut order: Vec<(ChangePosition, usize)> = slots.map(|slot| (keys.get(slot).position, slot)).collect();
        if self.quarantine.has_records() {
            order
                .iter()
                .try_for_each(|(position, _)| self.quarantine.check(*position))?;
        }

        order.sort_unstable_by_key(|(position, _)| *position);
        let is_stored = |(position, _): &(ChangePosition, usize)| {
            self.records.is_some() && position.revision <= self.committed_revision
        };
        let (stored, others) = order.split_at(order.partition_point(is_stored));
        if let Some(records) = self.records.as_ref().filter(|_| !stored.is_empty()) {
            let record_keys = stored.iter().map(|(position, _)| encode_live(*position));
            let (mut found, mut verifier) = (stored.iter(), self.verifier());
            records.get_each(record_keys, |record| {
                let &(position, slot) = found.next().expect("one for each key");
                let record = record.ok_or(MvccError::MissingRecord { position })?;
                if !is_confirmed(slot, record.bytes()) {
                    verifier.verify(position, record.bytes())?;
                }
                read(slot, RecordRef::Stored(record))
            })?;
        }
        for &(position, slot) in others {
            let found = self.recent.get(position).ok_or(MvccError::MissingRecord { position })?;
            read(slot, RecordRef::Recent(&found.record))?;
        }
        Ok(())
    }

    /// All existing records from `from` on, in order: first the committed ones, then the recent ones.
    pub(crate) fn records_from(
        &self,
        from: ChangePosition,
    ) -> Result<impl Iterator<Item = Result<(RecordKey, RecordRef<'_>), MvccError>>, MvccError> {
        let (start, _) = RecordKey::live(from).encode();
        let committed = match &self.records {
            Some(records) if from.revision <= self.committed_revision => {
                Some(records.borrowed_range(&start[..RECORD_KEY_BYTES])?)
            }
            _ => None,
        };
        let committed = committed.into_iter().flatten().map(|entry| {
            let (key, record) = entry?;
            Ok((decode_record_key(key)?, RecordRef::Stored(record)))
        });
        let first_recent = from.max(ChangePosition::first(self.committed_revision.next()));
        let recent = self.recent.iter_from(first_recent);
        Ok(committed.chain(recent.map(|found| Ok((found.key, RecordRef::Recent(&found.record))))))
    }
}

/// A record borrowed from the file or from the uncommitted records.
pub(crate) enum RecordRef<'s> {
    Stored(ValueRef<'s>),
    Recent(&'s Bytes),
}

impl<'s> RecordRef<'s> {
    pub(crate) fn bytes(&self) -> &'s [u8] {
        match self {
            RecordRef::Stored(value) => value.bytes(),
            RecordRef::Recent(bytes) => bytes,
        }
    }

    pub(crate) fn share(&self) -> Bytes {
        match self {
            RecordRef::Stored(value) => value.to_shared(),
            RecordRef::Recent(bytes) => (*bytes).clone(),
        }
    }
}

/// Decodes the pair in a record. A missing record is an error.
pub(crate) fn decode_pair(position: ChangePosition, record: Option<Bytes>) -> Result<KeyValue, MvccError> {
    let record = record.ok_or(MvccError::MissingRecord { position })?;
    KeyValue::decode(record).map_err(|source| MvccError::InvalidRecord { position, source })
}

/// Decodes a key of bucket `key`.
pub(crate) fn decode_record_key(key: &[u8]) -> Result<RecordKey, MvccError> {
    RecordKey::decode(key).ok_or_else(|| MvccError::InvalidEntry {
        bucket: KEY_BUCKET,
        entry: key.escape_ascii().to_string(),
        what: "is not a revision",
    })
}
