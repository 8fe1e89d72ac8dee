//! Compares the committed records with their checksums.

use std::fmt;
use std::ops::RangeInclusive;

use bytes::Bytes;
use storage::{Batch, Committed};

use super::chunk::{self, Checksum, Entry};
use super::{CHECKSUM_BUCKET, PRUNED_MARK};
use crate::error::MvccError;
use crate::record::KeyValue;
use crate::restore::stored_compaction;
use crate::revision::{ChangePosition, RecordKey, Revision, encode_live, encode_mark};
use crate::state::{KEY_BUCKET, decode_record_key};
use crate::view::View;

const ALL_REVISIONS: RangeInclusive<Revision> = Revision(0)..=Revision(i64::MAX);

/// The result of a verification.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChecksumReport {
    /// The number of records that match their checksums.
    pub verified: u64,
    /// The other records that have a checksum, in order.
    pub damage: Vec<Damage>,
    /// The keys of the chunks of checksums that are damaged themselves.
    pub damaged_chunks: Vec<Bytes>,
}

/// A record that is not as it was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// The position of the record.
    pub position: ChangePosition,
    /// What has happened to it.
    pub kind: DamageKind,
    /// Its key, if that is intact.
    pub key: Option<Bytes>,
    /// Whether this verification is the first of the store to find it.
    pub is_new: bool,
}

/// What has happened to a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DamageKind {
    /// Only its value has changed.
    Value,
    /// Its key, version, revisions or lease have changed. An index that is built from it is wrong.
    Metadata,
    /// It is gone.
    Missing,
}

impl ChecksumReport {
    /// Describes the damage, if there is any. It names no key, because clients without rights may read it.
    pub fn problem(&self) -> Option<String> {
        match &self.damage[..] {
            [] if self.damaged_chunks.is_empty() => None,
            [] => Some("the checksums of some records have changed on disk".to_owned()),
            [only] => Some(only.to_string()),
            [first, others @ ..] => Some(format!("{first}, and {} more", others.len())),
        }
    }
}

impl Damage {
    /// Whether a key index that is built from the record is wrong.
    pub fn affects_index(&self) -> bool {
        self.kind != DamageKind::Value
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let position = self.position;
        match self.kind {
            DamageKind::Value => write!(formatter, "the value at revision {position} has changed on disk"),
            DamageKind::Metadata => write!(formatter, "the record at revision {position} has changed on disk"),
            DamageKind::Missing => write!(formatter, "the record at revision {position} is missing"),
        }
    }
}

impl View {
    /// Compares the committed records of `revisions` with their checksums. From now on, the store and all its views
    /// refuse to read those that differ.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn verify_checksums(&self, revisions: RangeInclusive<Revision>) -> Result<ChecksumReport, MvccError> {
        let mut report = ChecksumReport::default();
        report.verified = compare(self.committed(), &revisions, |mismatch| match mismatch {
            Mismatch::Chunk(key) => report.damaged_chunks.push(Bytes::copy_from_slice(&key)),
            Mismatch::Record(entry, stored) => report.damage.push(classify(entry, stored)),
        })?;
        self.state.quarantine.update(&revisions, &mut report.damage);
        Ok(report)
    }

    /// Like [`View::verify_checksums`], for the whole file.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn verify_all_checksums(&self) -> Result<ChecksumReport, MvccError> {
        self.verify_checksums(ALL_REVISIONS)
    }

    /// Whether a verification has found records that reads refuse.
    pub fn has_damaged_records(&self) -> bool {
        self.state.quarantine.has_records()
    }
}

/// The first damage in the file that would make a key index wrong, which is any but a changed value.
///
/// # Errors
/// If the file cannot be read.
pub fn find_index_damage(committed: &Committed) -> Result<Option<Damage>, MvccError> {
    let mut first = None;
    compare(committed, &ALL_REVISIONS, |mismatch| {
        if let (Mismatch::Record(entry, stored), None) = (mismatch, &first) {
            first = Some(classify(entry, stored)).filter(Damage::affects_index);
        }
    })?;
    Ok(first)
}

