//! Exchanges hashes with the other members. Members that run etcd lack the route, and so have no vote.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use consensus::{Index, NodeId};
use http::StatusCode;
use member::{Ballot, DataPart, Verdict};
use serde::{Deserialize, Serialize};
use state_machine::Member;

use crate::handle::local_member::LocalMember;
use crate::handle::status::run_blocking;
use crate::sys::clock;

/// The peer route. It takes a [`HashRequest`], and returns a [`Vote`] or `null`.
pub(crate) const HASH_ROUTE: &str = "/holdfast/hash";
/// A member that is further behind than this abstains.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
const PEER_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
pub(crate) struct HashRequest {
    /// The member that is meant. Another one may have taken over its URL, and must not vote twice.
    member: u64,
    /// The sender's applied index.
    applied: u64,
    part: DataPart,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Vote {
    hash: u64,
    is_copy: bool,
}

/// This member's hash for another member; `None` to abstain.
pub(crate) async fn respond(member: &LocalMember, request: HashRequest) -> Option<Vote> {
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
    // Damage is left to this member's own scrub.
    Some(Vote {
        hash: hash.ok()?.ok()??,
        is_copy: member.scrub.copy_marker.exists(),
    })
}

/// Requests the hashes of other voters, one after the other, until a majority without copies is known.
pub(super) async fn collect(member: &LocalMember, part: DataPart, own: Option<u64>) -> Ballot {
    let members = member.state().members.clone();
    let own_id = member.identity.member;
    let voters: Vec<&Member> = members.iter().filter(|it| !it.learner).collect();
    let mut ballot = Ballot {
        own,
        is_voter: voters.iter().any(|it| it.id == own_id),
        is_copy: member.scrub.copy_marker.exists(),
        others: Vec::new(),
        copies: Vec::new(),
        voters: voters.len(),
    };
    for other in voters {
        if other.id == own_id || member.transport.active_for(NodeId(other.id.0)).is_none() {
            continue;
        }
        match request_hash(member, other, part).await {
            Some(vote) if vote.is_copy => ballot.copies.push(vote.hash),
            Some(vote) => ballot.others.push(vote.hash),
            None => {}
        }
        let has_copy = ballot.is_copy || !ballot.copies.is_empty();
        if !has_copy && matches!(ballot.verdict(), Verdict::Confirmed | Verdict::Outvoted) {
            break;
        }
    }
    ballot
}

async fn request_hash(member: &LocalMember, other: &Member, part: DataPart) -> Option<Vote> {
    let request = HashRequest {
        member: other.id.0,
        applied: member.state().applied.index,
        part,
    };
    let body = Bytes::from(serde_json::to_vec(&request).expect("numbers serialize"));
    for url in &member.peer_client.ordered(&other.peer_urls) {
        let response = member
            .peer_client
            .get_from_member(url, HASH_ROUTE, member.identity.cluster, body.clone(), PEER_TIMEOUT)
            .await;
        match response {
            Ok(response) if response.status() == StatusCode::OK => return serde_json::from_slice(response.body()).ok(),
            Ok(_) => return None,
            Err(error) => tracing::debug!(member = %other.id, url, error, "cannot fetch a member's hash"),
        }
    }
    None
}
