//! Asks each member on its client port and on its peer port.

use std::time::Duration;

use proto::holdfastpb::ConditionsResponse;

use super::attempts::{Attempts, repeat};
use super::{ACCEPT_TIMEOUT, ReadErrors, TIMEOUT};
use crate::backup::catalog::ahead::{self, Ahead};
use crate::client::contact::{other_peer_urls, own_peer};
use crate::client::net::{NoResponse, Reason, Timeouts};
use crate::client::{
    MEMBER_TIMEOUT, MemberAddress, MemberClient, MemberError, MemberMetrics, MemberStatus, PeerListing, PeerMember,
    READ_TIMEOUT, ReachedMember, parallel_map, peer_address, reach_member, request_listing, write_refusals,
};
use crate::clock;
use crate::config::exposure;
use crate::config::{ClusterId, ClusterRecord, HttpUrl, Spec};
use crate::diagnosis::observation::{Budget, Conditions, FillingPrefix, Observed, Probe, Response, Validity};
use crate::diagnosis::{Condition, MemberState, Peer};

/// How long a member may take.
#[derive(Clone, Copy)]
struct Limits {
    /// For the connection to it, and for each request.
    request: Timeouts,
    linearizable_read: Duration,
}

/// Another member, and what it lists.
pub(crate) struct ObservedPeer {
    pub(crate) peer: Peer,
    /// The response at its peer port.
    pub(crate) listing: Option<PeerListing>,
    /// From its client port, or else from its peer port.
    members: Vec<PeerMember>,
}

/// The result at a member's peer URLs. It is empty if none is known.
#[derive(Default)]
struct PeerPort {
    listing: Option<PeerListing>,
    error: Option<NoResponse>,
    clock_offset: Option<i64>,
    lost_connections: usize,
}

/// What the members report. The fields mean the same as those of the report.
pub(super) struct Members {
    pub(super) probe: Probe,
    pub(super) cluster: Option<ClusterId>,
    pub(super) member: Option<MemberState>,
    pub(super) voters: Vec<String>,
    pub(super) peers: Vec<Peer>,
    pub(super) ahead: Option<Ahead>,
    /// The members as a quorum has confirmed them, before a change.
    pub(super) confirmed: Vec<PeerMember>,
    pub(super) errors: ReadErrors,
}

