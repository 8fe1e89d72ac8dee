//! The timestamps of revisions, with a resolution of one second. Log entries with the same timestamp share one record.
//!
//! ```text
//! member/times        records of 48 bytes, in the order of the log; numbers of 8 bytes, little endian:
//!                     Unix time in seconds, clock ID, index of the last entry, revision before the first entry,
//!                     revision after the last entry, CRC-32C of these five
//! member/times.old    older records, after rotation
//! ```
//!
//! A record's timestamp comes from the leader's stamps. A leader that runs etcd or an earlier Holdfast release writes
//! no stamps. Its entries get the time at which this member applied them ([`ClockId::LOCAL`]), which is only an upper
//! bound.
//!
//! Revisions in a gap between two records have no timestamp: they arrived in a snapshot, etcd applied them, or their
//! records were lost in a power failure.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use storage::disk::Disk;
use timespec::timeline::{ClockId, ClockReading, LocateError, Timeline};

use super::table::{Record, RecordTable};
use super::{ValidUntil, lock};

/// Maximum records per file. Both files together cover at least twelve days.
const RECORDS_MAX: u64 = 1 << 20;
/// Records per read.
const READ_RECORDS: u64 = 1 << 14;
const FILE_NAME: &str = "times";
/// The file name used by format version 2.
const FILE_NAME_V2: &str = "moments";
/// Reserved clock ID for a marker record, which covers no entries and marks the start of an incarnation.
const NEW_INCARNATION: ClockId = ClockId(u64::MAX);

/// A run of consecutive log entries with the same timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TimeRecord {
    pub(crate) time: ClockReading,
    pub(crate) last_index: u64,
    pub(crate) revision_before: i64,
    pub(crate) last_revision: i64,
}

/// The result of looking up the store's revision at a point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RevisionAt {
    Exact(i64),
    /// A lower bound: this member had applied the revision by the requested time, but other members may have been
    /// ahead.
    AtLeast(i64),
    Unknown(LocateError),
}

/// The times of a member's changes. `apply_thread` records them, `commit_thread` writes them.
pub(crate) struct RevisionTimes {
    unwritten: Mutex<Vec<TimeRecord>>,
    stored: Mutex<TimeFiles>,
}

struct TimeFiles {
    /// The records on disk; a damaged record reads as `None`.
    table: RecordTable<Option<TimeRecord>>,
    /// An in-memory index over the oldest records of the table. Each lookup by time first extends the index to cover
    /// all records.
    timeline: Timeline,
    /// The value of [`RecordTable::rotations`] when `timeline` was last reset.
    rotations: u64,
}

/// The last log entry that has a timestamp in `directory`, or 0. Holdfast has applied that entry there. Changes no file.
pub(crate) fn last_recorded_index(disk: &Arc<dyn Disk>, directory: &Path) -> u64 {
    let table = RecordTable::<Option<TimeRecord>>::open(disk.clone(), directory, FILE_NAME, RECORDS_MAX);
    let old = RecordTable::<TimeRecordV2>::open(disk.clone(), directory, FILE_NAME_V2, RECORDS_MAX);
    let current = table.last().ok().flatten().flatten().map(|record| record.last_index);
    let former = old.last().ok().flatten().map(|record| record.index);
    current.max(former).unwrap_or(0)
}

impl RevisionTimes {
    /// Opens the timestamp files in `directory`, for a database that has applied `index` and is at `revision`.
    pub(super) fn open(disk: Arc<dyn Disk>, directory: &Path, index: u64, revision: i64) -> RevisionTimes {
        let mut table = RecordTable::open(disk.clone(), directory, FILE_NAME, RECORDS_MAX);
        table.best_effort(|table| table.trim(index, revision));
        let old = RecordTable::open(disk, directory, FILE_NAME_V2, RECORDS_MAX);
        table.best_effort(|table| table.migrate(old, index, revision));
        RevisionTimes::from_table(table)
    }

