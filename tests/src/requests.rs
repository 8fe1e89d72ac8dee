//! Common KV requests and transaction operations, with all options at their defaults, and the token of a request.

use bytes::Bytes;
use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use tonic::Request;

pub fn get(key: impl Into<Bytes>) -> RangeRequest {
    range(key, "")
}

pub fn range(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        ..Default::default()
    }
}

pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: value.into(),
        ..Default::default()
    }
}

/// An empty `range_end` deletes the single key.
pub fn delete(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        prev_kv: false,
    }
}

/// A transaction without compares.
pub fn txn(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest {
        success,
        ..Default::default()
    }
}

pub fn op(operation: Operation) -> RequestOp {
    RequestOp {
        request: Some(operation),
    }
}

pub fn op_put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> RequestOp {
    op(Operation::RequestPut(put(key, value)))
}

pub fn op_range(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> RequestOp {
    op(Operation::RequestRange(range(key, range_end)))
}

pub fn op_delete(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> RequestOp {
    op(Operation::RequestDeleteRange(delete(key, range_end)))
}

/// Adds a token to a request, unless the token is empty.
///
/// # Panics
/// If the token is not ASCII.
pub fn with_token<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    if !token.is_empty() {
        let token = token.parse().expect("a token is ASCII");
        request.metadata_mut().insert("token", token);
    }
    request
}
