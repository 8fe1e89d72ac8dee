//! The lease service.

use std::ops::ControlFlow::{Break, Continue};
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use consensus::Term;
use futures_util::StreamExt;
use mvcc::LeaseId;
use prost::Message;
use proto::etcdserverpb::lease_server;
use proto::etcdserverpb::{
    InternalRaftRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use state_machine::{CommandResult, LeaseRenewal};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming, async_trait};

use super::kv::write::unexpected_result;
use crate::handle::caller::Caller;
use crate::handle::local_member::LocalMember;
use crate::rpc::response_memory::MemoryPermit;
use crate::tasks::lease_expiry;
use crate::telemetry::metrics::StreamApi;
use crate::telemetry::trace;
use crate::threads::requests::SubmitError;
use crate::threads::views::AppliedState;

/// The bytes that a lease costs against the database quota. This is etcd's estimate of the size of a lease record.
const LEASE_COST: u64 = 64;
/// Maximum responses queued per stream. When a slow client fills the queue, its further renewals wait.
const RESPONSE_QUEUE_MAX: usize = 16;
/// Maximum number of concurrent renewals per stream. Concurrent renewals share one check that this member is still the
/// leader.
const CONCURRENT_RENEWALS_MAX: usize = 64;
/// Maximum encoded size of a response, excluding its list of keys or leases.
const FIXED_FIELDS_BYTES_MAX: usize = 96;
/// Maximum size of the protobuf tag and length before each key in a response.
const KEY_PREFIX_BYTES_MAX: usize = 5;
/// Maximum encoded size of one lease in a list.
const LEASE_STATUS_BYTES_MAX: usize = 13;
/// etcd's error message when a member that is not the leader is asked to renew a lease.
pub(super) const NOT_PRIMARY: &str = "not a primary lessor";

#[derive(Clone)]
pub(super) struct LeaseService {
    member: Arc<LocalMember>,
}

impl LeaseService {
    pub(super) fn new(member: Arc<LocalMember>) -> LeaseService {
        LeaseService { member }
    }

    /// Renews a lease; returns its remaining seconds, 0 if it no longer exists.
    async fn renew(&self, caller: &Caller, id: LeaseId) -> Result<i64, Status> {
        {
            let state = self.member.state();
            caller.require_user(&state)?;
            caller.require_lease_write(&state, id)?;
        }
        if self.member.refresh_lessor_role() {
            let result = self.member.renew_as_leader(id).await;
            if !result.as_ref().is_err_and(is_not_primary) {
                return result;
            }
        }
        self.member.forward_renewal(id).await
    }

    /// Responds to the renewals of a stream in order, until the stream ends or a renewal fails.
    async fn keep_alive(
        self,
        head: Request<()>,
        requests: Streaming<LeaseKeepAliveRequest>,
        responses: mpsc::Sender<Result<LeaseKeepAliveResponse, Status>>,
    ) {
        let renewals = requests.map(|request| self.handle_renewal(&head, request));
        let mut renewals = pin!(renewals.buffered(CONCURRENT_RENEWALS_MAX));
        while let Some(response) = renewals.next().await {
            let failed = response.is_err();
            if responses.send(response).await.is_err() || failed {
                return;
            }
        }
    }

    /// The fast path for a renewal. Returns `None` if renewing the lease would involve other members or the raft log.
    pub(super) fn try_renew_fast(&self, id: i64) -> Option<LeaseKeepAliveResponse> {
        let state = self.member.try_linearizable_state()?;
        if state.auth.is_enabled() || !self.member.refresh_lessor_role() {
            return None;
        }
        let LeaseRenewal::Renewed(ttl) = self.member.lessor.renew(LeaseId(id)) else {
            return None;
        };
        let header = self.member.header_of(&state);
        Some(LeaseKeepAliveResponse { header, id, ttl })
    }

    pub(super) async fn handle_renewal(
        &self,
        head: &Request<()>,
        request: Result<LeaseKeepAliveRequest, Status>,
    ) -> Result<LeaseKeepAliveResponse, Status> {
        let network = &self.member.metrics.network;
        let id = request
            .inspect_err(|status| network.count_receive_failure(StreamApi::LeaseKeepAlive, status))?
            .id;
        let header = self.member.header_of(&self.member.state());
        let caller = self.member.caller(head)?;
        let ttl = self.renew(&caller, LeaseId(id)).await?;
        Ok(LeaseKeepAliveResponse { header, id, ttl })
    }

