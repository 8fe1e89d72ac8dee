//! etcd's optional corruption checks. Unlike in the scrub, members that run etcd have a vote.
//!
//! All members apply the same entries, so their histories have the same hashes; a difference means that a member is
//! corrupted. As in etcd, a member may compare hashes before it serves clients, and the leader may compare them
//! periodically. The periodic check either hashes the whole history, which requires reading all of it, or uses the
//! hashes that every member computes during compactions anyway. A difference raises the alarm CORRUPT.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use majority::{Verdict, Vote};
use mvcc::Revision;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{AlarmRequest, InternalRaftRequest};
use serde::Deserialize;
use state_machine::{Alarm, AlarmKind, Member, MemberId};
use storage::DAMAGE_ADVICE;

use crate::config::CorruptionChecks;
use crate::handle::caller::Caller;
use crate::handle::local_member::LocalMember;
use crate::sys::clock;
use crate::threads::failure::RESTORE_ADVICE;

/// Timeout for a hash request. It is long because a member may have to read its whole history before responding.
const HASH_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a starting member waits for more votes if a hash differs, and how often it requests them.
const START_TIMEOUT: Duration = Duration::from_secs(20);
const START_RETRY: Duration = Duration::from_secs(1);

/// Another member's hash, and its revisions when it responded.
pub(super) struct PeerHash {
    pub(super) vote: Vote<u32>,
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
}

#[derive(Deserialize)]
struct HashResponse {
    header: PeerHashHeader,
    #[serde(default)]
    hash: u32,
    #[serde(default)]
    compact_revision: i64,
    copy_of: Option<u64>,
    origin: Option<String>,
}

#[derive(Deserialize)]
struct PeerHashHeader {
    #[serde(default)]
    revision: i64,
}

/// Compares this member's hash with those of its peers, before it serves clients.
///
/// # Errors
/// If a hash differs, and no majority has this member's. The error names a member whose hash differs.
pub(crate) async fn check_at_start(member: &LocalMember) -> Result<(), String> {
    let deadline = clock::monotonic() + START_TIMEOUT;
    loop {
        let hashed = member.hash_kv(Revision(0)).await;
        let hashed = hashed.map_err(|status| status.message().to_owned())?;
        let mut responses = fetch_peer_hashes(member, hashed.current).await;
        responses.retain(|it| it.compact_revision == hashed.compact_revision);
        let others: Vec<_> = responses.iter().map(|it| it.vote).collect();
        let (own, voters) = own_vote(member, Some(hashed.hash));
        let advice = match majority::judge(&own, &others, voters) {
            Verdict::Confirmed | Verdict::Unconfirmed | Verdict::Contested => return Ok(()),
            // Meanwhile this member gives the cluster its quorum, and its hash to the voter that starts next.
            Verdict::Disputed if others.len() + 1 < voters && clock::monotonic() < deadline => {
                tokio::time::sleep(START_RETRY).await;
                continue;
            }
            Verdict::Disputed | Verdict::Outvoted if member.scrub.origin.is_unconfirmed_restore() => {
                let id = member.identity().member;
                return Err(format!("{id} found data inconsistency with peers; {RESTORE_ADVICE}"));
            }
            Verdict::Disputed => "start all members, so that a majority decides, or compare their values",
            Verdict::Outvoted => {
                &format!("it is this member, because a majority agrees with the other; {DAMAGE_ADVICE}")
            }
        };
        let other = others.iter().find(|it| it.hash != own.hash).expect("a hash differs");
        return Err(format!(
            "{} found data inconsistency with peers: its history up to revision {} has hash {}, that of member {} has \
             {}: one of the two is corrupted; {advice}",
            member.identity().member,
            hashed.current.0,
            hashed.hash,
            MemberId(other.member),
            other.hash.unwrap_or_default()
        ));
    }
}

/// Runs the periodic corruption checks at their configured intervals, until the future is dropped.
pub(crate) async fn run(checks: CorruptionChecks, member: Arc<LocalMember>) {
    let whole = async {
        let Some(interval) = checks.interval else {
            return std::future::pending().await;
        };
        loop {
            tokio::time::sleep(interval).await;
            if member.is_leader() {
                compare_full_history(&member).await;
            }
        }
    };
    let compactions = async {
        let Some(interval) = checks.compactions else {
            return std::future::pending().await;
        };
        let mut compared = Revision(0);
        loop {
            tokio::time::sleep(interval).await;
            if member.is_leader() {
                compare_compactions(&member, &mut compared).await;
            }
        }
    };
    tokio::join!(whole, compactions);
}

