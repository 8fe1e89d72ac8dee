//! Checksums of the stored users, roles and leases, and of the compaction marks, which etcd's format lacks.
//!
//! Every commit stores the first in [`schema::META`], in the page that has the applied position anyway:
//!
//! ```text
//! index, term, revision, auth revision (8 bytes each), sum (4 bytes), CRC-32C of these (4 bytes); all big endian
//! ```
//!
//! The sum adds the CRC-32C of each record, so a change costs one hash. etcd and release 0.5.0 do not update it, so it counts
//! only for the [`StateVersion`] that it names.
//!
//! A changed mark changes the revision in that version, so the marks have a key of their own. Release 0.6.0 does not
//! update this one either.
//!
//! ```text
//! scheduled, finished (8 bytes each, -1 for none), CRC-32C of the version and of these (4 bytes); all big endian
//! ```

use std::collections::HashMap;

use bytes::{BufMut as _, Bytes};
use crc32c::{crc32c, crc32c_append};
use mvcc::{CompactionMarks, Revision};
use storage::{Batch, Committed, StorageError};

use crate::apply::{LogPosition, read_position};
use crate::auth::stored_auth_revision;
use crate::error::StateMachineError;
use crate::schema;

const BUCKETS: [&str; 4] = [schema::AUTH, schema::AUTH_USERS, schema::AUTH_ROLES, schema::LEASE];

/// Every new or restored cluster begins in this term, so a position in it does not identify a state.
const FIRST_TERM: u64 = 1;

const NO_MARK: Revision = Revision(-1);

/// Changes whenever etcd 3.5 or later, or release 0.5.0, changes one of the records. The position alone would repeat,
/// because a restore by their tools starts the log again.
#[derive(Clone, Copy)]
pub(crate) struct StateVersion {
    pub(crate) applied: LogPosition,
    pub(crate) revision: Revision,
    pub(crate) auth_revision: u64,
}

/// The checksum of the records as of the last batch.
#[derive(Default)]
pub(crate) struct StateChecksum {
    /// The checksum of each record, by key, for each of [`BUCKETS`].
    records: [HashMap<Box<[u8]>, u32>; BUCKETS.len()],
    sum: u32,
    marks: CompactionMarks,
}

impl StateChecksum {
    pub(crate) fn load(committed: &Committed) -> Result<StateChecksum, StateMachineError> {
        let mut checksum = StateChecksum {
            marks: CompactionMarks::read(committed)?,
            ..StateChecksum::default()
        };
        for (slot, name) in BUCKETS.into_iter().enumerate() {
            if let Some(bucket) = committed.bucket(name)? {
                bucket.visit(|key, value| {
                    checksum.set(slot, key, Some(value));
                    Ok::<(), StorageError>(())
                })?;
            }
        }
        Ok(checksum)
    }

    /// Continues the sum that is stored in `committed`, from which the records were loaded. If they have changed, later
    /// commits then keep showing that.
    pub(crate) fn continue_stored(&mut self, committed: &Committed) -> Result<(), StateMachineError> {
        self.sum = stored_sum(committed)?.unwrap_or(self.sum);
        self.marks = true_marks(committed)?;
        Ok(())
    }

    /// Follows the changes of a batch that is about to be committed.
    pub(crate) fn follow(&mut self, batch: &Batch) {
        self.marks.follow(batch);
        for (slot, name) in BUCKETS.into_iter().enumerate() {
            for (key, value) in batch.changes(name) {
                self.set(slot, key, value.as_deref());
            }
        }
    }

    /// Adds the checksum to the batch that leads to `version`.
    pub(crate) fn store(&self, version: StateVersion, batch: &mut Batch) {
        if version.applied.term > FIRST_TERM {
            let key = Bytes::from_static(schema::STATE_CHECKSUM);
            batch.put(schema::META, key, encode(version, self.sum));
            let key = Bytes::from_static(schema::MARKS_CHECKSUM);
            batch.put(schema::META, key, encode_marks(version, self.marks));
        }
    }

    fn set(&mut self, slot: usize, key: &[u8], value: Option<&[u8]>) {
        // etcd stores a missing auth revision when it starts, without applying an entry.
        if BUCKETS[slot] == schema::AUTH && key != schema::AUTH_ENABLED {
            return;
        }
        let earlier = match value {
            Some(value) => {
                let checksum = crc32c_append(crc32c(key), value);
                self.sum = self.sum.wrapping_add(checksum);
                self.records[slot].insert(key.into(), checksum)
            }
            None => self.records[slot].remove(key),
        };
        self.sum = self.sum.wrapping_sub(earlier.unwrap_or(0));
    }
}

