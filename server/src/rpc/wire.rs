//! Converts results to protobuf messages.

use mvcc::{Event, EventKind, KeyValue, RangeResult, Revision};
use prost::Message;
use proto::etcdserverpb::response_op::Response as Operation;
use proto::etcdserverpb::{DeleteRangeResponse, PutResponse, RangeResponse, ResponseHeader, ResponseOp, TxnResponse};
use proto::mvccpb;
use proto::mvccpb::event::EventType;
use state_machine::{AppliedEntry, CommandResult, DeleteRangeResult, OperationResult, PutResult, TxnResult};

pub fn key_value(pair: &KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: pair.key_bytes(),
        create_revision: pair.create_revision.0,
        mod_revision: pair.mod_revision.0,
        version: pair.version,
        value: pair.value_bytes(),
        lease: pair.lease.map_or(0, |lease| lease.0),
    }
}

pub fn event(event: &Event) -> mvccpb::Event {
    let kind = match event.kind {
        EventKind::Put => EventType::Put,
        EventKind::Delete => EventType::Delete,
    };
    mvccpb::Event {
        r#type: kind.into(),
        kv: Some(key_value(&event.pair)),
        prev_kv: None,
    }
}

pub(crate) fn range(result: &RangeResult, header: Option<ResponseHeader>) -> RangeResponse {
    RangeResponse {
        header,
        kvs: result.pairs.iter().map(key_value).collect(),
        more: result.more,
        count: i64::try_from(result.count).expect("fewer keys than 2^63"),
    }
}

pub(crate) fn put(result: &PutResult, header: Option<ResponseHeader>) -> PutResponse {
    PutResponse {
        header,
        prev_kv: result.previous.as_ref().map(key_value),
    }
}

pub(crate) fn delete_range(result: &DeleteRangeResult, header: Option<ResponseHeader>) -> DeleteRangeResponse {
    DeleteRangeResponse {
        header,
        deleted: i64::try_from(result.deleted).expect("fewer keys than 2^63"),
        prev_kvs: result.previous.iter().map(key_value).collect(),
    }
}

pub(crate) fn txn(result: &TxnResult, header: Option<ResponseHeader>) -> TxnResponse {
    let responses = result.operations.iter().map(operation).collect();
    TxnResponse {
        header,
        succeeded: result.succeeded,
        responses,
    }
}

/// Converts the result of one operation in a transaction. The operation's header holds only a revision, and the header
/// of a nested transaction is empty.
fn operation(result: &OperationResult) -> ResponseOp {
    let at = |revision: &Revision| {
        Some(ResponseHeader {
            revision: revision.0,
            ..ResponseHeader::default()
        })
    };
    let response = match result {
        OperationResult::Range(result) => Operation::ResponseRange(range(result, at(&result.revision))),
        // This empty response is a placeholder: if a range was skipped, the client gets an error instead of the
        // transaction's response.
        OperationResult::SkippedRange => Operation::ResponseRange(RangeResponse::default()),
        OperationResult::Put(result, revision) => Operation::ResponsePut(put(result, at(revision))),
        OperationResult::DeleteRange(result, revision) => {
            Operation::ResponseDeleteRange(delete_range(result, at(revision)))
        }
        OperationResult::Txn(result) => Operation::ResponseTxn(txn(result, Some(ResponseHeader::default()))),
    };
    ResponseOp {
        response: Some(response),
    }
}

/// Encoded size of the response to a put, deletion or transaction, with the revision in its header; `None` for
/// anything else.
pub(crate) fn response_size(applied: &AppliedEntry) -> Option<usize> {
    let header = Some(ResponseHeader {
        revision: applied.revision.0,
        ..Default::default()
    });
    match applied.result.as_ref().ok()? {
        CommandResult::Put(result) => Some(put(result, header).encoded_len()),
        CommandResult::DeleteRange(result) => Some(delete_range(result, header).encoded_len()),
        CommandResult::Txn(result) => Some(txn(result, header).encoded_len()),
        _ => None,
    }
}
