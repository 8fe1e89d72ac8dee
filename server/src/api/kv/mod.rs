//! The key-value service: from a decoded request to an encoded response.
//!
//! Every KV call ends up here, whether it runs on its connection's thread, in a task of its own
//! ([`super::kv::task`]), or on behalf of another service. The futures may be polled on a connection thread, so all
//! work whose cost grows with the data goes through [`budget`].

mod budget;
mod denied_keys;
pub(super) mod inline;
mod range;
mod range_stream;
mod read_groups;
pub(super) mod task;
mod txn;
pub(super) mod write;

use std::sync::Arc;

use bytes::Bytes;
use mvcc::{RangeQuery, Revision, View};
use prost::Message;
use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use state_machine::{CommandResult, Txn, precheck_txn, read_txn};
use tonic::Status;

use self::budget::{Budget, BudgetError};
use self::range::{RangeRead, observe_read};
use self::write::WriteRequest;
use super::check;
use crate::handle::caller::Caller;
use crate::handle::credentials::Credentials;
use crate::handle::local_member::LocalMember;
use crate::handle::status::BadRequest;
use crate::http::UnaryResponse;
use crate::rpc::range_encoding::HeaderCache;
use crate::rpc::wire;
use crate::sys::clock;
use crate::telemetry::slow_request;
use crate::telemetry::trace::{self, TracedRequest};
use crate::threads::encoded_request::EncodedRequest;
use crate::threads::views::AppliedState;

/// A request that reads or changes keys, and has one response.
pub(super) enum KvRequest {
    Range(RangeRequest),
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    Txn(TxnRequest),
}

pub(super) fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| Status::internal(error.to_string()))
}

#[derive(Clone)]
pub(super) struct KvService {
    pub(super) member: Arc<LocalMember>,
}

impl KvService {
    pub(super) fn new(member: Arc<LocalMember>) -> KvService {
        KvService { member }
    }

    /// Decodes the request of a method.
    pub(super) fn decode(&self, method: &str, message: Bytes) -> Result<KvRequest, Status> {
        match method {
            "Range" => decode(message).map(KvRequest::Range),
            "Put" => decode(message).map(KvRequest::Put),
            "DeleteRange" => decode(message).map(KvRequest::DeleteRange),
            "Txn" => txn::decode_request(message, self.member.limits.txn_operations).map(KvRequest::Txn),
            _ => Err(Status::unimplemented(format!("unknown method {method}"))),
        }
    }

    pub(super) async fn execute(self, credentials: Credentials, request: KvRequest) -> Result<UnaryResponse, Status> {
        match request {
            KvRequest::Range(request) => {
                let read = KvService::prepare_range(credentials, request, clock::monotonic())?;
                self.range(read).await
            }
            KvRequest::Put(request) => self.write(credentials, request).await,
            KvRequest::DeleteRange(request) => self.write(credentials, request).await,
            KvRequest::Txn(request) if is_read_only(&request) => self.read_only_txn(credentials, request).await,
            KvRequest::Txn(request) => self.write(credentials, request).await,
        }
    }

    /// Validates a range request.
    fn prepare_range(
        credentials: Credentials,
        request: RangeRequest,
        received: std::time::Instant,
    ) -> Result<RangeRead, Status> {
        check::range(&request)?;
        trace::with_current(|trace| trace.record_request(|| TracedRequest::Range(request.clone())));
        Ok(RangeRead {
            credentials,
            request,
            received,
        })
    }

    async fn range(self, read: RangeRead) -> Result<UnaryResponse, Status> {
        let current = self.await_readable(read.request.serializable).await;
        current.inspect_err(|_| read.record_failure(&self.member))?;
        self.range_of_published_state(read).await
    }

    /// Executes a read that has already waited for its read index, if it needs one.
    async fn range_of_published_state(self, read: RangeRead) -> Result<UnaryResponse, Status> {
        budget::run(&self.member, move |budget| {
            let state = budget.member.views.load();
            read.respond(&state, budget, &mut HeaderCache::default())
        })
        .await
    }

    /// Waits until a read may be served from the published state, and therefore from any later state. The caller is
    /// identified only after this wait, so that a follower knows the same users and roles as the leader.
    pub(super) async fn await_readable(&self, is_serializable: bool) -> Result<(), Status> {
        if is_serializable {
            Ok(())
        } else if self.member.is_learner() {
            Err(BadRequest::NotSupportedForLearner.into())
        } else {
            self.member.linearizable_state().await.map(drop)
        }
    }

