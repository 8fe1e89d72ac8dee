//! Queries all members of the cluster in parallel. If this host's member does not respond, other members provide the
//! list of members.

use std::collections::BTreeSet;
use std::time::Duration;

use super::MemberOverview;
use crate::client::{
    Alarm, MemberAddress, MemberClient, MemberError, MemberStatus, PeerMember, ProbeResult, parallel_map, peer_address,
    probe_peer,
};
use crate::clock;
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
    pub(crate) alarms: Result<Vec<Alarm>, String>,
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

    fn members_from_local(self) -> Result<Vec<PeerMember>, String> {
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
            unresponsive.push(unreachable_member(peer, why));
        }
        Err(unresponsive)
    }

    fn query_all(self, members: &[PeerMember]) -> Vec<MemberOverview> {
        let mut found = parallel_map(members, |member| MemberOverview {
            name: match member.name.as_str() {
                "" => format!("{:x}, not started", member.id),
                name => name.to_owned(),
            },
            response: self.first_status(member),
        });
        found.sort_by(|left, right| left.name.cmp(&right.name));
        found
    }

    /// Returns the member's status from the first client URL that responds. A member may have several client URLs, some
    /// of which this host cannot reach.
    fn first_status(self, member: &PeerMember) -> Result<(MemberStatus, Duration), String> {
        let mut why = "it has no client URL".to_owned();
        let started = clock::now();
        for url in &member.client_urls {
            let result = url.parse::<HttpUrl>().and_then(|url| {
                let left = self.timeout.saturating_sub(started.elapsed());
                let address = MemberAddress::new(self.spec, url);
                let mut client = MemberClient::connect_for_probe(&address, left).map_err(|it| short_error(&it))?;
                let before = clock::now();
                let status = client.status().map_err(|it| short_error(&it))?;
                // Another member may have taken over the address, and a URL such as localhost reaches this host's own.
                if status.member_id != member.id {
                    return Err(format!("another member responds at {address}"));
                }
                Ok((status, before.elapsed()))
            });
            match result {
                Ok(response) => return Ok(response),
                Err(error) => why = error,
            }
        }
        Err(why)
    }
}

/// Extracts the cluster's alarms from the responses. Every member that responds reports the alarms of the whole
/// cluster.
fn alarms(members: &[MemberOverview]) -> Result<Vec<Alarm>, String> {
    let statuses: Vec<&MemberStatus> = members
        .iter()
        .flat_map(|member| &member.response)
        .map(|(status, _)| status)
        .collect();
    if statuses.is_empty() {
        let mut unresponsive = members.iter().filter_map(|it| it.response.as_ref().err());
        return Err(unresponsive.next().cloned().unwrap_or_default());
    }
    let raised: BTreeSet<Alarm> = statuses.iter().flat_map(|status| status.alarms()).collect();
    Ok(raised.into_iter().collect())
}

fn unreachable_member(name: String, why: String) -> MemberOverview {
    let response = Err(why);
    MemberOverview { name, response }
}

/// Formats an error without the member's address, because the address is already shown next to the error.
fn short_error(error: &MemberError) -> String {
    match error {
        MemberError::Unreachable { cause, .. } => cause.clone(),
        MemberError::TimedOut { timeout, .. } => {
            format!("no response within {:.1} s", timeout.as_secs_f64())
        }
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_tests::fixture::{PRODUCTION, block_on};
    use holdfast_tests::member::Product;

    use super::*;
    use crate::client::test_server::spec_of;

    #[test]
    fn status_of_another_member_is_rejected() {
        let server = block_on(PRODUCTION.start(Product::Holdfast));
        let spec = spec_of(&server);
        let query = ClusterQuery {
            spec: &spec,
            peers: &[],
            timeout: Duration::from_secs(30),
        };
        let mut member = query.members_from_local().expect("members").remove(0);
        query.first_status(&member).expect("its own status");
        member.id ^= 1;
        let error = query.first_status(&member).expect_err("another ID");
        assert!(error.starts_with("another member responds at"), "{error}");
    }
}
