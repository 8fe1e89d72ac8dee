//! Reads a directory of log archive segments, and maps a point in time to a log index.

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use proto::holdfastpb::{PastEntry, PastLogResponse, PastMoment};
use state_machine::LogPosition;
use storage::StorageError;
use timespec::timeline::{ClockId, ClockReading, LocateError, Timeline};

use super::segment::Segment;
use crate::CommandError;

/// `raftpb.EntryNormal`
const NORMAL: u32 = 0;

/// The contiguous run of archived log entries that follows a backup.
pub(super) struct LogArchive {
    files: Vec<PathBuf>,
    backup: LogPosition,
    /// The checksum of each entry after the backup. Segments may overlap, but must agree on the entries they share.
    checksums: Vec<u32>,
    timeline: Timeline,
    /// The clock readings in `timeline`, each with the index of the last entry before that reading.
    readings: Vec<(ClockReading, u64)>,
    complete_until: u64,
    /// If entries are missing from the archive, the index of the first entry after the gap.
    after_gap: Option<u64>,
}

/// Where a replay stops: `index` is the last entry to apply.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplayEnd {
    pub(super) index: u64,
    /// The Unix time of the first entry that is not applied, if there is one.
    pub(super) next: Option<u64>,
}

impl LogArchive {
    /// Scans all segments in `directory`. `backup` is the position of the backup's last entry, and `backup_time` is the
    /// Unix time at which the backup was completed. `incarnation` is that of the backup, if it is known.
    pub(super) fn scan(
        directory: &Path,
        backup: LogPosition,
        backup_time: u64,
        mut incarnation: Option<u64>,
    ) -> Result<LogArchive, CommandError> {
        let listed = fs::read_dir(directory).map_err(StorageError::io("list", directory))?;
        let files: Result<Vec<PathBuf>, _> = listed.map(|entry| Ok(entry?.path())).collect();
        let mut files = files.map_err(StorageError::io("list", directory))?;
        files.sort();
        let mut archive = LogArchive {
            files: files.clone(),
            backup,
            checksums: Vec::new(),
            timeline: Timeline::default(),
            readings: Vec::new(),
            complete_until: 0,
            after_gap: None,
        };
        let backup_reading = ClockReading {
            clock: ClockId::LOCAL,
            second: backup_time,
        };
        for_each_message(&files, |path, message| {
            if *incarnation.get_or_insert(message.incarnation) != message.incarnation {
                return Err(CommandError::data(format!(
                    "{} is from another incarnation of the cluster than the backup or the segments before it",
                    path.display()
                )));
            }
            for (entry, time) in timed_entries(message) {
                if entry.index > archive.last_index() + 1 {
                    archive.after_gap = Some(entry.index);
                    return Ok(ControlFlow::Break(()));
                }
                archive.add(path, entry, time, backup_reading)?;
            }
            if message.complete_until != 0 && message.last_index == archive.last_index() {
                archive.set_backup_time(backup_reading);
                archive.complete_until = message.complete_until;
            }
            Ok(ControlFlow::Continue(()))
        })?;
        archive.set_backup_time(backup_reading);
        Ok(archive)
    }

    fn last_index(&self) -> u64 {
        self.backup.index + self.checksums.len() as u64
    }

    /// Makes `time` the first clock reading of the timeline; that reading is the time of the backup. Does nothing if
    /// the timeline already has a reading.
    fn set_backup_time(&mut self, time: ClockReading) {
        if self.readings.is_empty() {
            self.push(time, self.backup.index);
        }
    }

    fn push(&mut self, time: ClockReading, after_index: u64) {
        self.timeline.push(time);
        self.readings.push((time, after_index));
    }

    fn add(
        &mut self,
        path: &Path,
        entry: &PastEntry,
        time: Option<ClockReading>,
        backup_reading: ClockReading,
    ) -> Result<(), CommandError> {
        let differs = |other: &str| {
            CommandError::data(format!(
                "entry {} in {} differs from the same entry in {other}: they are from different incarnations of the cluster",
                entry.index,
                path.display()
            ))
        };
        let Some(offset) = entry.index.checked_sub(self.backup.index + 1) else {
            if entry.index == self.backup.index {
                if entry.term != self.backup.term {
                    return Err(differs("the backup"));
                }
                time.into_iter().for_each(|time| self.set_backup_time(time));
            }
            return Ok(());
        };
        let checksum = crc32c::crc32c_append(entry.term as u32, &entry.data);
        match self.checksums.get(offset as usize) {
            Some(known) if *known == checksum => return Ok(()),
            Some(_) => return Err(differs("an earlier segment")),
            None => self.checksums.push(checksum),
        }
        if entry.kind != NORMAL || entry.data.is_empty() {
            return Ok(());
        }
        self.complete_until = 0;
        // Ignore a backup time that is later than this entry. Such a time is wrong, and arises because copying a backup
        // file advances its modification time.
        if time.is_none_or(|time| backup_reading.second <= time.second) {
            self.set_backup_time(backup_reading);
        }
        match time {
            Some(time) if self.readings.last().is_some_and(|last| last.0 == time) => {}
            Some(time) => self.push(time, entry.index - 1),
            None => self.timeline.interrupt(),
        }
        Ok(())
    }

