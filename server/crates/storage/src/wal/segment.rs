//! A segment file of the log: its name, and how frames are read from it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_types::Index;

use super::protobuf::COUNTER_MAX;
use super::record::{FRAME_BYTES_MAX, FRAME_HEAD_SIZE, FrameHead, RawRecord, RecordKind};
use crate::StorageError;
use crate::disk::{Disk, File, LockKind, OpenMode, file_size, lock_file, open_file};

/// Number of bytes read at a time. This is large enough to make the cost of system calls negligible, but small compared
/// with a segment.
const READ_BYTES: u64 = 1 << 20;

/// The unit that a disk writes atomically. A torn write leaves a sector that is still zero.
const SECTOR_SIZE: u64 = 512;

/// The name of a segment: `<sequence %016x>-<index %016x>.wal`. `index` is the first entry that the segment may
/// contain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentName {
    pub(crate) sequence: u64,
    pub(crate) index: Index,
}

impl SegmentName {
    pub(crate) fn parse(name: &str) -> Option<SegmentName> {
        let (sequence, index) = name.strip_suffix(".wal")?.split_once('-')?;
        Some(SegmentName {
            sequence: parse_hex(sequence)?,
            index: Index(parse_hex(index)?),
        })
    }

    pub(crate) fn file_name(&self) -> String {
        format!("{:016x}-{:016x}.wal", self.sequence, self.index.0)
    }
}

/// Parses exactly 16 lower-case hex digits; `None` for any other string.
pub(crate) fn parse_hex(digits: &str) -> Option<u64> {
    let plain = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    if digits.len() != 16 || !digits.bytes().all(plain) {
        return None;
    }
    u64::from_str_radix(digits, 16).ok()
}

/// The segments in the directory `dir`, oldest first. Names with impossibly high numbers are refused.
pub(crate) fn list_segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<SegmentName>, StorageError> {
    let names = disk.list(dir).map_err(StorageError::io("list", dir))?;
    let mut segments: Vec<_> = names.iter().filter_map(|name| SegmentName::parse(name)).collect();
    segments.sort_unstable();
    let is_impossible = |name: &&SegmentName| name.sequence.max(name.index.0) > COUNTER_MAX;
    if let Some(name) = segments.iter().find(is_impossible) {
        let what = "its name has an impossibly high number, so no member created it; move it away";
        return Err(StorageError::damaged(&dir.join(name.file_name()), what));
    }
    Ok(segments)
}

/// An open segment file.
#[derive(Clone)]
pub(crate) struct Segment {
    pub(crate) name: SegmentName,
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<dyn File>,
}

impl Segment {
    pub(crate) fn open_to_read(disk: &dyn Disk, dir: &Path, name: SegmentName) -> Result<Segment, StorageError> {
        let path = dir.join(name.file_name());
        let file = open_file(disk, &path, OpenMode::Read)?;
        // The lock only keeps a removed segment from being truncated; see removed.rs. A reader without it, on a file
        // system that refuses it, would then fail as if it had come too late to open the segment.
        let _ = file.lock(LockKind::Shared);
        Ok(Segment { name, path, file })
    }

    /// Opens the segment for writing and takes its lock.
    pub(crate) fn open_to_write(disk: &dyn Disk, dir: &Path, name: SegmentName) -> Result<Segment, StorageError> {
        let path = dir.join(name.file_name());
        let file = open_file(disk, &path, OpenMode::Write)?;
        lock(&*file, &path)?;
        Ok(Segment { name, path, file })
    }
}

/// Takes the same lock as etcd does on segments that it may write.
pub(crate) fn lock(file: &dyn File, path: &Path) -> Result<(), StorageError> {
    lock_file(file, LockKind::OpenFileDescription, path)
}

/// What a segment contains at an offset.
#[derive(Debug, PartialEq)]
pub(crate) enum FrameAt<'a> {
    /// Nothing: the end of the file, or a length of zero.
    End,
    /// A complete frame whose record continues the running CRC.
    Frame { head: FrameHead, record: RawRecord<'a> },
    /// A frame that a power loss could have torn: it extends beyond the end of the file, or one of its sectors is still
    /// zero.
    Torn(String),
    /// Damage: neither a writer nor a power loss leaves such bytes.
    Corrupt(String),
}

/// Reads a segment through a buffer.
pub(crate) struct SegmentReader {
    pub(crate) segment: Segment,
    pub(crate) size: u64,
    window: Vec<u8>,
    window_start: u64,
}

