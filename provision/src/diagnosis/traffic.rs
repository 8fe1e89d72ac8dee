//! What a member has seen of its clients and of its links. The fields mean the same as those of `ConditionsResponse`.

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
    /// For how long it had been served without a break, before that silence.
    pub(crate) served_seconds: u64,
    /// Its longest recent break before that.
    pub(crate) break_seconds: u64,
    /// Whether a connection stopped responding when the silence began.
    pub(crate) is_connection_lost: bool,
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
        }
    }
}

impl From<&holdfastpb::ServedUser> for ServedUser {
    fn from(user: &holdfastpb::ServedUser) -> ServedUser {
        ServedUser {
            name: user.name.clone(),
            silent_seconds: user.silent_seconds,
            served_seconds: user.served_seconds,
            break_seconds: user.break_seconds,
            is_connection_lost: user.is_connection_lost,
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
        format!(
            "retransmitted {} of {} segments to {name} in {}",
            peer.retransmitted,
            peer.segments,
            span(self.seconds)
        )
    }
}

impl ServedUser {
    pub(crate) fn describe(&self) -> String {
        let last = format!("last served {} ago", span(self.silent_seconds));
        match self.served_seconds {
            0 => last,
            seconds => format!("{last}, after {} without a break", span(seconds)),
        }
    }
}
