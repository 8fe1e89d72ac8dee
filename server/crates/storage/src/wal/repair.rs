//! Examines the end of the log: it is either clean, or has a torn write after a power loss, or has lost synced data.
//!
//! After a power loss, any subset of the sectors of an unsynced write may be on disk. Such a torn write is truncated
//! after a copy of the segment has been made. A synced record must never be truncated, because other members may rely
//! on it.
//!
//! The records that follow a damaged record can prove that it had been synced. The proof uses a rule that etcd follows
//! too: a batch with entries is synced before the next batch is written, and a hard state is the last record of its
//! batch. Suppose the valid records after the damage include an entry, later a hard state, and later another entry.
//! Then the first entry's batch was synced, and so was everything before it.

use std::path::PathBuf;

use super::record::{FRAME_HEAD_SIZE, FrameHead, RawRecord, RecordKind};
use super::segment::{FrameAt, Segment, SegmentReader};
use crate::StorageError;
use crate::disk::{Disk, parent_dir, recreate_file, sync_dir};

/// Maximum number of unsynced bytes in the log: [`super::Log`] syncs before it would exceed this limit. A power loss
/// can therefore affect only this many bytes on either side of the end of the valid records. Recovery rewrites that
/// many bytes before the end and examines that many after it.
///
/// The extra syncs cost little compared with writing the data. etcd has no such limit, but its batches are smaller.
pub(super) const UNSYNCED_BYTES_MAX: u64 = 4 << 20;

/// Bytes copied at a time.
const COPY_BYTES: u64 = 1 << 20;

/// Number of bytes that `all_zero` combines before it tests the result.
const PAGE_SIZE: usize = 4096;

/// Frames start at multiples of this.
const FRAME_ALIGNMENT: u64 = 8;

/// The data after the last valid record of the newest segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Tail {
    /// All remaining bytes are zero.
    Clean,
    /// A torn write, with a description.
    Torn(String),
}

/// Examines the data after `end`, the offset at which the valid records end. If a torn record was found at `end`,
/// `torn` describes it.
pub(super) fn examine_tail(reader: &mut SegmentReader, end: u64, torn: Option<String>) -> Result<Tail, StorageError> {
    let reason = match torn {
        Some(reason) => reason,
        None if is_zero(reader, end)? => return Ok(Tail::Clean),
        None => "a record whose first sector is missing".to_owned(),
    };
    if later_records_prove_sync(reader, end)? {
        let what = format!(
            "{reason}, but records that were synced later follow it, so this is not a torn write: \
             the disk lost data; remove this member and add it again, or restore a backup"
        );
        return Err(reader.damaged(end, &what));
    }
    Ok(Tail::Torn(reason))
}

fn examined_end(reader: &SegmentReader, end: u64) -> u64 {
    reader.size.min(end.saturating_add(UNSYNCED_BYTES_MAX))
}

fn is_zero(reader: &mut SegmentReader, mut offset: u64) -> Result<bool, StorageError> {
    let end = examined_end(reader, offset);
    while offset < end {
        let length = COPY_BYTES.min(end - offset);
        if !all_zero(reader.bytes(offset, length)?) {
            return Ok(false);
        }
        offset += length;
    }
    Ok(true)
}

/// Whether all bytes are zero. Checks a whole page per step, because megabytes are checked at each start.
fn all_zero(bytes: &[u8]) -> bool {
    bytes
        .chunks(PAGE_SIZE)
        .all(|page| page.iter().fold(0, |all, byte| all | byte) == 0)
}