pub(super) fn observe(
    spec: &Spec,
    record: Option<&ClusterRecord>,
    taken_port: Option<&String>,
    is_before_change: bool,
) -> Members {
    let limits = if is_before_change {
        Limits {
            request: MEMBER_TIMEOUT.into(),
            linearizable_read: READ_TIMEOUT,
        }
    } else {
        Limits {
            request: Timeouts {
                accept: ACCEPT_TIMEOUT,
                total: TIMEOUT,
            },
            linearizable_read: TIMEOUT,
        }
    };
    let own_urls = Vec::from_iter(own_peer(spec));

    // What responds on a taken port may be another store, such as a distribution's etcd.
    let (mut own, own_peer_port) = match taken_port {
        Some(taken) => (Err(Reason::Unresponsive.with(taken)), &[][..]),
        None => (
            ReachedMember::at(MemberAddress::local(spec), limits.request.total).map_err(NoResponse::from),
            &own_urls[..],
        ),
    };
    let own_id = own.as_ref().ok().map(|own| own.status.member_id);
    let is_own =
        |member: &PeerMember| Some(member.id) == own_id || member.peer_urls.iter().any(|url| own_urls.contains(url));
    let confirmed = match &mut own {
        Ok(own) if is_before_change => confirmed_members(own).unwrap_or_default(),
        _ => Vec::new(),
    };
    let mut errors = ReadErrors::default();
    let mut listed = confirmed.clone();
    if listed.is_empty()
        && let Ok(own) = &mut own
    {
        match own.client.members() {
            Ok(members) => listed = members,
            // A learner refuses the request.
            Err(_) if own.status.is_learner => {}
            Err(error) => errors.0.push(error.to_string()),
        }
    }

    // Members that the host has known earlier are asked too: they may have formed a second cluster.
    let mut asked: Vec<PeerMember> = listed.iter().filter(|member| !is_own(member)).cloned().collect();
    asked.extend(known_members(spec, record).filter(|known| find_at(&listed, &known.peer_urls[0]).is_none()));
    let probe_all = |members: &[PeerMember]| parallel_map(members, |member| probe(spec, member, limits));
    let (own, (own_port, mut probed)) = join(
        || own.map(|own| query_own(spec, own, limits)),
        || join(|| probe_peer_port(spec, own_peer_port, limits), || probe_all(&asked)),
    );

    let (client, ahead) = match own {
        Ok((response, ahead)) => (Ok(response), errors.keep(ahead).flatten()),
        Err(error) => (Err(error), None),
    };
    let status = client.as_ref().ok().map(|response| &response.status);
    let member = status.and_then(state_with_leader);
    let cluster = status.map(|status| status.cluster_id);
    let cluster = cluster.or(record.and_then(|record| record.cluster_id));

    // A server that waits for a quorum serves no client, but lists the members at its peer URL.
    if listed.is_empty()
        && let Some(listing) = own_port.listing
    {
        listed = listing.members;
    }

    // A serving member knows the membership better than one that is down or cut off.
    let serving = || {
        probed
            .iter()
            .filter(|other| other.peer.condition == Condition::Serving && !other.members.is_empty())
    };
    if (member.is_none() || listed.is_empty())
        && let Some(other) = serving().find(|other| other.peer.cluster == cluster)
    {
        listed.clone_from(&other.members);
    }
    let voters = listed
        .iter()
        .filter(|member| !member.is_learner)
        .map(PeerMember::label)
        .collect();

    // A host that belongs to no running cluster shows the one that it would join.
    let shown = match serving().next() {
        Some(other) if listed.is_empty() => other.members.clone(),
        _ => listed.clone(),
    };
    let is_new =
        |member: &&PeerMember| !is_own(member) && member.peer_urls.iter().all(|url| find_at(&asked, url).is_none());
    probed.extend(probe_all(&Vec::from_iter(shown.iter().filter(is_new).cloned())));

    let mut peers = Vec::new();
    probed.sort_by(|left, right| left.peer.name.cmp(&right.peer.name));
    for ObservedPeer { mut peer, members, .. } in probed {
        if let Some(probe) = &mut peer.probe {
            probe.listed = find_at(&shown, &peer.url).cloned();
        }

        // A former member matters only while its own cluster still lists this host.
        let is_listed = listed.is_empty() || find_at(&listed, &peer.url).is_some();
        if is_listed || members.iter().any(is_own) {
            peers.push(peer);
        }
    }

    Members {
        probe: Probe {
            listed: shown.iter().find(|member| is_own(member)).cloned(),
            client,
            peer_error: own_port.error,
            clock_offset: own_port.clock_offset,
            lost_connections: own_port.lost_connections,
        },
        cluster,
        member,
        voters,
        peers,
        ahead,
        confirmed,
        errors,
    }
}

/// `None` without a quorum, and for a learner, which refuses the request.
fn confirmed_members(own: &mut ReachedMember) -> Option<Vec<PeerMember>> {
    if own.status.leader_id.is_none() || own.status.is_learner {
        return None;
    }
    let members = own.client.members_linearizable().ok()?;

    // After a linearizable call, the status has the current alarms.
    own.status = own.client.status().ok()?;
    Some(members)
}

/// Asks whichever member is at the peer URL `url`. `timeout` is for each connection and request.
pub(crate) fn observe_peer(spec: &Spec, url: &str, timeout: Duration) -> ObservedPeer {
    let member = PeerMember {
        peer_urls: vec![url.to_owned()],
        ..PeerMember::default()
    };
    probe(
        spec,
        &member,
        Limits {
            request: timeout.into(),
            linearizable_read: TIMEOUT,
        },
    )
}

/// Also returns the stored writes that the member lacks, if it can complete a read.
fn query_own(spec: &Spec, mut own: ReachedMember, limits: Limits) -> (Response, Observed<Option<Ahead>>) {
    let response = query(&mut own, limits);
    if response.status.leader_id.is_none() || response.status.is_learner || response.read_error.is_some() {
        return (response, Ok(None));
    }
    let position = own.client.position().map_err(|error| error.to_string());
    (response, position.map(|position| ahead::undecided(spec, &position)))
}

fn state_with_leader(status: &MemberStatus) -> Option<MemberState> {
    status.leader_id.is_some().then(|| MemberState {
        id: status.member_id,
        cluster_id: status.cluster_id,
        is_leader: status.is_leader(),
        database_bytes: status.size.bytes(),
        revision: Some(status.revision.cast_unsigned()),
    })
}

