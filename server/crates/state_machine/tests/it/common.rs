//! Requests and database helpers that the tests share.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, InternalRaftRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RequestOp, TxnRequest,
};
use state_machine::{Member, MemberChange, MemberId};
use storage::{Committed, check};

/// An entry of the log.
pub(crate) enum Entry {
    Command(Bytes),
    Change(MemberChange),
}

impl Entry {
    pub(crate) fn command(request: &InternalRaftRequest) -> Entry {
        Entry::Command(request.encode_to_vec().into())
    }
}

/// The content of all buckets but that of the checksums, whose chunks end where the member has restarted.
pub(crate) type Content = BTreeMap<Bytes, Vec<(Bytes, Bytes)>>;

pub(crate) fn content(committed: &Committed) -> Content {
    check(committed).expect("a valid file");
    let mut names = committed.bucket_names().expect("readable");
    names.retain(|name| name != mvcc::CHECKSUM_BUCKET);
    let pairs = |name: &Bytes| {
        let name = std::str::from_utf8(name).expect("text");
        let bucket = committed.bucket(name).expect("readable").expect("exists");
        let pairs = bucket.range(&[]).expect("readable");
        pairs.collect::<Result<_, _>>().expect("readable")
    };
    names.into_iter().map(|name| (name.clone(), pairs(&name))).collect()
}

/// A member that has not published its attributes yet.
pub(crate) fn member(id: u64, learner: bool) -> Member {
    Member {
        id: MemberId(id),
        peer_urls: vec![format!("http://{id}:2380")],
        learner,
        name: String::new(),
        client_urls: Vec::new(),
    }
}

pub(crate) fn op(request: Op) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// A transaction without compares.
pub(crate) fn txn_of(success: Vec<RequestOp>) -> TxnRequest {
    TxnRequest {
        success,
        ..Default::default()
    }
}

pub(crate) fn put_request(put: PutRequest) -> InternalRaftRequest {
    InternalRaftRequest {
        put: Some(put),
        ..Default::default()
    }
}

pub(crate) fn delete_request(key: &str) -> InternalRaftRequest {
    InternalRaftRequest {
        delete_range: Some(DeleteRangeRequest {
            key: key.to_owned().into(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

pub(crate) fn compaction(revision: i64) -> InternalRaftRequest {
    InternalRaftRequest {
        compaction: Some(CompactionRequest {
            revision,
            physical: false,
        }),
        ..Default::default()
    }
}

pub(crate) fn lease_grant(id: i64, ttl: i64) -> InternalRaftRequest {
    InternalRaftRequest {
        lease_grant: Some(LeaseGrantRequest { id, ttl }),
        ..Default::default()
    }
}

pub(crate) fn lease_revoke(id: i64) -> InternalRaftRequest {
    InternalRaftRequest {
        lease_revoke: Some(LeaseRevokeRequest { id }),
        ..Default::default()
    }
}
