//! Splits an encoded protobuf message into its fields.
//!
//! etcd logs a request together with the unknown fields that its client sent, so this parser accepts everything that
//! Go's decoders skip: groups of any depth, varints that overflow, and field numbers out of range.

use std::ops::Range;

use crate::command::CommandError;

/// Wire types.
pub(crate) const VARINT: u8 = 0;
pub(crate) const FIXED_64: u8 = 1;
pub(crate) const LENGTH_DELIMITED: u8 = 2;
const START_GROUP: u8 = 3;
const END_GROUP: u8 = 4;
pub(crate) const FIXED_32: u8 = 5;

const VARINT_BYTES_MAX: usize = 10;

/// A field of an encoded message.
pub(crate) struct ProtoField {
    pub(crate) number: u64,
    pub(crate) wire_type: u8,
    /// The payload of a length-delimited field.
    pub(crate) value: Range<usize>,
    /// The byte range of the whole field, including its key and length.
    pub(crate) span: Range<usize>,
}

impl ProtoField {
    /// Reads the field that begins at `at` and advances `at` past the field. Returns `None` at the end of the message.
    pub(crate) fn next(data: &[u8], at: &mut usize) -> Result<Option<ProtoField>, CommandError> {
        if *at == data.len() {
            return Ok(None);
        }
        let field = ProtoField::read(data, *at)
            .ok_or_else(|| CommandError::Malformed(format!("the field at byte {at} is truncated or invalid")))?;
        *at = field.span.end;
        Ok(Some(field))
    }

    pub(crate) fn is_length_delimited(&self) -> bool {
        self.wire_type == LENGTH_DELIMITED
    }

    fn read(data: &[u8], start: usize) -> Option<ProtoField> {
        let mut field = ProtoField::read_token(data, start)?;
        let mut open_groups = match field.wire_type {
            START_GROUP => 1_usize,
            END_GROUP => return None,
            _ => 0,
        };
        while open_groups > 0 {
            let inner = ProtoField::read_token(data, field.span.end)?;
            match inner.wire_type {
                START_GROUP => open_groups += 1,
                END_GROUP => open_groups -= 1,
                _ => {}
            }
            field.span.end = inner.span.end;
        }
        Some(field)
    }

    /// Reads one field key and the value that follows it. The keys that start and end a group have no value.
    fn read_token(data: &[u8], start: usize) -> Option<ProtoField> {
        let mut at = start;
        let key = varint(data, &mut at)?;
        let wire_type = (key & 7) as u8;
        let length = match wire_type {
            VARINT => varint(data, &mut at).map(|_| 0)?,
            FIXED_64 => 8,
            LENGTH_DELIMITED => usize::try_from(varint(data, &mut at)?).ok()?,
            START_GROUP | END_GROUP => 0,
            FIXED_32 => 4,
            _ => return None,
        };
        let end = at.checked_add(length).filter(|end| *end <= data.len())?;
        Some(ProtoField {
            number: key >> 3,
            wire_type,
            value: at..end,
            span: start..end,
        })
    }
}

fn varint(data: &[u8], at: &mut usize) -> Option<u64> {
    let mut value = 0;
    for (count, byte) in data[*at..].iter().take(VARINT_BYTES_MAX).enumerate() {
        value |= u64::from(byte & 0x7f) << (7 * count);
        if *byte < 0x80 {
            *at += count + 1;
            return Some(value);
        }
    }
    None
}