/// Compares the hash of this member's whole history with the hashes of the other members.
async fn compare_full_history(member: &LocalMember) {
    let Ok(before) = member.hash_kv(Revision(0)).await else {
        return;
    };
    let responses = fetch_peer_hashes(member, before.current).await;
    // A linearizable read brings this member up to date. Afterwards, a peer that reported a later revision must be
    // corrupted.
    if member.linearizable_state().await.is_err() {
        return;
    }
    let Ok(after) = member.hash_kv(before.current).await else {
        // The revision was compacted in the meantime, so the comparison is left to the next check.
        return;
    };
    let view = member.state().view.clone();
    let compacted = view.compact_revision().map_or(-1, |revision| revision.0);
    if before.compact_revision == after.compact_revision && before.hash != after.hash {
        return raise_alarm(member, member.identity().member).await;
    }
    let vote = |it: &PeerHash| {
        if it.revision > view.revision().0 || it.compact_revision > compacted {
            Some(Vote { hash: None, ..it.vote })
        } else {
            (it.compact_revision == before.compact_revision).then_some(it.vote)
        }
    };
    let (own, voters) = own_vote(member, Some(before.hash));
    let votes: Vec<_> = responses.iter().filter_map(vote).chain([own]).collect();
    for suspect in suspects(&votes, voters) {
        raise_alarm(member, suspect).await;
    }
}

/// Compares the hashes computed during compactions, from the newest compaction back to the last one already compared.
async fn compare_compactions(member: &LocalMember, compared: &mut Revision) {
    let view = member.state().view.clone();
    let hashes = view.compaction_hashes();
    let unchecked = hashes.iter().rev().take_while(|own| own.revision > *compared);
    let mut checked = 0;
    for own in unchecked.collect::<Vec<_>>() {
        checked += 1;
        let responses = fetch_peer_hashes(member, own.revision).await;
        let before = own.compact_revision.map_or(-1, |revision| revision.0);
        let comparable = responses
            .iter()
            .filter(|it| it.compact_revision.max(0) == before.max(0));
        let (own_vote, voters) = own_vote(member, Some(own.hash));
        let votes: Vec<_> = comparable.map(|it| it.vote).chain([own_vote]).collect();
        let suspects = suspects(&votes, voters);
        if !suspects.is_empty() {
            // Differing hashes are compared again in every check: raising the alarm may have failed, or the alarm may
            // be disarmed too early.
            for suspect in suspects {
                raise_alarm(member, suspect).await;
            }
            break;
        }
        if votes.len() == member.state().members.iter().count() {
            *compared = own.revision;
            break;
        }
    }
    tracing::info!("number-of-hashes-checked" = checked, "finished compaction hash check");
}

/// This member's vote with the given hash, and the number of voters.
pub(super) fn own_vote<H>(member: &LocalMember, hash: Option<H>) -> (Vote<H>, usize) {
    let members = member.state().members.clone();
    let vote = Vote {
        member: member.identity.member.0,
        is_voter: members.get(member.identity.member).is_some_and(|it| !it.learner),
        hash,
        copy_of: member.scrub.copy_marker.sender(),
    };
    (vote, members.iter().filter(|it| !it.learner).count())
}

/// The members that are outvoted. If there is a difference that no majority decides, returns id 0, which stands for all
/// members.
fn suspects(votes: &[Vote<u32>], voters: usize) -> Vec<MemberId> {
    let suspect = |vote: &Vote<u32>| match majority::judge(vote, votes, voters) {
        Verdict::Outvoted => Some(MemberId(vote.member)),
        Verdict::Disputed => Some(MemberId(0)),
        Verdict::Confirmed | Verdict::Unconfirmed | Verdict::Contested => None,
    };
    let mut suspects: Vec<_> = votes.iter().filter_map(suspect).collect();
    suspects.dedup();
    suspects
}

