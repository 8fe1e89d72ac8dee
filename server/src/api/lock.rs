//! The lock service.

use std::sync::Arc;

use bytes::Bytes;
use proto::v3lockpb::lock_server;
use proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tonic::{Request, Response, Status, async_trait};

use super::ownership::OwnershipCall;
use crate::handle::local_member::LocalMember;

pub(super) struct LockService {
    member: Arc<LocalMember>,
}

impl LockService {
    pub(super) fn new(member: Arc<LocalMember>) -> LockService {
        LockService { member }
    }
}

#[async_trait]
impl lock_server::Lock for LockService {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let (call, request) = OwnershipCall::from_request(&self.member, request);
        let queued = call.enqueue(&request.name, request.lease, Bytes::new()).await?;
        let key = queued.key.clone();
        if queued.is_first {
            let header = queued.header;
            queued.keep();
            return Ok(Response::new(LockResponse { header, key }));
        }
        match call.wait_for_turn(&request.name, queued).await? {
            Some(own) => Ok(Response::new(LockResponse {
                header: own.header,
                key,
            })),
            None => Err(Status::unknown("mutex: session is expired")),
        }
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        let (call, request) = OwnershipCall::from_request(&self.member, request);
        let header = call.delete(request.key).await?.header;
        Ok(Response::new(UnlockResponse { header }))
    }
}
