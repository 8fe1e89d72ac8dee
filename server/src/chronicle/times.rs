//! The times of revisions: one record for each second in which the log has entries.
//!
//! ```text
//! member/times        records of 48 bytes, in the order of the log; numbers of 8 bytes, little endian:
//!                     second since 1970, clock, last index, revision before, last revision, CRC-32C of those
//! member/times.old    the ones before them
//! ```
//!
//! A record's time comes from the leader's stamps. Entries without a stamp, from a leader that runs etcd or an earlier
//! release, have the time at which this member applied them ([`ClockId::LOCAL`]), which is only an upper bound.
//! Revisions in a gap between two records have no time: they came with a snapshot, etcd applied them, or their records
//! were lost in a power failure.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use moment::timeline::{ClockId, Reading, Timeline, Unknown};
use storage::disk::Disk;

use super::table::{Record, Table};
use super::{Until, lock};

/// Maximum records per file. Both files together cover at least twelve days.
const RECORDS_MAX: u64 = 1 << 20;
/// Records per read.
const READ_RECORDS: u64 = 1 << 14;
const NAME: &str = "times";
/// The files of format version 2.
const NAME_V2: &str = "moments";
/// The clock of a record without entries that marks the start of an incarnation.
const NEW_INCARNATION: ClockId = ClockId(u64::MAX);

/// Consecutive entries with the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Batch {
    pub(crate) time: Reading,
    pub(crate) last_index: u64,
    pub(crate) revision_before: i64,
    pub(crate) last_revision: i64,
}

/// The revision at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RevisionAt {
    Exact(i64),
    /// A lower bound: this member had applied it by then, but others may have been ahead.
    AtLeast(i64),
    Unknown(Unknown),
}

/// The times of a member's changes. `apply_thread` records them, `commit_thread` writes them.
pub(crate) struct Times {
    waiting: Mutex<Vec<Batch>>,
    stored: Mutex<Stored>,
}

struct Stored {
    /// `None` is a damaged record.
    table: Table<Option<Batch>>,
    /// Covers a prefix of the records, and is extended when a time is looked up.
    timeline: Timeline,
    /// [`Table::rotations`] when the timeline began.
    rotations: u64,
}

impl Times {
    /// Opens the files in this directory, for a database that has applied `index` and is at `revision`.
    pub(super) fn open(disk: Arc<dyn Disk>, directory: &Path, index: u64, revision: i64) -> Times {
        let mut table = Table::open(disk.clone(), directory, NAME, RECORDS_MAX);
        table.tell(|table| table.trim(index, revision));
        let old = Table::open(disk, directory, NAME_V2, RECORDS_MAX);
        table.tell(|table| table.migrate(old, index, revision));
        Times::of_table(table)
    }

    fn of_table(table: Table<Option<Batch>>) -> Times {
        Times {
            waiting: Mutex::default(),
            stored: Mutex::new(Stored {
                rotations: table.rotations(),
                table,
                timeline: Timeline::default(),
            }),
        }
    }

    /// Buffers the record of applied entries.
    pub(super) fn note(&self, batch: Batch) {
        let mut waiting = lock(&self.waiting);
        match waiting.last().and_then(|last| last.joined(batch)) {
            Some(joined) => *waiting.last_mut().expect("it was joined") = joined,
            None => waiting.push(batch),
        }
    }

    /// An incarnation begins with these entries. A cluster that was forced from a member that was behind lacks changes
    /// from the time before them.
    pub(super) fn note_incarnation(&self, first: Batch) {
        self.note(Batch {
            time: Reading {
                clock: NEW_INCARNATION,
                ..first.time
            },
            last_index: first.last_index - 1,
            last_revision: first.revision_before,
            ..first
        });
    }

    /// Writes the buffered records.
    pub(super) fn write(&self) {
        if !lock(&self.waiting).is_empty() {
            drop(self.stored());
        }
    }

