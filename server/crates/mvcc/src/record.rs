//! The value of a record in bucket `key`: etcd's `mvccpb.KeyValue`.
//!
//! ```text
//! field  1 key  2 create_revision  3 mod_revision  4 version  5 value  6 lease
//! wire   bytes  varint             varint          varint     bytes    varint
//! ```
//!
//! Encoded as in proto3: fields are in ascending order, and zero or empty fields are omitted. A tombstone has only
//! field 1. A file restored with a revision bump has one empty record, which decodes to a pair with the empty key. No
//! client range can include that key.

use std::fmt;
use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};

use crate::revision::{RecordKey, Revision};

/// ID of a lease. Any number except 0 is valid, including negative ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub i64);

/// A key with its value and metadata at a revision. Key and value are slices of the stored record, so cloning does not
/// copy them.
#[derive(Clone)]
pub struct KeyValue {
    record: Bytes,
    key: Span,
    value: Span,
    /// The revision that created the key; 0 on a tombstone.
    pub create_revision: Revision,
    /// The revision of this change. A tombstone's record does not contain it, so the reader sets it from the record's
    /// key.
    pub mod_revision: Revision,
    /// Number of changes since the key was created, starting at 1; 0 on a tombstone.
    pub version: i64,
    /// The lease that the key is attached to.
    pub lease: Option<LeaseId>,
}

impl KeyValue {
    /// The key.
    pub fn key(&self) -> &[u8] {
        &self.record[self.key.range()]
    }

    /// The value.
    pub fn value(&self) -> &[u8] {
        &self.record[self.value.range()]
    }

    /// The key, sharing the record's memory.
    pub fn key_bytes(&self) -> Bytes {
        self.record.slice(self.key.range())
    }

    /// The value, sharing the record's memory.
    pub fn value_bytes(&self) -> Bytes {
        self.record.slice(self.value.range())
    }

    /// The encoded `mvccpb.KeyValue` that this pair was read from. It can be sent to clients unchanged. A tombstone's
    /// record has only the key and lacks `mod_revision`.
    pub fn record(&self) -> &Bytes {
        &self.record
    }

    /// The record up to the first byte of its value, and the rest.
    pub(crate) fn split_before_value(&self) -> (&[u8], &[u8]) {
        if self.value.range().is_empty() {
            (&self.record, &[])
        } else {
            self.record.split_at(self.value.range().start)
        }
    }

    /// The same pair with an empty value. Does not keep the memory of the value alive.
    pub fn without_value(&self) -> KeyValue {
        let fields = RecordFields {
            key: self.key(),
            value: b"",
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version,
            lease: self.lease,
        };
        let mut buffer = BytesMut::with_capacity(fields.encoded_bytes());
        let (key, value) = fields.encode(&mut buffer);
        KeyValue {
            record: buffer.freeze(),
            key,
            value,
            ..*self
        }
    }

    /// Decodes a record. Unknown fields are skipped; if a field is repeated, the last one wins.
    ///
    /// # Errors
    /// When the bytes are not a valid `mvccpb.KeyValue`.
    pub fn decode(record: Bytes) -> Result<KeyValue, MalformedRecord> {
        let fields = RecordFields::decode(&record)?;
        Ok(KeyValue {
            key: Span::within(&record, fields.key),
            value: Span::within(&record, fields.value),
            create_revision: fields.create_revision,
            mod_revision: fields.mod_revision,
            version: fields.version,
            lease: fields.lease,
            record,
        })
    }
}

impl PartialEq for KeyValue {
    fn eq(&self, other: &KeyValue) -> bool {
        self.key() == other.key()
            && self.value() == other.value()
            && self.create_revision == other.create_revision
            && self.mod_revision == other.mod_revision
            && self.version == other.version
            && self.lease == other.lease
    }
}

impl Eq for KeyValue {}

impl fmt::Debug for KeyValue {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("KeyValue")
            .field("key", &self.key_bytes())
            .field("value", &self.value_bytes())
            .field("create_revision", &self.create_revision.0)
            .field("mod_revision", &self.mod_revision.0)
            .field("version", &self.version)
            .field("lease", &self.lease)
            .finish()
    }
}

