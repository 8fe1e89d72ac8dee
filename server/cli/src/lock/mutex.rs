//! The protocol of Go's `concurrency.Mutex`. Each contender creates the key `NAME/LEASE` with its lease, and the key
//! with the lowest create revision holds the lock.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use holdfast_server::for_tools::prefix_range;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::response_op::Response;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
};
use proto::mvccpb::KeyValue;
use tokio::time::{sleep, timeout};

use super::session::LeaseSession;
use crate::CommandError;
use crate::failover::{RETRY_INTERVAL, kv_client, require_leader};
use crate::keys::display;

/// A watched key is read again after this time, because the watch on a paused member stays silent.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A lock that was acquired.
pub(super) struct HeldLock<'a> {
    session: &'a LeaseSession<'a>,
    own: KeyValue,
    /// The read that found the lock's key after all earlier contenders had gone.
    pub(super) response: RangeResponse,
}

impl<'a> HeldLock<'a> {
    /// Joins the queue of the lock whose keys begin with `prefix`, and waits until all earlier contenders have left.
    pub(super) async fn acquire(session: &'a LeaseSession<'a>, prefix: &Bytes) -> Result<HeldLock<'a>, CommandError> {
        let own = enqueue(session, prefix).await?;
        let predecessor = RangeRequest {
            key: prefix.clone(),
            range_end: prefix_range(prefix).1.into(),
            max_create_revision: own.create_revision - 1,
            sort_target: SortTarget::Create.into(),
            sort_order: SortOrder::Descend.into(),
            limit: 1,
            ..RangeRequest::default()
        };
        while let Some(earlier) = read(session, &predecessor).await?.kvs.pop() {
            wait_until_deleted(session, &earlier).await?;
        }
        let response = read_if_present(session, &own).await?.ok_or_else(|| deleted(&own))?;
        Ok(HeldLock { session, own, response })
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.own.key
    }

    /// A revision at which the lock was held. It is higher for each later holder.
    pub(super) fn revision(&self) -> i64 {
        self.response.header.unwrap_or_default().revision
    }

    /// Returns the cause when the key is gone, or can no longer be read.
    pub(super) async fn wait_until_lost(&self) -> CommandError {
        let waited = wait_until_deleted(self.session, &self.own).await;
        waited.err().unwrap_or_else(|| deleted(&self.own))
    }

    /// Checks that the lock has been held without interruption.
    pub(super) async fn confirm(&self) -> Result<(), CommandError> {
        let found = read_if_present(self.session, &self.own).await?;
        found.map(drop).ok_or_else(|| deleted(&self.own))
    }
}

fn deleted(pair: &KeyValue) -> CommandError {
    CommandError::environment(format!(
        "its key {} was deleted, or its lease has ended",
        display::key(&pair.key)
    ))
}

fn get(key: &Bytes) -> RangeRequest {
    RangeRequest {
        key: key.clone(),
        ..RangeRequest::default()
    }
}

/// Creates the contender's key, and returns it. A repeated attempt finds the key, and keeps its place in the queue.
async fn enqueue(session: &LeaseSession<'_>, prefix: &Bytes) -> Result<KeyValue, CommandError> {
    let key = Bytes::from([&prefix[..], format!("{:x}", session.lease).as_bytes()].concat());
    let operation = |request| RequestOp { request: Some(request) };
    let put = operation(Request::RequestPut(PutRequest {
        key: key.clone(),
        lease: session.lease,
        ..PutRequest::default()
    }));
    let read_back = operation(Request::RequestRange(get(&key)));
    let txn = TxnRequest {
        compare: vec![Compare {
            key,
            target: CompareTarget::Create.into(),
            result: CompareResult::Equal.into(),
            target_union: Some(TargetUnion::CreateRevision(0)),
            ..Compare::default()
        }],
        success: vec![put, read_back.clone()],
        failure: vec![read_back],
    };
    let created = session.call("create the lock's key", async |connection| {
        kv_client(connection).txn(connection.request(txn.clone())).await
    });
    let own = match created.await?.responses.pop().and_then(|last| last.response) {
        Some(Response::ResponseRange(mut range)) => range.kvs.pop(),
        _ => None,
    };
    own.ok_or_else(|| CommandError::environment("the member's response lacks the lock's key"))
}

async fn read(session: &LeaseSession<'_>, request: &RangeRequest) -> Result<RangeResponse, CommandError> {
    let call = session.call("read the lock's keys", async |connection| {
        kv_client(connection).range(connection.request(request.clone())).await
    });
    Box::pin(call).await
}

/// Reads a contender's key; `None` if it was deleted, even if a key of the same name exists again.
async fn read_if_present(session: &LeaseSession<'_>, pair: &KeyValue) -> Result<Option<RangeResponse>, CommandError> {
    let response = read(session, &get(&pair.key)).await?;
    let is_same = |found: &KeyValue| found.create_revision == pair.create_revision;
    Ok(response.kvs.iter().any(is_same).then_some(response))
}

/// Only linearizable reads decide. The watch merely triggers the next read, so its errors need no handling.
async fn wait_until_deleted(session: &LeaseSession<'_>, pair: &KeyValue) -> Result<(), CommandError> {
    while let Some(response) = read_if_present(session, pair).await? {
        let next_revision = response.header.unwrap_or_default().revision + 1;
        let change = Box::pin(wait_for_change(session, &pair.key, next_revision));
        if matches!(timeout(RECHECK_INTERVAL, change).await, Ok(None)) {
            sleep(RETRY_INTERVAL).await;
        }
    }
    Ok(())
}

/// Waits for a change of `key` from `start_revision` on; `None` if the watch fails.
async fn wait_for_change(session: &LeaseSession<'_>, key: &Bytes, start_revision: i64) -> Option<()> {
    let connection = session.connect().await.ok()?;
    let request_union = Some(RequestUnion::CreateRequest(WatchCreateRequest {
        key: key.clone(),
        start_revision,
        ..WatchCreateRequest::default()
    }));
    let mut request = connection.request(stream::iter([WatchRequest { request_union }]).chain(stream::pending()));
    require_leader(&mut request);
    let mut watches = WatchClient::new(connection.channel.clone());
    let mut responses = watches.watch(request).await.ok()?.into_inner();
    loop {
        let response = responses.message().await.ok()?.filter(|response| !response.canceled)?;
        if !response.events.is_empty() {
            return Some(());
        }
    }
}
