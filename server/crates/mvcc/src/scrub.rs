//! Reads the history in steps, to find damage.
//!
//! Unlike etcd's hash, the hash of a step does not depend on when the member has compacted. So each step can use a new
//! view, and a slow scrub keeps no old pages alive.

use std::ops::RangeInclusive;

use crate::error::{MvccError, ReadError};
use crate::history::KeyChange;
use crate::record::RecordFields;
use crate::revision::{ChangePosition, RecordKey, Revision};
use crate::state::KEY_BUCKET;
use crate::view::View;

/// Looking a key up in the index takes about as long as hashing this many bytes.
const RECORD_COST_BYTES: usize = 512;

/// The result of [`View::scrub`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrubStep {
    /// CRC-32C over the records.
    pub hash: u32,
    /// The last revision that the step covers.
    pub last: Revision,
}

impl View {
    /// Checks the records of `revisions`, and hashes those that a compaction at `floor` keeps. Ends early, between two
    /// revisions, after about `bytes_max`.
    ///
    /// # Errors
    /// If the store is compacted beyond `floor`, or damaged.
    pub fn scrub(
        &self,
        revisions: RangeInclusive<Revision>,
        floor: Revision,
        bytes_max: usize,
    ) -> Result<ScrubStep, ReadError> {
        let floor = self
            .state
            .resolve_revision(Some(floor.min(self.revision())), self.revision())?;
        let mut hash = 0;
        let last = self.scrub_step(revisions, floor, bytes_max, |at, record| {
            let (key, length) = at.encode();
            hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, &key[..length]), record);
        })?;
        Ok(ScrubStep { hash, last })
    }

    /// Checks that no record after the last compaction is missing. Reads no values, and compares nothing with the index.
    ///
    /// # Errors
    /// If the store is damaged.
    pub fn check_history(&self) -> Result<(), MvccError> {
        let floor = self.history_floor();
        let mut previous = ChangePosition::first(floor);
        for entry in self.state.records_from(ChangePosition::first(floor.next()))? {
            let position = entry?.0.position;
            self.check_sequence(previous, position)?;
            previous = position;
        }
        self.check_end(previous, self.revision())
    }

    /// Every revision after this one has all its records.
    pub fn history_floor(&self) -> Revision {
        self.compact_revision().unwrap_or(Revision::FIRST).max(Revision::FIRST)
    }

    /// Passes the records that members compare to `visit`. Returns the last revision that it has covered.
    fn scrub_step(
        &self,
        revisions: RangeInclusive<Revision>,
        floor: Revision,
        bytes_max: usize,
        mut visit: impl FnMut(RecordKey, &[u8]),
    ) -> Result<Revision, MvccError> {
        let (first, last) = revisions.into_inner();
        let mut previous = ChangePosition::first(Revision(first.0.saturating_sub(1)));
        let mut bytes = 0;
        for entry in self.state.records_from(ChangePosition::first(first))? {
            let (at, record) = entry?;
            let (position, record) = (at.position, record.bytes());
            if position.revision > last {
                break;
            }
            if bytes > bytes_max && position.revision > previous.revision {
                return Ok(previous.revision);
            }
            self.check_sequence(previous, position)?;
            previous = position;
            bytes += RECORD_COST_BYTES + record.len();
            if self.check_record(at, record, floor)? {
                visit(at, record);
            }
        }
        self.check_end(previous, last.min(self.revision()))?;
        Ok(last)
    }

    /// Checks that no revision up to `end` is missing after the record at `last`.
    fn check_end(&self, last: ChangePosition, end: Revision) -> Result<(), MvccError> {
        if last.revision < end {
            self.check_sequence(last, ChangePosition::first(end.next()))?;
        }
        Ok(())
    }

    /// Checks that a record at `position` may directly follow one at `previous`.
    pub(crate) fn check_sequence(&self, previous: ChangePosition, position: ChangePosition) -> Result<(), MvccError> {
        if position <= previous {
            return Err(MvccError::InvalidEntry {
                bucket: KEY_BUCKET,
                entry: position.to_string(),
                what: "is out of order",
            });
        }
        let expected = if position.revision == previous.revision {
            ChangePosition {
                sub: previous.sub + 1,
                ..previous
            }
        } else {
            ChangePosition::first(previous.revision.max(self.history_floor()).next())
        };
        if position.revision > self.history_floor() && position != expected {
            return Err(MvccError::MissingRecord { position: expected });
        }
        Ok(())
    }

    /// Compares a record with the index, and returns whether it is hashed. Tombstones at `floor` are not, because only
    /// some versions of etcd keep them.
    fn check_record(&self, at: RecordKey, record: &[u8], floor: Revision) -> Result<bool, MvccError> {
        let position = at.position;
        let key = RecordFields::check(record).map_err(|source| MvccError::InvalidRecord { position, source })?;
        // A revision bump leaves a record without a key.
        if at.tombstone || record.is_empty() {
            return Ok(position.revision > floor);
        }
        if position.revision <= floor {
            return Ok(self.state.index.get(key, floor) == Some(position));
        }
        // Looking up the exact change would take quadratic time for a key with a long history.
        let newest = self.state.index.last_change(key, self.revision());
        if newest.map(KeyChange::position) < Some(position) {
            return Err(MvccError::ChangedKey { position });
        }
        Ok(true)
    }
}