/// The reason why a record is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct MalformedRecord(pub &'static str);

/// A new record for the storage batch. It consists of the record's key in bucket `key` and a pair, whose
/// [`KeyValue::record`] is the stored value. The key and the pair share one allocation.
pub(crate) struct NewRecord {
    pub(crate) stored_key: Bytes,
    pub(crate) pair: KeyValue,
}

impl NewRecord {
    /// The record of a put.
    pub(crate) fn live(at: RecordKey, fields: &RecordFields<'_>) -> NewRecord {
        debug_assert!(!at.tombstone);
        NewRecord::encode(at, fields)
    }

    /// The record of a deletion, which has only the key.
    pub(crate) fn tombstone(at: RecordKey, key: &[u8]) -> NewRecord {
        debug_assert!(at.tombstone);
        let fields = RecordFields {
            key,
            ..RecordFields::default()
        };
        let mut record = NewRecord::encode(at, &fields);
        // The stored record lacks the revision, but the event for watchers needs it.
        record.pair.mod_revision = at.position.revision;
        record
    }

    fn encode(at: RecordKey, fields: &RecordFields<'_>) -> NewRecord {
        let (stored_key, length) = at.encode();
        let mut buffer = BytesMut::with_capacity(length + fields.encoded_bytes());
        buffer.put_slice(&stored_key[..length]);
        let stored_key = buffer.split().freeze();
        let (key, value) = fields.encode(&mut buffer);
        let pair = KeyValue {
            record: buffer.freeze(),
            key,
            value,
            create_revision: fields.create_revision,
            mod_revision: fields.mod_revision,
            version: fields.version,
            lease: fields.lease,
        };
        NewRecord { stored_key, pair }
    }
}

/// The fields of a record.
#[derive(Default, PartialEq, Eq)]
pub struct RecordFields<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The value.
    pub value: &'a [u8],
    /// See [`KeyValue::create_revision`].
    pub create_revision: Revision,
    /// See [`KeyValue::mod_revision`].
    pub mod_revision: Revision,
    /// See [`KeyValue::version`].
    pub version: i64,
    /// See [`KeyValue::lease`].
    pub lease: Option<LeaseId>,
}

