//! Finds the cluster that this host belongs to, or will join, through one of its known members.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::client::dns::listed_by_dns;
use crate::client::{ClusterView, MemberAddress, MemberError, ProbeResult, inspect_cluster, peer_address, probe_peer};
use crate::command::{ErrorKind, Failure, Hint};
use crate::config::{AdvertisedUrl, Cluster, ClusterRecord, HttpUrl, Spec};

/// Timeout for probing a member. It is short, because another host either responds at once or is down.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the cluster was not found.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ContactError {
    #[error("no other member is known")]
    NoOtherMember,
    #[error(transparent)]
    Refused(MemberError),
    #[error("no member could list the cluster's members, which needs a quorum:\n  {}", .0.join("\n  "))]
    NoQuorum(Vec<String>),
}

impl Failure for ContactError {
    fn kind(&self) -> ErrorKind {
        match self {
            ContactError::NoOtherMember => ErrorKind::BadConfiguration,
            ContactError::Refused(_) | ContactError::NoQuorum(_) => ErrorKind::Unhealthy,
        }
    }

    fn hints(&self) -> Vec<Hint> {
        match self {
            ContactError::Refused(error) => error.hints(),
            ContactError::NoOtherMember => {
                vec![Hint::text("name one with --peer URL, or list some in cluster.members")]
            }
            ContactError::NoQuorum(_) => Vec::new(),
        }
    }
}

/// A reachable member, and its view of the cluster.
pub(crate) struct ClusterContact {
    /// The client address of the member.
    pub(crate) via: MemberAddress,
    pub(crate) view: ClusterView,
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
    if peer.is_some() {
        return contact(spec, record, peer);
    }
    match inspect_cluster(spec, &via) {
        Ok(view) => Ok(ClusterContact { via, view }),
        Err(own_error) => contact(spec, record, None).map_err(|error| match (error, own_error) {
            // The member runs, so its own error is the one that helps.
            (ContactError::NoOtherMember, refusal @ MemberError::Refused { .. }) => ContactError::Refused(refusal),
            (error, _) => error,
        }),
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
                .flat_map(|member| super::member_addresses(spec, member))
                .collect(),
            _ => vec![MemberAddress::new(spec, peer.clone())],
        };
        for via in clients {
            match inspect_cluster(spec, &via) {
                Ok(view) => return Ok(ClusterContact { via, view }),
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
    let mut peers: Vec<HttpUrl> = spec.cluster.listed().iter().map(|member| member.peer.clone()).collect();
    if let Cluster::Srv { domain, .. } = &spec.cluster {
        // A failed DNS lookup is not an error, because the other sources of peer URLs may be enough.
        let by_dns = listed_by_dns(spec, domain.as_str()).unwrap_or_default();
        peers.extend(by_dns.into_iter().map(|member| member.peer));
    }
    let recorded = record.into_iter().flat_map(|record| &record.members);
    peers.extend(recorded.filter_map(|member| member.peer.parse().ok()));

    // The record of a cluster that was secured later still has its http URLs.
    let own = own_peer(spec).and_then(|url| url.parse::<HttpUrl>().ok());
    let mut seen = BTreeSet::from_iter(own.map(|url| url.authority()));
    peers.retain(|peer| seen.insert(peer.authority()));
    peers
}

/// The URL at which other members reach this host.
pub(crate) fn own_peer(spec: &Spec) -> Option<String> {
    match spec.listen.advertise_peer.first()? {
        AdvertisedUrl::Fixed(url) => Some(url.to_string()),
        AdvertisedUrl::HostName { .. } => None,
    }
}
