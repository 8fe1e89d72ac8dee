//! Recovery: replays the log after a snapshot.

use std::path::{Path, PathBuf};

use raft_types::{Entry, HardState, Index, Term};

use super::entry::{Metadata, SnapshotMark};
use super::record::Record;
use super::records::{Scan, ScanStep};
use super::repair::{self, Tail};
use super::segment::{Segment, SegmentName, list_segments};
use crate::StorageError;
use crate::disk::Disk;

/// The snapshot after which a member replays its log. Index 0 with term 0 stands for no snapshot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SnapshotPoint {
    /// Index of the last entry in the snapshot.
    pub index: Index,
    /// Term of the last entry in the snapshot.
    pub term: Term,
}

/// The content of the log after a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Recovered {
    /// The owner of the log.
    pub metadata: Metadata,
    /// The newest hard state; all zero if none was saved.
    pub hard_state: HardState,
    /// The entries after the snapshot, without gaps.
    pub entries: Vec<Entry>,
    /// If a torn write was truncated, the path of the copy that was first made of the newest segment.
    pub repaired: Option<PathBuf>,
}

/// Reads the log after `start` with the same checks as [`super::Log::open`], but changes nothing and takes no lock. A
/// torn write at the end is ignored.
///
/// # Errors
/// [`StorageError::Damaged`] when the log is damaged, has no mark of `start`, or lacks committed entries.
pub fn read(disk: &dyn Disk, dir: &Path, start: SnapshotPoint) -> Result<Recovered, StorageError> {
    let names = segments_for(disk, dir, start.index)?;
    let open = |name: &SegmentName| Segment::open_to_read(disk, dir, *name);
    let segments = names.iter().map(open).collect::<Result<_, _>>()?;
    Replay::run(Scan::new(dir, segments)?, start).map(|replay| replay.recovered)
}

/// The segments that may contain entries after `index`.
pub(super) fn segments_for(disk: &dyn Disk, dir: &Path, index: Index) -> Result<Vec<SegmentName>, StorageError> {
    let mut names = list_segments(disk, dir)?;
    match names.iter().rposition(|name| name.index <= index) {
        Some(first) => Ok(names.split_off(first)),
        None if names.is_empty() => Err(StorageError::damaged(dir, "there is no log segment (*.wal) in it")),
        None => {
            let what = format!(
                "the log starts at entry {}, so entries after snapshot {} are missing",
                names[0].index.0, index.0
            );
            Err(StorageError::damaged(dir, what))
        }
    }
}

/// A log after replay.
pub(super) struct Replay {
    pub(super) recovered: Recovered,
    pub(super) scan: Scan,
    /// Index of the newest entry record. Determines the name of the next segment.
    pub(super) last_index: Index,
    pub(super) tail: Tail,
}

impl Replay {
    pub(super) fn run(mut scan: Scan, start: SnapshotPoint) -> Result<Replay, StorageError> {
        let mut replay_state = ReplayState {
            start,
            ..ReplayState::default()
        };
        let torn = loop {
            match scan.advance()? {
                ScanStep::Record => replay_state.apply_record(&mut scan)?,
                ScanStep::Torn(reason) => break Some(reason),
                ScanStep::End => break None,
            }
        };
        replay_state.finish(&scan)?;
        let end = scan.offset;
        let tail = repair::examine_tail(scan.newest(), end, torn)?;
        let recovered = Recovered {
            metadata: replay_state.metadata.unwrap_or_default(),
            hard_state: replay_state.hard_state,
            entries: replay_state.entries,
            repaired: None,
        };
        Ok(Replay {
            recovered,
            scan,
            last_index: replay_state.last_index.max(start.index),
            tail,
        })
    }
}

#[derive(Default)]
struct ReplayState {
    start: SnapshotPoint,
    metadata: Option<Metadata>,
    /// The last segment in which metadata was found.
    metadata_in: Option<usize>,
    hard_state: HardState,
    entries: Vec<Entry>,
    /// Term of the entry at `start`, if the log contains it.
    term_at_start: Option<Term>,
    last_index: Index,
    start_found: bool,
}

impl ReplayState {
    fn apply_record(&mut self, scan: &mut Scan) -> Result<(), StorageError> {
        let record = scan.content()?;
        match record {
            Record::Crc(_) => return Ok(()),
            Record::Metadata(metadata) => return self.apply_metadata(metadata, scan),
            _ if self.metadata_in != Some(scan.current_segment()) => {
                return Err(scan.damaged("the segment has no metadata that names its member"));
            }
            Record::Entry(entry) => self.apply_entry(entry, scan)?,
            Record::State(state) => self.hard_state = state,
            Record::Snapshot(mark) => self.apply_mark(&mark, scan)?,
        }
        Ok(())
    }

    fn apply_metadata(&mut self, metadata: Metadata, scan: &Scan) -> Result<(), StorageError> {
        if self.metadata.is_some_and(|known| known != metadata) {
            return Err(scan.damaged("the segment belongs to another member or cluster"));
        }
        self.metadata = Some(metadata);
        self.metadata_in = Some(scan.current_segment());
        Ok(())
    }

    /// Adds an entry. If an older entry has the same index, a later leader has overwritten it, so the older entry and
    /// all entries after it are dropped.
    fn apply_entry(&mut self, entry: Entry, scan: &Scan) -> Result<(), StorageError> {
        self.last_index = entry.index;
        if entry.index <= self.start.index {
            self.entries.clear();
            self.term_at_start = (entry.index == self.start.index).then_some(entry.term);
            return Ok(());
        }
        let position = entry.index.0 - self.start.index.0 - 1;
        if position > self.entries.len() as u64 {
            let what = format!(
                "entry {} follows entry {}",
                entry.index.0,
                self.start.index.0 + self.entries.len() as u64
            );
            return Err(scan.damaged(&what));
        }
        self.entries.truncate(position as usize);
        self.entries.push(entry);
        Ok(())
    }

    fn apply_mark(&mut self, mark: &SnapshotMark, scan: &Scan) -> Result<(), StorageError> {
        if mark.index == self.start.index {
            if mark.term != self.start.term {
                let what = format!(
                    "snapshot {} has term {} here and {} in its own file",
                    mark.index.0, mark.term.0, self.start.term.0
                );
                return Err(scan.damaged(&what));
            }
            if self.term_at_start != Some(mark.term) {
                // A snapshot from the leader replaced a log that had diverged, so the entries read so far are stale.
                self.entries.clear();
            }
            self.start_found = true;
        }
        Ok(())
    }

    fn finish(&self, scan: &Scan) -> Result<(), StorageError> {
        if self.metadata_in != Some(scan.current_segment()) {
            return Err(scan.damaged("the head of the segment is incomplete"));
        }
        if !self.start_found {
            let what = format!(
                "wal: snapshot not found: the log has no mark of snapshot {}",
                self.start.index.0
            );
            return Err(scan.damaged(&what));
        }
        let last = self.start.index.0 + self.entries.len() as u64;
        if self.hard_state.commit.0 > last {
            let what = format!(
                "the log ends at entry {last}, but entry {} was committed: entries are lost; \
                 remove this member and add it again, or restore a backup",
                self.hard_state.commit.0
            );
            return Err(scan.damaged(&what));
        }
        Ok(())
    }
}