    /// All leases, ordered by remaining time.
    fn list(&self, caller: &Caller) -> Result<LeaseLeasesResponse, Status> {
        let state = self.member.state();
        if state.auth.check_root(caller.identity()).is_err() {
            for (id, _) in state.leases.iter() {
                caller.require_lease_read(&state, id)?;
            }
        }
        let leases = self
            .member
            .lessor
            .by_remaining_time()
            .into_iter()
            .map(|id| LeaseStatus { id: id.0 });
        Ok(LeaseLeasesResponse {
            header: self.member.header_of(&state),
            leases: leases.collect(),
        })
    }
}

/// Lease operations that run on the leader.
impl LocalMember {
    /// Fails unless this member is the primary lessor.
    pub(super) fn require_primary(&self) -> Result<(), Status> {
        self.refresh_lessor_role().then_some(()).ok_or_else(not_primary)
    }

    /// Renews a lease; returns its remaining seconds, 0 if it no longer exists.
    pub(crate) async fn renew_as_leader(&self, id: LeaseId) -> Result<i64, Status> {
        loop {
            self.require_primary()?;
            let is_current = self.confirm_leadership(id).await?;
            self.require_primary()?;
            let mut renewal = self.lessor.renew(id);
            if renewal == LeaseRenewal::Unknown && !is_current {
                // A follower may have acknowledged the grant before the leader has applied it, so catch up and try
                // again.
                self.linearizable_state().await?;
                renewal = self.lessor.renew(id);
            }
            match renewal {
                LeaseRenewal::Renewed(ttl) if self.refresh_lessor_role() => return Ok(ttl),
                LeaseRenewal::NeedsCheckpointReset(term) => {
                    lease_expiry::checkpoint(self, Term(term), &[(id, 0)]).await?;
                }
                // The wait also ends when this member stops being the leader, which the next iteration detects.
                LeaseRenewal::Expired => self.lessor.await_revocation(id).await,
                LeaseRenewal::Unknown => return Ok(0),
                LeaseRenewal::Renewed(_) | LeaseRenewal::NotPrimary => return Err(not_primary()),
            }
        }
    }

    /// Confirms leadership with ReadIndex, since a new leader may already have revoked the lease. Waits only until the
    /// entries that affect the lease are applied. Returns whether all other entries up to the read index are applied
    /// too.
    async fn confirm_leadership(&self, id: LeaseId) -> Result<bool, SubmitError> {
        if self.try_linearizable_state().is_some() {
            return Ok(true);
        }
        let confirmed = async {
            let index = self.requests.read_index().await?;
            let term = Term(self.views.load().applied.term);
            let required = self.consensus.revocations.required_index(id, term, index);
            // A member that refuses reads must still renew leases, because it would revoke them later.
            let mut state = self.state();
            if state.applied.index < required.0 {
                state = self.views.wait_applied(required).await?;
            }
            Ok(state.applied.index >= index.0)
        };
        let confirmed = tokio::time::timeout(self.requests.timeout(), confirmed).await;
        confirmed.unwrap_or(Err(SubmitError::TimedOut))
    }

    /// The remaining and the granted seconds of a lease; `None` if it does not exist.
    pub(crate) async fn time_to_live_as_leader(&self, id: LeaseId) -> Result<Option<(i64, i64)>, Status> {
        self.require_primary()?;
        // A new leader may already have granted or revoked the lease, so do a linearizable read first.
        self.linearizable_state().await?;
        self.require_primary()?;
        Ok(self.lessor.time_to_live(id))
    }

    /// Returns the keys attached to a lease, and a memory permit for the response that lists them. `check` is called
    /// with the state from which the keys are read.
    pub(crate) async fn keys_of_lease(
        &self,
        caller: &Caller,
        id: LeaseId,
        check: impl Fn(&AppliedState) -> Result<(), Status>,
    ) -> Result<(Vec<Bytes>, MemoryPermit), Status> {
        let mut permit = MemoryPermit::default();
        loop {
            let lease = {
                let state = self.state();
                check(&state)?;
                state.leases.get(id).cloned()
            };
            let Some(lease) = lease else {
                return Ok(Default::default());
            };
            let prefixes = lease.key_count() * KEY_PREFIX_BYTES_MAX;
            let bytes = FIXED_FIELDS_BYTES_MAX + prefixes + lease.key_bytes();
            if let Some(permit) = self.try_reserve_memory(caller, permit, bytes)? {
                let list = move || lease.copy_keys();
                let keys = self.build_response(&permit, list).await?;
                return Ok((keys, permit));
            }
            drop(lease);
            permit = self.reserve_memory(&caller.memory_owner(), bytes).await?;
        }
    }