impl SegmentReader {
    pub(crate) fn new(segment: Segment) -> Result<SegmentReader, StorageError> {
        Ok(SegmentReader {
            size: file_size(&*segment.file, &segment.path)?,
            segment,
            window: Vec::new(),
            window_start: 0,
        })
    }

    /// Reads the frame at `offset`. `crc` is the running CRC before the frame, which is needed to detect a torn frame.
    pub(crate) fn frame(&mut self, offset: u64, crc: u32) -> Result<FrameAt<'_>, StorageError> {
        let left = self.size.saturating_sub(offset);
        if left < FRAME_HEAD_SIZE {
            let rest = self.bytes(offset, left)?;
            let zero = rest.iter().all(|byte| *byte == 0);
            return Ok(if zero {
                FrameAt::End
            } else {
                FrameAt::Torn("the file ends inside a length field".to_owned())
            });
        }
        let mut field = [0; FRAME_HEAD_SIZE as usize];
        field.copy_from_slice(self.bytes(offset, FRAME_HEAD_SIZE)?);
        if field == [0; FRAME_HEAD_SIZE as usize] {
            return Ok(FrameAt::End);
        }
        let Some(head) = FrameHead::decode(field) else {
            return Ok(FrameAt::Corrupt(format!("a length field of {field:02x?}")));
        };
        if head.size() > left {
            return Ok(FrameAt::Torn(format!(
                "a record of {} bytes that extends beyond the end of the file",
                head.length
            )));
        }
        if head.length > FRAME_BYTES_MAX {
            return Ok(FrameAt::Corrupt(format!(
                "a record of {} bytes, which exceeds the limit",
                head.length
            )));
        }
        let body_offset = offset + FRAME_HEAD_SIZE;
        let body = self.bytes(body_offset, head.body_size())?;
        let problem = match RawRecord::decode(&body[..head.length as usize]) {
            Ok(record) if record.kind == RecordKind::Crc => {
                return Ok(FrameAt::Frame { head, record });
            }
            Ok(record) if record.crc_matches(crc) => return Ok(FrameAt::Frame { head, record }),
            Ok(_) => "a record with a CRC mismatch".to_owned(),
            Err(malformed) => format!("a record with {malformed}"),
        };
        let torn = has_zero_sector(body, body_offset);
        Ok(if torn {
            FrameAt::Torn(problem)
        } else {
            FrameAt::Corrupt(problem)
        })
    }

    /// The `length` bytes at `offset`, which must be inside the file.
    pub(crate) fn bytes(&mut self, offset: u64, length: u64) -> Result<&[u8], StorageError> {
        assert!(offset + length <= self.size, "read beyond the end of a segment");
        let window_end = self.window_start + self.window.len() as u64;
        if offset < self.window_start || offset + length > window_end {
            let wanted = length.max(READ_BYTES).min(self.size - offset);
            self.window.resize(wanted as usize, 0);
            self.window_start = offset;
            let path = &self.segment.path;
            self.segment.file.read_at(&mut self.window, offset).map_err(|error| {
                let error = match error.kind() {
                    io::ErrorKind::UnexpectedEof => io::Error::other("the file was truncated while being read"),
                    _ => error,
                };
                StorageError::io("read", path)(error)
            })?;
        }
        let start = (offset - self.window_start) as usize;
        Ok(&self.window[start..start + length as usize])
    }

    /// Drops the buffer and rereads the file size: a member may be writing the segment.
    pub(crate) fn refresh(&mut self) -> Result<(), StorageError> {
        self.drop_window();
        self.size = file_size(&*self.segment.file, &self.segment.path)?;
        Ok(())
    }

    /// Frees the buffer. The reader stays usable.
    pub(crate) fn drop_window(&mut self) {
        self.window = Vec::new();
    }

    pub(crate) fn damaged(&self, offset: u64, what: &str) -> StorageError {
        StorageError::damaged(&self.segment.path, format!("offset {offset}: {what}"))
    }
}

/// Splits `bytes`, which start at file offset `offset`, at sector boundaries and returns whether any part is all zeros.
/// etcd uses the same test to distinguish a torn write from damage.
pub(crate) fn has_zero_sector(mut bytes: &[u8], mut offset: u64) -> bool {
    while !bytes.is_empty() {
        let to_boundary = (SECTOR_SIZE - offset % SECTOR_SIZE) as usize;
        let (sector, rest) = bytes.split_at(to_boundary.min(bytes.len()));
        if sector.iter().all(|byte| *byte == 0) {
            return true;
        }
        offset += sector.len() as u64;
        bytes = rest;
    }
    false
}
