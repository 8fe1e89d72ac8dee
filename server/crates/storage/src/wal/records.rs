//! Reading a log without changing it.

use std::path::{Path, PathBuf};

use raft_types::Index;

use super::entry::SnapshotMark;
use super::record::{FRAME_HEAD_SIZE, FrameHead, RawRecord, Record, RecordKind};
use super::segment::{FrameAt, Segment, SegmentName, SegmentReader, list_segments};
use crate::StorageError;
use crate::disk::Disk;

/// The error message for a segment without records. A member never leaves such a segment behind, because a segment gets
/// its final name only after its first records are durable.
const EMPTY: &str = "the segment contains no records, so the disk lost synced data; replace this member, or \
                     restore a backup if no other member has the data";

/// Iterates over all records of a log, oldest first. Changes nothing and takes no lock.
///
/// The iterator ends after the first error, or after a torn record at the end of the log.
pub struct Records {
    scan: Scan,
    done: bool,
}

/// An item of the log and its position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocatedItem {
    /// The segment file.
    pub file: PathBuf,
    /// Byte offset of the item's frame in the file.
    pub offset: u64,
    pub item: LogItem,
}

/// An item of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogItem {
    /// A record.
    Record {
        /// The decoded record.
        record: Record,
        /// Size of the record's frame in bytes.
        size: u64,
        /// The running CRC after the record.
        crc: u32,
    },
    /// A torn write at the end of the log, with a description. The member truncates the torn write when it next starts.
    Torn(String),
}

impl Records {
    /// Opens all segments in the directory `dir` for reading.
    ///
    /// # Errors
    /// When the directory cannot be read, contains no segment, or lacks a segment between others.
    pub fn open(disk: &dyn Disk, dir: &Path) -> Result<Records, StorageError> {
        let names = list_segments(disk, dir)?;
        Ok(Records {
            scan: Scan::open_to_read(disk, dir, &names)?,
            done: false,
        })
    }

    fn step(&mut self) -> Result<Option<LocatedItem>, StorageError> {
        let step = self.scan.advance()?;
        let (file, end) = (self.scan.path().to_owned(), self.scan.offset);
        Ok(match step {
            ScanStep::Record => {
                let (size, crc) = (self.scan.frame.size(), self.scan.crc);
                let item = LogItem::Record {
                    record: self.scan.content()?,
                    size,
                    crc,
                };
                Some(LocatedItem {
                    file,
                    offset: end - size,
                    item,
                })
            }
            ScanStep::Torn(reason) => {
                self.done = true;
                Some(LocatedItem {
                    file,
                    offset: end,
                    item: LogItem::Torn(reason),
                })
            }
            ScanStep::End => None,
        })
    }
}

impl Iterator for Records {
    type Item = Result<LocatedItem, StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.done {
            return None;
        }
        let step = self.step();
        self.done |= !matches!(step, Ok(Some(_)));
        step.transpose()
    }
}

/// The marks of snapshots that are committed according to the log, oldest first. Startup loads the newest snapshot file
/// that has one of these marks.
///
/// # Errors
/// When the directory cannot be read, or a segment is damaged.
pub fn valid_snapshots(disk: &dyn Disk, dir: &Path) -> Result<Vec<SnapshotMark>, StorageError> {
    valid_snapshots_from(disk, dir, Index(0))
}

/// Like [`valid_snapshots`], but skips segments that end before the index `oldest`. The result may therefore lack marks
/// older than `oldest`.
pub fn valid_snapshots_from(disk: &dyn Disk, dir: &Path, oldest: Index) -> Result<Vec<SnapshotMark>, StorageError> {
    let names = list_segments(disk, dir)?;
    let names = newest_contiguous(&names);
    // The mark of a snapshot is written after the entry at the snapshot's index, so the scan can start at the segment
    // that contains `oldest`.
    let first = names.iter().rposition(|name| name.index <= oldest);
    let mut scan = Scan::open_to_read(disk, dir, &names[first.unwrap_or(0)..])?;
    let (mut marks, mut commit) = (Vec::new(), Index(0));
    while let ScanStep::Record = scan.advance()? {
        // Do not decode entries: they are most of the data.
        match scan.kind() {
            RecordKind::State | RecordKind::Snapshot => match scan.content()? {
                Record::State(state) => commit = state.commit,
                Record::Snapshot(mark) => marks.push(mark),
                _ => {}
            },
            RecordKind::Metadata | RecordKind::Entry | RecordKind::Crc => {}
        }
    }
    // Segments are purged only for a snapshot of applied entries. So the oldest snapshot that the remaining segments
    // can follow is committed, even if the writer has not recorded that commit index.
    let log_start = names.first().map_or(Index(0), |name| name.index);
    let oldest_usable = marks
        .iter()
        .map(|mark| mark.index)
        .filter(|index| *index >= log_start)
        .min();
    if log_start > Index(0) {
        commit = commit.max(oldest_usable.unwrap_or_default());
    }
    marks.retain(|mark| mark.index <= commit);
    Ok(marks)
}

/// The newest run of segments with consecutive sequence numbers. An interrupted purge may leave older segments that are
/// followed by a gap.
fn newest_contiguous(names: &[SegmentName]) -> &[SegmentName] {
    let follows = |pair: &[SegmentName]| Some(pair[1].sequence) == pair[0].sequence.checked_add(1);
    let first = names
        .windows(2)
        .rposition(|pair| !follows(pair))
        .map_or(0, |gap| gap + 1);
    &names[first..]
}

/// The result of [`Scan::advance`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ScanStep {
    /// A record.
    Record,
    /// A torn record in the newest segment; `scan.offset` is its start.
    Torn(String),
    /// The end of the newest segment's records.
    End,
}

