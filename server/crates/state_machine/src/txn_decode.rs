//! Decodes the transactions of the log.
//!
//! prost's recursion limit is 100 messages, or 49 nested transactions. etcd 3.5 and 3.6 have no limit, and 3.7 has the
//! limit of Go's decoder. A member must apply every entry that other members have logged, so this module decodes the
//! nesting itself.

use bytes::{Bytes, BytesMut};
use proto::etcdserverpb as wire;
use proto::etcdserverpb::request_op::Request::{RequestDeleteRange, RequestPut, RequestRange};

use crate::command::{CommandError, Operation, Txn, decode_operation};
use crate::non_utf8::decode;
use crate::proto_field::ProtoField;

/// Maximum nesting of transactions: etcd 3.7's own limit.
const DEPTH_MAX: usize = 5_000;
/// Stack size for a thread that decodes, applies or drops commands. Each nesting level of a transaction needs about 5
/// KiB. Stack pages that are never touched take no memory.
pub const TXN_STACK_BYTES: usize = 64 << 20;

/// The transaction's field number in `InternalRaftRequest`.
const TXN_OF_REQUEST: u64 = 6;
/// Fields of `TxnRequest`.
const COMPARE: u64 = 1;
const SUCCESS: u64 = 2;
const FAILURE: u64 = 3;
/// Fields of `RequestOp`.
const RANGE: u64 = 1;
const PUT: u64 = 2;
const DELETE_RANGE: u64 = 3;
const TXN: u64 = 4;

/// Splits a request of the log into its transaction, if it has one, and all other fields.
pub(crate) fn split_txn(data: &Bytes) -> Result<(Option<Bytes>, Bytes), CommandError> {
    let (mut txn, mut others) = (None, BytesMut::new());
    let mut at = 0;
    while let Some(field) = ProtoField::next(data, &mut at)? {
        if field.number == TXN_OF_REQUEST && field.is_length_delimited() {
            txn = Some(data.slice(field.value));
        } else {
            others.extend_from_slice(&data[field.span]);
        }
    }
    Ok((txn, others.freeze()))
}

/// Decodes a transaction that is nested inside `depth` other transactions.
pub(crate) fn decode_txn(data: &Bytes, depth: usize) -> Result<Txn, CommandError> {
    if depth > DEPTH_MAX {
        let reason = format!("transactions are nested deeper than {DEPTH_MAX}");
        return Err(CommandError::Malformed(reason));
    }
    let mut txn = Txn {
        compares: Vec::new(),
        success: Vec::new(),
        failure: Vec::new(),
    };
    let mut at = 0;
    while let Some(field) = ProtoField::next(data, &mut at)? {
        if !field.is_length_delimited() {
            continue;
        }
        let value = data.slice(field.value);
        match field.number {
            COMPARE => {
                let compare: wire::Compare = decode(".etcdserverpb.Compare", &value)?;
                push_exact(&mut txn.compares, compare.into());
            }
            SUCCESS => push_exact(&mut txn.success, request_op(&value, depth)?),
            FAILURE => push_exact(&mut txn.failure, request_op(&value, depth)?),
            _ => {}
        }
    }
    Ok(txn)
}

/// Pushes without over-allocating, because most lists have one entry.
fn push_exact<T>(list: &mut Vec<T>, entry: T) {
    if list.is_empty() {
        list.reserve_exact(1);
    }
    list.push(entry);
}

/// Decodes a `RequestOp`. No server encodes a `RequestOp` with several requests, but Holdfast logs may hold a client's
/// raw bytes, whose meaning must not change. If there are several requests, the last one wins. Unless that request is a
/// transaction, it is merged with the requests of the same kind that directly precede it.
fn request_op(data: &Bytes, depth: usize) -> Result<Operation, CommandError> {
    let (mut kind, mut request) = (0, Bytes::new());
    let mut merged = Vec::new();
    let mut at = 0;
    while let Some(field) = ProtoField::next(data, &mut at)? {
        if !field.is_length_delimited() || !(RANGE..=TXN).contains(&field.number) {
            continue;
        }
        if field.number == kind && kind != TXN {
            merged.extend_from_slice(&request);
        } else {
            merged.clear();
        }
        (kind, request) = (field.number, data.slice(field.value));
    }
    if !merged.is_empty() {
        merged.extend_from_slice(&request);
        request = merged.into();
    }
    match kind {
        TXN => decode_txn(&request, depth + 1).map(Operation::Txn),
        _ => simple_operation(kind, &request),
    }
}

/// Decodes an operation other than a transaction. This function is not inlined, to keep the stack frame of
/// [`request_op`] small: there is one such frame per nesting level.
#[inline(never)]
fn simple_operation(kind: u64, data: &Bytes) -> Result<Operation, CommandError> {
    let request = match kind {
        RANGE => Some(RequestRange(decode(".etcdserverpb.RangeRequest", data)?)),
        PUT => Some(RequestPut(decode(".etcdserverpb.PutRequest", data)?)),
        DELETE_RANGE => {
            let delete = decode(".etcdserverpb.DeleteRangeRequest", data)?;
            Some(RequestDeleteRange(delete))
        }
        _ => None,
    };
    decode_operation(wire::RequestOp { request })
}
