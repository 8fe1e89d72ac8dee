//! Connects to members, and gathers the linearizable view of a cluster that a command needs before it changes one.

use std::collections::BTreeMap;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use super::grpc::READ_TIMEOUT;
use super::net::{NoResponse, Reason, Timeouts};
use super::view::{ClusterView, MemberView};
use super::{MemberAddress, MemberClient, MemberError, MemberMetrics, MemberStatus, PeerMember, parallel_map};
use crate::clock;
use crate::config::{AdvertisedUrl, ClusterId, HttpUrl, MemberId, Spec};

/// The usual timeout for the connection to a member, and for each call.
pub(crate) const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a URL is tried alone, as in RFC 8305. One that drops packets must not use up the timeout of the others.
const NEXT_URL_DELAY: Duration = Duration::from_millis(250);

/// A member that has responded.
#[derive(Debug)]
pub(crate) struct ReachedMember {
    pub(crate) address: MemberAddress,
    pub(crate) client: MemberClient,
    pub(crate) status: MemberStatus,
    /// How long the call for the status took.
    pub(crate) latency: Duration,
}

impl ReachedMember {
    /// Connects to whichever member responds at `address`.
    pub(crate) fn at(address: MemberAddress, timeouts: impl Into<Timeouts>) -> Result<ReachedMember, MemberError> {
        let mut client = MemberClient::connect_for_probe(&address, timeouts)?;
        let started = clock::now();
        let status = client.status()?;
        Ok(ReachedMember {
            address,
            client,
            status,
            latency: started.elapsed(),
        })
    }

    /// Why a linearizable read through the member fails.
    pub(crate) fn read_error(&mut self, timeout: Duration) -> Option<String> {
        // A learner refuses such reads, and a member without a leader would let them time out.
        if self.status.is_learner || self.status.leader_id.is_none() {
            return None;
        }
        Some(self.client.check_linearizable_read_within(timeout).err()?.to_string())
    }
}

/// Why a member has not responded at a URL.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReachError {
    #[error("it has not started yet")]
    NotStarted,
    #[error("its client URLs are invalid")]
    InvalidUrls,
    #[error("another member responds at {0}")]
    OtherMember(String),
    #[error("a member of another cluster responds at {0}")]
    OtherCluster(String),
    #[error(transparent)]
    Member(#[from] MemberError),
    /// One error for each of several URLs.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    AllUrls(Vec<ReachError>),
}

impl From<ReachError> for NoResponse {
    fn from(error: ReachError) -> NoResponse {
        let message = error.to_string();
        let reason = match error {
            ReachError::Member(error) => NoResponse::from(error).reason,
            ReachError::AllUrls(mut errors) => NoResponse::from(errors.remove(0)).reason,
            _ => Reason::Unresponsive,
        };
        reason.with(message)
    }
}

/// Connects to a member at the first of its [`member_addresses`] that responds. This host may reach only some of them.
pub(crate) fn reach_member(
    spec: &Spec,
    member: &PeerMember,
    timeouts: impl Into<Timeouts>,
) -> Result<ReachedMember, ReachError> {
    reach_member_through(spec, |url| MemberAddress::new(spec, url), member, timeouts.into())
}

/// Like [`reach_member`], with the certificates that `address_of` chooses.
pub(crate) fn reach_member_through(
    spec: &Spec,
    address_of: impl Fn(HttpUrl) -> MemberAddress,
    member: &PeerMember,
    timeouts: Timeouts,
) -> Result<ReachedMember, ReachError> {
    let (sender, results) = mpsc::channel();
    let mut errors = BTreeMap::new();
    for (position, address) in addresses(spec, address_of, member).into_iter().enumerate() {
        let (id, sender) = (member.id, sender.clone());
        // An attempt that is no longer needed ends with its timeout.
        thread::spawn(move || drop(sender.send((position, reach_at(address, id, timeouts)))));
        match results.recv_timeout(NEXT_URL_DELAY) {
            Ok((_, Ok(reached))) => return Ok(reached),
            Ok((position, Err(error))) => errors.extend([(position, error)]),
            Err(_) => {}
        }
    }
    drop(sender);
    for (position, result) in results {
        match result {
            Ok(reached) => return Ok(reached),
            Err(error) => errors.extend([(position, error)]),
        }
    }

    let mut errors = Vec::from_iter(errors.into_values());
    Err(match errors.len() {
        0 if member.client_urls.is_empty() => ReachError::NotStarted,
        0 => ReachError::InvalidUrls,
        1 => errors.remove(0),
        _ => ReachError::AllUrls(errors),
    })
}

