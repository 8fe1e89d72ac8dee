//! Observes this host, and asks the other members for their state. It needs no quorum, and never fails.

use std::path::Path;
use std::time::Duration;

use super::{BackupAge, Condition, MemberState, Observation, Peer};
use crate::backup::{self, MemberDirs};
use crate::checks::{DataState, data_state};
use crate::client::contact::{other_peer_urls, own_peer};
use crate::client::{
    MemberAddress, MemberClient, MemberError, MemberStatus, PeerMember, ProbeResult, parallel_map, peer_address,
    probe_peer, reach_member, write_refusals,
};
use crate::clock;
use crate::config::{ClusterRecord, MemberId, Spec, Stage};
use crate::host::facts::recorded_state;
use crate::host::{RealHost, is_data_disk_unmounted, main_pid, server_damage, unit_failure};
use crate::paths::SERVER_UNIT;

/// The timeout of each request. A login waits for the greeting, so it is short.
const TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) fn observe(spec: &Spec) -> Observation {
    let wal = spec.wal_dir.as_ref().map(|dir| dir.as_path());
    observe_in(
        spec,
        MemberDirs {
            data: spec.data_dir.as_path(),
            wal,
        },
    )
}

/// Like [`observe`], for a member with its data in `dirs`.
pub(crate) fn observe_in(spec: &Spec, dirs: MemberDirs<'_>) -> Observation {
    let host = RealHost::open(Some(Path::new("/"))).ok();
    let state = host.and_then(|host| recorded_state(&host).ok()).unwrap_or_default();
    let record = state.cluster.as_ref();
    let mut observation = Observation {
        has_served: record.map_or(state.has_had_store == Some(true), |record| {
            record.stage == Stage::Member
        }),
        cluster: record.and_then(|record| record.cluster_id),
        backup: backup_age(spec),
        divergence: crate::checks::divergence(dirs.data),
        ..Observation::default()
    };

    let own = query_member(spec, &mut observation).unwrap_or_else(|error| {
        observation.condition = condition_without_response(spec, dirs, &error);
        if observation.condition == Condition::NoLeader {
            observation.problem = Some(error.to_string());
        }
        OwnView::default()
    });
    query_peers(spec, record, own, &mut observation);
    observation
}

/// The ID of this host's member, and the members that it lists.
#[derive(Default)]
struct OwnView {
    id: Option<MemberId>,
    members: Vec<PeerMember>,
}

fn query_member(spec: &Spec, observation: &mut Observation) -> Result<OwnView, MemberError> {
    let mut client = MemberClient::connect_for_probe(&MemberAddress::local(spec), TIMEOUT)?;
    let status = client.status()?;
    observation.condition = condition_of(&status);
    observation.cluster = Some(status.cluster_id);
    observation.member = status.leader_id.map(|leader| MemberState {
        id: status.member_id,
        cluster_id: status.cluster_id,
        is_leader: leader == status.member_id,
        database_bytes: status.size.bytes(),
        revision: Some(status.revision.cast_unsigned()),
    });

    if observation.member.is_some() {
        observation.ahead = client
            .position()
            .ok()
            .and_then(|position| crate::backup::ahead::undecided(spec, &position));
        // etcd reports no conditions.
        let conditions = client.conditions().unwrap_or_default();
        observation.refusals = write_refusals(&status, &conditions);
        let mut problems = status.errors.into_iter().chain([conditions.damage]);
        observation.problem = problems.find(|text| !text.is_empty() && !text.contains("NOSPACE"));
    }
    Ok(OwnView {
        id: Some(status.member_id),
        members: client.members().unwrap_or_default(),
    })
}

fn condition_of(status: &MemberStatus) -> Condition {
    if status.leader_id.is_some() {
        Condition::Serving
    } else {
        Condition::NoLeader
    }
}

fn condition_without_response(spec: &Spec, dirs: MemberDirs<'_>, error: &MemberError) -> Condition {
    use tonic::Code::{InvalidArgument, PermissionDenied, Unauthenticated};

    // If this process is the one that lacks access, the member may be healthy.
    let is_running = main_pid(SERVER_UNIT).is_ok_and(|process| process.is_some());
    match error {
        MemberError::Refused {
            code: Unauthenticated | PermissionDenied | InvalidArgument,
            ..
        } => return Condition::Unknown(error.to_string()),
        MemberError::Tls(_) if is_running => return Condition::Unknown(error.to_string()),
        _ if is_running => return Condition::NoLeader,
        _ => {}
    }

    match data_state(dirs.data, dirs.wal) {
        _ if is_data_disk_unmounted(spec) => Condition::Stopped,
        DataState::Empty | DataState::Foreign(_) => Condition::Empty,
        DataState::Incomplete(part) => Condition::Damaged(format!("{part} is missing")),
        DataState::NotADatabase => Condition::Damaged("another file is in place of the database".to_owned()),
        DataState::Member | DataState::Unreadable => server_damage()
            .or_else(lost_entries)
            .map_or(Condition::Stopped, Condition::Damaged),
    }
}

