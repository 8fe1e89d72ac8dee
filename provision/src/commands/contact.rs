//! Finds the cluster that this host belongs to, or will join, through one of its known members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::cluster::{ClusterError, listed_by_dns};
use crate::member::{
    Address, Client, Heard, MemberList, Membership, PeerMember, health, hear, peer_address,
};
use crate::spec::{AdvertisedUrl, Cluster, HttpUrl, Spec};
use crate::state::ClusterRecord;

/// Short, because another host either responds at once or is down.
const HEAR_LIMIT: Duration = Duration::from_secs(2);

/// A reachable member, and its view of the cluster.
pub(super) struct Contact {
    /// Its client address.
    pub(super) via: Address,
    pub(super) list: MemberList,
    /// The health of each member.
    pub(super) answers: BTreeMap<u64, Answer>,
}

/// The health of a member, as clients see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Healthy,
    /// Serves reads and counts towards the quorum; the NOSPACE alarm blocks writes.
    OutOfSpace,
    /// Reports that it is unhealthy, and why.
    Unhealthy(String),
    /// Does not respond, and why.
    Silent(String),
}

impl Answer {
    /// Whether it counts towards a quorum.
    pub(super) fn is_serving(&self) -> bool {
        matches!(self, Answer::Healthy | Answer::OutOfSpace)
    }
}

impl Contact {
    fn new(spec: &Spec, via: Address, list: MemberList) -> Contact {
        let answers = ask_all(spec, list.cluster_id, &list.members);
        Contact { via, list, answers }
    }

    /// The members that now count towards the quorum.
    pub(super) fn serving(&self) -> BTreeSet<u64> {
        let serving = self.answers.iter().filter(|(_, it)| it.is_serving());
        serving.map(|(id, _)| *id).collect()
    }
}

/// Queries this host's own member; another one if it does not respond, or if `peer` is given.
///
/// # Errors
/// When no member responds.
pub(super) fn contact_any(
    spec: &Spec,
    record: Option<&ClusterRecord>,
    peer: Option<&HttpUrl>,
) -> Result<Contact, ClusterError> {
    let via = Address::local(spec);
    let own = Membership::connect(&via).and_then(|mut own| own.list());
    match (own, peer) {
        (Ok(list), None) => Ok(Contact::new(spec, via, list)),
        _ => contact(spec, record, peer),
    }
}

/// Finds a member on another host that responds.
///
/// # Errors
/// When no member responds.
pub(super) fn contact(
    spec: &Spec,
    record: Option<&ClusterRecord>,
    peer: Option<&HttpUrl>,
) -> Result<Contact, ClusterError> {
    let own_peer = own_peer(spec).unwrap_or_default();
    let asked_for = peer.filter(|peer| peer.to_string() != own_peer);
    let mut peers: Vec<HttpUrl> = asked_for.cloned().into_iter().collect();
    peers.extend(others(spec, record));
    if peers.is_empty() {
        return Err(ClusterError::Usage(
            "no other member is known; name one with --peer URL, or list some in cluster.members"
                .to_owned(),
        ));
    }
    let mut failures = Vec::new();
    for peer in &peers {
        // Accept a client URL in place of a peer URL.
        let clients = match hear(&peer_address(spec, peer.clone()), HEAR_LIMIT) {
            Heard::Member { members, .. } => members
                .iter()
                .filter(|member| !member.is_learner && !member.peer_urls.contains(&own_peer))
                .flat_map(|member| &member.client_urls)
                .filter_map(|url| url.parse().ok())
                .collect(),
            _ => vec![peer.clone()],
        };
        for url in clients {
            let via = Address::of(spec, url);
            match Membership::connect(&via).and_then(|mut membership| membership.list()) {
                Ok(list) => return Ok(Contact::new(spec, via, list)),
                Err(error) => failures.push(error.to_string()),
            }
        }
    }
    failures.sort();
    failures.dedup();
    Err(ClusterError::NoQuorum(format!(
        "no member could list the cluster's members, which needs a quorum:\n  {}",
        failures.join("\n  ")
    )))
}

/// Peer URLs of the other members that this host knows of.
pub(super) fn others(spec: &Spec, record: Option<&ClusterRecord>) -> Vec<HttpUrl> {
    let own_peer = own_peer(spec).unwrap_or_default();
    let listed = spec.cluster.listed().iter();
    let mut peers: Vec<HttpUrl> = listed.map(|member| member.peer.clone()).collect();
    if let Cluster::Srv { domain, .. } = &spec.cluster {
        // A failed lookup is no error: the other sources may be enough.
        let by_dns = listed_by_dns(spec, domain.as_str()).unwrap_or_default();
        peers.extend(by_dns.into_iter().map(|member| member.peer));
    }
    let remembered = record.into_iter().flat_map(|record| &record.members);
    peers.extend(remembered.filter_map(|member| member.peer.parse().ok()));
    let mut seen = BTreeSet::from([own_peer]);
    peers.retain(|peer| seen.insert(peer.to_string()));
    peers
}

/// Queries all members in parallel.
fn ask_all(spec: &Spec, cluster_id: u64, members: &[PeerMember]) -> BTreeMap<u64, Answer> {
    std::thread::scope(|scope| {
        let asking: Vec<_> = members
            .iter()
            .map(|member| (member.id, scope.spawn(|| ask(spec, cluster_id, member))))
            .collect();
        let answers = asking.into_iter();
        answers
            .map(|(id, thread)| (id, thread.join().expect("queries do not panic")))
            .collect()
    })
}

/// A member may have several client URLs, some of which this host cannot reach: the first that responds counts.
fn ask(spec: &Spec, cluster_id: u64, member: &PeerMember) -> Answer {
    let mut why = match member.client_urls.is_empty() {
        true => "it has not started yet".to_owned(),
        false => "its client URLs are invalid".to_owned(),
    };
    let urls = member.client_urls.iter();
    for url in urls.filter_map(|url| url.parse::<HttpUrl>().ok()) {
        match ask_at(&Address::of(spec, url), (cluster_id, member.id)) {
            Answer::Silent(reason) => why = reason,
            answer => return answer,
        }
    }
    Answer::Silent(why)
}

/// `member` is the cluster's id and the member's id.
fn ask_at(address: &Address, member: (u64, u64)) -> Answer {
    match Client::connect(address).and_then(|mut client| client.status()) {
        // A healthy member of another cluster may have taken over the address.
        Ok(it) if (it.cluster_id, it.member_id) != member => {
            return Answer::Silent(format!("another member responds at {address}"));
        }
        Ok(_) => {}
        Err(error) => return Answer::Silent(error.to_string()),
    }
    match health(address) {
        Ok(health) if health.is_healthy() => Answer::Healthy,
        Ok(health) if health.is_serving() => Answer::OutOfSpace,
        Ok(health) => Answer::Unhealthy(health.reason),
        Err(error) => Answer::Silent(error.to_string()),
    }
}

/// The URL at which other members reach this host.
pub(super) fn own_peer(spec: &Spec) -> Option<String> {
    match spec.listen.advertise_peer.first()? {
        AdvertisedUrl::Fixed(url) => Some(url.to_string()),
        AdvertisedUrl::HostName { .. } => None,
    }
}