    /// Writes the buffered records, and returns the locked table.
    fn stored(&self) -> MutexGuard<'_, Stored> {
        let mut stored = lock(&self.stored);
        let waiting = std::mem::take(&mut *lock(&self.waiting));
        for batch in waiting {
            stored.table.tell(|table| table.add(batch));
        }
        stored
    }

    /// The revision that the store had when a second began. It was at `newest` when the second `now` had begun.
    pub(crate) fn revision_at(&self, second: u64, now: u64, newest: i64) -> io::Result<RevisionAt> {
        let mut stored = self.stored();
        stored.extend_timeline()?;
        let Stored {
            table, timeline, ..
        } = &*stored;
        let last = table.last()?.flatten();
        let mut timeline = timeline.clone();
        if last.is_none_or(|last| last.last_revision < newest) {
            timeline.interrupt();
        }
        let next = match timeline.locate(second, now) {
            Ok(records) => {
                let Range { start, end } = records;
                let is_later =
                    |batch: &Option<Batch>| batch.is_none_or(|it| it.time.second >= second);
                table.get(table.first_place_in(start as u64..end as u64, is_later)?)?
            }
            Err(Unknown::Before) => match table.get(0)?.flatten() {
                // The store was empty before the first entry.
                Some(first) if first.revision_before == 1 && !first.is_local() => Some(Some(first)),
                _ => return Ok(RevisionAt::Unknown(Unknown::Before)),
            },
            Err(why) => return Ok(RevisionAt::Unknown(why)),
        };
        Ok(match (next, last) {
            (Some(Some(next)), _) if next.is_local() => RevisionAt::AtLeast(next.revision_before),
            (Some(Some(next)), _) => RevisionAt::Exact(next.revision_before),
            (None, Some(last)) => RevisionAt::Exact(last.last_revision),
            _ => RevisionAt::Unknown(Unknown::Gap),
        })
    }

    /// The first second on record.
    pub(crate) fn first_second(&self) -> io::Result<Option<u64>> {
        let first = self.stored().table.get(0)?.flatten();
        Ok(first.map(|first| first.time.second))
    }

    /// The time of a revision, if known, and the last revision with the same result.
    pub(super) fn of(&self, revision: i64) -> io::Result<Until<Option<Reading>>> {
        let table = &self.stored().table;
        let found = table.get(table.place_of(revision)?)?.flatten();
        Ok(match found {
            Some(batch) if batch.revision_before < revision => Until {
                value: Some(batch.time),
                last: batch.last_revision,
            },
            next => Until {
                value: None,
                last: next.map_or(revision, |next| next.revision_before),
            },
        })
    }

    /// The last records up to the entry `index`, at most `limit`, for a member that received a snapshot of that entry.
    pub(crate) fn export(&self, index: u64, limit: u64) -> io::Result<Vec<u8>> {
        let table = &self.stored().table;
        let last = table.first_place(|batch| batch.is_none_or(|it| it.last_index >= index))?;
        let end = table.len().min(last + 1);
        let records = table.read(end.saturating_sub(limit)..end)?;
        Ok(records.iter().flat_map(Record::encode).collect())
    }

    /// Fills the gap that a snapshot of the entry `index` at `revision` has left, with another member's export. Returns
    /// whether the export reaches the snapshot.
    pub(crate) fn import(&self, export: &[u8], index: u64, revision: i64) -> io::Result<bool> {
        let batches = export.chunks_exact(<Option<Batch>>::BYTES);
        let batches = batches.filter_map(<Option<Batch>>::decode);
        // Another member's local times are not valid for this one.
        let mut batches: Vec<Batch> = batches.filter(|batch| !batch.is_local()).collect();
        let Some(last) = batches.pop().filter(|last| last.last_index >= index) else {
            return Ok(false);
        };
        batches.extend(last.trimmed(index, revision));
        let mut stored = self.stored();
        stored.timeline = Timeline::default();
        let table = &mut stored.table;
        let gap = table.first_place(|batch| batch.is_none_or(|it| it.last_index > index))?;
        let later = table.read(gap..table.len())?;
        table.cut(gap)?;
        if let Some(before) = table.last()?.flatten() {
            batches.retain(|batch| batch.last_index > before.last_index);
            if let Some(first) = batches.first_mut() {
                first.revision_before = first.revision_before.max(before.last_revision);
            }
        }
        for batch in batches.into_iter().chain(later.into_iter().flatten()) {
            table.add(batch)?;
        }
        Ok(true)
    }
}

impl Stored {
    fn extend_timeline(&mut self) -> io::Result<()> {
        if self.rotations != self.table.rotations() {
            self.rotations = self.table.rotations();
            self.timeline = Timeline::default();
        }
        let mut place = self.timeline.readings() as u64;
        let mut before = match place.checked_sub(1) {
            Some(place) => self.table.get(place)?.flatten(),
            None => None,
        };
        while place < self.table.len() {
            let end = self.table.len().min(place + READ_RECORDS);
            for batch in self.table.read(place..end)? {
                let pair = before.zip(batch);
                if pair.is_none_or(|(before, batch)| {
                    // The first incarnation after an upgrade loses nothing.
                    let is_forced = batch.time.clock == NEW_INCARNATION && !before.is_local();
                    is_forced || before.last_revision != batch.revision_before
                }) {
                    self.timeline.interrupt();
                }
                // A damaged record keeps its number, as a period without seconds.
                self.timeline.push(batch.map_or(
                    Reading {
                        clock: ClockId::LOCAL,
                        second: 0,
                    },
                    |batch| batch.time,
                ));
                before = batch;
            }
            place = end;
        }
        Ok(())
    }
}