impl<'a> RecordFields<'a> {
    /// Decodes a record in place; see [`KeyValue::decode`].
    pub fn decode(record: &'a [u8]) -> Result<RecordFields<'a>, MalformedRecord> {
        let mut fields = RecordFields::default();
        if u32::try_from(record.len()).is_err() {
            return Err(MalformedRecord("the record is longer than 4 GiB"));
        }
        let mut rest = Cursor(record);
        while let Some(tag) = rest.0.first() {
            // All tags that etcd writes are one byte long, so the first byte identifies the field.
            match u64::from(*tag) {
                KEY => fields.key = rest.skip_tag()?.length_delimited()?,
                CREATE_REVISION => fields.create_revision = Revision(rest.skip_tag()?.number()?),
                MOD_REVISION => fields.mod_revision = Revision(rest.skip_tag()?.number()?),
                VERSION => fields.version = rest.skip_tag()?.number()?,
                VALUE => fields.value = rest.skip_tag()?.length_delimited()?,
                LEASE => {
                    let id = rest.skip_tag()?.number()?;
                    fields.lease = Some(id).filter(|id| *id != 0).map(LeaseId);
                }
                _ => rest.skip_unknown()?,
            }
        }
        Ok(fields)
    }

    /// Checks that a record can be decoded. Records from a correct writer take a fast path of a few instructions.
    /// Returns its key.
    #[inline]
    pub(crate) fn check(record: &[u8]) -> Result<&[u8], MalformedRecord> {
        match Cursor(record).skip_common_layout() {
            Some(key) => Ok(key),
            None => RecordFields::decode(record).map(|fields| fields.key),
        }
    }

    fn numbers(&self) -> [(u8, i64); 3] {
        [(2, self.create_revision.0), (3, self.mod_revision.0), (4, self.version)]
    }

    fn lease(&self) -> i64 {
        self.lease.map_or(0, |lease| lease.0)
    }

    pub(crate) fn encoded_bytes(&self) -> usize {
        let block = |bytes: &[u8]| match bytes.len() {
            0 => 0,
            length => 1 + varint_bytes(length as u64) + length,
        };
        let number = |value: i64| match value {
            0 => 0,
            _ => 1 + varint_bytes(value as u64),
        };
        let numbers: usize = self.numbers().iter().map(|(_, value)| number(*value)).sum();
        block(self.key) + block(self.value) + numbers + number(self.lease())
    }

    /// Appends the encoded record to a buffer. Returns the positions of key and value in it.
    pub(crate) fn encode(&self, buffer: &mut BytesMut) -> (Span, Span) {
        let key = put_bytes(buffer, 1, self.key);
        for (field, value) in self.numbers() {
            put_number(buffer, field, value);
        }
        let value = put_bytes(buffer, 5, self.value);
        put_number(buffer, 6, self.lease());
        (key, value)
    }
}

const WIRE_VARINT: u64 = 0;
const WIRE_FIXED64: u64 = 1;
const WIRE_BYTES: u64 = 2;
const WIRE_FIXED32: u64 = 5;

/// The fields' tags: number and wire type.
const KEY: u64 = 1 << 3 | WIRE_BYTES;
const CREATE_REVISION: u64 = 2 << 3 | WIRE_VARINT;
const MOD_REVISION: u64 = 3 << 3 | WIRE_VARINT;
const VERSION: u64 = 4 << 3 | WIRE_VARINT;
const VALUE: u64 = 5 << 3 | WIRE_BYTES;
const LEASE: u64 = 6 << 3 | WIRE_VARINT;

fn put_number(buffer: &mut BytesMut, field: u8, value: i64) {
    if value != 0 {
        buffer.put_u8(field << 3 | WIRE_VARINT as u8);
        put_varint(buffer, value as u64);
    }
}

fn put_bytes(buffer: &mut BytesMut, field: u8, bytes: &[u8]) -> Span {
    if bytes.is_empty() {
        return Span::EMPTY;
    }
    buffer.put_u8(field << 3 | WIRE_BYTES as u8);
    put_varint(buffer, bytes.len() as u64);
    let start = buffer.len();
    buffer.put_slice(bytes);
    Span::new(start, buffer.len())
}

pub(crate) fn put_varint(buffer: &mut BytesMut, mut value: u64) {
    while value >= 0x80 {
        buffer.put_u8(value as u8 | 0x80);
        value >>= 7;
    }
    buffer.put_u8(value as u8);
}

fn varint_bytes(value: u64) -> usize {
    (64 - (value | 1).leading_zeros() as usize).div_ceil(7)
}

/// A part of a record.
#[derive(Clone, Copy)]
pub(crate) struct Span {
    start: u32,
    end: u32,
}

impl Span {
    const EMPTY: Span = Span { start: 0, end: 0 };

    fn new(start: usize, end: usize) -> Span {
        let offset = |offset| u32::try_from(offset).expect("a record is shorter than 4 GiB");
        Span {
            start: offset(start),
            end: offset(end),
        }
    }

    /// The position of `part`, a slice of `whole`.
    fn within(whole: &[u8], part: &[u8]) -> Span {
        if part.is_empty() {
            Span::EMPTY
        } else {
            let start = part.as_ptr().addr() - whole.as_ptr().addr();
            Span::new(start, start + part.len())
        }
    }

    fn range(self) -> Range<usize> {
        self.start as usize..self.end as usize
    }
}

/// The unread rest of a record.
pub(crate) struct Cursor<'a>(pub(crate) &'a [u8]);

