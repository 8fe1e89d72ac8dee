//! etcd's optional corruption checks. Unlike the scrub, they include members that run etcd.
//!
//! All members apply the same entries, so their histories have the same hashes; a difference means that a member is
//! corrupted. As in etcd, a member may compare hashes before it serves clients, and the leader may compare them
//! periodically. The periodic check either hashes the whole history, which requires reading all of it, or uses the
//! hashes that every member computes during compactions anyway. A difference raises the alarm CORRUPT.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use mvcc::Revision;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{AlarmRequest, InternalRaftRequest};
use serde::Deserialize;
use state_machine::{Alarm, AlarmKind, MemberId};

use crate::config::CorruptionChecks;
use crate::handle::caller::Caller;
use crate::handle::local_member::{HashKv, LocalMember};

/// Timeout for a hash request. It is long because a member may have to read its whole history before responding.
const HASH_TIMEOUT: Duration = Duration::from_secs(60);

/// Another member's response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
struct PeerHash {
    header: PeerHashHeader,
    #[serde(default)]
    hash: u32,
    #[serde(default)]
    compact_revision: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
struct PeerHashHeader {
    #[serde(default)]
    revision: i64,
}

/// Compares this member's hash with its peers' hashes once, before it serves clients.
///
/// # Errors
/// If the hashes differ. The error names the member whose hash differs.
pub(crate) async fn check_at_start(member: &LocalMember) -> Result<(), String> {
    let own = member
        .hash_kv(Revision(0))
        .await
        .map_err(|status| status.message().to_owned())?;
    for (id, response) in fetch_peer_hashes(member, own.current).await {
        let is_comparable = response.compact_revision == own.compact_revision;
        if is_comparable && response.hash != own.hash {
            return Err(format!(
                "{} found data inconsistency with peers: its history up to revision {} has hash {}, that of member \
                 {id} has {}: one of the two is corrupted; compare with the other members \
                 (etcdctl endpoint hashkv --cluster), and replace the corrupted one",
                member.identity().member,
                own.current.0,
                own.hash,
                response.hash
            ));
        }
    }
    Ok(())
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
    let newest = LatestPosition {
        revision: view.revision().0,
        compacted: view.compact_revision().map_or(-1, |revision| revision.0),
    };
    let own = member.identity().member;
    let members = member.state().members.iter().count();
    for suspect in suspects(own, (before, after), newest, &responses, members) {
        raise_alarm(member, suspect).await;
    }
}

/// This member's position after all peers have responded.
#[derive(Debug, Clone, Copy)]
struct LatestPosition {
    revision: i64,
    compacted: i64,
}

/// The members that are corrupted: their hash of a past revision has changed, or they are outvoted. A peer differs from
/// the leader if its hash does at the same compact revision, or if it is ahead. `hashes` holds this member's own
/// hashes, computed before and after it queried the peers.
fn suspects(
    own: MemberId,
    hashes: (HashKv, HashKv),
    newest: LatestPosition,
    responses: &[(MemberId, PeerHash)],
    members: usize,
) -> Vec<MemberId> {
    let (before, after) = hashes;
    if before.compact_revision == after.compact_revision && before.hash != after.hash {
        return vec![own];
    }
    let mut votes = vec![(own, Some(before.hash))];
    for (id, response) in responses {
        if response.header.revision > newest.revision || response.compact_revision > newest.compacted {
            votes.push((*id, None));
        } else if response.compact_revision == before.compact_revision {
            votes.push((*id, Some(response.hash)));
        }
    }
    minority(&votes, members)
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
        let comparable: Vec<(MemberId, u32)> = responses
            .iter()
            .filter(|(_, response)| response.compact_revision.max(0) == before.max(0))
            .map(|(id, response)| (*id, response.hash))
            .chain([(member.identity().member, own.hash)])
            .collect();
        let members = member.state().members.iter().count();
        let suspects = minority(&comparable, members);
        if !suspects.is_empty() {
            // Differing hashes are compared again in every check: raising the alarm may have failed, or the alarm may
            // be disarmed too early.
            for suspect in suspects {
                raise_alarm(member, suspect).await;
            }
            break;
        }
        if comparable.len() == members {
            *compared = own.revision;
            break;
        }
    }
    tracing::info!("number-of-hashes-checked" = checked, "finished compaction hash check");
}

