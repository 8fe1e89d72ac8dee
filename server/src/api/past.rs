//! The `Past` service: the times and authors of changes, and the log stream for archivers.

use std::pin::Pin;
use std::sync::Arc;

use futures_util::Stream;
use proto::holdfastpb::{
    PastChangesRequest, PastChangesResponse, PastLogRequest, PastLogResponse, PastPositionRequest,
    PastPositionResponse, PastRevisionRequest, PastRevisionResponse, past_server,
};
use tonic::{Request, Response, Status, async_trait};

use super::changes::ChangeFinder;
use super::log_stream;
use crate::handle::credentials::Credentials;
use crate::handle::local_member::LocalMember;

pub(super) struct PastService {
    member: Arc<LocalMember>,
    changes: ChangeFinder,
}

impl PastService {
    pub(super) fn new(member: Arc<LocalMember>) -> PastService {
        let changes = ChangeFinder::new(member.clone());
        PastService { member, changes }
    }
}

#[async_trait]
impl past_server::Past for PastService {
    async fn revision(&self, request: Request<PastRevisionRequest>) -> Result<Response<PastRevisionResponse>, Status> {
        let caller = self.member.caller(&request)?;
        caller.require_user(&self.member.state())?;
        let second = request.into_inner().second;
        let second =
            u64::try_from(second).map_err(|_| Status::invalid_argument("a time before 1970 has no revision"))?;
        Ok(Response::new(self.member.revision_at(second).await?))
    }

    async fn position(&self, request: Request<PastPositionRequest>) -> Result<Response<PastPositionResponse>, Status> {
        let state = self.member.state();
        self.member.caller(&request)?.require_user(&state)?;
        let incarnation = self.member.revision_log.incarnation.get();
        Ok(Response::new(PastPositionResponse {
            header: self.member.header_of(&state),
            incarnation: incarnation.unwrap_or_default(),
            applied_index: state.applied.index,
            now: self.member.transport.cluster_time().as_secs(),
        }))
    }

    async fn changes(&self, request: Request<PastChangesRequest>) -> Result<Response<PastChangesResponse>, Status> {
        let credentials = Credentials::from_request(&request).into_owned();
        self.changes.find(&credentials, request.into_inner()).await
    }

    type LogStream = Pin<Box<dyn Stream<Item = Result<PastLogResponse, Status>> + Send>>;

    async fn log(&self, request: Request<PastLogRequest>) -> Result<Response<Self::LogStream>, Status> {
        let caller = self.member.caller(&request)?;
        caller.require_root(&self.member.state())?;
        let credentials = Credentials::from_request(&request).into_owned();
        let stream = log_stream::open(self.member.clone(), credentials, request.into_inner()).await?;
        Ok(Response::new(Box::pin(stream)))
    }
}