    /// Runs `build` on the pool for long reads if the response is large enough to need a permit.
    pub(crate) async fn build_response<T: Send + 'static>(
        &self,
        permit: &MemoryPermit,
        build: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        if !permit.is_reserved() {
            return Ok(build());
        }
        // The call may be cancelled while `build` runs. The memory is in use until `build` returns, so the closure
        // holds a clone of the permit.
        let permit = permit.clone();
        let client = trace::current().and_then(|trace| trace.client);
        let built = self.read_pools.long.submit(client, move || (build(), permit));
        let failed = |_| Status::internal("internal error; see the server log");
        Ok(built.await.map_err(failed)?.0)
    }
}

fn not_primary() -> Status {
    Status::unknown(NOT_PRIMARY)
}

/// Whether `status` says that this member is not the leader or has just stepped down, so that the call must be
/// forwarded.
fn is_not_primary(status: &Status) -> bool {
    status.message() == NOT_PRIMARY
}

#[async_trait]
impl lease_server::Lease for LeaseService {
    async fn lease_grant(&self, request: Request<LeaseGrantRequest>) -> Result<Response<LeaseGrantResponse>, Status> {
        self.member.check_quota(LEASE_COST).await?;
        let caller = self.member.caller(&request)?;
        let mut grant = request.into_inner();
        caller.require_user(&self.member.state())?;
        while grant.id == 0 {
            grant.id = self.member.requests.new_lease_id();
        }
        let id = grant.id;
        let request = InternalRaftRequest {
            lease_grant: Some(grant),
            ..Default::default()
        };
        let submitted = self.member.submit_with_quota(&caller, LEASE_COST, request);
        match submitted.await? {
            (CommandResult::LeaseGranted(ttl), revision) => Ok(Response::new(LeaseGrantResponse {
                header: self.member.header(revision),
                id,
                ttl,
                error: String::new(),
            })),
            (other, _) => Err(unexpected_result(&other)),
        }
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let caller = self.member.caller(&request)?;
        caller.require_user(&self.member.state())?;
        let id = LeaseId(request.get_ref().id);
        self.member
            .authorize(|state| caller.require_lease_write(state, id))
            .await?;
        let request = InternalRaftRequest {
            lease_revoke: Some(request.into_inner()),
            ..Default::default()
        };
        let (_, revision) = self.member.submit(&caller, request).await?;
        let header = self.member.header(revision);
        Ok(Response::new(LeaseRevokeResponse { header }))
    }

    type LeaseKeepAliveStream = ReceiverStream<Result<LeaseKeepAliveResponse, Status>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let (metadata, extensions, requests) = request.into_parts();
        let head = Request::from_parts(metadata, extensions, ());
        let (sender, receiver) = mpsc::channel(RESPONSE_QUEUE_MAX);
        tokio::spawn(self.clone().keep_alive(head, requests, sender));
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let caller = self.member.caller(&request)?;
        let request = request.into_inner();
        caller.require_user(&self.member.state())?;
        let id = LeaseId(request.id);
        if request.keys {
            caller.require_lease_read(&self.member.state(), id)?;
        }
        let (found, is_local) = match self.member.time_to_live_as_leader(id).await {
            Err(status) if is_not_primary(&status) => (self.member.forward_time_to_live(id).await?, false),
            found => (found?, true),
        };
        let (keys, permit) = if request.keys && found.is_some() {
            // A follower lists the keys from its own state. That way it knows the size of the keys before it reads
            // them, and it checks the permissions for exactly the keys that it returns.
            if !is_local {
                self.member.linearizable_state().await?;
            }
            let check = |state: &AppliedState| caller.require_lease_read(state, id);
            self.member.keys_of_lease(&caller, id, check).await?
        } else {
            Default::default()
        };
        let (ttl, granted_ttl) = found.unwrap_or((-1, 0));
        let mut response = Response::new(LeaseTimeToLiveResponse {
            header: self.member.header_of(&self.member.state()),
            id: request.id,
            ttl,
            granted_ttl,
            keys,
        });
        response.extensions_mut().insert(permit);
        Ok(response)
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let caller = self.member.caller(&request)?;
        caller.require_user(&self.member.state())?;
        let count = self.member.state().leases.len();
        let bytes = FIXED_FIELDS_BYTES_MAX + count * LEASE_STATUS_BYTES_MAX;
        let mut permit = self.member.reserve_memory(&caller.memory_owner(), bytes).await?;
        loop {
            let (lease, reader) = (self.clone(), caller.clone());
            let list = move || lease.list(&reader);
            let list = self.member.build_response(&permit, list).await??;
            let bytes = list.encoded_len();
            let response = self.member.response_with_permit(&caller, permit, list, bytes);
            match response.await? {
                Break(response) => return Ok(response),
                Continue(larger) => permit = larger,
            }
        }
    }
}
