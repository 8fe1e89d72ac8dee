//! What a member has seen of its clients and of its links. The fields mean the same as those of `ConditionsResponse`.

use std::net::IpAddr;

use proto::holdfastpb;
use provision_base::text::pluralize;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::config::MemberId;

/// The traffic of a member in a period that ends now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct RecentTraffic {
    pub(crate) seconds: u64,
    pub(crate) requests: u64,
    pub(crate) slow: u64,
    pub(crate) failed: u64,
    pub(crate) peers: Vec<PeerTraffic>,
    /// The TCP segments that it has sent to clients on other hosts.
    pub(crate) client_segments: u64,
    pub(crate) client_retransmitted: u64,
    /// The time in which its process did not run.
    pub(crate) paused_millis: u64,
}

/// The TCP segments that a member has sent to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct PeerTraffic {
    #[schemars(with = "String")]
    pub(crate) member_id: MemberId,
    pub(crate) segments: u64,
    pub(crate) retransmitted: u64,
}

/// When a member has served the clients with this name in their certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct ServedUser {
    pub(crate) name: String,
    pub(crate) silent_seconds: u64,
    /// The last few from which it has connected.
    pub(crate) addresses: Vec<IpAddr>,
}

/// A series of denied calls of one user, or of failed TLS handshakes from one address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct RefusedClient {
    /// The user, or the name in the rejected certificate. Empty if the client has shown none.
    pub(crate) name: String,
    pub(crate) address: Option<IpAddr>,
    pub(crate) is_handshake: bool,
    /// The last call with its keys, or why the last handshake has failed.
    pub(crate) last: String,
    pub(crate) count: u64,
    /// The time since the last one.
    pub(crate) age_seconds: u64,
    /// Whether they keep coming, unlike a mistake and its retries.
    pub(crate) is_ongoing: bool,
    /// Whether one side has missed or rejected the other's certificate.
    pub(crate) is_about_certificates: bool,
}

impl From<&holdfastpb::RefusedClient> for RefusedClient {
    fn from(client: &holdfastpb::RefusedClient) -> RefusedClient {
        RefusedClient {
            // Anybody can put control characters into a certificate.
            name: client.name.escape_debug().to_string(),
            address: client.address.parse().ok(),
            is_handshake: client.is_handshake,
            last: client.last.replace(char::is_control, " "),
            count: client.count,
            age_seconds: client.age_seconds,
            is_ongoing: client.is_ongoing,
            is_about_certificates: client.is_about_certificates,
        }
    }
}

impl From<&holdfastpb::RecentTraffic> for RecentTraffic {
    fn from(traffic: &holdfastpb::RecentTraffic) -> RecentTraffic {
        let peers = traffic.peers.iter().map(|peer| PeerTraffic {
            member_id: MemberId(peer.member_id),
            segments: peer.segments,
            retransmitted: peer.retransmitted,
        });
        RecentTraffic {
            seconds: traffic.seconds,
            requests: traffic.requests,
            slow: traffic.slow,
            failed: traffic.failed,
            peers: peers.collect(),
            client_segments: traffic.client_segments,
            client_retransmitted: traffic.client_retransmitted,
            paused_millis: traffic.paused_millis,
        }
    }
}

impl From<&holdfastpb::ServedUser> for ServedUser {
    fn from(user: &holdfastpb::ServedUser) -> ServedUser {
        ServedUser {
            name: user.name.clone(),
            silent_seconds: user.silent_seconds,
            addresses: user.addresses.iter().flat_map(|text| text.parse()).collect(),
        }
    }
}

fn span(seconds: u64) -> String {
    sizing::describe_span(seconds as f64)
}

impl RecentTraffic {
    pub(crate) fn describe_requests(&self) -> String {
        let requests = pluralize(usize::try_from(self.requests).unwrap_or(usize::MAX), "request");
        format!(
            "{requests} in {}, {} slow and {} failed",
            span(self.seconds),
            self.slow,
            self.failed
        )
    }

    pub(crate) fn describe_link(&self, peer: &PeerTraffic, name: &str) -> String {
        self.describe_segments(peer.retransmitted, peer.segments, name)
    }

    pub(crate) fn describe_client_links(&self) -> String {
        self.describe_segments(self.client_retransmitted, self.client_segments, "its clients")
    }

    fn describe_segments(&self, retransmitted: u64, segments: u64, receiver: &str) -> String {
        let period = span(self.seconds);
        format!("retransmitted {retransmitted} of {segments} segments to {receiver} in {period}")
    }

    pub(crate) fn describe_pauses(&self) -> String {
        let paused = span(self.paused_millis / 1000);
        format!("did not run for {paused} in {}", span(self.seconds))
    }
}

impl ServedUser {
    pub(crate) fn describe(&self) -> String {
        format!("{} was last served {} ago", self.name, span(self.silent_seconds))
    }
}

impl RefusedClient {
    /// Such as "3 times from 10.0.0.7, last 2 seconds ago: Put /a".
    pub(crate) fn describe(&self) -> String {
        let times = pluralize(usize::try_from(self.count).unwrap_or(usize::MAX), "time");
        let from = self
            .address
            .map(|address| format!(" from {address}"))
            .unwrap_or_default();
        format!("{times}{from}, last {} ago: {}", span(self.age_seconds), self.last)
    }
}