/// The hashes of all other members that respond, at `revision`. Members that began from other data are left out.
async fn fetch_peer_hashes(member: &LocalMember, revision: Revision) -> Vec<PeerHash> {
    let members = member.state().members.clone();
    let mut responses = Vec::new();
    for other in members.iter().filter(|other| other.id != member.identity.member) {
        match fetch_peer_hash(member, other, revision).await {
            Ok(response) => responses.push(response),
            Err(NoHash::Refused(text)) => {
                tracing::debug!(member = %other.id, text, "the member has no hash at this revision");
            }
            Err(NoHash::Unreachable(error)) => {
                tracing::warn!(member = %other.id, error, "cannot fetch a member's hash for the corruption check");
            }
        }
    }
    responses
}

/// Why a member has provided no hash.
pub(super) enum NoHash {
    Unreachable(String),
    /// For example, it has compacted the revision, or has not applied it yet.
    Refused(String),
}

/// Another member's hash at `revision`; 0 stands for its newest. The route needs no user.
pub(super) async fn fetch_peer_hash(
    member: &LocalMember,
    other: &Member,
    revision: Revision,
) -> Result<PeerHash, NoHash> {
    let request = Bytes::from(format!("{{\"revision\":{}}}", revision.0));
    let response = get_from(member, other, "/members/hashkv", request, HASH_TIMEOUT).await;
    let response = response.map_err(NoHash::Unreachable)?;
    if response.status() != StatusCode::OK {
        return Err(NoHash::Refused(
            String::from_utf8_lossy(response.body()).trim().to_owned(),
        ));
    }

    let response: HashResponse =
        serde_json::from_slice(response.body()).map_err(|error| NoHash::Refused(error.to_string()))?;
    let origin = response.origin.as_deref();
    member.transport.check_origin(origin).map_err(NoHash::Refused)?;
    Ok(PeerHash {
        vote: Vote {
            member: other.id.0,
            is_voter: !other.learner,
            hash: Some(response.hash),
            copy_of: response.copy_of,
        },
        revision: response.header.revision,
        compact_revision: response.compact_revision,
    })
}

/// The response of the first of another member's peer URLs that gives one.
pub(super) async fn get_from(
    member: &LocalMember,
    other: &Member,
    route: &str,
    body: Bytes,
    timeout: Duration,
) -> Result<Response<Bytes>, String> {
    let (client, mut errors) = (member.peer_client(), Vec::new());
    for url in &client.ordered(&other.peer_urls) {
        let request = client.get_from_member(url, route, member.identity.cluster, body.clone(), timeout);
        match request.await {
            Ok(response) => return Ok(response),
            Err(error) => errors.push(format!("{url}: {error}")),
        }
    }
    Err(errors.join("; "))
}

pub(super) async fn raise_alarm(member: &LocalMember, suspect: MemberId) {
    let alarm = Alarm {
        member: suspect,
        kind: AlarmKind::Corrupt,
    };
    if member.state().alarms.iter().any(|active| active == alarm) {
        return;
    }
    tracing::error!(
        member = %suspect,
        "a member's data differs from the others: raising the alarm CORRUPT; replace the member"
    );
    let request = InternalRaftRequest {
        alarm: Some(AlarmRequest {
            action: AlarmAction::Activate.into(),
            member_id: suspect.0,
            alarm: AlarmKind::Corrupt.to_wire(),
        }),
        ..Default::default()
    };
    if let Err(status) = member.submit(&Caller::member(), request).await {
        tracing::error!(error = status.message(), "cannot raise the alarm CORRUPT");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_names_the_outvoted_members_or_all() {
        let check = |hashes: &[Option<u32>], voters, expected: &[u64]| {
            let vote = |(hash, member): (&Option<u32>, u64)| Vote {
                member,
                is_voter: true,
                hash: *hash,
                copy_of: None,
            };
            let votes: Vec<_> = hashes.iter().zip(1..).map(vote).collect();
            let found: Vec<u64> = suspects(&votes, voters).into_iter().map(|id| id.0).collect();
            assert_eq!(found, expected, "{hashes:?}");
        };
        let [a, b, c] = [7, 8, 9].map(Some);
        check(&[a], 1, &[]);
        check(&[a, a, a], 3, &[]);
        check(&[a, b, a], 3, &[2]);
        check(&[a, None, a], 3, &[2]);
        check(&[a, b, a, c, a], 5, &[2, 4]);
        check(&[a, b], 3, &[0]);
        check(&[a, b, c], 3, &[0]);
        check(&[a, b, b], 5, &[0]);
        check(&[a, b, b, b], 5, &[1]);
    }
}
