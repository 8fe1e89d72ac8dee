//! Reads a range and encodes the response. For results in key order, each key-value pair is copied only once, from the
//! store into the message.

use std::time::{Duration, Instant};

use bytes::BytesMut;
use mvcc::ReadError;
use proto::etcdserverpb::RangeRequest;
use state_machine::range_query;

use super::budget::{Budget, BudgetError};
use crate::handle::caller::Caller;
use crate::handle::credentials::Credentials;
use crate::handle::local_member::LocalMember;
use crate::http::UnaryResponse;
use crate::rpc::range_encoding::{BorrowedRange, HeaderCache, OwnedRange, RangeEncoding};
use crate::rpc::response_memory::MemoryPermit;
use crate::sys::clock;
use crate::telemetry::metrics::RequestKind;
use crate::telemetry::slow_request;
use crate::telemetry::trace;
use crate::threads::views::AppliedState;

/// A valid range request.
pub(super) struct RangeRead {
    pub(super) credentials: Credentials,
    pub(super) request: RangeRequest,
    pub(super) received: Instant,
}

impl RangeRead {
    /// Reads the range from `state` and builds the response.
    pub(super) fn respond(
        &self,
        state: &AppliedState,
        budget: &mut Budget<'_>,
        headers: &mut HeaderCache,
    ) -> Result<UnaryResponse, BudgetError> {
        let (member, request) = (budget.member, &self.request);
        let query = range_query(request.clone());
        budget.check_range(&query.keys)?;
        let caller = member.caller_in(state, &self.credentials)?;
        let permitted = caller.require_read(state, &request.key, &request.range_end);
        permitted.inspect_err(|_| self.record_failure(member))?;
        budget.charge_query(&state.view, &query)?;
        let started = clock::monotonic();
        let header = member.header_of(state);
        let lease_of = |key: &[u8]| state.leases.lease_of(key);
        let (message, rest, permit) = if query.is_list() {
            let mut buffer = BytesMut::new();
            let found = state
                .view
                .records(&query, lease_of, &mut buffer)
                .map(|list| BorrowedRange { list, header });
            let (found, length, permit) = self.reserve(&caller, found, started, budget)?;
            let mut message = UnaryResponse::with_prefix(length, length);
            message.extend_from_slice(headers.encoded(header));
            found.encode_content(&mut message);
            (message, None, permit)
        } else {
            let found = state.view.range_with_leases(&query, &lease_of);
            let found = found.map(|result| OwnedRange { result, header });
            let (found, length, permit) = self.reserve(&caller, found, started, budget)?;
            let (message, rest) = found.encode(length, headers, UnaryResponse::with_prefix);
            (message, rest, permit)
        };
        Ok(UnaryResponse {
            message: message.into(),
            rest,
            permit,
        })
    }

    /// Reserves memory for the result of a read that began at `started`. Only the last attempt of a read is recorded in
    /// the metrics.
    fn reserve<F: RangeEncoding>(
        &self,
        caller: &Caller,
        found: Result<F, ReadError>,
        started: Instant,
        budget: &mut Budget<'_>,
    ) -> Result<(F, usize, MemoryPermit), BudgetError> {
        let (member, ended) = (budget.member, clock::monotonic());
        let result = match found {
            Ok(found) => {
                let length = found.encoded_len();
                let permit = budget.reserve(caller, length)?;
                let (_, count) = found.more_and_count();
                trace::with_current(|trace| {
                    trace.record_result(i64::try_from(count).unwrap_or(i64::MAX));
                });
                Ok((found, length, permit))
            }
            Err(error) => Err(member.handle_read_error(error).into()),
        };
        member.metrics.record_range(result.is_ok(), ended - started);
        self.observe(member, ended, result.as_ref().ok().map(|(found, ..)| found));
        result
    }

    /// Counts a request that failed before anything was read.
    pub(super) fn record_failure(&self, member: &LocalMember) {
        self.observe(member, clock::monotonic(), None::<&OwnedRange>);
    }

    fn observe(&self, member: &LocalMember, ended: Instant, found: Option<&impl RangeEncoding>) {
        let (kind, took) = (member.metrics.requests.range(), ended - self.received);
        if observe_read(member, kind, took, found.is_some()) {
            slow_request::log_range(took, member.limits.slow_apply, &self.request, found);
        }
    }
}

/// Records the duration of a read; returns whether it was slow.
pub(super) fn observe_read(member: &LocalMember, kind: RequestKind, took: Duration, success: bool) -> bool {
    member.metrics.requests.observe(kind, success, took);
    let is_slow = took > member.limits.slow_apply;
    if is_slow {
        member.metrics.server.slow_apply.inc();
    }
    is_slow
}
