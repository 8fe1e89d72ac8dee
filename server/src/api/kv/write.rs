//! Validates write requests before they are proposed, and builds their responses after they are applied.

use mvcc::{KeyRange, Revision};
use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use state_machine::{CommandResult, RequestError, TXN_PAIRS_MAX};
use tonic::Status;

use super::budget::{Budget, BudgetError};
use super::denied_keys::{Denied, Permissions};
use crate::api::check;
use crate::handle::caller::Caller;
use crate::handle::credentials::Credentials;
use crate::handle::local_member::LocalMember;
use crate::handle::status::{BadRequest, from_request_error};
use crate::http::UnaryResponse;
use crate::rpc::wire;
use crate::space::Refusal;
use crate::telemetry::trace;
use crate::threads::encoded_request::RaftRequestField;
use crate::threads::views::AppliedState;

/// The bytes that a put costs against the database quota in addition to its key and value. This is etcd's estimate of a
/// record's overhead.
const PUT_OVERHEAD: u64 = 256;

/// A request that changes keys.
pub(in crate::api) trait WriteRequest: RaftRequestField + 'static {
    /// The request's estimated cost against the database quota, in bytes.
    fn cost(&self) -> u64;

    /// Applies etcd's validation. `operations_max` limits each list of a transaction.
    fn check(&self, operations_max: usize) -> Result<(), BadRequest>;

    /// The first part for which the caller lacks a permission.
    fn denied(&self, permissions: &Permissions<'_>) -> Option<Denied<'_>>;

    /// Returns the transaction if members running etcd 3.5 and 3.6 might execute it differently. If such a member would
    /// reject the transaction, it must be rejected before it is proposed.
    fn txn_to_precheck(&self) -> Option<&TxnRequest> {
        None
    }

    /// The puts in each branch of the request. Both branches of a nested transaction count.
    fn puts(&self) -> [Vec<&PutRequest>; 2] {
        Default::default()
    }
}

/// Identifies the caller of a write, and fails as applying the write to `state` would for lack of a permission.
pub(super) fn authorize(
    member: &LocalMember,
    state: &AppliedState,
    credentials: &Credentials,
    request: &impl WriteRequest,
) -> Result<Caller, Status> {
    let caller = member.caller_in(state, credentials)?;
    if !state.auth.is_enabled() {
        return Ok(caller);
    }
    check_keys(&caller, state, request)?;

    // A transaction may name no key.
    if caller.require_user(state).is_err() {
        let checked = state.auth.check_write(caller.identity(), &KeyRange::All);
        checked.map_err(from_request_error)?;
    }
    Ok(caller)
}

/// Fails if the caller's permissions do not cover a request, and tells the trace of the call which keys they lack.
pub(super) fn check_keys(caller: &Caller, state: &AppliedState, request: &impl WriteRequest) -> Result<(), Status> {
    let Some(denied) = caller
        .identity()
        .and_then(|_| request.denied(&Permissions { caller, state }))
    else {
        return Ok(());
    };
    if let Denied::Keys(key, end) = denied {
        caller.note_denied_keys(key, end);
    }
    Err(caller.refusal(RequestError::PermissionDenied))
}

/// Applies the quota guard and the budgets. A refusal shows whether a key exists, so the caller must be authorized.
pub(super) fn check_space(
    member: &LocalMember,
    state: &AppliedState,
    request: &impl WriteRequest,
) -> Result<(), Status> {
    if member.space.has_limits(&state.view) {
        for puts in request.puts() {
            check_puts(member, state, &puts)?;
        }
    }
    Ok(())
}

fn check_puts(member: &LocalMember, state: &AppliedState, puts: &[&PutRequest]) -> Result<(), Status> {
    let checked = member.space.check(&state.view, puts);
    let Some(refusal) = checked.map_err(|error| member.handle_read_error(error))? else {
        return Ok(());
    };
    member.metrics.space.refused_writes.inc();
    if let Refusal::Budget { budget, added } = refusal {
        member.space.budgets().record_refusal(&budget, added);
        tracing::warn!(
            prefix = budget.prefix,
            "budget-bytes" = budget.bytes,
            "refused a write that exceeds the budget of its prefix"
        );
    }
    Err(from_request_error(RequestError::NoSpace))
}