/// The members whose hash differs from the hash of a majority of the cluster. If no hash has a majority, returns id 0,
/// which stands for all members: among the members that responded, identically corrupted ones may outnumber the healthy
/// ones.
fn minority<H: Ord + Copy>(hashes: &[(MemberId, H)], members: usize) -> Vec<MemberId> {
    let mut groups: BTreeMap<H, usize> = BTreeMap::new();
    for (_, hash) in hashes {
        *groups.entry(*hash).or_default() += 1;
    }
    if groups.len() < 2 {
        return Vec::new();
    }
    let Some((majority, _)) = groups.iter().find(|(_, count)| **count > members / 2) else {
        return vec![MemberId(0)];
    };
    hashes
        .iter()
        .filter(|(_, hash)| hash != majority)
        .map(|(id, _)| *id)
        .collect()
}

/// The hashes of all other members that respond, at `revision`.
async fn fetch_peer_hashes(member: &LocalMember, revision: Revision) -> Vec<(MemberId, PeerHash)> {
    let state = member.state();
    let own = member.identity();
    let request = Bytes::from(format!("{{\"revision\":{}}}", revision.0));
    let mut responses = Vec::new();
    for other in state.members.iter().filter(|other| other.id != own.member) {
        for url in &member.peer_client().ordered(&other.peer_urls) {
            let request = request.clone();
            let result = member
                .peer_client()
                .get_from_member(url, "/members/hashkv", own.cluster, request, HASH_TIMEOUT)
                .await;
            match result {
                Ok(response) if response.status() == StatusCode::OK => {
                    if let Ok(answer) = serde_json::from_slice(response.body()) {
                        responses.push((other.id, answer));
                    }
                    break;
                }
                // The peer has compacted this revision, or has not applied it yet.
                Ok(response) => {
                    let text = String::from_utf8_lossy(response.body()).trim().to_owned();
                    tracing::debug!(member = %other.id, text, "the member has no hash at this revision");
                    break;
                }
                Err(error) => {
                    tracing::warn!(member = %other.id, url, error, "cannot fetch a member's hash for the corruption check");
                }
            }
        }
    }
    responses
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
    fn members_ahead_in_revision_or_with_a_different_hash_are_suspected_of_corruption() {
        let hash = |hash, compact_revision| HashKv {
            current: Revision(100),
            revision: Revision(100),
            hash,
            compact_revision,
        };
        let response = |revision, hash, compact_revision| PeerHash {
            header: PeerHashHeader { revision },
            hash,
            compact_revision,
        };
        let newest = LatestPosition {
            revision: 110,
            compacted: 50,
        };
        let check = |after, second, expected: &[u64]| {
            let responses = [(MemberId(2), second), (MemberId(3), response(105, 7, 50))];
            let found: Vec<u64> = suspects(MemberId(1), (hash(7, 50), after), newest, &responses, 3)
                .into_iter()
                .map(|id| id.0)
                .collect();
            assert_eq!(found, expected);
        };
        check(hash(7, 50), response(105, 7, 50), &[]);
        check(hash(8, 50), response(105, 7, 50), &[1]);
        check(hash(7, 50), response(105, 8, 50), &[2]);
        check(hash(7, 50), response(111, 7, 50), &[2]);
        check(hash(7, 50), response(105, 7, 51), &[2]);
        // The peer has not compacted yet.
        check(hash(7, 50), response(105, 8, 40), &[]);

        let followers = [2, 3].map(|id| (MemberId(id), response(105, 8, 50)));
        let of_damaged_leader = |responses| suspects(MemberId(1), (hash(7, 50), hash(7, 50)), newest, responses, 3);
        assert_eq!(of_damaged_leader(&followers[..]), [MemberId(1)]);
        assert_eq!(of_damaged_leader(&followers[..1]), [MemberId(0)]);
    }

    #[test]
    fn members_differing_from_majority_are_suspects() {
        fn of_members(hashes: &[u32], members: usize) -> Vec<u64> {
            let hashes: Vec<_> = hashes.iter().zip(1..).map(|(hash, id)| (MemberId(id), *hash)).collect();
            let found = minority(&hashes, members);
            found.into_iter().map(|id| id.0).collect::<Vec<_>>()
        }
        let of = |hashes: &[u32]| of_members(hashes, hashes.len());
        assert_eq!(of(&[7, 7, 7]), [0_u64; 0]);
        assert_eq!(of(&[7, 8, 7]), [2]);
        assert_eq!(of(&[7, 8, 7, 9, 7]), [2, 4]);
        assert_eq!(of(&[7, 8]), [0]);
        assert_eq!(of(&[7, 8, 9]), [0]);
        assert_eq!(of(&[7]), [0_u64; 0]);
        // Two of five did not respond.
        assert_eq!(of_members(&[7, 8, 8], 5), [0]);
        assert_eq!(of_members(&[7, 8, 8, 8], 5), [1]);
    }
}
