//! Implements ownership of a name. The owner of a name is the oldest key that has the name as its prefix. The Lock and
//! Election services are thin layers over this module, which calls the member's other services with the client's own
//! metadata.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::lease_server::Lease as _;
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::response_op::Response as Outcome;
use proto::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse,
    RequestOp, ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest,
};
use proto::mvccpb::KeyValue;
use proto::mvccpb::event::EventType;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tonic::{Code, Extensions, Request, Status};

use super::kv::{self, KvRequest, KvService};
use super::lease::LeaseService;
use super::watch::InProcessWatch;
use crate::handle::credentials::Credentials;
use crate::handle::local_member::LocalMember;
use crate::http::PREFIX_BYTES;
use crate::rpc::disconnect;

/// TTL in seconds of the lease that is granted for a call without a lease.
const LEASE_TTL: i64 = 60;

/// A call that acquires a name, or looks up its owner.
#[derive(Clone)]
pub(super) struct OwnershipCall {
    member: Arc<LocalMember>,
    metadata: tonic::metadata::MetadataMap,
    extensions: Extensions,
}

/// A key queued for a name.
pub(super) struct QueuedKey {
    pub(super) key: Bytes,
    /// The revision at which the key was created.
    pub(super) revision: i64,
    /// The lease that the key is attached to.
    pub(super) lease: i64,
    /// The response header of the transaction that found or created the key.
    pub(super) header: Option<ResponseHeader>,
    /// The existing key-value pair, if the key was already queued.
    pub(super) existing: Option<KeyValue>,
    /// Whether the key was first in the queue, and so owned the name immediately.
    pub(super) is_first: bool,
    /// Deletes the key if the call is cancelled.
    guard: KeyGuard,
}

/// A guard that deletes a key when the guard is dropped.
struct KeyGuard(Option<(OwnershipCall, Bytes)>, TaskTrackerToken);

impl OwnershipCall {
    /// Splits a request into the call and its message.
    pub(super) fn from_request<T>(member: &Arc<LocalMember>, request: Request<T>) -> (OwnershipCall, T) {
        let (metadata, extensions, message) = request.into_parts();
        let call = OwnershipCall {
            member: member.clone(),
            metadata,
            extensions,
        };
        (call, message)
    }

    /// A request to another service on the client's behalf.
    fn sub_request<T>(&self, message: T) -> Request<T> {
        Request::from_parts(self.metadata.clone(), self.extensions.clone(), message)
    }

    fn credentials(&self) -> Credentials {
        Credentials::from_request(&self.sub_request(())).into_owned()
    }

    async fn execute<M: Message + Default>(&self, request: KvRequest) -> Result<M, Status> {
        let kv = KvService::new(self.member.clone());
        let response = kv.execute(self.credentials(), request).await;
        let message = response.map_err(strip_etcd_code)?.into_bytes();
        kv::decode(message.slice(PREFIX_BYTES..))
    }

