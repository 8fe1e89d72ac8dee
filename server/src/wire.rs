//! Converts results to protobuf messages.

use mvcc::{Event, EventKind, KeyValue, RangeAnswer, Revision};
use prost::Message;
use proto::etcdserverpb::response_op::Response as Operation;
use proto::etcdserverpb::{
    DeleteRangeResponse, PutResponse, RangeResponse, ResponseHeader, ResponseOp, TxnResponse,
};
use proto::mvccpb;
use proto::mvccpb::event::EventType;
use state_machine::{Answer, Applied, DeleteRangeAnswer, OperationAnswer, PutAnswer, TxnAnswer};

pub(crate) fn pair(pair: &KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: pair.key_bytes(),
        create_revision: pair.create_revision.0,
        mod_revision: pair.mod_revision.0,
        version: pair.version,
        value: pair.value_bytes(),
        lease: pair.lease.map_or(0, |lease| lease.0),
    }
}

pub(crate) fn event(event: &Event) -> mvccpb::Event {
    let kind = match event.kind {
        EventKind::Put => EventType::Put,
        EventKind::Delete => EventType::Delete,
    };
    mvccpb::Event {
        r#type: kind.into(),
        kv: Some(pair(&event.pair)),
        prev_kv: None,
    }
}

pub(crate) fn range(answer: &RangeAnswer, header: Option<ResponseHeader>) -> RangeResponse {
    RangeResponse {
        header,
        kvs: answer.pairs.iter().map(pair).collect(),
        more: answer.more,
        count: i64::try_from(answer.count).expect("fewer keys than 2^63"),
    }
}

pub(crate) fn put(answer: &PutAnswer, header: Option<ResponseHeader>) -> PutResponse {
    PutResponse {
        header,
        prev_kv: answer.previous.as_ref().map(pair),
    }
}

pub(crate) fn delete_range(
    answer: &DeleteRangeAnswer,
    header: Option<ResponseHeader>,
) -> DeleteRangeResponse {
    DeleteRangeResponse {
        header,
        deleted: i64::try_from(answer.deleted).expect("fewer keys than 2^63"),
        prev_kvs: answer.previous.iter().map(pair).collect(),
    }
}

pub(crate) fn txn(answer: &TxnAnswer, header: Option<ResponseHeader>) -> TxnResponse {
    let responses = answer.operations.iter().map(operation).collect();
    TxnResponse {
        header,
        succeeded: answer.succeeded,
        responses,
    }
}

/// Headers inside a transaction hold only a revision; those of a nested one are empty.
fn operation(answer: &OperationAnswer) -> ResponseOp {
    let at = |revision: &Revision| {
        Some(ResponseHeader {
            revision: revision.0,
            ..ResponseHeader::default()
        })
    };
    let response = match answer {
        OperationAnswer::Range(answer) => {
            Operation::ResponseRange(range(answer, at(&answer.revision)))
        }
        // The caller gets an error instead.
        OperationAnswer::SkippedRange => Operation::ResponseRange(RangeResponse::default()),
        OperationAnswer::Put(answer, revision) => Operation::ResponsePut(put(answer, at(revision))),
        OperationAnswer::DeleteRange(answer, revision) => {
            Operation::ResponseDeleteRange(delete_range(answer, at(revision)))
        }
        OperationAnswer::Txn(answer) => {
            Operation::ResponseTxn(txn(answer, Some(ResponseHeader::default())))
        }
    };
    ResponseOp {
        response: Some(response),
    }
}

/// Encoded size of the response to a put, deletion or transaction, with the revision in its header; `None` for
/// anything else.
pub(crate) fn response_size(applied: &Applied) -> Option<usize> {
    let header = Some(ResponseHeader {
        revision: applied.revision.0,
        ..Default::default()
    });
    match applied.result.as_ref().ok()? {
        Answer::Put(answer) => Some(put(answer, header).encoded_len()),
        Answer::DeleteRange(answer) => Some(delete_range(answer, header).encoded_len()),
        Answer::Txn(answer) => Some(txn(answer, header).encoded_len()),
        _ => None,
    }
}
