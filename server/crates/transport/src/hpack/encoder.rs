use bytes::{BufMut, Bytes, BytesMut};

use super::TABLE_BYTES;
use super::table::{DynamicTable, HeaderField, STATIC_TABLE};

/// Fields with these names are added to the dynamic table, because they have few distinct values, which repeat in every
/// response.
const INDEXED_NAMES: [&[u8]; 3] = [b"content-type", b"grpc-status", b"server"];

/// Writes the header fields of responses.
pub(crate) struct Encoder {
    table: DynamicTable,
    size_max: usize,
    /// The smallest and the final table size that the client has set since the last block.
    pending_size_update: Option<(usize, usize)>,
}

impl Default for Encoder {
    fn default() -> Encoder {
        Encoder {
            table: DynamicTable::new(TABLE_BYTES),
            size_max: TABLE_BYTES,
            pending_size_update: None,
        }
    }
}

impl Encoder {
    /// Applies the client's `SETTINGS_HEADER_TABLE_SIZE`.
    pub(crate) fn set_max_table_size(&mut self, size: u32) {
        let size = (size as usize).min(TABLE_BYTES);
        if size == self.size_max && self.pending_size_update.is_none() {
            return;
        }
        let smallest = self
            .pending_size_update
            .map_or(size, |(smallest, _)| smallest.min(size));
        self.pending_size_update = Some((smallest, size));
        self.size_max = size;
        self.table.set_max_size(smallest);
        self.table.set_max_size(size);
    }

    /// The version of the dynamic table; `None` while a size update is pending. An encoded block that added no entries
    /// stays valid until the version changes.
    pub(crate) fn table_state(&self) -> Option<u64> {
        match self.pending_size_update {
            None => Some(self.table.version()),
            Some(_) => None,
        }
    }

    /// Appends a field to `block`. Encoding can change the dynamic table, so everything that is appended must be sent
    /// to the client as part of that header block.
    pub(crate) fn encode(&mut self, name: &[u8], value: &[u8], block: &mut BytesMut) {
        if let Some((smallest, last)) = self.pending_size_update.take() {
            if smallest < last {
                encode_integer(block, 0x20, 5, smallest);
            }
            encode_integer(block, 0x20, 5, last);
        }
        let index = |(known, of): &(&str, &str)| known.as_bytes() == name && of.as_bytes() == value;
        if name.first() == Some(&b':')
            && let Some(at) = STATIC_TABLE.iter().position(index)
        {
            encode_integer(block, 0x80, 7, at + 1);
            return;
        }
        if let Some(index) = self.table.find(name, value) {
            encode_integer(block, 0x80, 7, index);
            return;
        }
        let known_name = STATIC_TABLE.iter().position(|(known, _)| known.as_bytes() == name);
        let name_index = known_name.map_or(0, |at| at + 1);
        if INDEXED_NAMES.contains(&name) {
            encode_integer(block, 0x40, 6, name_index);
            self.table.add(HeaderField {
                name: Bytes::copy_from_slice(name),
                value: Bytes::copy_from_slice(value),
            });
        } else {
            encode_integer(block, 0x00, 4, name_index);
        }
        if name_index == 0 {
            encode_string(block, name);
        }
        encode_string(block, value);
    }
}

fn encode_integer(block: &mut BytesMut, kind: u8, prefix_bits: u32, number: usize) {
    let prefix_max = (1usize << prefix_bits) - 1;
    if number < prefix_max {
        block.put_u8(kind | number as u8);
        return;
    }
    block.put_u8(kind | prefix_max as u8);
    let mut rest = number - prefix_max;
    while rest >= 0x80 {
        block.put_u8(rest as u8 | 0x80);
        rest >>= 7;
    }
    block.put_u8(rest as u8);
}

fn encode_string(block: &mut BytesMut, text: &[u8]) {
    encode_integer(block, 0, 7, text.len());
    block.put_slice(text);
}