    pub(super) async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        self.execute(KvRequest::Range(request)).await
    }

    pub(super) async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        self.execute(KvRequest::Txn(request)).await
    }

    pub(super) async fn delete(&self, key: Bytes) -> Result<DeleteRangeResponse, Status> {
        let request = DeleteRangeRequest {
            key,
            ..Default::default()
        };
        self.execute(KvRequest::DeleteRange(request)).await
    }

    pub(super) fn watch(&self, create: WatchCreateRequest) -> InProcessWatch {
        InProcessWatch::open(self.member.clone(), self.sub_request(()), create)
    }

    /// The key that was created first under a name.
    pub(super) async fn first_key(&self, name: &[u8]) -> Result<RangeResponse, Status> {
        self.range(first_under(name)).await
    }

    /// Puts a key for the lease into the queue for a name. If the lease already has a key in that queue, returns the
    /// existing key.
    pub(super) async fn enqueue(&self, name: &[u8], lease: i64, value: Bytes) -> Result<QueuedKey, Status> {
        let needs_grant = lease == 0;
        let lease = if needs_grant {
            self.member.requests.new_lease_id()
        } else {
            lease
        };
        let key = ownership_key(name, lease);
        let put = PutRequest {
            key: key.clone(),
            value,
            lease,
            ..Default::default()
        };
        let get = RangeRequest {
            key: key.clone(),
            ..Default::default()
        };
        let owner = operation(Operation::RequestRange(first_under(name)));
        let txn = TxnRequest {
            compare: vec![is_created_at(key.clone(), 0)],
            success: vec![operation(Operation::RequestPut(put)), owner.clone()],
            failure: vec![operation(Operation::RequestRange(get)), owner],
        };
        if needs_grant {
            // A denied call must leave no lease behind.
            let kv = KvService::new(self.member.clone());
            kv.authorize(&self.credentials(), &txn).await.map_err(strip_etcd_code)?;
            self.grant(lease).await?;
        }
        let mut response = self.run_enqueue_txn(&key, txn).await?;
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let mut last_pair = || match response.responses.pop()?.response? {
            Outcome::ResponseRange(mut found) => found.kvs.pop(),
            _ => None,
        };
        let (owner, found) = (last_pair(), last_pair());
        let revision = found.as_ref().map_or(revision, |pair| pair.create_revision);
        Ok(QueuedKey {
            revision,
            lease,
            header: response.header,
            existing: found,
            is_first: owner.is_some_and(|owner| owner.create_revision == revision),
            guard: KeyGuard(Some((self.clone(), key.clone())), self.member.queued_keys.token()),
            key,
        })
    }

    /// Runs the transaction to completion even if the call is cancelled meanwhile. After a cancellation, a key that the
    /// transaction created is deleted again, while a key that existed before is kept.
    async fn run_enqueue_txn(&self, key: &Bytes, txn: TxnRequest) -> Result<TxnResponse, Status> {
        let (call, key) = (self.clone(), key.clone());
        let (reply, response) = oneshot::channel();
        let cancelled = CancellationToken::new();
        let _cancel_on_drop = cancelled.clone().drop_guard();
        tokio::spawn(async move {
            let response = disconnect::scope(cancelled, call.txn(txn)).await;
            let is_new = response.as_ref().is_ok_and(|response| response.succeeded);
            let token = call.member.queued_keys.token();
            let guard = KeyGuard(is_new.then_some((call, key)), token);
            // If the call was cancelled, the guard is dropped and deletes the key.
            let _ = reply.send((response, guard));
        });
        let (response, guard) = response
            .await
            .map_err(|_| Status::unavailable("the member is stopping"))?;
        guard.keep();
        response
    }

    async fn grant(&self, id: i64) -> Result<(), Status> {
        let request = LeaseGrantRequest { ttl: LEASE_TTL, id };
        let leases = LeaseService::new(self.member.clone());
        let response = leases.lease_grant(self.sub_request(request)).await;
        response.map(drop).map_err(strip_etcd_code)
    }

    /// Waits until no key under a name is older than `queued`. Returns a read of that key, made afterwards, or `None`
    /// if the key is gone.
    pub(super) async fn wait_for_turn(&self, name: &[u8], queued: QueuedKey) -> Result<Option<RangeResponse>, Status> {
        loop {
            let before = RangeRequest {
                sort_order: SortOrder::Descend.into(),
                max_create_revision: queued.revision - 1,
                ..first_under(name)
            };
            let mut older = self.range(before).await?;
            let Some(previous) = older.kvs.pop() else {
                break;
            };
            let now = older.header.map_or(0, |header| header.revision);
            self.wait_for_delete(previous.key, now).await?;
        }
        let own = self
            .range(RangeRequest {
                key: queued.key.clone(),
                ..Default::default()
            })
            .await?;
        let is_owner = own.kvs.first().map(|pair| pair.create_revision) == Some(queued.revision);
        // Either this call owns the name, or its key is gone and any key with the same name belongs to a later call.
        queued.keep();
        Ok(is_owner.then_some(own))
    }

    async fn wait_for_delete(&self, key: Bytes, from: i64) -> Result<(), Status> {
        let mut watch = self.watch(WatchCreateRequest {
            key,
            start_revision: from,
            ..Default::default()
        });
        loop {
            let Some(response) = watch.next().await.map_err(strip_etcd_code)? else {
                return Err(Status::unknown("lost watcher waiting for delete"));
            };
            if response.canceled {
                // The start revision was compacted. Return `Ok`, so that the caller checks the queue again.
                return Ok(());
            }
            let ended = |event: &proto::mvccpb::Event| event.r#type() == EventType::Delete;
            if response.events.iter().any(ended) {
                return Ok(());
            }
        }
    }
}

impl QueuedKey {
    /// Disarms the guard, so that the key is kept however the call ends.
    pub(super) fn keep(self) {
        self.guard.keep();
    }
}

impl KeyGuard {
    fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for KeyGuard {
    fn drop(&mut self) {
        if let Some((call, key)) = self.0.take() {
            self.1.task_tracker().spawn(async move {
                if let Err(status) = call.delete(key).await {
                    tracing::warn!(
                        error = status.message(),
                        "cannot delete a key queued for a lock or election; it is deleted when its lease expires"
                    );
                }
            });
        }
    }
}

/// The key that represents a lease in the queue for a name.
fn ownership_key(name: &[u8], lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    let mut key = prefix(name);
    key.put_slice(format!("{sign}{:x}", lease.unsigned_abs()).as_bytes());
    key.freeze()
}

fn prefix(name: &[u8]) -> BytesMut {
    let mut prefix = BytesMut::from(name);
    prefix.put_u8(b'/');
    prefix
}

/// The `key` and `range_end` that select all keys under a name.
pub(super) fn keys_under(name: &[u8]) -> (Bytes, Bytes) {
    let mut end = BytesMut::from(name);
    end.put_u8(b'/' + 1);
    (prefix(name).freeze(), end.freeze())
}

fn first_under(name: &[u8]) -> RangeRequest {
    let (key, range_end) = keys_under(name);
    RangeRequest {
        key,
        range_end,
        limit: 1,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        ..Default::default()
    }
}

/// Builds the condition that `key` was created at `revision`. Revision 0 means that the key does not exist.
pub(super) fn is_created_at(key: Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key,
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    }
}

pub(super) fn operation(operation: Operation) -> RequestOp {
    RequestOp {
        request: Some(operation),
    }
}

/// Strips the gRPC code from an etcd error, as etcd's Lock and Election services do.
fn strip_etcd_code(status: Status) -> Status {
    if status.message().starts_with("etcdserver: ") {
        Status::new(Code::Unknown, status.message())
    } else {
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// [LO-1]
    #[test]
    fn lock_or_election_key_is_the_name_followed_by_the_hex_lease_id() {
        assert_eq!(ownership_key(b"name", 0x1f), "name/1f");
        assert_eq!(ownership_key(b"name", -0x1f), "name/-1f");
        let (key, end) = keys_under(b"name");
        assert_eq!((&key[..], &end[..]), (&b"name/"[..], &b"name0"[..]));
    }
}