    fn from_table(table: RecordTable<Option<TimeRecord>>) -> RevisionTimes {
        RevisionTimes {
            unwritten: Mutex::default(),
            stored: Mutex::new(TimeFiles {
                rotations: table.rotations(),
                table,
                timeline: Timeline::default(),
            }),
        }
    }

    /// Buffers the timestamp record of applied entries until the next flush.
    pub(super) fn record(&self, record: TimeRecord) {
        let mut unwritten = lock(&self.unwritten);
        if let Some(last) = unwritten.last_mut()
            && let Some(merged) = last.merged(record)
        {
            *last = merged;
        } else {
            unwritten.push(record);
        }
    }

    /// Records a marker before `first`, the first record of a new incarnation. The marker is needed because
    /// `--force-new-cluster` on a lagging member loses some changes of the previous incarnation.
    pub(super) fn record_incarnation(&self, first: TimeRecord) {
        self.record(TimeRecord {
            time: ClockReading {
                clock: NEW_INCARNATION,
                ..first.time
            },
            last_index: first.last_index - 1,
            last_revision: first.revision_before,
            ..first
        });
    }

    /// Writes the buffered records.
    pub(super) fn flush(&self) {
        if !lock(&self.unwritten).is_empty() {
            drop(self.flush_and_lock());
        }
    }

    /// Writes the buffered records, and returns the locked table.
    fn flush_and_lock(&self) -> MutexGuard<'_, TimeFiles> {
        let mut stored = lock(&self.stored);
        let unwritten = std::mem::take(&mut *lock(&self.unwritten));
        for record in unwritten {
            stored.table.best_effort(|table| table.add(record));
        }
        stored
    }

    /// Looks up the store's revision at the Unix time `second`. `newest` is the revision that the store had reached by
    /// the current Unix time `now`.
    pub(crate) fn revision_at(&self, second: u64, now: u64, newest: i64) -> io::Result<RevisionAt> {
        let mut stored = self.flush_and_lock();
        stored.extend_timeline()?;
        let TimeFiles { table, timeline, .. } = &*stored;
        let last = table.last()?.flatten();
        let mut timeline = timeline.clone();
        if last.is_none_or(|last| last.last_revision < newest) {
            timeline.interrupt();
        }
        let next = match timeline.locate(second, now) {
            Ok(Range { start, end }) => {
                let is_later = |record: &Option<TimeRecord>| record.is_none_or(|it| it.time.second >= second);
                table.get(table.find_first_in(start as u64..end as u64, is_later)?)?
            }
            Err(LocateError::Before) => match table.get(0)?.flatten() {
                // The store was empty before the first record, so the revision at any earlier time is known too.
                Some(first) if first.revision_before == 1 && !first.is_local() => Some(Some(first)),
                _ => return Ok(RevisionAt::Unknown(LocateError::Before)),
            },
            Err(why) => return Ok(RevisionAt::Unknown(why)),
        };
        Ok(match (next, last) {
            (Some(Some(next)), _) if next.is_local() => RevisionAt::AtLeast(next.revision_before),
            (Some(Some(next)), _) => RevisionAt::Exact(next.revision_before),
            (None, Some(last)) => RevisionAt::Exact(last.last_revision),
            _ => RevisionAt::Unknown(LocateError::Gap),
        })
    }

    /// The Unix time of the oldest record.
    pub(crate) fn first_second(&self) -> io::Result<Option<u64>> {
        let first = self.flush_and_lock().table.get(0)?.flatten();
        Ok(first.map(|first| first.time.second))
    }

    /// Returns the timestamp of `revision`, if known, and the last revision for which the same answer holds.
    pub(super) fn time_of(&self, revision: i64) -> io::Result<ValidUntil<Option<ClockReading>>> {
        let table = &self.flush_and_lock().table;
        let found = table.get(table.index_of(revision)?)?.flatten();
        Ok(match found {
            Some(record) if record.revision_before < revision => ValidUntil {
                value: Some(record.time),
                last: record.last_revision,
            },
            next => ValidUntil {
                value: None,
                last: next.map_or(revision, |next| next.revision_before),
            },
        })
    }

    /// Encodes the newest `limit` records up to log index `index`, for a member that received a snapshot at that index.
    pub(crate) fn export(&self, index: u64, limit: u64) -> io::Result<Vec<u8>> {
        let table = &self.flush_and_lock().table;
        let last = table.find_first(|record| record.is_none_or(|it| it.last_index >= index))?;
        let end = table.len().min(last + 1);
        let records = table.read(end.saturating_sub(limit)..end)?;
        Ok(records.iter().flat_map(Record::encode).collect())
    }

    /// Imports another member's export to fill the gap left by a snapshot at `index` and `revision`. Returns false, and
    /// imports nothing, if the export ends before the snapshot.
    pub(crate) fn import(&self, export: &[u8], index: u64, revision: i64) -> io::Result<bool> {
        let (records, _) = export.as_chunks::<{ <Option<TimeRecord>>::BYTES }>();
        let records = records.iter().filter_map(|bytes| <Option<TimeRecord>>::decode(bytes));
        // Skip timestamps from the exporter's local clock: they only say when that member applied the entries.
        let mut records: Vec<TimeRecord> = records.filter(|record| !record.is_local()).collect();
        let Some(last) = records.pop().filter(|last| last.last_index >= index) else {
            return Ok(false);
        };
        records.extend(last.trimmed(index, revision));
        let mut stored = self.flush_and_lock();
        stored.timeline = Timeline::default();
        let table = &mut stored.table;
        let gap = table.find_first(|record| record.is_none_or(|it| it.last_index > index))?;
        let later = table.read(gap..table.len())?;
        table.truncate(gap)?;
        if let Some(before) = table.last()?.flatten() {
            records.retain(|record| record.last_index > before.last_index);
            if let Some(first) = records.first_mut() {
                first.revision_before = first.revision_before.max(before.last_revision);
            }
        }
        for record in records.into_iter().chain(later.into_iter().flatten()) {
            table.add(record)?;
        }
        Ok(true)
    }
}

