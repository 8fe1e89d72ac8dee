//! Compares this member with each member that runs etcd, and reports a difference. Nobody stops because of it.
//!
//! etcd can hash only its whole history, and its writes wait meanwhile. So that hash is requested when the member has
//! connected, which is also when etcd loses data, once in each interval, and on suspicion. The hash of a compaction costs
//! nothing. As in the scrub, a difference in it is only a suspicion.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use consensus::NodeId;
use http::StatusCode;
use mvcc::{KeyHash, Revision};
use state_machine::{Member, MemberId};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::votes::{PEER_TIMEOUT, can_vote};
use super::{COMPACTION_POLL, PAUSE_FACTOR, RETRY_DISPUTED, START_DELAY};
use crate::handle::local_member::{DifferingMember, LocalMember};
use crate::sys::clock;
use crate::tasks::corruption::{NoHash, fetch_peer_hash, get_from};

/// The slowest expected pace of etcd's compaction: half of what its pauses allow with records of 100 bytes.
const COMPACTED_BYTES_PER_SECOND: u64 = 5_000_000;

enum Comparison {
    Same,
    Different(String),
    Unknown(String),
}

/// What is known about another member.
struct Peer {
    /// When it last showed which product it runs. That can change only with a new connection.
    identified: Instant,
    runs_etcd: bool,
    /// When the whole history is compared next.
    due: Instant,
    /// Reconnections and suspicions start no comparison before this time.
    paused_until: Instant,
    /// Whether the last comparison with a result has found a difference.
    has_differed: bool,
    /// The difference, once two comparisons in a row have found one.
    reported: Option<DifferingMember>,
}

/// Compares until the future is dropped.
pub(super) async fn run(member: &LocalMember, interval: Duration, suspected: &Notify) {
    let mut peers = BTreeMap::<MemberId, Peer>::new();
    let mut compactions = Compactions::default();
    loop {
        let is_suspected = tokio::select! {
            () = sleep(COMPACTION_POLL.min(interval)) => false,
            () = suspected.notified() => true,
        };
        let compaction = compactions.next_settled(member);
        let members = member.state().members.clone();
        peers.retain(|id, _| members.get(*id).is_some());

        for other in members.iter().filter(|it| it.id != member.identity.member) {
            // A member that is down keeps its result, as it keeps its data.
            let connected_for = member.transport.active_for(NodeId(other.id.0));
            let Some(connected_for) = connected_for.filter(|time| *time >= START_DELAY.min(interval)) else {
                continue;
            };
            let Some(peer) = identify(member, other, connected_for, &mut peers).await else {
                continue;
            };
            if !peer.runs_etcd {
                continue;
            }

            if is_suspected || differs_in_compaction(member, other, compaction).await {
                peer.due = peer.due.min(peer.paused_until);
            }
            if peer.due <= clock::monotonic() {
                compare_and_record(member, other, peer, interval).await;
            }
        }

        let differing: Vec<_> = peers.values().filter_map(|it| it.reported.clone()).collect();
        let count = i64::try_from(differing.len()).expect("a cluster is small");
        member.metrics.scrub.differing_members.set(count);
        member.scrub.differing_members.store(Arc::new(differing));
    }
}

/// Finds out what a member runs, once for each connection. `None` if that is unknown.
async fn identify<'a>(
    member: &LocalMember,
    other: &Member,
    connected_for: Duration,
    peers: &'a mut BTreeMap<MemberId, Peer>,
) -> Option<&'a mut Peer> {
    let now = clock::monotonic();
    if peers
        .get(&other.id)
        .is_some_and(|it| now - it.identified < connected_for)
    {
        return peers.get_mut(&other.id);
    }

    let runs_etcd = !can_vote(member, other).await?;
    // If the member runs Holdfast now, its own scrub takes over.
    let earlier = peers.remove(&other.id).filter(|_| runs_etcd);
    let paused_until = earlier.as_ref().map_or(now, |it| it.paused_until);
    Some(peers.entry(other.id).or_insert(Peer {
        identified: now,
        runs_etcd,
        due: paused_until,
        paused_until,
        has_differed: earlier.as_ref().is_some_and(|it| it.has_differed),
        reported: earlier.and_then(|it| it.reported),
    }))
}

