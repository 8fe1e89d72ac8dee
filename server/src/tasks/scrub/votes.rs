//! Exchanges hashes with the other members. Members that run etcd lack the route, and so have no vote; see `etcd_members.rs`.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use consensus::{Index, NodeId};
use http::{Response, StatusCode};
use majority::{Verdict, Vote};
use member::DataPart;
use serde::{Deserialize, Serialize};
use state_machine::Member;

use super::steps;
use crate::handle::local_member::LocalMember;
use crate::handle::status::run_blocking;
use crate::sys::clock;
use crate::tasks::corruption::{get_from, own_vote};

/// The peer route. It takes a [`HashRequest`], and returns a [`HashResponse`] or `null`.
pub(crate) const HASH_ROUTE: &str = "/holdfast/hash";
/// A member that is further behind than this abstains.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const PEER_TIMEOUT: Duration = Duration::from_secs(10);
const RETURN_POLL: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
pub(crate) struct HashRequest {
    /// The member that is meant. Another one may have taken over its URL, and must not vote twice.
    member: u64,
    /// The sender's applied index.
    applied: u64,
    part: DataPart,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct HashResponse {
    hash: u64,
    is_copy: bool,
    /// The member of which it is a copy; 0 if unknown.
    #[serde(default)]
    sender: u64,
}

/// This member's hash for another member; `None` to abstain.
pub(crate) async fn respond(member: &LocalMember, request: HashRequest) -> Option<HashResponse> {
    if request.member != member.identity.member.0 {
        return None;
    }
    let caught_up = member.views.wait_applied(Index(request.applied));
    let state = tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await.ok()?.ok()?;
    let started = clock::monotonic();
    let hash = run_blocking(move || request.part.hash(&state.view, state.applied.index)).await;
    member
        .metrics
        .scrub
        .seconds
        .inc_by((clock::monotonic() - started).as_secs_f64());
    if member.scrub.is_abstaining.load(Ordering::SeqCst) || member.is_stopping() {
        return None;
    }
    let sender = member.scrub.copy_marker.sender();
    // Damage is left to this member's own scrub.
    Some(HashResponse {
        hash: hash.ok()?.ok()??,
        is_copy: sender.is_some(),
        sender: sender.unwrap_or(0),
    })
}

/// Requests the hashes of other voters, one after the other, until the verdict on this member is certain.
pub(super) async fn collect(member: &LocalMember, part: DataPart, hash: Option<u64>) -> Verdict {
    let (own, voters) = own_vote(member, hash);
    let mut others = Vec::new();
    for (other, _) in connected_voters(member) {
        others.extend(request_hash(member, &other, part).await.map(|response| Vote {
            member: other.id.0,
            is_voter: true,
            hash: Some(response.hash),
            copy_of: response.is_copy.then_some(response.sender),
        }));
        if matches!(
            majority::judge(&own, &others, voters),
            Verdict::Confirmed | Verdict::Outvoted
        ) {
            break;
        }
    }
    majority::judge(&own, &others, voters)
}

/// Waits until a voter has connected after `since`, and has caught up far enough to vote.
pub(super) async fn wait_for_returning_voter(member: &LocalMember, since: Instant) {
    loop {
        tokio::time::sleep(RETURN_POLL).await;
        for (other, connected_for) in connected_voters(member) {
            let part = steps::newest_records(&member.state().view);
            if connected_for < clock::monotonic() - since && request_hash(member, &other, part).await.is_some() {
                return;
            }
        }
    }
}

/// The other voters that are connected, and for how long.
fn connected_voters(member: &LocalMember) -> Vec<(Member, Duration)> {
    let members = member.state().members.clone();
    let others = members
        .iter()
        .filter(|it| !it.learner && it.id != member.identity.member);
    others
        .filter_map(|it| Some((it.clone(), member.transport.active_for(NodeId(it.id.0))?)))
        .collect()
}

/// Whether another member has the route for votes; `None` if it does not say.
pub(super) async fn can_vote(member: &LocalMember, other: &Member) -> Option<bool> {
    let part = steps::newest_records(&member.state().view);
    match send_request(member, other, part).await?.status() {
        StatusCode::OK => Some(true),
        StatusCode::NOT_FOUND => Some(false),
        _ => None,
    }
}

async fn request_hash(member: &LocalMember, other: &Member, part: DataPart) -> Option<HashResponse> {
    let response = send_request(member, other, part).await?;
    if response.status() != StatusCode::OK {
        return None;
    }
    serde_json::from_slice(response.body()).ok()
}

async fn send_request(member: &LocalMember, other: &Member, part: DataPart) -> Option<Response<Bytes>> {
    let request = HashRequest {
        member: other.id.0,
        applied: member.state().applied.index,
        part,
    };
    let body = Bytes::from(serde_json::to_vec(&request).expect("numbers serialize"));
    get_from(member, other, HASH_ROUTE, body, PEER_TIMEOUT)
        .await
        .inspect_err(|error| tracing::debug!(member = %other.id, error, "cannot fetch a member's hash"))
        .ok()
}