/// The URLs that this host's member advertises to clients; `None` if it does not respond.
pub(crate) fn advertised_client_urls(spec: &Spec) -> Option<String> {
    let mut client = MemberClient::connect_for_probe(&MemberAddress::local(spec), MEMBER_TIMEOUT).ok()?;
    let id = client.status().ok()?.member_id;
    let own = client.members().ok()?.into_iter().find(|member| member.id == id)?;
    Some(own.client_urls.join(", "))
}

/// Where a member may respond, the best address first.
pub(crate) fn member_addresses(spec: &Spec, member: &PeerMember) -> Vec<MemberAddress> {
    addresses(spec, |url| MemberAddress::new(spec, url), member)
}

/// The host of the peer URL is the member's own. What it advertises to clients may be a balancer, an address behind NAT,
/// or `localhost`, so those URLs are the last resort, as for a member with a separate network for its clients.
fn addresses(spec: &Spec, address_of: impl Fn(HttpUrl) -> MemberAddress, member: &PeerMember) -> Vec<MemberAddress> {
    let is_local = |url: &HttpUrl| url.is_wildcard() || url.is_loopback();
    let mut advertised: Vec<HttpUrl> = member.client_urls.iter().filter_map(|url| url.parse().ok()).collect();
    let peer: Option<HttpUrl> = member.peer_urls.first().and_then(|url| url.parse().ok());
    let Some(peer) = peer.filter(|peer| !is_local(peer)) else {
        return advertised.into_iter().map(address_of).collect();
    };

    let mut own = Vec::new();
    advertised.sort_by_key(|url| url.host() != peer.host());
    if advertised.first().is_some_and(|url| url.host() != peer.host()) {
        for url in &advertised {
            // NAT may translate the port. Members usually listen on the same one as this host.
            let listener = spec.listen.client.iter().find(|own| own.is_https() == url.is_https());
            let translated = listener.filter(|_| !is_local(url)).map(HttpUrl::port);
            for port in translated.into_iter().chain([url.port()]) {
                let url = peer.with_port(port).with_tls(url.is_https());
                if !own.contains(&url) {
                    own.push(url);
                }
            }
        }
    }
    let own = Vec::from_iter(
        own.into_iter()
            .map(|url| address_of(url).advertising(advertised.clone())),
    );

    // A URL that this host advertises too is shared, so each connection to it may reach another member.
    let is_shared = |url: &HttpUrl| {
        let is_foreign = url.host() != peer.host() && !is_local(url);
        is_foreign
            && spec
                .listen
                .advertise_client
                .contains(&AdvertisedUrl::Fixed(url.clone()))
    };
    let is_own_member = spec.listen.advertise_peer.contains(&AdvertisedUrl::Fixed(peer.clone()));
    let others = advertised.into_iter().filter(|url| is_own_member || !is_shared(url));
    own.into_iter().chain(others.map(&address_of)).collect()
}

fn reach_at(address: MemberAddress, id: MemberId, timeouts: Timeouts) -> Result<ReachedMember, ReachError> {
    let reached = ReachedMember::at(address, timeouts)?;
    // Another member may have taken over the address, and a URL such as localhost reaches this host's own.
    if reached.status.member_id != id {
        return Err(ReachError::OtherMember(reached.address.to_string()));
    }
    Ok(reached)
}

/// Gathers the state of all members that the member at `endpoint` lists.
///
/// # Errors
/// When that member does not respond, or there is no quorum.
pub(crate) fn inspect_cluster(spec: &Spec, endpoint: &MemberAddress) -> Result<ClusterView, MemberError> {
    inspect_cluster_without(&[], spec, endpoint)
}

/// Like [`inspect_cluster`], for work that can do without the `absent` members, and should not wait for their timeouts.
pub(crate) fn inspect_cluster_without(
    absent: &[MemberId],
    spec: &Spec,
    endpoint: &MemberAddress,
) -> Result<ClusterView, MemberError> {
    let mut client = MemberClient::connect(endpoint)?;
    let mut listed = client.members_linearizable()?;
    listed.retain(|member| !absent.contains(&member.id));
    // After a linearizable call, the status has the current alarms.
    let own = client.status()?;
    let members = parallel_map(listed, |member| {
        let reached = if member.id == own.member_id {
            reach_at(endpoint.clone(), member.id, MEMBER_TIMEOUT.into())
        } else {
            reach_member(spec, &member, MEMBER_TIMEOUT)
        };
        inspect_member(member, reached, own.cluster_id)
    });
    Ok(ClusterView {
        cluster_id: own.cluster_id,
        local_id: own.member_id,
        members,
        alarms: own.raised_alarms(),
    })
}