    /// The end of a replay of the whole archive. Fails if the archive has a gap.
    pub(super) fn end(&self) -> Result<ReplayEnd, CommandError> {
        match self.after_gap {
            Some(next) => Err(self.gap(next)),
            None => Ok(ReplayEnd {
                index: self.last_index(),
                next: None,
            }),
        }
    }

    /// The end of a replay up to the Unix time `second`: the last entry committed before that time.
    pub(super) fn end_at(&self, second: u64) -> Result<ReplayEnd, CommandError> {
        let why = match self.timeline.locate(second, self.complete_until) {
            Ok(period) => {
                let next = self.readings[period].iter().find(|(time, _)| time.second >= second);
                return Ok(ReplayEnd {
                    index: next.map_or(self.last_index(), |next| next.1),
                    next: next.map(|next| next.0.second),
                });
            }
            Err(why) => why,
        };
        let spans = self.timeline.spans(self.complete_until);
        let nearest = timespec::timeline::describe_nearest(&spans, second);
        Err(match (why, self.after_gap) {
            (LocateError::After, Some(next)) => self.gap(next).with_advice(&nearest),
            (LocateError::Before, _) => {
                CommandError::usage("the backup is newer than the requested time; use an older one")
            }
            (LocateError::After, None) => CommandError::usage(format!(
                "the log ends before that time; {nearest}; --until latest applies all of it"
            )),
            (LocateError::Gap, _) => CommandError::usage(format!(
                "the entries around that time have no timestamps, because their leader ran etcd or an earlier release; \
                 {nearest}"
            )),
            (LocateError::ClockStep, _) => CommandError::usage(format!(
                "the clock of the leader skipped that second or showed it twice; {nearest}"
            )),
        })
    }

    fn gap(&self, next: u64) -> CommandError {
        CommandError::data(format!(
            "the log has no entries between {} and {next}; use a time before the gap, or a later backup",
            self.last_index()
        ))
    }

    /// Calls `visit` once for each entry after the backup, up to `end`, with the entry's timestamp.
    pub(super) fn for_each_entry(
        &self,
        end: ReplayEnd,
        mut visit: impl FnMut(&PastEntry, Option<ClockReading>) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        let mut next = self.backup.index + 1;
        for_each_message(&self.files, |_, message| {
            for (entry, time) in timed_entries(message) {
                if entry.index == next && next <= end.index {
                    visit(entry, time)?;
                    next += 1;
                }
            }
            Ok(if next > end.index {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            })
        })?;
        if next <= end.index {
            return Err(CommandError::data("the log archive changed while it was being read"));
        }
        Ok(())
    }
}

/// Pairs each entry of a message with its timestamp. An entry that is not a request inherits the timestamp of the
/// preceding request.
fn timed_entries(message: &PastLogResponse) -> impl Iterator<Item = (&PastEntry, Option<ClockReading>)> {
    let mut moments = message.moments.iter().peekable();
    let mut time = None;
    message.entries.iter().map(move |entry| {
        let is_before = |moment: &&PastMoment| moment.after_index < entry.index;
        while let Some(moment) = moments.next_if(is_before) {
            time = (moment.second > 0).then_some(ClockReading {
                clock: ClockId(moment.clock),
                second: moment.second.cast_unsigned(),
            });
        }
        (entry, time)
    })
}

/// Holds one message at a time.
fn for_each_message(
    files: &[PathBuf],
    mut visit: impl FnMut(&Path, &PastLogResponse) -> Result<ControlFlow<()>, CommandError>,
) -> Result<(), CommandError> {
    for path in files {
        let mut segment = Segment::open(path)?;
        while let Some(message) = segment.next_message()? {
            let flow = visit(path, &message);
            if !matches!(flow, Ok(ControlFlow::Continue(()))) {
                // The checksum of a compressed file is at its end. Damage also explains any error of `visit`.
                segment.skip_to_end()?;
                return flow.map(drop);
            }
        }
    }
    Ok(())
}
