//! Tails a WAL while a running member appends to it.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_types::{Entry, Index, Term};

use super::record::{Record, RecordKind};
use super::records::{Scan, ScanStep};
use super::recovered::SnapshotPoint;
use super::segment::{Segment, SegmentName, list_segments};
use crate::StorageError;
use crate::disk::Disk;

/// Returns the committed entries of a log, each once. Changes nothing, and never blocks the writer.
pub struct WalTailer {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    scan: Scan,
    /// The last entry returned. Initially this is the start entry, after which tailing begins; its term is 0 if
    /// unknown.
    last: SnapshotPoint,
    /// The term that the log has for the start entry.
    found_term: Option<Term>,
    /// The checksum of the start entry.
    start_checksum: Option<u32>,
    /// Uncommitted entries after `last`, which a later leader may still replace.
    pending: VecDeque<Entry>,
    /// The commit index recorded in the log, which may lag behind the member's actual commit index.
    commit: Index,
}

/// Why a log cannot be tailed.
#[derive(Debug, thiserror::Error)]
pub enum TailError {
    /// An I/O error or corrupt data.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// Entries are missing from the log, either because they were purged or because the member received a leader's
    /// snapshot in their place.
    #[error("the log no longer has entry {}", .0.0)]
    EntryMissing(Index),
    /// The log has a different entry at the start index.
    #[error("entry {} has term {} here, not {}", .index.0, .found.0, .expected.0)]
    TermMismatch {
        /// The start index.
        index: Index,
        /// The term in the log.
        found: Term,
        /// The term that the caller expected.
        expected: Term,
    },
}

impl WalTailer {
    /// Starts after the entry `after`; index 0 means the beginning of the log.
    ///
    /// # Errors
    /// When the log lacks the next entry or cannot be read.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, after: SnapshotPoint) -> Result<WalTailer, TailError> {
        let next = Index(after.index.0.saturating_add(1));
        let names = list_segments(&*disk, dir)?;
        let first = names
            .iter()
            .rposition(|name| name.index <= next)
            .ok_or(TailError::EntryMissing(next))?;
        let open = |name: &SegmentName| Segment::open_to_read(&*disk, dir, *name);
        let segments = names[first..].iter().map(open).collect::<Result<_, _>>()?;
        Ok(WalTailer {
            scan: Scan::new(dir, segments)?.live(),
            dir: dir.to_owned(),
            disk,
            last: after,
            found_term: None,
            start_checksum: None,
            pending: VecDeque::new(),
            commit: Index(0),
        })
    }

    /// The last entry that was returned.
    pub fn last(&self) -> SnapshotPoint {
        self.last
    }

    /// The checksum of the start entry, after which tailing began. Returns `None` until that entry has been read, and
    /// always if the log begins after that entry.
    pub fn start_checksum(&self) -> Option<u32> {
        self.start_checksum
    }

    /// Returns the next committed entries, up to about `bytes_max` bytes. `committed` must be an index that was
    /// committed before this call, so that the entries up to that index are already in the log and cannot be replaced.
    ///
    /// # Errors
    /// See [`WalTailer::open`]. After an error the tailer is unusable.
    pub fn read(&mut self, committed: Index, bytes_max: usize) -> Result<Vec<Entry>, TailError> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        self.scan.refresh()?;
        while bytes < bytes_max {
            if self.scan.advance()? == ScanStep::Record {
                self.process_record()?;
            } else if !self.open_next_segment()? {
                let written = self.last.index.0 + self.pending.len() as u64;
                self.commit = self.commit.max(Index(committed.0.min(written)));
                self.drain_committed(&mut entries, &mut bytes)?;
                break;
            }
            self.drain_committed(&mut entries, &mut bytes)?;
        }
        self.scan.close_read_segments();
        Ok(entries)
    }

    fn process_record(&mut self) -> Result<(), TailError> {
        if matches!(self.scan.kind(), RecordKind::Metadata | RecordKind::Crc) {
            return Ok(());
        }
        let known = self.last.index.0 + self.pending.len() as u64;
        match self.scan.content()? {
            Record::Entry(entry) if entry.index <= self.last.index => {
                if entry.index == self.last.index {
                    self.found_term = Some(entry.term);
                    self.start_checksum = Some(entry.checksum());
                }
                self.pending.clear();
            }
            Record::Entry(entry) if entry.index.0 > known + 1 => {
                return Err(TailError::EntryMissing(Index(known + 1)));
            }
            Record::Entry(entry) => {
                let position = entry.index.0 - self.last.index.0 - 1;
                // This entry overwrites any entries of an earlier leader from its index on, so drop those.
                self.pending.truncate(position as usize);
                self.pending.push_back(entry);
            }
            Record::State(state) => self.commit = state.commit,
            Record::Snapshot(mark) if mark.index.0 > known => {
                return Err(TailError::EntryMissing(Index(known + 1)));
            }
            Record::Snapshot(_) | Record::Metadata(_) | Record::Crc(_) => {}
        }
        Ok(())
    }

    /// Moves the committed entries from `pending` to `entries`.
    fn drain_committed(&mut self, entries: &mut Vec<Entry>, bytes: &mut usize) -> Result<(), TailError> {
        while let Some(entry) = self.pending.pop_front_if(|entry| entry.index <= self.commit) {
            let SnapshotPoint { index, term } = self.last;
            if let Some(found) = self.found_term.take()
                && term != Term(0)
                && term != found
            {
                return Err(TailError::TermMismatch {
                    index,
                    found,
                    expected: term,
                });
            }
            self.last = SnapshotPoint {
                index: entry.index,
                term: entry.term,
            };
            *bytes += entry.data.len();
            entries.push(entry);
        }
        Ok(())
    }

    /// Opens the next segment if the member has created it. The existence of the next segment means that the previous
    /// segment is complete.
    fn open_next_segment(&mut self) -> Result<bool, TailError> {
        let Some(next) = self.scan.newest().segment.name.sequence.checked_add(1) else {
            return Ok(false);
        };
        let names = list_segments(&*self.disk, &self.dir)?;
        let Some(name) = names.into_iter().find(|name| name.sequence == next) else {
            return Ok(false);
        };
        let segment = Segment::open_to_read(&*self.disk, &self.dir, name)?;
        self.scan.refresh()?;
        self.scan.push_segment(segment)?;
        Ok(true)
    }
}
