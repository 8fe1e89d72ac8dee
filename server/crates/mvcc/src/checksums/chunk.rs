//! The stored form of the checksums of consecutive records.
//!
//! ```text
//! key    the key of a live record at the last position that the chunk has had
//! value  entries, then the CRC-32C of key and entries (4 bytes)
//! entry  revision minus that of the previous entry (varint), sub-revision (varint),
//!        CRC-32C of the record (4 bytes), checksum of the record without its value (2 bytes)
//! ```
//!
//! The checksums are little endian. An entry usually takes 8 bytes.

use bytes::{BufMut as _, Bytes, BytesMut};
use crc32c::{crc32c, crc32c_append};

use crate::record::{Cursor, KeyValue, put_varint};
use crate::revision::{ChangePosition, Revision, encode_live};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Checksum {
    record: u32,
    /// Shows whether only the value has changed. The key index is then still right.
    pub(super) metadata: u16,
}

impl Checksum {
    pub(super) fn of(pair: &KeyValue) -> Checksum {
        let (head, rest) = pair.split_before_value();
        let head = crc32c(head);
        Checksum {
            record: crc32c_append(head, rest),
            metadata: head as u16 ^ fold(pair.lease.map_or(0, |lease| lease.0)),
        }
    }

    pub(super) fn matches(self, record: &[u8]) -> bool {
        crc32c(record) == self.record
    }
}

fn fold(number: i64) -> u16 {
    (number ^ number >> 16 ^ number >> 32 ^ number >> 48) as u16
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) position: ChangePosition,
    pub(super) checksum: Checksum,
}

/// Encodes entries, which must ascend.
#[derive(Default)]
pub(super) struct ChunkBuilder {
    bytes: BytesMut,
    entries: usize,
    last: Option<ChangePosition>,
}

impl ChunkBuilder {
    pub(super) fn push(&mut self, Entry { position, checksum }: Entry) {
        let previous = self.last.replace(position).map_or(0, |last| last.revision.0);
        put_varint(&mut self.bytes, (position.revision.0 - previous).cast_unsigned());
        put_varint(&mut self.bytes, position.sub.into());
        self.bytes.put_u32_le(checksum.record);
        self.bytes.put_u16_le(checksum.metadata);
        self.entries += 1;
    }

    pub(super) fn entries(&self) -> usize {
        self.entries
    }

    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        (self.entries, self.last) = (0, None);
    }

    pub(super) fn key(&self) -> Bytes {
        Bytes::copy_from_slice(&encode_live(self.last.expect("a chunk has an entry")))
    }

    /// The value to store under `key`.
    pub(super) fn value(&self, key: &[u8]) -> Bytes {
        let checksum = crc32c_append(crc32c(key), &self.bytes);
        [&self.bytes[..], &checksum.to_le_bytes()].concat().into()
    }
}

/// Whether a chunk matches its own checksum.
pub(super) fn is_intact(key: &[u8], value: &[u8]) -> bool {
    value
        .split_last_chunk()
        .is_some_and(|(encoded, checksum)| crc32c_append(crc32c(key), encoded) == u32::from_le_bytes(*checksum))
}

/// The entries of a chunk; `None` if it is damaged.
pub(super) fn decode(key: &[u8], value: &[u8]) -> Option<Vec<Entry>> {
    if !is_intact(key, value) {
        return None;
    }
    let mut entries = Entries::of(value);
    let decoded = Vec::from_iter(&mut entries);
    entries.rest.is_empty().then_some(decoded)
}

/// Decodes the entries of a chunk without verifying it, up to the first malformed one.
#[derive(Clone)]
pub(super) struct Entries<'c> {
    rest: &'c [u8],
    revision: Revision,
}

impl Entries<'_> {
    pub(super) fn of(value: &[u8]) -> Entries<'_> {
        Entries {
            rest: &value[..value.len().saturating_sub(size_of::<u32>())],
            revision: Revision(0),
        }
    }

    /// Skips the entries before `position`, and returns the checksum at it, if there is one.
    pub(super) fn skip_to(&mut self, position: ChangePosition) -> Option<Checksum> {
        loop {
            let mut after = self.clone();
            let entry = after.next()?;
            if entry.position >= position {
                return (entry.position == position).then_some(entry.checksum);
            }
            *self = after;
        }
    }
}

impl Iterator for Entries<'_> {
    type Item = Entry;

    #[inline]
    fn next(&mut self) -> Option<Entry> {
        let mut cursor = Cursor(self.rest);
        let revision = Revision(self.revision.0.checked_add(cursor.number().ok()?)?);
        let sub = u32::try_from(cursor.varint().ok()?).ok()?;
        let (record, rest) = cursor.0.split_first_chunk()?;
        let (metadata, rest) = rest.split_first_chunk()?;
        (self.rest, self.revision) = (rest, revision);
        Some(Entry {
            position: ChangePosition { revision, sub },
            checksum: Checksum {
                record: u32::from_le_bytes(*record),
                metadata: u16::from_le_bytes(*metadata),
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stored data must open in every later release.
    #[test]
    fn format_is_stable() {
        let pair = KeyValue::decode(Bytes::from_static(
            b"\x0a\x01k\x10\x02\x18\x02\x20\x01\x2a\x01v\x30\x07",
        ))
        .unwrap();
        let entry = |revision, sub| Entry {
            position: ChangePosition {
                revision: Revision(revision),
                sub,
            },
            checksum: Checksum::of(&pair),
        };
        let entries = [entry(300, 0), entry(300, 1), entry(302, 0)];
        let mut chunk = ChunkBuilder::default();
        entries.into_iter().for_each(|entry| chunk.push(entry));

        let (key, value) = (chunk.key(), chunk.value(&chunk.key()));
        assert_eq!(key.as_ref(), b"\0\0\0\0\0\0\x01\x2e_\0\0\0\0\0\0\0\0");
        assert_eq!(
            format!("{value:x}"),
            "ac0200ef9bf4ed97630001ef9bf4ed97630200ef9bf4ed9763ff4c7c18"
        );
        assert_eq!(decode(&key, &value).unwrap(), entries);
    }
}