/// Builds the response to a write. `revision` is the store's revision after the write.
pub(super) fn respond(
    caller: &Caller,
    answer: &CommandResult,
    revision: Revision,
    budget: &mut Budget<'_>,
) -> Result<UnaryResponse, BudgetError> {
    let header = budget.member.header(revision);
    match answer {
        CommandResult::Put(put) => budget.encode(caller, &wire::put(put, header)),
        CommandResult::DeleteRange(delete) => {
            budget.charge_keys(delete.previous.len() as u64)?;
            let response = wire::delete_range(delete, header);
            trace::with_current(|trace| trace.record_result(response.deleted));
            budget.encode(caller, &response)
        }
        CommandResult::Txn(txn) => {
            // Charge the budget before building the response, because an oversized response would be too expensive even
            // to drop on this thread.
            budget.charge_keys(txn.pairs().unwrap_or(usize::MAX) as u64)?;
            txn.pairs().ok_or_else(too_many_pairs)?;
            trace::with_current(|trace| trace.record_result(txn.succeeded.into()));
            budget.encode(caller, &wire::txn(txn, header))
        }
        other => Err(unexpected_result(other).into()),
    }
}

pub(in crate::api) fn too_many_pairs() -> Status {
    Status::resource_exhausted(format!(
        "etcdserver: the ranges of a transaction return more than {TXN_PAIRS_MAX} keys; \
         read them with separate requests; its writes, if any, have been applied"
    ))
}

impl WriteRequest for PutRequest {
    fn cost(&self) -> u64 {
        PUT_OVERHEAD + self.key.len() as u64 + self.value.len() as u64
    }

    fn check(&self, _: usize) -> Result<(), BadRequest> {
        check::put(self)
    }

    fn denied(&self, permissions: &Permissions<'_>) -> Option<Denied<'_>> {
        permissions.denied_in_put(self)
    }

    fn puts(&self) -> [Vec<&PutRequest>; 2] {
        [vec![self], Vec::new()]
    }
}

impl WriteRequest for DeleteRangeRequest {
    fn cost(&self) -> u64 {
        0
    }

    fn check(&self, _: usize) -> Result<(), BadRequest> {
        check::delete_range(self)
    }

    fn denied(&self, permissions: &Permissions<'_>) -> Option<Denied<'_>> {
        permissions.denied_in_delete(self)
    }
}

impl WriteRequest for TxnRequest {
    fn cost(&self) -> u64 {
        let cost = |operations: &[RequestOp]| -> u64 {
            operations
                .iter()
                .map(|operation| match &operation.request {
                    Some(Operation::RequestPut(put)) => put.cost(),
                    Some(Operation::RequestTxn(txn)) => txn.cost(),
                    _ => 0,
                })
                .sum()
        };
        cost(&self.success).max(cost(&self.failure))
    }

    fn check(&self, operations_max: usize) -> Result<(), BadRequest> {
        check::txn(self, operations_max)
    }

    fn denied(&self, permissions: &Permissions<'_>) -> Option<Denied<'_>> {
        permissions.denied_in_txn(self)
    }

    fn txn_to_precheck(&self) -> Option<&TxnRequest> {
        differs_across_versions(self, false).then_some(self)
    }

    fn puts(&self) -> [Vec<&PutRequest>; 2] {
        [&self.success, &self.failure].map(|operations| {
            let mut puts = Vec::new();
            for operation in operations {
                match &operation.request {
                    Some(Operation::RequestPut(put)) => puts.push(put),
                    Some(Operation::RequestTxn(txn)) => puts.extend(txn.puts().concat()),
                    _ => {}
                }
            }
            puts
        })
    }
}

/// Whether a transaction reads at an explicit revision, or has a put in a nested transaction.
fn differs_across_versions(request: &TxnRequest, is_nested: bool) -> bool {
    let mut operations = request.success.iter().chain(&request.failure);
    operations.any(|operation| match &operation.request {
        Some(Operation::RequestRange(range)) => range.revision != 0,
        Some(Operation::RequestPut(_)) => is_nested,
        Some(Operation::RequestTxn(txn)) => differs_across_versions(txn, true),
        _ => false,
    })
}

pub(in crate::api) fn unexpected_result(answer: &CommandResult) -> Status {
    tracing::error!(?answer, "a request received the response to a different request");
    Status::internal("holdfast: a request received the response to a different request")
}
