use bytes::{BufMut, Bytes, BytesMut};

use super::TABLE_BYTES;
use super::table::{Field, KNOWN, Table};

/// Fields with these names have few values, which repeat in every response.
const REPEATED: [&[u8]; 3] = [b"content-type", b"grpc-status", b"server"];

/// Writes the header fields of responses.
pub(crate) struct Encoder {
    table: Table,
    size_max: usize,
    /// The smallest and the final table size that the client has set since the last block.
    changed: Option<(usize, usize)>,
}

impl Default for Encoder {
    fn default() -> Encoder {
        Encoder {
            table: Table::new(TABLE_BYTES),
            size_max: TABLE_BYTES,
            changed: None,
        }
    }
}

impl Encoder {
    /// Applies the client's `SETTINGS_HEADER_TABLE_SIZE`.
    pub(crate) fn limit(&mut self, size: u32) {
        let size = (size as usize).min(TABLE_BYTES);
        if size == self.size_max && self.changed.is_none() {
            return;
        }
        let smallest = self
            .changed
            .map_or(size, |(smallest, _)| smallest.min(size));
        self.changed = Some((smallest, size));
        self.size_max = size;
        self.table.limit(smallest);
        self.table.limit(size);
    }

    /// The version of the dynamic table; `None` while a size update is pending. An encoded block that added no entries
    /// stays valid until the version changes.
    pub(crate) fn table_state(&self) -> Option<u64> {
        match self.changed {
            None => Some(self.table.changes()),
            Some(_) => None,
        }
    }

    /// Appends a field. A block must contain all that is appended between two frames.
    pub(crate) fn encode(&mut self, name: &[u8], value: &[u8], block: &mut BytesMut) {
        if let Some((smallest, last)) = self.changed.take() {
            if smallest < last {
                put_number(block, 0x20, 5, smallest);
            }
            put_number(block, 0x20, 5, last);
        }
        let index = |(known, of): &(&str, &str)| known.as_bytes() == name && of.as_bytes() == value;
        if name.first() == Some(&b':')
            && let Some(at) = KNOWN.iter().position(index)
        {
            put_number(block, 0x80, 7, at + 1);
            return;
        }
        if let Some(index) = self.table.find(name, value) {
            put_number(block, 0x80, 7, index);
            return;
        }
        let known_name = KNOWN.iter().position(|(known, _)| known.as_bytes() == name);
        let name_index = known_name.map_or(0, |at| at + 1);
        if REPEATED.contains(&name) {
            put_number(block, 0x40, 6, name_index);
            self.table.add(Field {
                name: Bytes::copy_from_slice(name),
                value: Bytes::copy_from_slice(value),
            });
        } else {
            put_number(block, 0x00, 4, name_index);
        }
        if name_index == 0 {
            put_string(block, name);
        }
        put_string(block, value);
    }
}

fn put_number(block: &mut BytesMut, kind: u8, prefix_bits: u32, number: usize) {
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

fn put_string(block: &mut BytesMut, text: &[u8]) {
    put_number(block, 0, 7, text.len());
    block.put_slice(text);
}