/// The first problem that a member reports about itself, apart from a lack of space.
pub(super) fn problem(response: &Response) -> Option<String> {
    let mut problems = response.status.errors.iter().chain(&response.conditions.damage);
    problems.find(|text| !text.contains("NOSPACE")).cloned()
}

pub(super) fn condition_of(status: &MemberStatus) -> Condition {
    if status.leader_id.is_some() {
        Condition::Serving
    } else {
        Condition::NoLeader
    }
}

/// The other members in the configuration and in the host's record. Each has only a name and one peer URL.
fn known_members(spec: &Spec, record: Option<&ClusterRecord>) -> impl Iterator<Item = PeerMember> {
    other_peer_urls(spec, record).into_iter().map(move |peer| {
        let url = peer.to_string();
        let configured = spec.cluster.listed().iter().find(|member| member.peer == peer);
        let recorded = record.and_then(|record| record.members.iter().find(|member| member.peer == url));
        let name = configured
            .map(|member| member.name.as_str())
            .or(recorded.map(|member| member.name.as_str()));
        PeerMember {
            name: name.unwrap_or(&url).to_owned(),
            peer_urls: vec![url],
            ..PeerMember::default()
        }
    })
}

fn find_at<'a>(members: &'a [PeerMember], peer_url: &String) -> Option<&'a PeerMember> {
    members.iter().find(|member| member.peer_urls.contains(peer_url))
}

fn probe(spec: &Spec, member: &PeerMember, limits: Limits) -> ObservedPeer {
    let url = member.peer_urls.first().cloned().unwrap_or_default();
    let ask = |member: &PeerMember| {
        let Attempts { result, lost } = repeat(|| Ok(reach_member(spec, member, limits.request)?));
        let result = result.map(|mut reached| (query(&mut reached, limits), reached.client.members().ok()));
        (result, lost)
    };
    let ((mut result, mut lost), port) = join(|| ask(member), || probe_peer_port(spec, &member.peer_urls, limits));

    // The host may have another member by now. Its peer port says which, and where that one serves clients.
    let present = port
        .listing
        .as_ref()
        .and_then(|listing| find_at(&listing.members, &url));
    if result.is_err()
        && let Some(present) = present
        && present.id != member.id
    {
        (result, lost) = ask(present);
    } else if member.client_urls.is_empty()
        && let Some(error) = &port.error
    {
        result = Err(error.clone());
    }

    let (client, members) = match result {
        Ok((response, members)) => (Ok(response), members),
        Err(error) => (Err(error), None),
    };
    let (condition, cluster) = match (&client, &port.listing) {
        (Ok(Response { status, .. }), _) => (condition_of(status), Some(status.cluster_id)),
        (Err(_), Some(listing)) => (Condition::NoLeader, Some(listing.cluster_id)),
        (Err(_), None) => (Condition::Unreachable, None),
    };
    let peer = Peer {
        name: member.label(),
        url,
        condition,
        cluster,
        revision: client
            .as_ref()
            .ok()
            .map(|response| response.status.revision.cast_unsigned()),
        probe: Some(Probe {
            listed: None,
            client,
            peer_error: port.error,
            clock_offset: port.clock_offset,
            lost_connections: lost + port.lost_connections,
        }),
    };
    let members = members
        .or(port.listing.as_ref().map(|listing| listing.members.clone()))
        .unwrap_or_default();
    ObservedPeer {
        peer,
        listing: port.listing,
        members,
    }
}

/// One URL that responds is enough.
fn probe_peer_port(spec: &Spec, urls: &[String], limits: Limits) -> PeerPort {
    let urls = urls.iter().flat_map(|url| url.parse::<HttpUrl>());
    let results = parallel_map(urls, |url| {
        let before = clock::unix_seconds();
        let address = peer_address(spec, url);
        let Attempts { result, lost } = repeat(|| request_listing(&address, limits.request));
        let after = clock::unix_seconds().max(before);

        // The member has read its clock at some time between the two.
        let time = result.as_ref().ok().and_then(|listing| listing.unix_seconds);
        PeerPort {
            clock_offset: time.map(|time| time.cast_signed() - time.clamp(before, after).cast_signed()),
            error: result.as_ref().err().cloned(),
            listing: result.ok(),
            lost_connections: lost,
        }
    });
    results
        .into_iter()
        .min_by_key(|port| port.error.is_some())
        .unwrap_or_default()
}

