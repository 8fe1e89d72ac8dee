//! Finds the cluster that this host belongs to, or will join, through one of its known members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::client::dns::listed_by_dns;
use crate::client::{
    MemberAddress, MemberClient, MemberList, MembershipClient, PeerMember, ProbeResult, health, parallel_map,
    peer_address, probe_peer,
};
use crate::command::Failure;
use crate::config::{AdvertisedUrl, Cluster, ClusterRecord, HttpUrl, Spec};
use crate::exit_code::Exit;

/// Timeout for probing a member. It is short, because another host either responds at once or is down.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the cluster was not found.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ContactError {
    #[error("no other member is known; name one with --peer URL, or list some in cluster.members")]
    NoOtherMember,
    #[error("no member could list the cluster's members, which needs a quorum:\n  {}", .0.join("\n  "))]
    NoQuorum(Vec<String>),
}

impl Failure for ContactError {
    fn exit(&self) -> Exit {
        match self {
            ContactError::NoOtherMember => Exit::BadConfiguration,
            ContactError::NoQuorum(_) => Exit::Unhealthy,
        }
    }
}

/// A reachable member, and its view of the cluster.
pub(crate) struct ClusterContact {
    /// The client address of the member.
    pub(crate) via: MemberAddress,
    pub(crate) list: MemberList,
    /// The health of each member.
    pub(crate) health: BTreeMap<u64, MemberHealth>,
}

/// The health of a member, as clients see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MemberHealth {
    Healthy,
    /// The member serves reads and counts towards the quorum, but the NOSPACE alarm blocks writes.
    OutOfSpace,
    /// The member reports that it is unhealthy, for the given reason.
    Unhealthy(String),
    /// The member does not respond, for the given reason.
    Unreachable(String),
}

impl MemberHealth {
    /// Whether the member counts towards a quorum.
    pub(crate) fn is_serving(&self) -> bool {
        matches!(self, MemberHealth::Healthy | MemberHealth::OutOfSpace)
    }
}

impl ClusterContact {
    fn new(spec: &Spec, via: MemberAddress, list: MemberList) -> ClusterContact {
        let probe = |member: &PeerMember| (member.id, probe_member(spec, list.cluster_id, member));
        let health = BTreeMap::from_iter(parallel_map(&list.members, probe));
        ClusterContact { via, list, health }
    }

    /// The members that now count towards the quorum.
    pub(crate) fn serving(&self) -> BTreeSet<u64> {
        self.health
            .iter()
            .filter(|(_, it)| it.is_serving())
            .map(|(id, _)| *id)
            .collect()
    }
}

/// Queries this host's own member. Queries another member instead if the local one does not respond or `peer` is given.
///
/// # Errors
/// When no member responds.
pub(crate) fn contact_any(
    spec: &Spec,
    record: Option<&ClusterRecord>,
    peer: Option<&HttpUrl>,
) -> Result<ClusterContact, ContactError> {
    let via = MemberAddress::local(spec);
    let own = MembershipClient::connect(&via).and_then(|mut own| own.list());
    match (own, peer) {
        (Ok(list), None) => Ok(ClusterContact::new(spec, via, list)),
        _ => contact(spec, record, peer),
    }
}

/// Finds a member on another host that responds.
///
/// # Errors
/// When no member responds.
pub(crate) fn contact(
    spec: &Spec,
    record: Option<&ClusterRecord>,
    peer: Option<&HttpUrl>,
) -> Result<ClusterContact, ContactError> {
    let own_peer = own_peer(spec).unwrap_or_default();
    let mut peers: Vec<HttpUrl> = peer
        .filter(|peer| peer.to_string() != own_peer)
        .cloned()
        .into_iter()
        .collect();
    peers.extend(other_peer_urls(spec, record));
    if peers.is_empty() {
        return Err(ContactError::NoOtherMember);
    }
    let mut failures = Vec::new();
    for peer in &peers {
        // Accept a client URL in place of a peer URL.
        let clients = match probe_peer(&peer_address(spec, peer.clone()), PROBE_TIMEOUT) {
            ProbeResult::Member { members, .. } => members
                .iter()
                .filter(|member| !member.is_learner && !member.peer_urls.contains(&own_peer))
                .flat_map(|member| &member.client_urls)
                .filter_map(|url| url.parse().ok())
                .collect(),
            _ => vec![peer.clone()],
        };
        for url in clients {
            let via = MemberAddress::new(spec, url);
            match MembershipClient::connect(&via).and_then(|mut membership| membership.list()) {
                Ok(list) => return Ok(ClusterContact::new(spec, via, list)),
                Err(error) => failures.push(error.to_string()),
            }
        }
    }
    failures.sort();
    failures.dedup();
    Err(ContactError::NoQuorum(failures))
}

/// Peer URLs of the other members that this host knows of.
pub(crate) fn other_peer_urls(spec: &Spec, record: Option<&ClusterRecord>) -> Vec<HttpUrl> {
    let own_peer = own_peer(spec).unwrap_or_default();
    let mut peers: Vec<HttpUrl> = spec.cluster.listed().iter().map(|member| member.peer.clone()).collect();
    if let Cluster::Srv { domain, .. } = &spec.cluster {
        // A failed DNS lookup is not an error, because the other sources of peer URLs may be enough.
        let by_dns = listed_by_dns(spec, domain.as_str()).unwrap_or_default();
        peers.extend(by_dns.into_iter().map(|member| member.peer));
    }
    let recorded = record.into_iter().flat_map(|record| &record.members);
    peers.extend(recorded.filter_map(|member| member.peer.parse().ok()));
    let mut seen = BTreeSet::from([own_peer]);
    peers.retain(|peer| seen.insert(peer.to_string()));
    peers
}

/// Queries the health of a member. The member may have several client URLs, some of which this host cannot reach, so
/// the first URL that responds is used.
fn probe_member(spec: &Spec, cluster_id: u64, member: &PeerMember) -> MemberHealth {
    let mut why = if member.client_urls.is_empty() {
        "it has not started yet".to_owned()
    } else {
        "its client URLs are invalid".to_owned()
    };
    let urls = member.client_urls.iter();
    for url in urls.filter_map(|url| url.parse::<HttpUrl>().ok()) {
        match probe_endpoint(&MemberAddress::new(spec, url), (cluster_id, member.id)) {
            MemberHealth::Unreachable(reason) => why = reason,
            result => return result,
        }
    }
    MemberHealth::Unreachable(why)
}

/// Queries the health of the member at `address`. `member` holds the expected cluster id and member id.
fn probe_endpoint(address: &MemberAddress, member: (u64, u64)) -> MemberHealth {
    match MemberClient::status_at(address) {
        // A healthy member of another cluster may have taken over the address, so the ids must match.
        Ok(it) if (it.cluster_id, it.member_id) != member => {
            return MemberHealth::Unreachable(format!("another member responds at {address}"));
        }
        Ok(_) => {}
        Err(error) => return MemberHealth::Unreachable(error.to_string()),
    }
    match health(address) {
        Ok(health) if health.is_healthy() => MemberHealth::Healthy,
        Ok(health) if health.is_serving() => MemberHealth::OutOfSpace,
        Ok(health) => MemberHealth::Unhealthy(health.reason),
        Err(error) => MemberHealth::Unreachable(error.to_string()),
    }
}

/// The URL at which other members reach this host.
pub(crate) fn own_peer(spec: &Spec) -> Option<String> {
    match spec.listen.advertise_peer.first()? {
        AdvertisedUrl::Fixed(url) => Some(url.to_string()),
        AdvertisedUrl::HostName { .. } => None,
    }
}
