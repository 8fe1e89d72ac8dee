//! The static and the dynamic table of HPACK (RFC 7541).

use std::collections::VecDeque;

use bytes::Bytes;

use super::TABLE_BYTES;

/// A header field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeaderField {
    /// The field's name, in lower case.
    pub name: Bytes,
    pub value: Bytes,
}

/// The overhead of a table entry in addition to its name and value.
const FIELD_OVERHEAD: usize = 32;

impl HeaderField {
    /// The size of the field as defined in RFC 7541, section 4.1.
    pub(crate) fn size(&self) -> usize {
        self.name.len() + self.value.len() + FIELD_OVERHEAD
    }
}

/// The static table of RFC 7541, appendix A. Its first entry has index 1.
pub(super) const STATIC_TABLE: [(&str, &str); 61] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];

/// The fields that were sent before, newest first.
pub(super) struct DynamicTable {
    fields: VecDeque<HeaderField>,
    size: usize,
    size_max: usize,
    version: u64,
}

impl DynamicTable {
    pub(super) fn new(size_max: usize) -> DynamicTable {
        DynamicTable {
            fields: VecDeque::new(),
            size: 0,
            size_max,
            version: 0,
        }
    }

    /// The field with this index in the combined index space of both tables.
    pub(super) fn get(&self, index: usize) -> Option<HeaderField> {
        let before = index.checked_sub(1)?;
        if let Some((name, value)) = STATIC_TABLE.get(before) {
            return Some(HeaderField {
                name: Bytes::from_static(name.as_bytes()),
                value: Bytes::from_static(value.as_bytes()),
            });
        }
        self.fields.get(before - STATIC_TABLE.len()).cloned()
    }

    /// The index of the field with this name and value, if it is in the dynamic table.
    pub(super) fn find(&self, name: &[u8], value: &[u8]) -> Option<usize> {
        let is_it = |field: &HeaderField| field.name == name && field.value == value;
        let position = self.fields.iter().position(is_it)?;
        Some(STATIC_TABLE.len() + 1 + position)
    }

    /// The version of the table, which is the number of changes made to it so far.
    pub(super) fn version(&self) -> u64 {
        self.version
    }

    pub(super) fn add(&mut self, field: HeaderField) {
        self.version += 1;
        self.size += field.size();
        self.fields.push_front(field);
        self.evict();
    }

    pub(super) fn set_max_size(&mut self, size_max: usize) {
        debug_assert!(size_max <= TABLE_BYTES, "a client cannot enlarge a table");

        self.version += 1;
        self.size_max = size_max;
        self.evict();
    }

    /// Evicts the oldest fields until the table fits its size limit. A field larger than the limit empties the table.
    fn evict(&mut self) {
        while self.size > self.size_max {
            let oldest = self.fields.pop_back().expect("an empty table has no size");
            self.size -= oldest.size();
        }

        debug_assert_eq!(
            self.size,
            self.fields.iter().map(HeaderField::size).sum::<usize>(),
            "the size of a table is that of its fields"
        );
    }
}