/// Reads the records of consecutive segments and checks the running CRC.
pub(crate) struct Scan {
    readers: Vec<SegmentReader>,
    current: usize,
    /// End of the last valid record in the current segment.
    pub(crate) offset: u64,
    pub(crate) crc: u32,
    frame: FrameHead,
    kind: RecordKind,
    in_segment: u64,
    /// Whether a running member is writing the log. If so, apparent damage at the end may be a write in progress.
    is_running: bool,
}

impl Scan {
    fn open_to_read(disk: &dyn Disk, dir: &Path, names: &[SegmentName]) -> Result<Scan, StorageError> {
        let open = |name: &SegmentName| Segment::open_to_read(disk, dir, *name);
        Scan::new(dir, names.iter().map(open).collect::<Result<_, _>>()?)
    }

    /// Reads `segments`, which must be consecutive, from the start of the first one.
    pub(crate) fn new(dir: &Path, segments: Vec<Segment>) -> Result<Scan, StorageError> {
        if segments.is_empty() {
            return Err(StorageError::damaged(dir, "there is no log segment (*.wal) in it"));
        }
        for pair in segments.windows(2) {
            let (older, newer) = (pair[0].name, pair[1].name);
            if older.sequence.checked_add(1) != Some(newer.sequence) {
                let what = format!(
                    "the segment before {} is missing; restore it from a backup of this member",
                    newer.file_name()
                );
                return Err(StorageError::damaged(dir, what));
            }
        }
        let readers = segments.into_iter().map(SegmentReader::new).collect::<Result<_, _>>()?;
        let frame = FrameHead { length: 0, padding: 0 };
        Ok(Scan {
            readers,
            current: 0,
            offset: 0,
            crc: 0,
            frame,
            kind: RecordKind::Crc,
            in_segment: 0,
            is_running: false,
        })
    }

    /// Marks the log as being written by a running member.
    pub(crate) fn live(mut self) -> Scan {
        self.is_running = true;
        self
    }

    /// Picks up data appended to the newest segment since the last refresh.
    pub(crate) fn refresh(&mut self) -> Result<(), StorageError> {
        self.newest().refresh()
    }

    /// Adds the segment that follows the newest known one, so that the scan can continue there.
    pub(crate) fn push_segment(&mut self, segment: Segment) -> Result<(), StorageError> {
        self.readers.push(SegmentReader::new(segment)?);
        Ok(())
    }

    /// Closes the segments before the current one, so that their disk space is freed once their files are removed.
    pub(crate) fn close_read_segments(&mut self) {
        self.readers.drain(..self.current);
        self.current = 0;
    }

    pub(crate) fn advance(&mut self) -> Result<ScanStep, StorageError> {
        loop {
            let newest = self.current + 1 == self.readers.len();
            let reader = &mut self.readers[self.current];
            match reader.frame(self.offset, self.crc)? {
                FrameAt::Frame { head, record } => {
                    let (kind, crc) = (record.kind, record.crc);
                    return self.accept(head, kind, crc).map(|()| ScanStep::Record);
                }
                FrameAt::End if self.in_segment == 0 => return Err(reader.damaged(0, EMPTY)),
                FrameAt::End if newest => return Ok(ScanStep::End),
                FrameAt::End => {
                    reader.drop_window();
                    self.current += 1;
                    self.offset = 0;
                    self.in_segment = 0;
                }
                FrameAt::Torn(reason) if newest => return Ok(ScanStep::Torn(reason)),
                FrameAt::Corrupt(reason) if newest && self.is_running => {
                    return Ok(ScanStep::Torn(reason));
                }
                FrameAt::Torn(reason) | FrameAt::Corrupt(reason) => {
                    return Err(reader.damaged(self.offset, &reason));
                }
            }
        }
    }

    fn accept(&mut self, head: FrameHead, kind: RecordKind, crc: u32) -> Result<(), StorageError> {
        let reader = &self.readers[self.current];
        if kind == RecordKind::Crc && self.crc != 0 && self.crc != crc {
            let what = format!(
                "checksum mismatch: the running CRC is {:08x}, but the record has {crc:08x}",
                self.crc
            );
            return Err(reader.damaged(self.offset, &what));
        }
        if self.in_segment == 0 && kind != RecordKind::Crc {
            return Err(reader.damaged(0, "the segment does not start with a CRC record"));
        }
        self.crc = crc;
        self.kind = kind;
        self.frame = head;
        self.offset += head.size();
        self.in_segment += 1;
        Ok(())
    }

    pub(crate) fn kind(&self) -> RecordKind {
        self.kind
    }

    /// Decodes the last record.
    pub(crate) fn content(&mut self) -> Result<Record, StorageError> {
        let start = self.offset - self.frame.size();
        let reader = &mut self.readers[self.current];
        let body_start = start + FRAME_HEAD_SIZE;
        let body = reader.bytes(body_start, self.frame.length)?;
        RawRecord::decode(body)
            .and_then(|record| record.content())
            .map_err(|malformed| reader.damaged(start, &format!("a record with {malformed}")))
    }

    /// The segment file of the last record.
    pub(crate) fn path(&self) -> &Path {
        &self.readers[self.current].segment.path
    }

    /// Position of the last record's segment among those read, starting at 0.
    pub(crate) fn current_segment(&self) -> usize {
        self.current
    }

    /// A corruption error located at the last record.
    pub(crate) fn damaged(&self, what: &str) -> StorageError {
        self.readers[self.current].damaged(self.offset.saturating_sub(self.frame.size()), what)
    }

    /// The reader of the newest segment, which callers use to examine the data after the last record.
    pub(crate) fn newest(&mut self) -> &mut SegmentReader {
        self.readers.last_mut().expect("a scan has at least one segment")
    }
}
