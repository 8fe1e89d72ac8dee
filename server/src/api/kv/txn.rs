//! Decodes transaction requests. Operations are counted before they are decoded, because an operation of two bytes on
//! the wire takes a hundred times as much memory once it is decoded.

use bytes::Bytes;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use proto::etcdserverpb::TxnRequest;
use tonic::Status;

use crate::api::check::{DEPTH_MAX, total_operations_max};
use crate::handle::status::BadRequest;

/// Field numbers of `TxnRequest` and `RequestOp`.
const COMPARE: u32 = 1;
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
const REQUEST_TXN: u32 = 4;

/// Decodes a transaction, limiting its number of operations according to `operations_max`.
pub(super) fn decode_request(message: Bytes, operations_max: usize) -> Result<TxnRequest, Status> {
    decode(message, total_operations_max(operations_max))
}

fn decode(message: Bytes, mut left: usize) -> Result<TxnRequest, Status> {
    count_txn(&message, DEPTH_MAX, &mut left)?;
    TxnRequest::decode(message).map_err(|error| Status::internal(error.to_string()))
}

/// Subtracts the compares and operations of all lists from `left`. Malformed messages are left to the decoder, which
/// reports them.
fn count_txn(message: &[u8], depth_left: usize, left: &mut usize) -> Result<(), BadRequest> {
    visit_submessages(message, &[COMPARE, SUCCESS, FAILURE], |field, part| {
        *left = left.checked_sub(1).ok_or(BadRequest::TooManyOperations)?;
        match field {
            COMPARE => Ok(()),
            _ => visit_submessages(part, &[REQUEST_TXN], |_, txn| match depth_left {
                0 => Err(BadRequest::TooManyOperations),
                _ => count_txn(txn, depth_left - 1, left),
            }),
        }
    })
}

/// Visits the submessages in the given fields.
fn visit_submessages(
    mut message: &[u8],
    fields: &[u32],
    mut visit: impl FnMut(u32, &[u8]) -> Result<(), BadRequest>,
) -> Result<(), BadRequest> {
    while !message.is_empty()
        && let Ok((field, kind)) = decode_key(&mut message)
    {
        if kind != WireType::LengthDelimited || !fields.contains(&field) {
            match skip_field(kind, field, &mut message, DecodeContext::default()) {
                Ok(()) => continue,
                Err(_) => return Ok(()),
            }
        }
        let length = decode_varint(&mut message).unwrap_or(u64::MAX);
        let Some((part, rest)) = usize::try_from(length)
            .ok()
            .and_then(|length| message.split_at_checked(length))
        else {
            return Ok(());
        };
        visit(field, part)?;
        message = rest;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::request_op::Request as Operation;
    use proto::etcdserverpb::{Compare, InternalRaftRequest, RangeRequest, RequestOp};

    use super::*;
    use crate::api::ownership::operation;

    const OPERATIONS_MAX: usize = 10_000;

    fn range() -> RequestOp {
        operation(Operation::RequestRange(RangeRequest::default()))
    }

    fn is_rejected(txn: &TxnRequest) -> bool {
        match decode(txn.encode_to_vec().into(), OPERATIONS_MAX) {
            Ok(decoded) => {
                assert_eq!(decoded, *txn);
                false
            }
            Err(status) => {
                let text = "etcdserver: too many operations in txn request";
                assert_eq!(status.message(), text);
                true
            }
        }
    }

    /// [X5]
    #[test]
    fn operation_limit_counts_compares_and_both_branches_including_nested_txns() {
        let txn = |compares, inside, behind| TxnRequest {
            compare: vec![Compare::default(); compares],
            success: vec![operation(Operation::RequestTxn(TxnRequest {
                failure: vec![range(); inside],
                ..Default::default()
            }))],
            failure: vec![range(); behind],
        };
        assert!(!is_rejected(&txn(3000, 3000, OPERATIONS_MAX - 6001)));
        assert!(is_rejected(&txn(3000, 3000, OPERATIONS_MAX - 6000)));
        assert!(is_rejected(&txn(OPERATIONS_MAX, 0, 0)));
    }

    /// [X5]
    #[test]
    fn txn_nesting_depth_is_limited() {
        let nested = |depth: usize| {
            let innermost = TxnRequest {
                success: vec![range()],
                ..Default::default()
            };
            (0..depth).fold(innermost, |inner, level| {
                let inner = vec![operation(Operation::RequestTxn(inner))];
                match level % 2 {
                    0 => TxnRequest {
                        success: inner,
                        ..Default::default()
                    },
                    _ => TxnRequest {
                        failure: inner,
                        ..Default::default()
                    },
                }
            })
        };
        assert!(!is_rejected(&nested(DEPTH_MAX)));
        let entry = InternalRaftRequest {
            txn: Some(nested(DEPTH_MAX)),
            ..Default::default()
        };
        state_machine::Command::decode(&entry.encode_to_vec().into()).expect("the log accepts it");
        assert!(is_rejected(&nested(DEPTH_MAX + 1)));
        assert!(is_rejected(&nested(1_000)));
    }

    #[test]
    fn malformed_message_is_reported_by_the_decoder() {
        for bytes in [&b"\xff\xff\xff"[..], b"\x12\x7fx", b"\x12"] {
            let status = decode(Bytes::copy_from_slice(bytes), 1).expect_err("malformed");
            assert_eq!(status.code(), tonic::Code::Internal);
        }
    }
}