impl TimeFiles {
    fn extend_timeline(&mut self) -> io::Result<()> {
        if self.rotations != self.table.rotations() {
            self.rotations = self.table.rotations();
            self.timeline = Timeline::default();
        }
        let mut index = self.timeline.reading_count() as u64;
        let mut before = match index.checked_sub(1) {
            Some(index) => self.table.get(index)?.flatten(),
            None => None,
        };
        while index < self.table.len() {
            let end = self.table.len().min(index + READ_RECORDS);
            for record in self.table.read(index..end)? {
                let pair = before.zip(record);
                if pair.is_none_or(|(before, record)| {
                    // A new incarnation may have lost writes, so mark a gap in the timeline. Do not if the previous
                    // record used the local clock: then this is only an upgrade from a version that wrote no
                    // timestamps.
                    let is_forced = record.time.clock == NEW_INCARNATION && !before.is_local();
                    is_forced || before.last_revision != record.revision_before
                }) {
                    self.timeline.interrupt();
                }
                // Push a placeholder for a damaged record, so that the indexes of timeline and table stay aligned.
                self.timeline.push(record.map_or(
                    ClockReading {
                        clock: ClockId::LOCAL,
                        second: 0,
                    },
                    |record| record.time,
                ));
                before = record;
            }
            index = end;
        }
        Ok(())
    }
}

impl TimeRecord {
    fn is_local(self) -> bool {
        self.time.clock == ClockId::LOCAL
    }

    /// Merges this record with `next`, if `next` has the same timestamp and continues its revisions.
    fn merged(self, next: TimeRecord) -> Option<TimeRecord> {
        let continues = self.time == next.time && self.last_revision == next.revision_before;
        continues.then_some(TimeRecord {
            revision_before: self.revision_before,
            ..next
        })
    }