/// The changes that replace the changed records of `damaged` with their intact copies in `backup`. `None` if no checksum
/// differs, if a record is missing, or if the backup lacks a copy.
///
/// # Errors
/// If a file cannot be read.
pub fn repair_records(damaged: &Committed, backup: &Committed) -> Result<Option<Batch>, MvccError> {
    let mut mismatches = Vec::new();
    compare(damaged, &ALL_REVISIONS, |mismatch| mismatches.push(mismatch))?;
    let Some(copies) = backup.bucket(KEY_BUCKET)? else {
        return Ok(None);
    };

    let mut batch = Batch::new();
    for mismatch in mismatches {
        match mismatch {
            Mismatch::Chunk(key) => batch.delete(CHECKSUM_BUCKET, key),
            // Its key may have changed instead, which has left a wrong record at another position.
            Mismatch::Record(_, None) => return Ok(None),
            Mismatch::Record(entry, Some((key, _))) => match copies.get(&key)? {
                Some(copy) if entry.checksum.matches(&copy) => batch.put(KEY_BUCKET, key, copy),
                _ => return Ok(None),
            },
        }
    }
    Ok((!batch.is_empty()).then_some(batch))
}

/// The key and the value of a record in bucket `key`.
type StoredRecord = (Bytes, Bytes);

enum Mismatch {
    /// The chunk with this key is damaged.
    Chunk(Bytes),
    Record(Entry, Option<StoredRecord>),
}

fn classify(entry: Entry, stored: Option<StoredRecord>) -> Damage {
    let (kind, key) = match stored.map(|(_, record)| KeyValue::decode(record)) {
        None => (DamageKind::Missing, None),
        Some(Ok(pair)) if Checksum::of(&pair).metadata == entry.checksum.metadata => {
            (DamageKind::Value, Some(Bytes::copy_from_slice(pair.key())))
        }
        Some(_) => (DamageKind::Metadata, None),
    };
    Damage {
        position: entry.position,
        kind,
        key,
        is_new: true,
    }
}

/// Reads checksums and records side by side. Returns the number of records that match.
fn compare(
    committed: &Committed,
    revisions: &RangeInclusive<Revision>,
    mut report: impl FnMut(Mismatch),
) -> Result<u64, MvccError> {
    let Some(chunks) = committed.bucket(CHECKSUM_BUCKET)? else {
        return Ok(0);
    };
    let records = committed
        .bucket(KEY_BUCKET)?
        .ok_or(MvccError::MissingBucket(KEY_BUCKET))?;
    let compacted = stored_compaction(committed)?;
    let pruned = chunks.get(PRUNED_MARK.as_bytes())?;

    // The checksums at the compaction's own revision always stay, because only some versions of etcd keep its tombstones.
    let is_pruned = compacted.is_some_and(|at| pruned.as_deref() == Some(&encode_mark(at)[..]));
    let may_be_deleted = |revision| Some(revision) == compacted || (Some(revision) < compacted && !is_pruned);

    let start = encode_live(ChangePosition::first(*revisions.start()));
    let mut records = records.borrowed_range(&start)?;
    let mut next_record = || -> Result<_, MvccError> {
        let Some((key, record)) = records.next().transpose()? else {
            return Ok(None);
        };
        Ok(Some((decode_record_key(key)?.position, (key, record))))
    };
    let (mut current, mut verified) = (next_record()?, 0);

    for stored in chunks.range(&start)? {
        let (key, value) = stored?;
        let entries = chunk::decode(&key, &value).unwrap_or_else(|| {
            report(Mismatch::Chunk(key.clone()));
            Vec::new()
        });
        for entry in entries {
            if !revisions.contains(&entry.position.revision) {
                continue;
            }
            while current.as_ref().is_some_and(|(position, _)| *position < entry.position) {
                current = next_record()?;
            }
            match current.as_ref().filter(|(position, _)| *position == entry.position) {
                Some((_, (_, record))) if entry.checksum.matches(record.bytes()) => verified += 1,
                None if may_be_deleted(entry.position.revision) => {}
                found => {
                    let stored = found.map(|(_, (key, record))| (Bytes::copy_from_slice(key), record.to_shared()));
                    report(Mismatch::Record(entry, stored));
                }
            }
        }
        if RecordKey::decode(&key).is_some_and(|key| key.position.revision > *revisions.end()) {
            break;
        }
    }
    Ok(verified)
}