/// Whether the readable records after `cut` prove that the data at `cut` was synced.
fn later_records_prove_sync(reader: &mut SegmentReader, cut: u64) -> Result<bool, StorageError> {
    let end = examined_end(reader, cut);
    let mut evidence = SyncEvidence {
        entry: looks_like_entry(reader, cut)?,
        ..SyncEvidence::default()
    };
    let mut offset = cut.next_multiple_of(FRAME_ALIGNMENT);
    while offset < end {
        offset = match follow_records(reader, offset, end, &mut evidence)? {
            // The running CRC at this offset is unknown, so a frame counts as valid only if the CRC of the next frame
            // confirms it.
            Some(after) => after,
            None => offset + FRAME_ALIGNMENT,
        };
        if evidence.next_batch_began {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether the type field of the torn record at `cut` survived and says that the record is an entry.
fn looks_like_entry(reader: &mut SegmentReader, cut: u64) -> Result<bool, StorageError> {
    const ENTRY: [u8; 2] = [1 << 3, RecordKind::Entry as u8];
    let start = cut.saturating_add(FRAME_HEAD_SIZE);
    let inside = start + ENTRY.len() as u64 <= reader.size;
    Ok(inside && reader.bytes(start, ENTRY.len() as u64)? == ENTRY)
}

#[derive(Default)]
struct SyncEvidence {
    entry: bool,
    state_after_entry: bool,
    next_batch_began: bool,
}

impl SyncEvidence {
    fn record(&mut self, kind: RecordKind) {
        match kind {
            RecordKind::Entry if self.state_after_entry => self.next_batch_began = true,
            RecordKind::Entry => self.entry = true,
            RecordKind::State => self.state_after_entry |= self.entry,
            RecordKind::Metadata | RecordKind::Crc | RecordKind::Snapshot => {}
        }
    }
}

/// Reads consecutive records from `offset` on. Returns `None` unless there are at least two records with matching CRCs.
fn follow_records(
    reader: &mut SegmentReader,
    mut offset: u64,
    end: u64,
    evidence: &mut SyncEvidence,
) -> Result<Option<u64>, StorageError> {
    let Some((first_kind, first_size, mut crc)) = unverified_frame(reader, offset, end)? else {
        return Ok(None);
    };
    offset += first_size;
    let mut length = 1_u64;
    while offset < end
        && let FrameAt::Frame { head, record } = reader.frame(offset, crc)?
        && record.kind != RecordKind::Crc
    {
        if length == 1 {
            evidence.record(first_kind);
        }
        evidence.record(record.kind);
        crc = record.crc;
        offset += head.size();
        length += 1;
    }
    Ok((length > 1).then_some(offset))
}

/// Returns the frame at `offset` if it holds a well-formed record. The record's CRC is not checked.
fn unverified_frame(
    reader: &mut SegmentReader,
    offset: u64,
    end: u64,
) -> Result<Option<(RecordKind, u64, u32)>, StorageError> {
    if end - offset < FRAME_HEAD_SIZE {
        return Ok(None);
    }
    let mut field = [0; FRAME_HEAD_SIZE as usize];
    field.copy_from_slice(reader.bytes(offset, FRAME_HEAD_SIZE)?);
    let Some(head) = FrameHead::decode(field).filter(|head| head.size() <= end - offset) else {
        return Ok(None);
    };
    let body = reader.bytes(offset + FRAME_HEAD_SIZE, head.length)?;
    Ok(RawRecord::decode(body)
        .ok()
        .map(|record| (record.kind, head.size(), record.crc)))
}

/// Copies the segment to `<name>.broken`, so that the truncated data can be examined later.
pub(super) fn keep_copy(disk: &dyn Disk, segment: &Segment) -> Result<PathBuf, StorageError> {
    let mut name = segment.path.clone().into_os_string();
    name.push(".broken");
    let path = PathBuf::from(name);
    let copy = recreate_file(disk, &path)?;
    let mut reader = SegmentReader::new(segment.clone())?;
    let mut offset = 0;
    while offset < reader.size {
        let length = COPY_BYTES.min(reader.size - offset);
        let bytes = reader.bytes(offset, length)?;
        // Most of a segment consists of zeros. Skip those parts, so that the copy is a sparse file.
        if !all_zero(bytes) {
            copy.write_at(bytes, offset).map_err(StorageError::io("write", &path))?;
        }
        offset += length;
    }
    copy.set_size(reader.size).map_err(StorageError::io("resize", &path))?;
    copy.sync().map_err(StorageError::io("sync", &path))?;
    sync_dir(disk, parent_dir(&path))?;
    Ok(path)
}

/// Makes the newest segment ready for appending at `end`.
///
/// 1. Rewrites the last [`UNSYNCED_BYTES_MAX`] bytes that were read. After a failed sync they may be in the page cache
///    only, and a later sync would not write them.
/// 2. Zeros everything after the records, so that old bytes are never taken for records.
/// 3. Syncs both before the data read is used.
pub(super) fn prepare_for_append(segment: &Segment, end: u64, segment_size: u64) -> Result<(), StorageError> {
    let Segment { path, file, .. } = segment;
    let mut offset = end.saturating_sub(UNSYNCED_BYTES_MAX);
    let mut bytes = Vec::new();
    while offset < end {
        bytes.resize(COPY_BYTES.min(end - offset) as usize, 0);
        file.read_at(&mut bytes, offset)
            .map_err(StorageError::io("read", path))?;
        file.write_at(&bytes, offset).map_err(StorageError::io("write", path))?;
        offset += bytes.len() as u64;
    }
    file.set_size(end).map_err(StorageError::io("truncate", path))?;
    file.allocate(segment_size.max(end))
        .map_err(StorageError::io("allocate", path))?;
    file.sync().map_err(StorageError::io("sync", path))
}
