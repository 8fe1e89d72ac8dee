//! The election service.

use std::sync::Arc;

use bytes::Bytes;
use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, ResponseHeader, TxnRequest, WatchCreateRequest};
use proto::mvccpb::KeyValue;
use proto::mvccpb::event::EventType;
use proto::v3electionpb::election_server;
use proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, async_trait};

use super::ownership::{OwnershipCall, is_created_at, keys_under, operation};
use crate::handle::local_member::LocalMember;

/// Maximum number of responses queued for a slow observer. When the queue is full, sending waits.
const OBSERVER_QUEUE_MAX: usize = 16;

pub(super) struct ElectionService {
    member: Arc<LocalMember>,
}

impl ElectionService {
    pub(super) fn new(member: Arc<LocalMember>) -> ElectionService {
        ElectionService { member }
    }
}

#[async_trait]
impl election_server::Election for ElectionService {
    async fn campaign(&self, request: Request<CampaignRequest>) -> Result<Response<CampaignResponse>, Status> {
        let (call, request) = OwnershipCall::from_request(&self.member, request);
        let value = request.value.clone();
        let queued = call.enqueue(&request.name, request.lease, value).await?;
        let leader = LeaderKey {
            name: request.name.clone(),
            key: queued.key.clone(),
            rev: queued.revision,
            lease: queued.lease,
        };
        let other_value = |pair: &KeyValue| pair.value != request.value;
        if queued.existing.as_ref().is_some_and(other_value) {
            proclaim(&call, &leader, request.value.clone()).await?;
        }
        let header = queued.header;
        if call.wait_for_turn(&request.name, queued).await?.is_none() {
            return Err(Status::unknown("election: session is expired"));
        }
        let leader = Some(leader);
        Ok(Response::new(CampaignResponse { header, leader }))
    }

    async fn proclaim(&self, request: Request<ProclaimRequest>) -> Result<Response<ProclaimResponse>, Status> {
        let (call, request) = OwnershipCall::from_request(&self.member, request);
        let leader = require_leader_key(request.leader)?;
        let header = proclaim(&call, &leader, request.value).await?;
        Ok(Response::new(ProclaimResponse { header }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let (call, request) = OwnershipCall::from_request(&self.member, request);
        let mut found = call.first_key(&request.name).await?;
        match found.kvs.pop() {
            None => Err(Status::unknown("election: no leader")),
            kv => Ok(Response::new(LeaderResponse {
                header: found.header,
                kv,
            })),
        }
    }

    type ObserveStream = ReceiverStream<Result<LeaderResponse, Status>>;

    async fn observe(&self, request: Request<LeaderRequest>) -> Result<Response<Self::ObserveStream>, Status> {
        let (call, request) = OwnershipCall::from_request(&self.member, request);
        let (sender, receiver) = mpsc::channel(OBSERVER_QUEUE_MAX);
        tokio::spawn(async move {
            let observed = tokio::select! {
                () = sender.closed() => return,
                observed = observe(&call, &request.name, &sender) => observed,
            };
            if let Err(status) = observed {
                // Sending fails if the observer has disconnected, and then nobody needs the error.
                let _ = sender.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let (call, request) = OwnershipCall::from_request(&self.member, request);
        let leader = require_leader_key(request.leader)?;
        let delete = DeleteRangeRequest {
            key: leader.key.clone(),
            ..Default::default()
        };
        let txn = call.txn(TxnRequest {
            compare: vec![is_created_at(leader.key, leader.rev)],
            success: vec![operation(Operation::RequestDeleteRange(delete))],
            failure: Vec::new(),
        });
        let header = txn.await?.header;
        Ok(Response::new(ResignResponse { header }))
    }
}

fn require_leader_key(leader: Option<LeaderKey>) -> Result<LeaderKey, Status> {
    leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

async fn proclaim(call: &OwnershipCall, leader: &LeaderKey, value: Bytes) -> Result<Option<ResponseHeader>, Status> {
    let put = PutRequest {
        key: leader.key.clone(),
        value,
        lease: leader.lease,
        ..Default::default()
    };
    let txn = call.txn(TxnRequest {
        compare: vec![is_created_at(leader.key.clone(), leader.rev)],
        success: vec![operation(Operation::RequestPut(put))],
        failure: Vec::new(),
    });
    let response = txn.await?;
    if response.succeeded {
        Ok(response.header)
    } else {
        Err(Status::unknown("election: not leader"))
    }
}

type Observer = mpsc::Sender<Result<LeaderResponse, Status>>;

/// Sends the observer each leader of the election and each value that the leader proclaims, until the observer
/// disconnects or a watch is lost.
async fn observe(call: &OwnershipCall, name: &[u8], observer: &Observer) -> Result<(), Status> {
    loop {
        let mut found = call.first_key(name).await?;
        let now = found.header.map_or(0, |header| header.revision);
        let leader = match found.kvs.pop() {
            Some(kv) => Some((found.header, kv)),
            None => await_first_candidate(call, name, now).await?,
        };
        let Some((header, kv)) = leader else {
            return Ok(());
        };
        let revision = header.map_or(0, |header| header.revision);
        let key = kv.key.clone();
        let sent = observer.send(Ok(LeaderResponse { header, kv: Some(kv) }));
        if sent.await.is_err() {
            return Ok(());
        }
        if !follow_leader(call, key, revision + 1, observer).await? {
            return Ok(());
        }
    }
}

/// Waits for the first key put under a name; `None` if the watch is lost.
async fn await_first_candidate(
    call: &OwnershipCall,
    name: &[u8],
    from: i64,
) -> Result<Option<(Option<ResponseHeader>, KeyValue)>, Status> {
    let (key, range_end) = keys_under(name);
    let mut watch = call.watch(WatchCreateRequest {
        key,
        range_end,
        start_revision: from,
        ..Default::default()
    });
    while let Some(response) = watch.next().await? {
        if response.canceled {
            return Ok(None);
        }
        for event in response.events {
            if event.r#type() == EventType::Put
                && let Some(kv) = event.kv
            {
                let header = response.header.map(|header| ResponseHeader {
                    revision: kv.mod_revision,
                    ..header
                });
                return Ok(Some((header, kv)));
            }
        }
    }
    Ok(None)
}

/// Sends the observer the values of one leader. Returns true when the leader's key has been deleted, and false when the
/// watch is lost or the observer has disconnected.
async fn follow_leader(call: &OwnershipCall, key: Bytes, from: i64, observer: &Observer) -> Result<bool, Status> {
    let mut watch = call.watch(WatchCreateRequest {
        key,
        start_revision: from,
        ..Default::default()
    });
    while let Some(response) = watch.next().await? {
        if response.canceled {
            return Ok(false);
        }
        for event in response.events {
            if event.r#type() == EventType::Delete {
                return Ok(true);
            }
            let sent = observer.send(Ok(LeaderResponse {
                header: response.header,
                kv: event.kv,
            }));
            if sent.await.is_err() {
                return Ok(false);
            }
        }
    }
    Ok(false)
}