impl<'a> Cursor<'a> {
    /// Skips a whole record that has a key, three varints, a value and an optional lease. Returns `None` if the record
    /// has any other layout.
    #[inline]
    fn skip_common_layout(&mut self) -> Option<&'a [u8]> {
        let key = self.expect_tag(KEY)?.length_delimited().ok()?;
        for tag in [CREATE_REVISION, MOD_REVISION, VERSION] {
            self.expect_tag(tag)?.skip_varint()?;
        }
        self.expect_tag(VALUE)?.length_delimited().ok()?;
        if !self.0.is_empty() {
            self.expect_tag(LEASE)?.varint().ok()?;
        }
        self.0.is_empty().then_some(key)
    }

    #[inline]
    fn expect_tag(&mut self, tag: u64) -> Option<&mut Self> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        (u64::from(*first) == tag).then_some(self)
    }

    /// Skips a varint of up to eight bytes. The record must have eight bytes left.
    #[inline]
    fn skip_varint(&mut self) -> Option<()> {
        const HAS_NEXT: u64 = 0x8080_8080_8080_8080;
        let bytes = u64::from_le_bytes(*self.0.first_chunk()?);
        let last = (!bytes & HAS_NEXT).trailing_zeros() as usize / 8;
        self.0 = self.0.get(last + 1..)?;
        (last < size_of::<u64>()).then_some(())
    }

    /// Skips a one-byte tag.
    #[inline]
    fn skip_tag(&mut self) -> Result<&mut Self, MalformedRecord> {
        self.0 = self.0.get(1..).ok_or(TRUNCATED_VARINT)?;
        Ok(self)
    }

    #[inline]
    pub(crate) fn number(&mut self) -> Result<i64, MalformedRecord> {
        self.varint().map(u64::cast_signed)
    }

    #[inline]
    pub(crate) fn varint(&mut self) -> Result<u64, MalformedRecord> {
        match self.0.split_first() {
            // Fast path: most lengths and versions fit in one byte.
            Some((byte, rest)) if *byte < 0x80 => {
                self.0 = rest;
                Ok(u64::from(*byte))
            }
            _ => self.long_varint(),
        }
    }

    fn long_varint(&mut self) -> Result<u64, MalformedRecord> {
        let mut value = 0;
        let mut shift = 0;
        while let Some((byte, rest)) = self.0.split_first() {
            self.0 = rest;
            value |= u64::from(byte & 0x7f) << shift;
            if *byte < 0x80 {
                return Ok(value);
            }
            shift += 7;
            if shift >= u64::BITS {
                return Err(MalformedRecord("a varint has more than ten bytes"));
            }
        }
        Err(TRUNCATED_VARINT)
    }

    #[inline]
    pub(crate) fn length_delimited(&mut self) -> Result<&'a [u8], MalformedRecord> {
        let length = usize::try_from(self.varint()?).ok();
        let parts = length.and_then(|length| self.0.split_at_checked(length));
        let (block, rest) = parts.ok_or(FIELD_TOO_LONG)?;
        self.0 = rest;
        Ok(block)
    }

    fn skip_unknown(&mut self) -> Result<(), MalformedRecord> {
        let tag = self.varint()?;
        let length = match (tag >> 3, tag & 7) {
            (0, _) => return Err(MalformedRecord("a field has the number 0")),
            (1..=6, _) => return Err(MalformedRecord("a field has a different type than in etcd")),
            (_, WIRE_VARINT) => return self.varint().map(drop),
            (_, WIRE_BYTES) => return self.length_delimited().map(drop),
            (_, WIRE_FIXED64) => 8,
            (_, WIRE_FIXED32) => 4,
            _ => return Err(MalformedRecord("a field has an unknown wire type")),
        };
        self.0 = self.0.get(length..).ok_or(FIELD_TOO_LONG)?;
        Ok(())
    }
}

const TRUNCATED_VARINT: MalformedRecord = MalformedRecord("the record ends inside a varint");
const FIELD_TOO_LONG: MalformedRecord = MalformedRecord("a field is longer than the record");

#[cfg(test)]
mod tests {
    use super::*;
    use crate::revision::ChangePosition;
    use proptest::prelude::*;

    fn live(revision: i64, fields: &RecordFields<'_>) -> NewRecord {
        NewRecord::live(RecordKey::live(ChangePosition::first(Revision(revision))), fields)
    }

