//! Queries all members of the cluster in parallel. If this host's member does not respond, other members provide the
//! list of members.

use std::collections::BTreeSet;
use std::time::Duration;

use super::MemberOverview;
use super::NoResponse;
use crate::client::{
    Alarm, MemberAddress, MemberClient, MemberError, MemberStatus, PeerMember, ProbeResult, ReachError, parallel_map,
    peer_address, probe_peer, reach_member,
};
use crate::config::{HttpUrl, Spec};

/// Which members to query, and the timeout.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterQuery<'a> {
    pub(crate) spec: &'a Spec,
    /// Peer URLs of the other members that this host knows of.
    pub(crate) peers: &'a [HttpUrl],
    /// The timeout for each member.
    pub(crate) timeout: Duration,
}

/// The state of the members, as reported by themselves.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ClusterOverview {
    pub(crate) members: Vec<MemberOverview>,
    /// The raised alarms, or why they are unknown.
    pub(crate) alarms: Result<Vec<Alarm>, NoResponse>,
}

impl ClusterQuery<'_> {
    /// Queries every member.
    pub(crate) fn run(self) -> ClusterOverview {
        let members = match self.members_from_local() {
            Ok(members) => self.query_all(&members),
            Err(why) => match self.members_from_peers() {
                Ok(members) => self.query_all(&members),
                Err(mut unresponsive) => {
                    let local = unreachable_member(self.spec.local_client().to_string(), why);
                    unresponsive.insert(0, local);
                    unresponsive
                }
            },
        };
        let alarms = alarms(&members);
        ClusterOverview { members, alarms }
    }

    fn members_from_local(self) -> Result<Vec<PeerMember>, NoResponse> {
        let own = MemberClient::connect_for_probe(&MemberAddress::local(self.spec), self.timeout);
        own.and_then(|mut own| own.members()).map_err(|it| short_error(&it))
    }

    /// Returns the member list from the first peer that provides one. If no peer does, returns each peer's error.
    fn members_from_peers(self) -> Result<Vec<PeerMember>, Vec<MemberOverview>> {
        let probed = parallel_map(self.peers, |peer| {
            let address = peer_address(self.spec, peer.clone());
            (peer.to_string(), probe_peer(&address, self.timeout))
        });
        let mut unresponsive = Vec::new();
        for (peer, probed) in probed {
            let why = match probed {
                ProbeResult::Member { members, .. } if !members.is_empty() => return Ok(members),
                ProbeResult::Member { .. } => "it is starting".to_owned(),
                ProbeResult::Ready(_) => "its server has not been started yet".to_owned(),
                ProbeResult::Unreachable(why) | ProbeResult::Unrecognized(why) => why,
            };
            unresponsive.push(unreachable_member(peer, NoResponse::Unusable(why)));
        }
        Err(unresponsive)
    }

    fn query_all(self, members: &[PeerMember]) -> Vec<MemberOverview> {
        let mut found = parallel_map(members, |member| MemberOverview {
            name: match member.name.as_str() {
                "" => format!("{}, not started", member.id),
                name => name.to_owned(),
            },
            response: match reach_member(self.spec, member, self.timeout) {
                Ok(reached) => Ok((reached.status, reached.latency)),
                Err(ReachError::Member(error)) => Err(short_error(&error)),
                Err(error) => Err(NoResponse::Unusable(error.to_string())),
            },
        });
        found.sort_by(|left, right| left.name.cmp(&right.name));
        found
    }
}

/// Extracts the cluster's alarms from the responses. Every member that responds reports the alarms of the whole
/// cluster.
fn alarms(members: &[MemberOverview]) -> Result<Vec<Alarm>, NoResponse> {
    let statuses: Vec<&MemberStatus> = members
        .iter()
        .flat_map(|member| &member.response)
        .map(|(status, _)| status)
        .collect();
    if statuses.is_empty() {
        let mut unresponsive = members.iter().filter_map(|it| it.response.as_ref().err());
        return Err(unresponsive.next().cloned().unwrap_or(NoResponse::NoMember));
    }
    let raised: BTreeSet<Alarm> = statuses.iter().flat_map(|status| status.alarms()).collect();
    Ok(raised.into_iter().collect())
}

fn unreachable_member(name: String, why: NoResponse) -> MemberOverview {
    let response = Err(why);
    MemberOverview { name, response }
}

fn short_error(error: &MemberError) -> NoResponse {
    match error {
        MemberError::Unreachable { cause, .. } => NoResponse::Unreachable { cause: cause.clone() },
        MemberError::TimedOut { timeout, .. } => NoResponse::TimedOut(*timeout),
        other => NoResponse::Unusable(other.to_string()),
    }
}
