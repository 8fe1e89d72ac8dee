use bytes::Bytes;

use super::table::{DynamicTable, HeaderField};
use super::{TABLE_BYTES, huffman};

/// A header block cannot be decoded. Later blocks depend on the table changes in this block, so this is a connection
/// error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DecodeError;

/// Decodes the header blocks that a client sends.
pub(crate) struct Decoder {
    table: DynamicTable,
}

impl Default for Decoder {
    fn default() -> Decoder {
        Decoder {
            table: DynamicTable::new(TABLE_BYTES),
        }
    }
}

impl Decoder {
    /// Decodes a header block and passes each field to the callback.
    pub(crate) fn decode(
        &mut self,
        mut block: &[u8],
        mut on_field: impl FnMut(HeaderField),
    ) -> Result<(), DecodeError> {
        let mut has_field = false;
        while let Some(first) = block.first().copied() {
            let field = match first {
                0x80.. => {
                    let index = decode_integer(&mut block, 7)?;
                    self.table.get(index).ok_or(DecodeError)?
                }
                0x40.. => {
                    let field = self.literal(&mut block, 6)?;
                    self.table.add(field.clone());
                    field
                }
                0x20.. => {
                    let size = decode_integer(&mut block, 5)?;
                    if has_field || size > TABLE_BYTES {
                        return Err(DecodeError);
                    }
                    self.table.set_max_size(size);
                    continue;
                }
                _ => self.literal(&mut block, 4)?,
            };
            has_field = true;
            on_field(field);
        }
        Ok(())
    }

    fn literal(&self, block: &mut &[u8], prefix_bits: u32) -> Result<HeaderField, DecodeError> {
        let name = match decode_integer(block, prefix_bits)? {
            0 => decode_string(block)?,
            index => self.table.get(index).ok_or(DecodeError)?.name,
        };
        let value = decode_string(block)?;
        Ok(HeaderField { name, value })
    }

    /// The version of the dynamic table. It changes whenever the same block may decode differently.
    pub(crate) fn table_state(&self) -> u64 {
        self.table.version()
    }

    /// Whether a block consists only of one-byte indexed fields.
    pub(crate) fn is_fully_indexed(block: &[u8]) -> bool {
        block.iter().all(|byte| (0x81..0xff).contains(byte))
    }
}

/// Decodes a prefix integer (RFC 7541, section 5.1).
fn decode_integer(block: &mut &[u8], prefix_bits: u32) -> Result<usize, DecodeError> {
    let mut next = || {
        let (first, rest) = block.split_first().ok_or(DecodeError)?;
        *block = rest;
        Ok(usize::from(*first))
    };
    let prefix_max = (1 << prefix_bits) - 1;
    let mut value = next()? & prefix_max;
    if value < prefix_max {
        return Ok(value);
    }
    // An integer with more than four continuation bytes would exceed the size of any block, so read at most four.
    for shift in [0, 7, 14, 21] {
        let byte = next()?;
        value += (byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    Err(DecodeError)
}

fn decode_string(block: &mut &[u8]) -> Result<Bytes, DecodeError> {
    let is_huffman = block.first().is_some_and(|first| first & 0x80 != 0);
    let length = decode_integer(block, 7)?;
    let (text, rest) = block.split_at_checked(length).ok_or(DecodeError)?;
    *block = rest;
    if !is_huffman {
        return Ok(Bytes::copy_from_slice(text));
    }
    let mut plain = Vec::with_capacity(text.len() * 8 / 5);
    huffman::decode(text, &mut plain).ok_or(DecodeError)?;
    Ok(plain.into())
}
