//! Reads a range and encodes the response. The pairs of a list in key order are copied only once, from the store to the
//! message.

use std::time::{Duration, Instant};

use mvcc::ReadError;
use proto::etcdserverpb::RangeRequest;
use state_machine::range_query;

use super::budget::{Budget, Stop};
use crate::clock;
use crate::credentials::Credentials;
use crate::found::{Found, FoundList, FoundRange, LastHeader};
use crate::http::UnaryAnswer;
use crate::metrics::RequestKind;
use crate::response_memory::MemoryPermit;
use crate::slow_request;
use crate::this_member::Member;
use crate::trace;
use crate::views::State;

/// A valid range request.
pub(super) struct RangeRead {
    pub(super) credentials: Credentials,
    pub(super) request: RangeRequest,
    pub(super) received: Instant,
}

impl RangeRead {
    /// The response as of `state`.
    pub(super) fn respond(
        &self,
        state: &State,
        budget: &mut Budget<'_>,
        headers: &mut LastHeader,
    ) -> Result<UnaryAnswer, Stop> {
        let (member, request) = (budget.member, &self.request);
        let query = range_query(request.clone());
        budget.look_at(&query.keys)?;
        let caller = member.caller_in(state, &self.credentials)?;
        let permitted = caller.require_read(state, &request.key, &request.range_end);
        permitted.inspect_err(|_| self.failed(member))?;
        budget.read(&state.view, &query)?;
        let started = clock::monotonic();
        let header = member.header(state.view.revision());
        let (message, rest, room) = if query.is_list() {
            let found = state
                .view
                .records(&query)
                .map(|list| FoundList { list, header });
            let (found, length, room) = self.reserve(found, started, budget)?;
            let mut message = UnaryAnswer::begin(length, length);
            message.extend_from_slice(headers.encoded(header));
            found.encode_content(&mut message);
            (message, None, room)
        } else {
            let found = state
                .view
                .range(&query)
                .map(|answer| FoundRange { answer, header });
            let (found, length, room) = self.reserve(found, started, budget)?;
            let (message, rest) = found.encode(length, headers, UnaryAnswer::begin);
            (message, rest, room)
        };
        Ok(UnaryAnswer {
            message: message.into(),
            rest,
            room,
        })
    }

    /// Reserves memory for the result read since `started`. Only the last attempt is recorded in the metrics.
    fn reserve<F: Found>(
        &self,
        found: Result<F, ReadError>,
        started: Instant,
        budget: &mut Budget<'_>,
    ) -> Result<(F, usize, MemoryPermit), Stop> {
        let (member, ended) = (budget.member, clock::monotonic());
        let result = match found {
            Ok(found) => {
                let length = found.encoded_len();
                let permit = budget.reserve(length)?;
                let (_, count) = found.rest();
                trace::note(|trace| trace.brought(i64::try_from(count).unwrap_or(i64::MAX)));
                Ok((found, length, permit))
            }
            Err(error) => Err(member.cannot_read(error).into()),
        };
        member.metrics.mvcc.range.inc();
        let duration = member.metrics.server.range_duration(result.is_ok());
        duration.observe(ended - started);
        self.observe(member, ended, result.as_ref().ok().map(|(found, ..)| found));
        result
    }

    /// Counts a request that failed before anything was read.
    pub(super) fn failed(&self, member: &Member) {
        self.observe(member, clock::monotonic(), None::<&FoundRange>);
    }

    fn observe(&self, member: &Member, ended: Instant, found: Option<&impl Found>) {
        let (kind, took) = (member.metrics.requests.range(), ended - self.received);
        if observe_read(member, kind, took, found.is_some()) {
            slow_request::range(took, member.limits.slow_apply, &self.request, found);
        }
    }
}

/// Records the duration of a read; returns whether it was slow.
pub(super) fn observe_read(
    member: &Member,
    kind: RequestKind,
    took: Duration,
    success: bool,
) -> bool {
    member.metrics.requests.observe(kind, success, took);
    let is_slow = took > member.limits.slow_apply;
    if is_slow {
        member.metrics.server.slow_apply.inc();
    }
    is_slow
}
