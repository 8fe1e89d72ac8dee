//! Reads a range in chunks, so that a large range needs little memory on both the server and the client.

use std::num::NonZeroUsize;

use mvcc::{KeyRange, RangeContent, RangeQuery, RangeResult, Revision, SortBy};
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::{RangeRequest, RangeStreamResponse};
use state_machine::range_query;
use tonic::Status;

use super::KvService;
use super::budget::{Budget, BudgetError};
use crate::api::check;
use crate::handle::credentials::Credentials;
use crate::http::UnaryResponse;
use crate::rpc::wire;
use crate::sys::clock;

/// Number of keys in the first chunk, as in etcd. The size of each chunk determines the number of keys in the next
/// chunk.
const FIRST_CHUNK_KEYS: usize = 10;

/// The part of a range that has not been read yet. The cursor holds no database snapshot, so a client that stops
/// reading pins no pages.
#[derive(Clone)]
pub(super) struct RangeCursor {
    credentials: Credentials,
    request: RangeRequest,
    /// The part that is still to be read.
    query: RangeQuery,
    /// Revision of the store when the first chunk was read.
    revision: Option<Revision>,
    /// Number of keys to read for the next chunk.
    keys: usize,
}

impl RangeCursor {
    /// Validates a request, and waits until this member may serve the read.
    pub(super) async fn open(
        kv: &KvService,
        credentials: Credentials,
        request: RangeRequest,
    ) -> Result<RangeCursor, Status> {
        check::range(&request)?;
        let by_key = request.sort_order() == SortOrder::None
            || request.sort_order() == SortOrder::Ascend && request.sort_target() == SortTarget::Key;
        if !by_key {
            return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
        }
        let query = range_query(request.clone());
        if query.filters.is_set() {
            return Err(Status::unimplemented("RangeStream does not support revision filters"));
        }
        kv.await_readable(request.serializable).await?;
        kv.member.caller_in(&kv.member.state(), &credentials)?;
        Ok(RangeCursor {
            credentials: kv.member.pin_login(credentials),
            request,
            // A sort target causes sorting even without a sort order. Unless the target is the key, the pair that sorts
            // first may be the last one read, so all pairs are sent in one chunk.
            keys: if query.sort_by == SortBy::Key {
                FIRST_CHUNK_KEYS
            } else {
                usize::MAX
            },
            query,
            revision: None,
        })
    }

    /// Returns the next chunk, and a cursor for the rest of the range if any keys remain.
    pub(super) fn next(&self, budget: &mut Budget<'_>) -> Result<(UnaryResponse, Option<RangeCursor>), BudgetError> {
        budget.check_range(&self.query.keys)?;
        // Since the previous chunk, the revision may have been compacted or the client may have lost its permission, so
        // check both against the current state.
        let (member, state) = (budget.member, budget.member.views.load());
        let caller = member.caller_in(&state, &self.credentials)?;
        caller.require_read(&state, &self.request.key, &self.request.range_end)?;
        let revision = self.revision.unwrap_or(state.view.revision());
        let limit = self.query.limit.map_or(usize::MAX, NonZeroUsize::get);
        let query = RangeQuery {
            revision: self.query.revision.or(Some(revision)),
            limit: NonZeroUsize::new(self.keys.min(limit)),
            ..self.query.clone()
        };
        budget.charge_query(&state.view, &query)?;
        let started = clock::monotonic();
        let result = state.view.range_with_leases(&query, &|key| state.leases.lease_of(key));
        let took = clock::monotonic() - started;
        let result = result.map_err(|error| {
            member.metrics.record_range(false, took);
            member.handle_read_error(error)
        })?;
        let left = limit - result.pairs.len();
        let is_last = !result.more || left == 0 || query.content == RangeContent::CountOnly;
        let mut response = wire::range(&result, None);
        if is_last {
            let all = range_query(self.request.clone()).keys;
            let count = state
                .view
                .count(&all, query.revision)
                .map_err(|error| member.handle_read_error(error))?;
            response.count = i64::try_from(count).expect("fewer keys than 2^63");
            response.header = member.header(revision);
        } else {
            (response.more, response.count) = (false, 0);
        }
        let chunk = budget.encode(
            &caller,
            &RangeStreamResponse {
                range_response: Some(response),
            },
        )?;
        member.metrics.record_range(true, took);
        let rest = (!is_last).then(|| RangeCursor {
            query: RangeQuery {
                keys: keys_after(&query.keys, &result),
                limit: NonZeroUsize::new(left),
                ..query
            },
            revision: Some(revision),
            keys: self.next_keys(chunk.message.len(), member.limits.request_bytes),
            ..self.clone()
        });
        Ok((chunk, rest))
    }

    /// Returns the number of keys for the next chunk, adjusted so that the chunk size moves from `bytes` towards
    /// `target`.
    fn next_keys(&self, bytes: usize, target: usize) -> usize {
        if bytes < target / 2 {
            self.keys.saturating_mul(2)
        } else if bytes > target * 2 {
            (self.keys / 2).max(1)
        } else {
            self.keys
        }
    }
}

fn keys_after(keys: &KeyRange, result: &RangeResult) -> KeyRange {
    let last = result.pairs.last().expect("more pairs follow the last one");
    let from = [last.key(), b"\0"].concat().into();
    match keys {
        KeyRange::Range { to, .. } => KeyRange::Range { from, to: to.clone() },
        KeyRange::Single(_) => unreachable!("nothing follows a single key"),
        KeyRange::From(_) | KeyRange::All => KeyRange::From(from),
    }
}