/// The files of a member whose disk was rolled back are intact. Only its server finds out, from the leader.
fn lost_entries() -> Option<String> {
    const LOSS: &str = "lost entries that it had acknowledged";
    unit_failure(SERVER_UNIT)?
        .contains(LOSS)
        .then(|| format!("it has {LOSS}"))
}

/// What responds at a peer URL.
struct Probed {
    peer: Peer,
    members: Vec<PeerMember>,
}

/// Asks the present members, and also those that the host has known earlier: they may have formed a second cluster.
fn query_peers(spec: &Spec, record: Option<&ClusterRecord>, own: OwnView, observation: &mut Observation) {
    let own_url = own_peer(spec).unwrap_or_default();
    let is_own = |member: &PeerMember| Some(member.id) == own.id || member.peer_urls.contains(&own_url);

    // A server that waits for a quorum serves no client, but lists the members at its peer URL.
    let mut listed = own.members;
    if listed.is_empty() && observation.condition == Condition::NoLeader {
        listed = probe(spec, &at_url(&own_url, "")).members;
    }

    let mut asked: Vec<PeerMember> = listed.iter().filter(|member| !is_own(member)).cloned().collect();
    for url in other_peer_urls(spec, record).iter().map(ToString::to_string) {
        if listed.iter().all(|member| !member.peer_urls.contains(&url)) {
            asked.push(at_url(&url, known_name(spec, record, &url).unwrap_or(&url)));
        }
    }
    let probed = parallel_map(&asked, |member| probe(spec, member));

    // A serving member knows the membership better than one that is down or cut off.
    let serves_own_cluster = |other: &&Probed| {
        other.peer.condition == Condition::Serving
            && other.peer.cluster == observation.cluster
            && !other.members.is_empty()
    };
    if (observation.member.is_none() || listed.is_empty())
        && let Some(serving) = probed.iter().find(serves_own_cluster)
    {
        listed.clone_from(&serving.members);
    }
    observation.voters = listed.iter().filter(|member| !member.is_learner).map(label).collect();

    // A former member matters only while its own cluster still lists this host.
    for Probed { peer, members } in probed {
        let is_listed = listed.is_empty() || listed.iter().any(|member| member.peer_urls.contains(&peer.url));
        if is_listed || members.iter().any(is_own) {
            observation.peers.push(peer);
        }
    }
}

fn probe(spec: &Spec, member: &PeerMember) -> Probed {
    let url = member.peer_urls.first().cloned().unwrap_or_default();
    let mut peer = Peer {
        name: label(member),
        url,
        condition: Condition::Unreachable,
        cluster: None,
        revision: None,
    };
    let mut members = Vec::new();

    // The host may have another member by now. Its peer URL says which, and where that one serves clients.
    let mut reached = reach_member(spec, member, TIMEOUT).ok();
    if reached.is_none()
        && let Ok(url) = peer.url.parse()
        && let ProbeResult::Member {
            cluster_id,
            members: listed,
        } = probe_peer(&peer_address(spec, url), TIMEOUT)
    {
        (peer.condition, peer.cluster, members) = (Condition::NoLeader, Some(cluster_id), listed);
        let present = members
            .iter()
            .find(|other| other.peer_urls.contains(&peer.url) && other.id != member.id);
        reached = present.and_then(|present| reach_member(spec, present, TIMEOUT).ok());
    }

    if let Some(mut reached) = reached {
        peer.condition = condition_of(&reached.status);
        peer.cluster = Some(reached.status.cluster_id);
        peer.revision = Some(reached.status.revision.cast_unsigned());
        members = reached.client.members().unwrap_or(members);
    }
    Probed { peer, members }
}

fn at_url(url: &str, name: &str) -> PeerMember {
    PeerMember {
        name: name.to_owned(),
        peer_urls: vec![url.to_owned()],
        ..PeerMember::default()
    }
}

fn known_name<'a>(spec: &'a Spec, record: Option<&'a ClusterRecord>, url: &str) -> Option<&'a str> {
    let configured = spec
        .cluster
        .listed()
        .iter()
        .find(|member| member.peer.to_string() == url);
    let recorded = record.and_then(|record| record.members.iter().find(|member| member.peer == url));
    configured
        .map(|member| member.name.as_str())
        .or(recorded.map(|member| member.name.as_str()))
}

/// The name, or the ID of a member that has never started.
fn label(member: &PeerMember) -> String {
    if member.name.is_empty() {
        member.id.to_string()
    } else {
        member.name.clone()
    }
}

fn backup_age(spec: &Spec) -> Option<BackupAge> {
    if !spec.backup.enabled {
        return None;
    }
    let backups = backup::list(spec.backup.dir.as_path()).ok()?;
    let Some(newest) = backups.iter().rfind(|backup| backup.verified) else {
        return Some(BackupAge::Missing);
    };
    let age = Duration::from_secs(clock::unix_seconds().saturating_sub(newest.unix_seconds()));
    Some(if age > spec.alerts.backup_warning.as_duration() {
        BackupAge::Old(newest.unix_seconds())
    } else {
        BackupAge::Recent
    })
}
