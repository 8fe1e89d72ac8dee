//! Queries a host on its peer URL. A host with a running server reports the members. Before its server runs, a host
//! reports whether it is ready to be one of the initial members.

use std::time::{Duration, UNIX_EPOCH};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::http_get::{HttpGetError, http_get};
use super::{MemberAddress, TlsFiles};
use crate::client::net::{HttpError, HttpResponse, NoResponse, Reason, Timeouts};
use crate::config::{ClusterId, HttpUrl, LeafRole, MEMBERS_MAX, MemberId, Spec};

/// The HTTP path that a host serves when it is ready to start.
pub(crate) const READY_PATH: &str = "/provision/ready";
/// The HTTP path at which a running member lists the members.
const MEMBERS_PATH: &str = "/members";
const VERSION_PATH: &str = "/version";
const NOT_A_MEMBER: &str = "the server there is neither holdfast nor etcd";
const CLUSTER_ID: &str = "X-Etcd-Cluster-Id";

/// A member, as listed by the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct PeerMember {
    #[serde(with = "etcd_types::as_number")]
    #[schemars(with = "u64")]
    pub(crate) id: MemberId,
    /// The member's name. Empty if the member was added to a running cluster and has not started yet.
    #[serde(default)]
    pub(crate) name: String,
    #[serde(rename = "peerURLs", default)]
    pub(crate) peer_urls: Vec<String>,
    /// The member's client URLs. Empty before its first start.
    #[serde(rename = "clientURLs", default)]
    pub(crate) client_urls: Vec<String>,
    #[serde(rename = "isLearner", default)]
    pub(crate) is_learner: bool,
}

impl PeerMember {
    /// The name, or the ID of a member that has never started.
    pub(crate) fn label(&self) -> String {
        if self.name.is_empty() {
            self.id.to_string()
        } else {
            self.name.clone()
        }
    }
}

/// The response of a running server at its peer URL.
#[derive(Clone, Debug)]
pub(crate) struct PeerListing {
    pub(crate) cluster_id: ClusterId,
    /// Empty until the server has applied the start of its log.
    pub(crate) members: Vec<PeerMember>,
    /// The time on the server's clock.
    pub(crate) unix_seconds: Option<u64>,
}

/// The response of a host that has no data and is running a bootstrap.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BootstrapReady {
    pub(crate) name: String,
    /// The id of the cluster that the host is about to create.
    pub(crate) founds: ClusterId,
}

/// The result of a request to a peer URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProbeResult {
    /// The host did not respond. The string gives the reason.
    Unreachable(String),
    /// A server responded, but its response could not be read. The string gives the reason, such as an expired
    /// certificate.
    Unrecognized(String),
    /// No server is running, and the host has no data from which a server could start.
    Ready(BootstrapReady),
    /// A server is running. It lists no members until it has applied the start of its log.
    Member {
        cluster_id: ClusterId,
        members: Vec<PeerMember>,
    },
}

/// The peer URL of another member, with the certificates that members use among each other.
pub(crate) fn peer_address(spec: &Spec, url: HttpUrl) -> MemberAddress {
    let tls = (spec.tls.is_on() && url.is_https()).then(|| TlsFiles {
        ca_file: spec.tls.authorities(LeafRole::Peer).as_path().to_owned(),
        pair: Some((
            spec.tls.certificate(LeafRole::Peer).as_path().to_owned(),
            spec.tls.key(LeafRole::Peer).as_path().to_owned(),
        )),
    });
    MemberAddress::at(url, tls)
}

/// The current time according to the member at a peer URL, in Unix seconds.
pub(crate) fn reported_date(peer: &MemberAddress, timeout: Duration) -> Option<u64> {
    date(&http_get(peer, VERSION_PATH, timeout).ok()?)
}

/// Requests the state of the host at a peer URL.
pub(crate) fn probe_peer(peer: &MemberAddress, timeout: Duration) -> ProbeResult {
    probe_members(peer, timeout)
        .and_then(|members| match members {
            Some(members) => Ok(members),
            // Before its server runs, a host serves only `READY_PATH`, so try that path next.
            None => probe_ready(peer, timeout),
        })
        .unwrap_or_else(|failure| failure)
}

fn probe_members(peer: &MemberAddress, timeout: Duration) -> Result<Option<ProbeResult>, ProbeResult> {
    let response = http_get(peer, MEMBERS_PATH, timeout).map_err(probe_failure)?;
    if response.status != 200 {
        return Ok(None);
    }
    let PeerListing {
        cluster_id, members, ..
    } = parse_listing(&response).ok_or_else(|| ProbeResult::Unrecognized(NOT_A_MEMBER.to_owned()))?;
    Ok(Some(ProbeResult::Member { cluster_id, members }))
}

/// Requests the members from the server at a peer URL.
pub(crate) fn request_listing(peer: &MemberAddress, timeouts: impl Into<Timeouts>) -> Result<PeerListing, NoResponse> {
    match http_get(peer, MEMBERS_PATH, timeouts) {
        Ok(response) => parse_listing(&response).ok_or_else(|| Reason::Unresponsive.with(NOT_A_MEMBER)),
        Err(HttpGetError::Tls(error)) => Err(Reason::Certificate.with(error)),
        Err(HttpGetError::NoResponse(error)) => Err(error.into()),
    }
}

fn parse_listing(response: &HttpResponse) -> Option<PeerListing> {
    // A server that has not read its log yet sends `null`.
    let members: Option<Vec<PeerMember>> = serde_json::from_str(&response.body).ok()?;
    let listing = PeerListing {
        cluster_id: response.header(CLUSTER_ID)?.parse().ok()?,
        members: members.unwrap_or_default(),
        unix_seconds: date(response),
    };
    (listing.members.len() <= MEMBERS_MAX).then_some(listing)
}

fn date(response: &HttpResponse) -> Option<u64> {
    let date = httpdate::parse_http_date(response.header("date")?).ok()?;
    Some(date.duration_since(UNIX_EPOCH).ok()?.as_secs())
}

fn probe_ready(peer: &MemberAddress, timeout: Duration) -> Result<ProbeResult, ProbeResult> {
    let response = http_get(peer, READY_PATH, timeout).map_err(probe_failure)?;
    let ready = (response.status == 200).then(|| serde_json::from_str(&response.body).ok());
    ready
        .flatten()
        .map(ProbeResult::Ready)
        .ok_or_else(|| ProbeResult::Unrecognized("the server there is neither holdfast nor provision".to_owned()))
}

fn probe_failure(error: HttpGetError) -> ProbeResult {
    match error {
        HttpGetError::NoResponse(HttpError::Unreachable(why)) => ProbeResult::Unreachable(why.to_string()),
        other => ProbeResult::Unrecognized(other.to_string()),
    }
}
