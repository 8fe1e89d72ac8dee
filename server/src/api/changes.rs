//! The versions of keys that can still be read, with their times and authors.

use std::sync::Arc;

use mvcc::{ChangePosition, KeyRange, Revision, View};
use prost::Message;
use proto::holdfastpb::{PastChange, PastChangesRequest, PastChangesResponse, PastPlace};
use state_machine::{ApplyError, key_range};
use timespec::timeline::ClockId;
use tokio::sync::Semaphore;
use tonic::{Response, Status};

use crate::handle::credentials::Credentials;
use crate::handle::local_member::LocalMember;
use crate::handle::status::run_blocking;
use crate::revision_log::RevisionLog;
use crate::rpc::wire;
use crate::threads::views::AppliedState;

/// Maximum bytes of changes in one response. A single change may exceed it.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Maximum concurrent scans of the whole store; further callers wait.
const CONCURRENT_SCANS_MAX: usize = 1;

pub(super) struct ChangeFinder {
    member: Arc<LocalMember>,
    scan_permits: Arc<Semaphore>,
}

impl ChangeFinder {
    pub(super) fn new(member: Arc<LocalMember>) -> ChangeFinder {
        let scan_permits = Arc::new(Semaphore::new(CONCURRENT_SCANS_MAX));
        ChangeFinder { member, scan_permits }
    }

    /// Returns the next page of changes, if the client may read the keys.
    pub(super) async fn find(
        &self,
        credentials: &Credentials,
        request: PastChangesRequest,
    ) -> Result<Response<PastChangesResponse>, Status> {
        let keys = key_range(request.key, request.range_end);
        let require_read = |state: &AppliedState| {
            self.member
                .caller_in(state, credentials)?
                .require_read_range(state, &keys)
        };
        require_read(&self.member.state())?;

        let newest = usize::try_from(request.newest).unwrap_or(usize::MAX);
        if newest > 0 && !matches!(keys, KeyRange::Single(_)) {
            let text = "the newest changes can be selected for one key, not for a range";
            return Err(Status::invalid_argument(text));
        }
        let from = request.from.unwrap_or_default();
        let mut from = ChangePosition {
            revision: Revision(from.revision),
            sub: from.sub,
        };
        let permit = match keys {
            KeyRange::Single(_) => None,
            _ => self.scan_permits.clone().acquire_owned().await.ok(),
        };
        // The client may have lost its permission while it waited for another scan.
        let state = self.member.state();
        require_read(&state)?;
        let mut left_out = 0;
        if let KeyRange::Single(key) = &keys
            && newest > 0
        {
            let positions = state.view.version_positions(key);
            left_out = positions.len().saturating_sub(newest);
            from = positions.get(left_out).copied().unwrap_or(from).max(from);
        }
        let header = self.member.header_of(&state);
        let revision_log = self.member.revision_log.clone();
        let found = run_blocking(move || {
            let _permit = permit;
            let has_peers = state.members.iter().nth(1).is_some();
            find(&state.view, &keys, from, &revision_log, has_peers)
        });
        let found = found.await?.map_err(|error| self.member.handle_read_error(error))?;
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
    from: ChangePosition,
    revision_log: &RevisionLog,
    has_peers: bool,
) -> Result<PastChangesResponse, ApplyError> {
    let mut response = PastChangesResponse {
        compact_revision: view.compact_revision().map_or(0, |revision| revision.0),
        ..PastChangesResponse::default()
    };
    let mut metadata_reader = revision_log.reader();
    let mut bytes = 0;
    for event in view.versions(keys, from)? {
        let event = event?;
        if bytes > RESPONSE_BYTES_MAX {
            response.next = Some(PastPlace {
                revision: event.position.revision.0,
                sub: event.position.sub,
            });
            break;
        }
        let metadata = metadata_reader.get(event.position.revision.0).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the times and authors of changes");
            Default::default()
        });
        let change = PastChange {
            event: Some(wire::event(&event)),
            second: metadata.time.map_or(0, |time| time.second.cast_signed()),
            is_upper_bound: has_peers && metadata.time.is_some_and(|it| it.clock == ClockId::LOCAL),
            user: metadata.user.unwrap_or_default(),
        };
        bytes += change.encoded_len();
        response.changes.push(change);
    }
    Ok(response)
}
