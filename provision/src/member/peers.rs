//! What a host reports on its peer URL: the members, once its server runs; before that, whether it is ready to be one
//! of the initial members.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::page::{PageError, page};
use super::{Address, TlsFiles};
use crate::net::AskError;
use crate::spec::{HttpUrl, LeafRole, MEMBERS_MAX, Spec};

/// Served by a host that is ready to start.
pub(crate) const READY_PATH: &str = "/provision/ready";
/// Served by a running member.
const MEMBERS_PATH: &str = "/members";
const VERSION_PATH: &str = "/version";
const CLUSTER_ID: &str = "X-Etcd-Cluster-Id";

/// A member, as listed by the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct PeerMember {
    pub(crate) id: u64,
    /// Empty before its first start, if it was added to a running cluster.
    #[serde(default)]
    pub(crate) name: String,
    #[serde(rename = "peerURLs", default)]
    pub(crate) peer_urls: Vec<String>,
    /// Empty before its first start.
    #[serde(rename = "clientURLs", default)]
    pub(crate) client_urls: Vec<String>,
    #[serde(rename = "isLearner", default)]
    pub(crate) is_learner: bool,
}

/// Sent by a host without data on which a bootstrap is running.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ready {
    pub(crate) name: String,
    /// The id of the cluster that it is about to create, in hexadecimal digits.
    pub(crate) founds: String,
}

/// The result of a request to a peer URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Heard {
    /// No response, and why.
    Nothing(String),
    /// A server responds, but its response could not be read, and why: for example, a certificate has expired.
    Unclear(String),
    /// No server is running, and there is no data that it could start with.
    Ready(Ready),
    /// A server is running. It lists no members until it has applied the start of its log.
    Member {
        cluster_id: u64,
        members: Vec<PeerMember>,
    },
}

/// The peer URL of another member, with the certificates that members use among each other.
pub(crate) fn peer_address(spec: &Spec, url: HttpUrl) -> Address {
    let tls = (spec.tls.is_on() && url.is_https()).then(|| TlsFiles {
        authorities: spec.tls.peer_authorities().as_path().to_owned(),
        pair: Some((
            spec.tls.certificate(LeafRole::Peer).as_path().to_owned(),
            spec.tls.key(LeafRole::Peer).as_path().to_owned(),
        )),
    });
    Address { url, tls }
}

/// The time that the member at a peer URL reports, in the format of HTTP.
pub(crate) fn told_date(peer: &Address, limit: Duration) -> Option<String> {
    let answer = page(peer, VERSION_PATH, limit).ok()?;
    answer.header("date").map(str::to_owned)
}

/// Requests the state of the host at a peer URL.
pub(crate) fn hear(peer: &Address, limit: Duration) -> Heard {
    let heard = hear_members(peer, limit).and_then(|members| match members {
        Some(members) => Ok(members),
        // Before its server runs, a host serves only this path.
        None => hear_ready(peer, limit),
    });
    heard.unwrap_or_else(|silence| silence)
}

fn hear_members(peer: &Address, limit: Duration) -> Result<Option<Heard>, Heard> {
    let answer = page(peer, MEMBERS_PATH, limit).map_err(unheard)?;
    if answer.status != 200 {
        return Ok(None);
    }
    let odd = || Heard::Unclear("the server there is neither holdfast nor etcd".to_owned());
    let id = answer.header(CLUSTER_ID).ok_or_else(odd)?;
    let cluster_id = u64::from_str_radix(id, 16).map_err(|_| odd())?;
    // A server that has not read its log yet sends `null`.
    let members: Option<Vec<PeerMember>> = serde_json::from_str(&answer.body).map_err(|_| odd())?;
    let members = members.unwrap_or_default();
    if members.len() > MEMBERS_MAX {
        return Err(odd());
    }
    Ok(Some(Heard::Member {
        cluster_id,
        members,
    }))
}

fn hear_ready(peer: &Address, limit: Duration) -> Result<Heard, Heard> {
    let answer = page(peer, READY_PATH, limit).map_err(unheard)?;
    let ready = (answer.status == 200).then(|| serde_json::from_str(&answer.body).ok());
    ready.flatten().map(Heard::Ready).ok_or_else(|| {
        Heard::Unclear("the server there is neither holdfast nor provision".to_owned())
    })
}

fn unheard(error: PageError) -> Heard {
    match error {
        PageError::NoAnswer(AskError::Absent(why)) => Heard::Nothing(why),
        other => Heard::Unclear(other.to_string()),
    }
}