fn query(member: &mut ReachedMember, limits: Limits) -> Response {
    let read_error = member.read_error(limits.linearizable_read);

    // The member may have noticed meanwhile that it has no leader.
    if read_error.is_some()
        && let Ok(status) = member.client.status()
    {
        member.status = status;
    }

    let can_report = member.status.leader_id.is_some() && !member.status.is_learner;
    let (reported, error) = match member.client.conditions() {
        Ok(reported) => (reported, None),
        Err(error) => (ConditionsResponse::default(), can_report.then(|| error.to_string())),
    };
    let metrics = MemberMetrics::scrape(&member.address);
    Response {
        url: member.address.to_string(),
        status: member.status.clone(),
        latency: member.latency,
        read_error,
        slow_disk_bytes: metrics.slow_disk().map(|disk| disk.unsynced_bytes),
        last_reclaim: metrics.reclaim_record(),
        conditions: Conditions {
            error,
            ..parse_conditions(&member.status, reported)
        },
    }
}

fn parse_conditions(status: &MemberStatus, mut reported: ConditionsResponse) -> Conditions {
    reported.certificates.sort_by_key(|client| client.not_after);
    let clients = reported.certificates.iter().map(|client| {
        let validity = Validity {
            not_before: client.not_before,
            not_after: client.not_after,
        };
        (
            format!("the certificate of {:?} at {}", client.name, client.address),
            validity,
        )
    });
    let filling = reported.filling.iter().map(|filling| FillingPrefix {
        prefix: filling.prefix.escape_ascii().to_string(),
        is_history: filling.is_history,
        bytes: filling.bytes,
        bytes_per_hour: filling.bytes_per_hour,
        is_refused: filling.is_refused,
        seconds_left: u64::try_from(filling.seconds_left).ok(),
    });
    let budgets = reported.budgets.iter().map(|usage| Budget {
        prefix: usage.prefix.escape_ascii().to_string(),
        bytes: usage.bytes,
        limit: usage.budget,
    });
    let differing = reported.differing_members.iter();
    let differing = differing.map(|other| (other.name.escape_debug().to_string(), other.difference.clone()));
    Conditions {
        error: None,
        refusals: write_refusals(status, &reported),
        damage: Some(reported.damage.clone()).filter(|damage| !damage.is_empty()),
        differing_members: differing.collect(),
        reserve: reported.reserve,
        scrubbed: u64::try_from(reported.scrubbed).ok().filter(|time| *time > 0),
        filling: filling.collect(),
        budgets: budgets.collect(),
        clients: clients.collect(),
        traffic: reported.traffic.iter().map(Into::into).collect(),
        served: reported.served.iter().map(Into::into).collect(),
        refused: reported.refused.iter().map(Into::into).collect(),
    }
}

/// A listener that asks for neither a certificate nor a password, although the operator has not accepted that.
pub(super) fn open_listener(spec: &Spec) -> Option<String> {
    let url = exposure::open_listener(spec)?;

    // No password protects a peer port.
    let plain_peer = spec.listen.peer.iter().filter(|peer| !peer.is_https());
    let plain_peer = plain_peer.min_by_key(|peer| peer.is_loopback());
    if plain_peer == Some(&url) {
        return Some(url.to_string());
    }

    let mut anonymous = MemberAddress::local(spec);
    match &mut anonymous.tls {
        Some(files) if url.is_https() => files.pair = None,
        _ => anonymous = MemberAddress::at(url.for_local_connect(), None),
    }

    // Unlike a request for the state of authentication, a read adds no entry to the log.
    let read =
        MemberClient::connect_for_probe(&anonymous, TIMEOUT).and_then(|mut client| client.get("/provision/probe"));
    match read {
        Err(MemberError::Refused {
            code: tonic::Code::InvalidArgument | tonic::Code::PermissionDenied,
            ..
        }) => plain_peer.map(ToString::to_string),
        _ => Some(url.to_string()),
    }
}

/// Runs two functions in parallel.
fn join<A, B: Send>(first: impl FnOnce() -> A, second: impl FnOnce() -> B + Send) -> (A, B) {
    std::thread::scope(|threads| {
        let second = threads.spawn(second);
        (first(), second.join().expect("gathering does not panic"))
    })
}