    /// Truncates this record at log index `index`, where the store was at `revision`. `None` if nothing remains.
    fn trimmed(self, index: u64, revision: i64) -> Option<TimeRecord> {
        let is_included = self.last_index <= index && self.last_revision <= revision;
        (is_included || self.revision_before < revision).then_some(TimeRecord {
            last_index: self.last_index.min(index),
            last_revision: self.last_revision.min(revision),
            ..self
        })
    }
}

impl RecordTable<Option<TimeRecord>> {
    fn add(&mut self, record: TimeRecord) -> io::Result<()> {
        match self.last()?.flatten().and_then(|last| last.merged(record)) {
            Some(merged) => self.replace_last(&Some(merged)),
            None => self.push(&Some(record)),
        }
    }

    /// The index of the first record that ends at or after `revision`.
    fn index_of(&self, revision: i64) -> io::Result<u64> {
        self.find_first(|record| record.is_some_and(|record| record.last_revision >= revision))
    }

    /// Drops the records of entries that are not in the database yet. Replaying the entries records them again.
    fn trim(&mut self, index: u64, revision: i64) -> io::Result<()> {
        while let Some(last) = self.last()? {
            match last.and_then(|last| last.trimmed(index, revision)) {
                Some(trimmed) => return self.replace_last(&Some(trimmed)),
                None => self.truncate(self.len() - 1)?,
            }
        }
        Ok(())
    }

    /// Migrates the records of format version 2 into this table. Their timestamps say when this member applied the
    /// entries.
    fn migrate(&mut self, old: RecordTable<TimeRecordV2>, index: u64, revision: i64) -> io::Result<()> {
        let known = self.last()?.flatten().map_or(0, |last| last.last_index);
        let old_records = old.read(0..old.len())?;
        let ends = old_records
            .iter()
            .skip(1)
            .map(|next| (next.index, next.revision))
            .chain([(index, revision)]);
        for (old_record, (last_index, last_revision)) in old_records.iter().zip(ends) {
            let record = TimeRecord {
                time: ClockReading {
                    clock: ClockId::LOCAL,
                    second: old_record.second,
                },
                last_index,
                revision_before: old_record.revision,
                last_revision,
            };
            if (known..index).contains(&old_record.index) {
                self.push(&record.trimmed(index, revision))?;
            }
        }
        if !old_records.is_empty() {
            self.sync()?;
        }
        old.remove()
    }
}

fn checksum(numbers: &[u64]) -> u64 {
    let append = |sum, number: &u64| crc32c::crc32c_append(sum, &number.to_le_bytes());
    numbers.iter().fold(0, append).into()
}

impl Record for Option<TimeRecord> {
    const NUMBERS: usize = 6;

    fn to_numbers(&self) -> Vec<u64> {
        let Some(record) = self else {
            return vec![0; Self::NUMBERS];
        };
        let mut numbers = vec![
            record.time.second,
            record.time.clock.0,
            record.last_index,
            record.revision_before.cast_unsigned(),
            record.last_revision.cast_unsigned(),
        ];
        numbers.push(checksum(&numbers));
        numbers
    }

    fn from_numbers(numbers: &[u64]) -> Option<TimeRecord> {
        (numbers[5] == checksum(&numbers[..5])).then(|| TimeRecord {
            time: ClockReading {
                second: numbers[0],
                clock: ClockId(numbers[1]),
            },
            last_index: numbers[2],
            revision_before: numbers[3].cast_signed(),
            last_revision: numbers[4].cast_signed(),
        })
    }
}

/// A record of format version 2: the log index and revision that a member had applied at a given Unix time.
struct TimeRecordV2 {
    second: u64,
    index: u64,
    revision: i64,
}

impl Record for TimeRecordV2 {
    const NUMBERS: usize = 3;

    fn to_numbers(&self) -> Vec<u64> {
        vec![self.second, self.index, self.revision.cast_unsigned()]
    }

    fn from_numbers(numbers: &[u64]) -> TimeRecordV2 {
        TimeRecordV2 {
            second: numbers[0],
            index: numbers[1],
            revision: numbers[2].cast_signed(),
        }
    }
}

#[cfg(test)]
mod tests;