    async fn read_only_txn(&self, credentials: Credentials, request: TxnRequest) -> Result<UnaryResponse, Status> {
        request.check(self.member.limits.txn_operations)?;
        let (txn, request) = (to_txn(&request)?, Arc::new(request));
        trace::with_current(|trace| trace.record_request(|| TracedRequest::Txn(request.clone())));
        let is_serializable =
            request.success.iter().chain(&request.failure).all(
                |operation| matches!(&operation.request, Some(Operation::RequestRange(range)) if range.serializable),
            );
        let received = clock::monotonic();
        let of_denial = request.clone();
        let observe = move |member: &LocalMember, response: Option<&_>| {
            let kind = member.metrics.requests.read_only_txn();
            let took = clock::monotonic() - received;
            if observe_read(member, kind, took, response.is_some()) {
                slow_request::log_txn(took, member.limits.slow_apply, &request, response);
            }
        };
        let observe_success = observe.clone();
        let read = move |budget: &mut Budget<'_>| {
            let (member, state) = (budget.member, budget.member.views.load());
            let caller = member.caller_in(&state, &credentials)?;
            write::check_keys(&caller, &state, &*of_denial)?;
            caller.require_txn(&state, &txn)?;
            charge_txn(budget, &state.view, &txn)?;
            let (result, reads) =
                read_txn(&state.view, &state.leases, &txn).map_err(|error| member.handle_read_error(error))?;
            result.pairs().ok_or_else(write::too_many_pairs)?;
            let response = wire::txn(&result, member.header_of(&state));
            let encoded = budget.encode(&caller, &response)?;
            trace::with_current(|trace| trace.record_result(result.succeeded.into()));
            member.metrics.mvcc.range.inc_by(reads);
            member.metrics.mvcc.txn.inc_by(u64::from(reads > 1));
            observe_success(member, Some(&response));
            Ok(encoded)
        };
        let result = match self.await_readable(is_serializable).await {
            Ok(()) => budget::run(&self.member, read).await,
            Err(status) => Err(status),
        };
        result.inspect_err(|_| observe(&self.member, None))
    }

    /// Submits a request to the log, and waits for its response.
    pub(super) async fn write<R: WriteRequest>(
        &self,
        credentials: Credentials,
        request: R,
    ) -> Result<UnaryResponse, Status> {
        let cost = request.cost();
        self.member.check_quota(cost).await?;
        request.check(self.member.limits.txn_operations)?;
        let caller = self.authorize(&credentials, &request).await?;
        write::check_space(&self.member, &self.member.views.load(), &request)?;

        let mut entry = EncodedRequest::from(&request);
        if let Some(txn) = request.txn_to_precheck() {
            self.precheck(credentials, to_txn(txn)?).await?;
            // The next leader may compact a revision or revoke a lease that the check has found.
            entry.is_repeatable = false;
        }
        self.submit(caller, cost, entry).await
    }

    /// Returns the caller of a write, unless the write would be denied.
    pub(super) async fn authorize(
        &self,
        credentials: &Credentials,
        request: &impl WriteRequest,
    ) -> Result<Caller, Status> {
        // An invalid token is refused even without a quorum.
        self.member.caller_in(&self.member.views.load(), credentials)?;
        let check = |state: &AppliedState| write::authorize(&self.member, state, credentials, request);
        self.member.authorize(check).await
    }

    /// Submits a write that has passed its checks.
    async fn submit(&self, caller: Caller, cost: u64, entry: EncodedRequest) -> Result<UnaryResponse, Status> {
        let (result, revision) = self.member.submit(&caller, entry).await?;
        self.finish_write(caller, cost, result, revision).await
    }

    /// Builds the response to a write that has been applied. `cost` is the write's estimated cost against the database
    /// quota.
    pub(super) async fn finish_write(
        &self,
        caller: Caller,
        cost: u64,
        result: CommandResult,
        revision: Revision,
    ) -> Result<UnaryResponse, Status> {
        // Check the database quota again. If other writes have used up the space meanwhile, this write stays applied,
        // but the client gets an error.
        self.member.check_quota(cost).await?;
        budget::run(&self.member, move |budget| {
            write::respond(&caller, &result, revision, budget)
        })
        .await
    }

    /// Rejects a transaction before it is proposed if different etcd versions would execute it differently.
    async fn precheck(&self, credentials: Credentials, txn: Txn) -> Result<(), Status> {
        self.member.linearizable_state().await?;
        budget::run(&self.member, move |budget| {
            let (member, state) = (budget.member, budget.member.views.load());
            let caller = member.caller_in(&state, &credentials)?;
            caller.require_txn(&state, &txn)?;
            charge_txn(budget, &state.view, &txn)?;
            let checked = precheck_txn(&state.view, &state.leases, &state.alarms, &txn);
            Ok(checked.map_err(|error| member.handle_read_error(error))?)
        })
        .await
    }
}

fn to_txn(request: &TxnRequest) -> Result<Txn, Status> {
    Txn::try_from(request.clone()).map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Charges the budget for all compares and ranges of a transaction.
fn charge_txn(budget: &mut Budget<'_>, view: &View, txn: &Txn) -> Result<(), BudgetError> {
    for compare in &txn.compares {
        budget.charge_query(view, &RangeQuery::new(compare.keys.clone()))?;
    }
    for operation in txn.success.iter().chain(&txn.failure) {
        match operation {
            state_machine::Operation::Range(range) => budget.charge_query(view, &range.query)?,
            state_machine::Operation::Txn(txn) => charge_txn(budget, view, txn)?,
            _ => {}
        }
    }
    Ok(())
}

/// Whether all operations of a transaction are range reads.
pub(super) fn is_read_only(request: &TxnRequest) -> bool {
    request
        .success
        .iter()
        .chain(&request.failure)
        .all(|operation| matches!(operation.request, Some(Operation::RequestRange(_))))
}