impl Batch {
    fn is_local(self) -> bool {
        self.time.clock == ClockId::LOCAL
    }

    /// Both as one record, if `next` continues this one in the same second.
    fn joined(self, next: Batch) -> Option<Batch> {
        let continues = self.time == next.time && self.last_revision == next.revision_before;
        continues.then_some(Batch {
            revision_before: self.revision_before,
            ..next
        })
    }

    /// The part of this record up to the entry `index`, which left the store at `revision`.
    fn trimmed(self, index: u64, revision: i64) -> Option<Batch> {
        let is_included = self.last_index <= index && self.last_revision <= revision;
        (is_included || self.revision_before < revision).then_some(Batch {
            last_index: self.last_index.min(index),
            last_revision: self.last_revision.min(revision),
            ..self
        })
    }
}

impl Table<Option<Batch>> {
    fn add(&mut self, batch: Batch) -> io::Result<()> {
        match self.last()?.flatten().and_then(|last| last.joined(batch)) {
            Some(joined) => self.replace_last(&Some(joined)),
            None => self.push(&Some(batch)),
        }
    }

    /// The first record that ends at or after a revision.
    fn place_of(&self, revision: i64) -> io::Result<u64> {
        self.first_place(|batch| batch.is_some_and(|batch| batch.last_revision >= revision))
    }

    /// Drops the records of entries that the database lacks; they will be replayed.
    fn trim(&mut self, index: u64, revision: i64) -> io::Result<()> {
        while let Some(last) = self.last()? {
            match last.and_then(|last| last.trimmed(index, revision)) {
                Some(trimmed) => return self.replace_last(&Some(trimmed)),
                None => self.cut(self.len() - 1)?,
            }
        }
        Ok(())
    }

    /// Moves the records of format version 2 here. Their times are those at which this member applied the entries.
    fn migrate(&mut self, old: Table<MomentV2>, index: u64, revision: i64) -> io::Result<()> {
        let known = self.last()?.flatten().map_or(0, |last| last.last_index);
        let moments = old.read(0..old.len())?;
        let ends = moments
            .iter()
            .skip(1)
            .map(|next| (next.index, next.revision));
        let ends = ends.chain([(index, revision)]);
        for (moment, (last_index, last_revision)) in moments.iter().zip(ends) {
            let batch = Batch {
                time: Reading {
                    clock: ClockId::LOCAL,
                    second: moment.second,
                },
                last_index,
                revision_before: moment.revision,
                last_revision,
            };
            if (known..index).contains(&moment.index) {
                self.push(&batch.trimmed(index, revision))?;
            }
        }
        if !moments.is_empty() {
            self.sync()?;
        }
        old.remove()
    }
}

fn checksum(numbers: &[u64]) -> u64 {
    let append = |sum, number: &u64| crc32c::crc32c_append(sum, &number.to_le_bytes());
    numbers.iter().fold(0, append).into()
}

impl Record for Option<Batch> {
    const NUMBERS: usize = 6;

    fn numbers(&self) -> Vec<u64> {
        let Some(batch) = self else {
            return vec![0; Self::NUMBERS];
        };
        let mut numbers = vec![
            batch.time.second,
            batch.time.clock.0,
            batch.last_index,
            batch.revision_before.cast_unsigned(),
            batch.last_revision.cast_unsigned(),
        ];
        numbers.push(checksum(&numbers));
        numbers
    }

    fn of(numbers: &[u64]) -> Option<Batch> {
        (numbers[5] == checksum(&numbers[..5])).then(|| Batch {
            time: Reading {
                second: numbers[0],
                clock: ClockId(numbers[1]),
            },
            last_index: numbers[2],
            revision_before: numbers[3].cast_signed(),
            last_revision: numbers[4].cast_signed(),
        })
    }
}

/// A record of format version 2: the index and revision that a member had applied at the start of a second.
struct MomentV2 {
    second: u64,
    index: u64,
    revision: i64,
}

impl Record for MomentV2 {
    const NUMBERS: usize = 3;

    fn numbers(&self) -> Vec<u64> {
        vec![self.second, self.index, self.revision.cast_unsigned()]
    }

    fn of(numbers: &[u64]) -> MomentV2 {
        MomentV2 {
            second: numbers[0],
            index: numbers[1],
            revision: numbers[2].cast_signed(),
        }
    }
}

#[cfg(test)]
mod tests;
