//! The versions of keys that can still be read, with their times and authors.

use std::sync::Arc;

use moment::timeline::ClockId;
use mvcc::{KeyRange, Position, Revision, View};
use prost::Message;
use proto::holdfastpb::{PastChange, PastChangesRequest, PastChangesResponse, PastPlace};
use state_machine::{ApplyError, key_range};
use tokio::sync::Semaphore;
use tonic::{Response, Status};

use crate::chronicle::Chronicle;
use crate::status::of_lost_task;
use crate::this_member::Member;
use crate::wire;

/// Bytes of the changes in a response. One change may have more.
const PIECE_BYTES: usize = 1 << 20;
/// Maximum concurrent scans of the whole store; further callers wait.
const AT_ONCE: usize = 1;

pub(super) struct Changes {
    member: Arc<Member>,
    turns: Arc<Semaphore>,
}

impl Changes {
    pub(super) fn new(member: Arc<Member>) -> Changes {
        let turns = Arc::new(Semaphore::new(AT_ONCE));
        Changes { member, turns }
    }

    /// The next changes. The caller must have checked the permission to read the keys.
    pub(super) async fn find(
        &self,
        request: PastChangesRequest,
    ) -> Result<Response<PastChangesResponse>, Status> {
        let keys = key_range(request.key, request.range_end);
        let newest = usize::try_from(request.newest).unwrap_or(usize::MAX);
        if newest > 0 && !matches!(keys, KeyRange::Single(_)) {
            let text = "the newest changes can be selected for one key, not for a range";
            return Err(Status::invalid_argument(text));
        }
        let from = request.from.unwrap_or_default();
        let mut from = Position {
            revision: Revision(from.revision),
            sub: from.sub,
        };
        let turn = match keys {
            KeyRange::Single(_) => None,
            _ => self.turns.clone().acquire_owned().await.ok(),
        };
        let state = self.member.state();
        let mut left_out = 0;
        if let KeyRange::Single(key) = &keys
            && newest > 0
        {
            let places = state.view.places(key);
            left_out = places.len().saturating_sub(newest);
            from = places.get(left_out).copied().unwrap_or(from).max(from);
        }
        let header = self.member.header(state.view.revision());
        let chronicle = self.member.chronicle.clone();
        let found = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            let has_peers = state.members.iter().nth(1).is_some();
            find(&state.view, &keys, from, &chronicle, has_peers)
        });
        let found = found.await;
        let found = found.map_err(|lost| of_lost_task(&lost))?;
        let found = found.map_err(|fault| self.member.cannot_read(fault))?;
        Ok(Response::new(PastChangesResponse {
            header,
            left_out: left_out as u64,
            ..found
        }))
    }
}

fn find(
    view: &View,
    keys: &KeyRange,
    from: Position,
    chronicle: &Chronicle,
    has_peers: bool,
) -> Result<PastChangesResponse, ApplyError> {
    let mut response = PastChangesResponse {
        compact_revision: view.compact_revision().map_or(0, |revision| revision.0),
        ..PastChangesResponse::default()
    };
    let mut circumstances = chronicle.reader();
    let mut bytes = 0;
    for event in view.versions(keys, from)? {
        let event = event?;
        if bytes > PIECE_BYTES {
            response.next = Some(PastPlace {
                revision: event.position.revision.0,
                sub: event.position.sub,
            });
            break;
        }
        let known = circumstances.of(event.position.revision.0);
        let known = known.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the times and authors of changes");
            Default::default()
        });
        let change = PastChange {
            event: Some(wire::event(&event)),
            second: known.time.map_or(0, |time| time.second.cast_signed()),
            is_upper_bound: has_peers && known.time.is_some_and(|it| it.clock == ClockId::LOCAL),
            user: known.user.unwrap_or_default(),
        };
        bytes += change.encoded_len();
        response.changes.push(change);
    }
    Ok(response)
}