    #[test]
    fn put_record_matches_etcd_encoding() {
        let record = live(
            2,
            &RecordFields {
                key: b"foo",
                value: b"bar",
                create_revision: Revision(2),
                mod_revision: Revision(2),
                version: 1,
                lease: None,
            },
        );
        assert_eq!(record.stored_key.as_ref(), b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0");
        assert_eq!(
            record.pair.record().as_ref(),
            b"\x0a\x03foo\x10\x02\x18\x02\x20\x01\x2a\x03bar"
        );
    }

    #[test]
    fn tombstone_contains_only_the_key() {
        let at = RecordKey::tombstone(ChangePosition::first(Revision(3)));
        let record = NewRecord::tombstone(at, b"foo");
        assert_eq!(record.pair.record().as_ref(), b"\x0a\x03foo");
        assert_eq!(record.pair.mod_revision, Revision(3));
    }

    #[test]
    fn empty_record_decodes_to_empty_key() {
        let pair = KeyValue::decode(Bytes::new()).unwrap();
        assert_eq!(
            (pair.key(), pair.create_revision, pair.version),
            (&b""[..], Revision(0), 0)
        );
    }

    #[test]
    fn unknown_fields_are_skipped() {
        let bytes = b"\x0a\x01k\x78\x05\x7a\x02xy\x7d1234\x79_8 bytes\x20\x07";
        let pair = KeyValue::decode(Bytes::from_static(bytes)).unwrap();
        assert_eq!((pair.key(), pair.version), (&b"k"[..], 7));
    }

    #[test]
    fn damaged_records_are_refused() {
        for bytes in [&b"\x0a\x05foo"[..], b"\x0a", b"\x10", b"\x08\x01", b"\x02\x01", b"\x7b"] {
            assert!(KeyValue::decode(Bytes::from_static(bytes)).is_err(), "{bytes:?}");
        }
        assert!(KeyValue::decode(Bytes::from_static(&[0xff; 12])).is_err());
    }

    proptest! {
        #[test]
        fn records_read_back_as_written(
            key in prop::collection::vec(any::<u8>(), 0..200),
            value in prop::collection::vec(any::<u8>(), 0..300),
            numbers in any::<(i64, i64, i64, i64)>(),
        ) {
            let (create, modified, version, lease) = numbers;
            let fields = RecordFields {
                key: &key,
                value: &value,
                create_revision: Revision(create),
                mod_revision: Revision(modified),
                version,
                lease: Some(lease).filter(|id| *id != 0).map(LeaseId),
            };
            let written = live(5, &fields).pair;
            prop_assert_eq!(written.record().len(), fields.encoded_bytes());
            let read = KeyValue::decode(written.record().clone()).unwrap();
            prop_assert_eq!(&read, &written);
            prop_assert_eq!(read.key(), &key[..]);
            prop_assert_eq!(read.value(), &value[..]);
            prop_assert_eq!(RecordFields::check(written.record()), Ok(written.key()));
            let blank = read.without_value();
            prop_assert_eq!(&KeyValue::decode(blank.record().clone()).unwrap(), &blank);
            prop_assert!(blank.value().is_empty() && blank.lease == read.lease);
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(
            bytes in prop::collection::vec(any::<u8>(), 0..64)
        ) {
            let _ = KeyValue::decode(Bytes::from(bytes));
        }

        #[test]
        fn record_validation_accepts_exactly_the_records_that_decode(
            key in prop::collection::vec(any::<u8>(), 0..20),
            numbers in any::<(i64, i64, i64, i64)>(),
            shifts in prop::collection::vec(0..64, 4),
            damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..3),
            cut in any::<prop::sample::Index>(),
        ) {
            let (create, modified, version, lease) = numbers;
            let fields = RecordFields {
                key: &key,
                value: &key,
                create_revision: Revision(create >> shifts[0]),
                mod_revision: Revision(modified >> shifts[1]),
                version: version >> shifts[2],
                lease: Some(lease >> shifts[3]).filter(|id| *id != 0).map(LeaseId),
            };
            let mut record = live(5, &fields).pair.record().to_vec();
            for (offset, byte) in damage {
                if !record.is_empty() {
                    let at = offset.index(record.len());
                    record[at] = byte;
                }
            }
            for record in [&record[..cut.index(record.len() + 1)], &record] {
                let decoded = KeyValue::decode(Bytes::copy_from_slice(record));
                prop_assert_eq!(RecordFields::check(record).is_ok(), decoded.is_ok());
            }
        }
    }
}