/// Compares the users, roles, leases and compaction marks in the file with their checksums.
///
/// # Errors
/// If they have changed, or the file cannot be read.
pub fn verify_stored_state(committed: &Committed) -> Result<(), StateMachineError> {
    if true_marks(committed)? != CompactionMarks::read(committed)? {
        return Err(StateMachineError::Changed {
            what: "a compaction mark has changed on disk".to_owned(),
        });
    }
    match stored_sum(committed)? {
        Some(sum) if sum != StateChecksum::load(committed)?.sum => Err(StateMachineError::Changed {
            what: "a user, a role or a lease has changed on disk".to_owned(),
        }),
        _ => Ok(()),
    }
}

/// Verifies all checksums on which the start of a member depends, without building its state.
///
/// # Errors
/// If anything but a value has changed, or the file cannot be read.
pub fn verify_for_start(committed: &Committed) -> Result<(), StateMachineError> {
    verify_stored_state(committed)?;
    mvcc::find_index_damage(committed)?.map_or(Ok(()), |damage| Err((&damage).into()))
}

/// `None` if the file has no checksum for its version. One that is damaged itself accuses no record.
fn stored_sum(committed: &Committed) -> Result<Option<u32>, StateMachineError> {
    let meta = committed.bucket(schema::META)?;
    let Some(stored) = meta.map(|meta| meta.get(schema::STATE_CHECKSUM)).transpose()?.flatten() else {
        return Ok(None);
    };
    let version = StateVersion {
        applied: read_position(committed)?,
        revision: mvcc::stored_revision(committed)?,
        auth_revision: stored_auth_revision(committed)?,
    };
    let sum = stored
        .last_chunk()
        .map(|tail| (u64::from_be_bytes(*tail) >> u32::BITS) as u32);
    Ok(sum.filter(|sum| encode(version, *sum) == stored))
}

/// The marks that were written: those in the checksum if it is for this version of the file, and else those in the file.
fn true_marks(committed: &Committed) -> Result<CompactionMarks, StateMachineError> {
    let found = CompactionMarks::read(committed)?;
    let meta = committed.bucket(schema::META)?;
    let stored = meta.map(|meta| meta.get(schema::MARKS_CHECKSUM)).transpose()?.flatten();
    let stored = stored.unwrap_or_default();
    let ([scheduled, finished], _) = stored.as_chunks() else {
        return Ok(found);
    };

    let decode = |bytes: &[u8; 8]| Some(Revision(i64::from_be_bytes(*bytes))).filter(|mark| *mark != NO_MARK);
    let written = CompactionMarks {
        scheduled: decode(scheduled),
        finished: decode(finished),
    };
    let compacted = written.latest().unwrap_or_default();
    let version = StateVersion {
        applied: read_position(committed)?,
        revision: mvcc::last_record_revision(committed)?
            .max(compacted)
            .max(Revision::FIRST),
        auth_revision: stored_auth_revision(committed)?,
    };

    // Another program finishes a scheduled compaction without applying an entry.
    let was_finished = found.scheduled == written.scheduled && found.finished == written.scheduled;
    if was_finished || encode_marks(version, written) != stored {
        return Ok(found);
    }
    Ok(written)
}

fn encode_version(version: StateVersion) -> Vec<u8> {
    let mut bytes = Vec::new();
    bytes.put_u64(version.applied.index);
    bytes.put_u64(version.applied.term);
    bytes.put_i64(version.revision.0);
    bytes.put_u64(version.auth_revision);
    bytes
}

fn encode(version: StateVersion, sum: u32) -> Bytes {
    let mut bytes = encode_version(version);
    bytes.put_u32(sum);
    bytes.put_u32(crc32c(&bytes));
    bytes.into()
}

fn encode_marks(version: StateVersion, marks: CompactionMarks) -> Bytes {
    let mut bytes = Vec::new();
    for mark in [marks.scheduled, marks.finished] {
        bytes.put_i64(mark.unwrap_or(NO_MARK).0);
    }
    bytes.put_u32(crc32c_append(crc32c(&encode_version(version)), &bytes));
    bytes.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stored data must open in every later release.
    #[test]
    fn format_is_stable() {
        let mut batch = Batch::new();
        batch.put(schema::LEASE, "key".into(), "value".into());
        let mut checksum = StateChecksum::default();
        checksum.follow(&batch);
        let version = StateVersion {
            applied: LogPosition { index: 300, term: 2 },
            revision: Revision(9),
            auth_revision: 5,
        };
        checksum.store(version, &mut batch);

        let stored = batch.changes(schema::META)[0].1.as_ref().unwrap();
        assert_eq!(
            format!("{stored:x}"),
            "000000000000012c000000000000000200000000000000090000000000000005e800894455352ee7"
        );

        let marks = CompactionMarks {
            scheduled: Some(Revision(7)),
            finished: None,
        };
        assert_eq!(
            format!("{:x}", encode_marks(version, marks)),
            "0000000000000007ffffffffffffffff58f08e26"
        );
    }
}