async fn compare_and_record(member: &LocalMember, other: &Member, peer: &mut Peer, interval: Duration) {
    let (comparison, took) = match wait_until_current(member, other).await {
        Ok(revision_min) => {
            let started = clock::monotonic();
            let comparison = compare_history(member, other, revision_min).await;
            (comparison, clock::monotonic() - started)
        }
        Err(why) => (Comparison::Unknown(why), Duration::ZERO),
    };

    let pause = (took * PAUSE_FACTOR).min(interval);
    let retry = pause.max(RETRY_DISPUTED).min(interval);
    let (id, name) = (other.id, &other.name);
    let delay = match comparison {
        Comparison::Same => {
            (peer.has_differed, peer.reported) = (false, None);
            tracing::info!(member = %id, name, "a member that runs etcd has the same data as this one");
            interval
        }
        // While no key exists, etcd's hash includes the records that a running compaction has not deleted yet.
        Comparison::Different(_) if !peer.has_differed => {
            peer.has_differed = true;
            if member.state().view.live_keys() == 0 {
                compaction_time(member)
            } else {
                Duration::ZERO
            }
        }
        Comparison::Different(difference) => {
            if peer.reported.is_none() {
                tracing::warn!(
                    member = %id,
                    name,
                    difference,
                    advice = "compare all members with `holdfast endpoint hashkv --cluster`, and replace the one that differs",
                    "the data of a member that runs etcd differs from this member's"
                );
            }
            let name = name.clone();
            peer.reported = Some(DifferingMember { name, difference });
            retry
        }
        Comparison::Unknown(why) => {
            tracing::info!(member = %id, name, why, "cannot compare a member that runs etcd with this one");
            retry
        }
    };
    let now = clock::monotonic();
    (peer.paused_until, peer.due) = (now + pause, now + delay);
}

/// Has the other member make a linearizable read, and returns the revision that it must have afterwards. Only that tells
/// lost revisions from a lag. etcd 3.4 has no such route.
async fn wait_until_current(member: &LocalMember, other: &Member) -> Result<Revision, String> {
    let revision = member.state().view.revision();
    let response = get_from(member, other, "/downgrade/enabled", Bytes::new(), PEER_TIMEOUT).await?;
    match response.status() {
        StatusCode::OK => Ok(revision),
        StatusCode::NOT_FOUND => Ok(Revision(0)),
        _ => Err(String::from_utf8_lossy(response.body()).trim().to_owned()),
    }
}

/// Compares the histories up to the other member's revision.
async fn compare_history(member: &LocalMember, other: &Member, revision_min: Revision) -> Comparison {
    let theirs = match fetch_peer_hash(member, other, Revision(0)).await {
        Ok(theirs) => theirs,
        Err(NoHash::Refused(why) | NoHash::Unreachable(why)) => return Comparison::Unknown(why),
    };
    let revision = Revision(theirs.revision);
    let current = match member.linearizable_state().await {
        Ok(state) => state.view.revision(),
        Err(status) => return Comparison::Unknown(status.message().to_owned()),
    };
    if !(revision_min..=current).contains(&revision) {
        return Comparison::Different(format!("it is at revision {} instead of {}", revision.0, current.0));
    }

    // For the revision of a compaction, this member would return the hash from before that compaction.
    let is_compacted = theirs.revision == theirs.compact_revision;
    match member.hash_kv(if is_compacted { Revision(0) } else { revision }).await {
        Ok(own) if own.revision != revision => {
            Comparison::Unknown("it has no revision after its compaction".to_owned())
        }
        Err(status) => Comparison::Unknown(status.message().to_owned()),
        Ok(own) if own.compact_revision.max(0) != theirs.compact_revision.max(0) => Comparison::Unknown(format!(
            "it has compacted at revision {}, and this member at {}",
            theirs.compact_revision, own.compact_revision
        )),
        Ok(own) if Some(own.hash) == theirs.vote.hash => Comparison::Same,
        Ok(_) => Comparison::Different(format!("its history up to revision {} has another hash", revision.0)),
    }
}

async fn differs_in_compaction(member: &LocalMember, other: &Member, own: Option<KeyHash>) -> bool {
    let Some(own) = own else { return false };
    // etcd keeps no such hashes before 3.5.5, and forgets them at a restart.
    let Ok(theirs) = fetch_peer_hash(member, other, own.revision).await else {
        return false;
    };
    let previous = own.compact_revision.map_or(0, |revision| revision.0);
    theirs.compact_revision.max(0) == previous && theirs.vote.hash != Some(own.hash)
}

/// Chooses the compactions to compare. If etcd has not finished one yet, a request makes it hash its whole history.
#[derive(Default)]
struct Compactions {
    /// The last one that was chosen, and when etcd should have finished it, unless it has been compared.
    last: Option<(KeyHash, Option<Instant>)>,
}

impl Compactions {
    fn next_settled(&mut self, member: &LocalMember) -> Option<KeyHash> {
        let now = clock::monotonic();
        if let Some((hash, due @ Some(_))) = &mut self.last {
            return due.take_if(|due| *due <= now).map(|_| *hash);
        }
        let newest = member.state().view.compaction_hashes().last().copied()?;
        if self.last.is_none_or(|(compared, _)| compared != newest) {
            self.last = Some((newest, Some(now + compaction_time(member))));
        }
        None
    }
}

fn compaction_time(member: &LocalMember) -> Duration {
    COMPACTION_POLL + Duration::from_secs(member.state().size_in_use / COMPACTED_BYTES_PER_SECOND)
}
