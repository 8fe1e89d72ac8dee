//! Encodes range responses. Key-value pairs are sent in their stored form, without re-encoding.

use bytes::Bytes;
use mvcc::{RangeResult, RecordList};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
use proto::etcdserverpb::ResponseHeader;

/// The field number of the header in every response.
const HEADER: u32 = 1;
/// The other fields of a `RangeResponse`.
const KVS: u32 = 2;
const MORE: u32 = 3;
const COUNT: u32 = 4;

/// A single key-value pair below this size is copied straight from the store into the connection's output buffer. A
/// larger pair is not passed on that way, because the connection would retain it until the client has read it.
const COPIED_ONCE_BYTES_MAX: usize = 4 << 10;

/// A range result that can be encoded as a `RangeResponse`.
pub(crate) trait RangeEncoding {
    fn header(&self) -> Option<ResponseHeader>;

    /// The encoded pairs.
    fn records(&self) -> impl ExactSizeIterator<Item = &[u8]>;

    /// The `more` and `count` fields of the response.
    fn more_and_count(&self) -> (bool, u64);

    /// The size of the message.
    fn encoded_len(&self) -> usize {
        let header = self
            .header()
            .map_or(0, |header| prost::encoding::message::encoded_len(HEADER, &header));
        let records = self.records().map(|record| {
            let length = record.len();
            1 + encoded_len_varint(length as u64) + length
        });
        let (more, count) = self.more_and_count();
        let more = if more { 2 } else { 0 };
        let count = match count {
            0 => 0,
            count => 1 + encoded_len_varint(count),
        };
        header + records.sum::<usize>() + more + count
    }

    /// Appends all fields except the header.
    fn encode_content(&self, message: &mut Vec<u8>) {
        for record in self.records() {
            encode_key(KVS, WireType::LengthDelimited, message);
            encode_varint(record.len() as u64, message);
            message.extend_from_slice(record);
        }
        self.encode_more_and_count(message);
    }

    fn encode_more_and_count(&self, message: &mut Vec<u8>) {
        let (more, count) = self.more_and_count();
        if more {
            prost::encoding::bool::encode(MORE, &more, message);
        }
        if count != 0 {
            prost::encoding::uint64::encode(COUNT, &count, message);
        }
    }
}

/// A range result that borrows its pairs from the store.
pub(crate) struct BorrowedRange<'s> {
    pub(crate) list: RecordList<'s>,
    pub(crate) header: Option<ResponseHeader>,
}

impl RangeEncoding for BorrowedRange<'_> {
    fn header(&self) -> Option<ResponseHeader> {
        self.header
    }

    fn records(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.list.records.iter().copied()
    }

    fn more_and_count(&self) -> (bool, u64) {
        (self.list.more, self.list.count)
    }
}

/// A range result that owns its pairs.
pub(crate) struct OwnedRange {
    pub(crate) result: RangeResult,
    pub(crate) header: Option<ResponseHeader>,
}

impl RangeEncoding for OwnedRange {
    fn header(&self) -> Option<ResponseHeader> {
        self.header
    }

    fn records(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.result.pairs.iter().map(|pair| &pair.record()[..])
    }

    fn more_and_count(&self) -> (bool, u64) {
        (self.result.more, self.result.count)
    }
}

impl OwnedRange {
    /// Returns the encoded message. If copying the last part of the message can be deferred, that part is returned
    /// separately. `allocate` creates the buffer; its arguments are the size of the whole message (`length`) and the
    /// size of the part written to the buffer.
    pub(crate) fn encode(
        &self,
        length: usize,
        headers: &mut HeaderCache,
        allocate: impl FnOnce(usize, usize) -> Vec<u8>,
    ) -> (Vec<u8>, Option<Bytes>) {
        let header = headers.encoded(self.header);
        if let [pair] = &self.result.pairs[..]
            && pair.record().len() < COPIED_ONCE_BYTES_MAX
        {
            // Put the pair last, so that it is copied directly from the store to the connection's output buffer.
            let record = pair.record();
            let mut message = allocate(length, length - record.len());
            message.extend_from_slice(header);
            self.encode_more_and_count(&mut message);
            encode_key(KVS, WireType::LengthDelimited, &mut message);
            encode_varint(record.len() as u64, &mut message);
            return (message, Some(record.clone()));
        }
        let mut message = allocate(length, length);
        message.extend_from_slice(header);
        self.encode_content(&mut message);
        (message, None)
    }
}

/// Caches the encoded header of the last response; the next one usually has the same header.
#[derive(Default)]
pub(crate) struct HeaderCache {
    header: Option<ResponseHeader>,
    bytes: Vec<u8>,
}

impl HeaderCache {
    /// Returns `header`, encoded as the first field of a response.
    pub(crate) fn encoded(&mut self, header: Option<ResponseHeader>) -> &[u8] {
        if self.header != header {
            self.bytes.clear();
            if let Some(header) = &header {
                prost::encoding::message::encode(HEADER, header, &mut self.bytes);
            }
            self.header = header;
        }
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use mvcc::{KeyRange, RangeQuery};
    use prost::Message;
    use proto::etcdserverpb::RangeResponse;

    use super::*;
    use crate::rpc::wire;

    #[test]
    fn stored_pairs_encode_to_valid_range_response() {
        let disk = std::sync::Arc::new(storage::disk::simulated::SimulatedDisk::new());
        let store = storage::Store::create(disk, std::path::Path::new("/db")).expect("a store");
        let mut store = mvcc::Store::open(store.committed().clone()).expect("open").store;
        for (key, value) in [("a", "1"), ("b", ""), ("b", "2"), ("c", "3")] {
            let mut change = store.write_txn();
            change.put(key.as_bytes(), value.as_bytes(), None);
            change.finish();
        }
        let mut headers = HeaderCache::default();
        for (limit, pairs) in [(0, 3), (2, 2), (1, 1)] {
            let mut query = RangeQuery::new(KeyRange::All);
            query.limit = std::num::NonZeroUsize::new(limit);
            let found = OwnedRange {
                result: store.range(&query).expect("readable"),
                header: Some(ResponseHeader {
                    revision: 5 + pairs as i64 / 2,
                    ..Default::default()
                }),
            };
            let length = found.encoded_len();
            let expected = wire::range(&found.result, found.header);
            assert_eq!(expected.kvs.len(), pairs);
            let (message, rest) = found.encode(length, &mut headers, |all, here| {
                assert_eq!((all, here == all), (length, pairs > 1));
                Vec::new()
            });
            assert_eq!(rest.is_some(), pairs == 1);
            let message = [&message[..], &rest.unwrap_or_default()].concat();
            assert_eq!(message.len(), length);
            assert_eq!(RangeResponse::decode(&message[..]).expect("valid"), expected);

            let (view, mut buffer) = (store.view(), bytes::BytesMut::new());
            let list = BorrowedRange {
                list: view
                    .records(&query, |key| view.get(key, None).expect("readable")?.lease, &mut buffer)
                    .expect("readable"),
                header: found.header,
            };
            assert_eq!(list.encoded_len(), length);
            let mut message = headers.encoded(list.header).to_vec();
            list.encode_content(&mut message);
            assert_eq!(RangeResponse::decode(&message[..]).expect("valid"), expected);
        }
    }
}
