//! Fast path for decoding the common entry layout: one put, deletion or transaction, followed by the header and the
//! leader's timestamp. Nearly all entries have this layout, whether etcd or Holdfast wrote them. The general decoder is
//! slower because it initializes fields for forty other request types.

use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb as wire;

use crate::command::{Command, Identity, Request, RequestId};
use crate::proto_field::ProtoField;
use crate::txn_decode;

/// Fields of `InternalRaftRequest`.
const PUT: u64 = 4;
const DELETE_RANGE: u64 = 5;
const TXN: u64 = 6;
const HEADER: u64 = 100;
/// The protobuf field in which a Holdfast leader records an entry's timestamp. The field has no effect on the state,
/// and etcd skips it.
pub const STAMP_FIELD: u32 = 18_000;

/// The value of [`STAMP_FIELD`] in the data of a normal entry.
#[must_use]
pub fn stamp_of(data: &[u8]) -> Option<&[u8]> {
    let (mut at, mut last) = (0, None);
    while let Some(field) = ProtoField::next(data, &mut at).ok()? {
        last = Some(field);
    }
    let is_stamp = |field: &ProtoField| field.number == u64::from(STAMP_FIELD) && field.is_length_delimited();
    last.filter(is_stamp).map(|field| &data[field.value])
}

/// The ID in the data of a normal entry, without decoding its request.
#[must_use]
pub fn request_id_of(data: &[u8]) -> Option<RequestId> {
    // The ID is the first field of the header. A request of etcd's v2 API has no header, and begins with its ID.
    let leading_id = |message: &[u8]| {
        let mut id = message.strip_prefix(&[0x08])?;
        prost::encoding::decode_varint(&mut id).ok().map(RequestId)
    };
    let mut at = 0;
    leading_id(data).or_else(|| {
        loop {
            let field = ProtoField::next(data, &mut at).ok()??;
            if field.number == HEADER {
                return leading_id(&data[field.value]);
            }
        }
    })
}

/// Decodes an entry that has the common layout. Returns `None` for any other layout.
pub(crate) fn try_decode(data: &Bytes) -> Option<Command> {
    let mut at = 0;
    let (field, value_range) = next_message(data, &mut at)?;
    let (HEADER, header) = next_message(data, &mut at)? else {
        return None;
    };
    if at != data.len() && next_message(data, &mut at)?.0 != u64::from(STAMP_FIELD) {
        return None;
    }
    if at != data.len() {
        return None;
    }
    let message = data.slice(value_range);
    let request = match field {
        PUT => Request::Put(wire::PutRequest::decode(message).ok()?.into()),
        DELETE_RANGE => Request::DeleteRange(wire::DeleteRangeRequest::decode(message).ok()?.into()),
        TXN => Request::Txn(txn_decode::decode_txn(&message, 0).ok()?),
        _ => return None,
    };
    let header = wire::RequestHeader::decode(&data[header]).ok()?;
    Some(Command {
        id: RequestId(header.id),
        identity: Identity::from_header(header),
        is_v2_request: false,
        request,
    })
}

/// Reads the field that begins at `at`. If the field is a message, returns its field number and the byte range of its
/// value.
fn next_message(data: &[u8], at: &mut usize) -> Option<(u64, Range<usize>)> {
    let field = ProtoField::next(data, at).ok()??;
    field.is_length_delimited().then_some((field.number, field.value))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry() -> wire::InternalRaftRequest {
        wire::InternalRaftRequest {
            header: Some(wire::RequestHeader {
                id: 7,
                username: "u".to_owned(),
                auth_revision: 3,
            }),
            ..Default::default()
        }
    }

    fn put() -> wire::PutRequest {
        wire::PutRequest {
            key: "k".into(),
            value: vec![b'v'; 200].into(),
            lease: 5,
            prev_kv: true,
            ..Default::default()
        }
    }

    /// Both decoders agree on every truncation and every single-byte corruption of an entry.
    #[test]
    fn fast_and_general_decoders_agree() {
        let delete = wire::DeleteRangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            ..Default::default()
        };
        let put_in_txn = wire::request_op::Request::RequestPut(put());
        let txn = wire::TxnRequest {
            compare: vec![wire::Compare::default()],
            success: vec![wire::RequestOp {
                request: Some(put_in_txn),
            }],
            ..Default::default()
        };
        let entries = [
            wire::InternalRaftRequest {
                put: Some(put()),
                ..entry()
            },
            wire::InternalRaftRequest {
                delete_range: Some(delete),
                ..entry()
            },
            wire::InternalRaftRequest {
                txn: Some(txn),
                ..entry()
            },
        ];
        for entry in entries {
            let data = Bytes::from(entry.encode_to_vec());
            assert!(try_decode(&data).is_some());
            let compare = |data: Bytes| {
                if let Some(fast) = try_decode(&data) {
                    assert_eq!(Command::decode_general(&data), Ok(fast), "{data:?}");
                }
            };
            for at in 1..data.len() {
                compare(data.slice(..at));
                for change in [1, 2, 8, 0x80] {
                    let mut changed = data.to_vec();
                    changed[at] ^= change;
                    compare(changed.into());
                }
            }
        }
    }

    #[test]
    fn fast_decoder_declines_entries_with_unsupported_or_missing_fields() {
        let others = [
            entry(),
            wire::InternalRaftRequest {
                id: 9,
                put: Some(put()),
                ..entry()
            },
            wire::InternalRaftRequest {
                put: Some(put()),
                ..Default::default()
            },
            wire::InternalRaftRequest {
                put: Some(put()),
                txn: Some(wire::TxnRequest::default()),
                ..entry()
            },
            wire::InternalRaftRequest {
                lease_grant: Some(wire::LeaseGrantRequest::default()),
                ..entry()
            },
        ];
        for other in others {
            assert_eq!(try_decode(&other.encode_to_vec().into()), None, "{other:?}");
        }
        assert_eq!(try_decode(&Bytes::new()), None);
    }
}