fn inspect_member(listed: PeerMember, reached: Result<ReachedMember, ReachError>, cluster_id: ClusterId) -> MemberView {
    let mut reached = match reached {
        Ok(reached) => reached,
        Err(error) => return MemberView::unreachable(listed, error),
    };
    // A member keeps its ID when it is restored into another cluster.
    if reached.status.cluster_id != cluster_id {
        return MemberView::unreachable(listed, ReachError::OtherCluster(reached.address.to_string()));
    }
    MemberView {
        listed,
        read_error: reached.read_error(READ_TIMEOUT),
        slow_disk: MemberMetrics::scrape(&reached.address).slow_disk(),
        address: Some(reached.address),
        status: Ok(reached.status),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use holdfast_tests::fixture::{PRODUCTION, block_on};
    use holdfast_tests::member::Product;

    use super::*;
    use crate::client::net::refusing_port;
    use crate::client::test_server::spec_of;

    /// Longer than the test may run, so that it fails if it waits for a URL that does not respond.
    const NEVER: Duration = Duration::from_secs(24 * 3600);

    #[test]
    fn member_is_tried_first_at_the_host_of_its_peer_url() {
        let text = "listen.client = ['https://0.0.0.0:9']\nlisten.advertise_client = ['https://balancer:1']";
        let spec = crate::config::parse(text, None).expect("valid");
        let tried = |clients: &str, peer: &str| {
            let member = PeerMember {
                client_urls: clients.split(' ').map(str::to_owned).collect(),
                peer_urls: vec![peer.to_owned()],
                ..PeerMember::default()
            };
            Vec::from_iter(member_addresses(&spec, &member).iter().map(ToString::to_string)).join(" ")
        };
        assert_eq!(tried("https://a:1", "http://a:2"), "https://a:1");
        assert_eq!(
            tried("https://b:1 https://a:1", "http://a:2"),
            "https://a:1 https://b:1"
        );
        assert_eq!(
            tried("https://0.0.0.0:1", "http://a:2"),
            "https://a:1 https://0.0.0.0:1"
        );
        assert_eq!(
            tried("http://localhost:1", "http://a:2"),
            "http://a:1 http://localhost:1"
        );
        assert_eq!(
            tried("https://nat:1", "http://a:2"),
            "https://a:9 https://a:1 https://nat:1"
        );
        assert_eq!(tried("https://balancer:1", "http://a:2"), "https://a:9 https://a:1");
        assert_eq!(tried("http://127.0.0.2:1", "http://localhost:2"), "http://127.0.0.2:1");
    }

    #[test]
    fn member_is_reached_only_at_a_url_of_its_own() {
        let server = block_on(PRODUCTION.start(Product::Holdfast));
        let spec = spec_of(&server);
        let mut client = MemberClient::connect(&MemberAddress::local(&spec)).expect("a member");
        let members = client.members().expect("members");
        let (own, other) = (&members[0].client_urls[0], &members[1].client_urls[0]);
        let (_socket, port) = refusing_port();
        let refusing = format!("https://127.0.0.1:{port}");
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let silent = format!("https://{}", listener.local_addr().expect("an address"));
        let reach = |urls: &[&str]| {
            let member = PeerMember {
                client_urls: urls.iter().map(ToString::to_string).collect(),
                ..members[0].clone()
            };
            reach_member(&spec, &member, NEVER)
        };

        let reached = reach(&["invalid", &refusing, &silent, other, own]).expect("the last URL");
        assert_eq!(reached.address.to_string(), *own);
        assert!(matches!(reach(&[other]), Err(ReachError::OtherMember(_))));
        assert!(matches!(reach(&["invalid"]), Err(ReachError::InvalidUrls)));
        assert!(matches!(reach(&[]), Err(ReachError::NotStarted)));
        let error = reach(&[&refusing, other]).expect_err("no URL").to_string();
        assert!(error.contains(&refusing) && error.contains(other), "{error}");

        let other_cluster = ClusterId(reached.status.cluster_id.0 ^ 1);
        let view = inspect_member(members[0].clone(), Ok(reached), other_cluster);
        assert!(
            view.status
                .is_err_and(|why| why.to_string().contains("another cluster"))
        );
    }
}
