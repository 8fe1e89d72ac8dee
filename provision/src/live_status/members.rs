//! Queries all members of the cluster in parallel. If this host's member does not respond, other members provide the
//! list of members.

use std::collections::BTreeSet;
use std::time::Duration;

use super::MemberGlance;
use crate::clock;
use crate::member::{
    Address, Alarm, Client, Heard, MemberError, MemberStatus, PeerMember, hear, peer_address,
};
use crate::spec::{HttpUrl, Spec};

/// Which members to query, and the timeout.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Asking<'a> {
    pub(crate) spec: &'a Spec,
    /// Peer URLs of the other members that this host knows of.
    pub(crate) peers: &'a [HttpUrl],
    /// The timeout for each member.
    pub(crate) limit: Duration,
}

/// The state of the members, as reported by themselves.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ClusterGlance {
    pub(crate) members: Vec<MemberGlance>,
    /// The raised alarms, or why they are unknown.
    pub(crate) alarms: Result<Vec<Alarm>, String>,
}

impl Asking<'_> {
    /// Queries every member.
    pub(crate) fn ask(self) -> ClusterGlance {
        let members = match self.listed_here() {
            Ok(members) => self.look_at_all(&members),
            Err(why) => match self.listed_elsewhere() {
                Ok(members) => self.look_at_all(&members),
                Err(mut silent) => {
                    silent.insert(0, nothing(self.spec.local_client().to_string(), why));
                    silent
                }
            },
        };
        let alarms = alarms(&members);
        ClusterGlance { members, alarms }
    }

    fn listed_here(self) -> Result<Vec<PeerMember>, String> {
        let own = Client::looking(&Address::local(self.spec), self.limit);
        own.and_then(|mut own| own.members())
            .map_err(|it| brief(&it))
    }

    /// The member list from the first peer that provides it; otherwise each peer's error.
    fn listed_elsewhere(self) -> Result<Vec<PeerMember>, Vec<MemberGlance>> {
        let heard = at_once(self.peers, |peer| {
            let address = peer_address(self.spec, peer.clone());
            (peer.to_string(), hear(&address, self.limit))
        });
        let mut silent = Vec::new();
        for (peer, heard) in heard {
            match heard {
                Heard::Member { members, .. } if !members.is_empty() => return Ok(members),
                Heard::Member { .. } => silent.push(nothing(peer, "it is starting".to_owned())),
                Heard::Ready(_) => silent.push(nothing(
                    peer,
                    "its server has not been started yet".to_owned(),
                )),
                Heard::Nothing(why) | Heard::Unclear(why) => silent.push(nothing(peer, why)),
            }
        }
        Err(silent)
    }

    fn look_at_all(self, members: &[PeerMember]) -> Vec<MemberGlance> {
        let mut found = at_once(members, |member| MemberGlance {
            name: match member.name.as_str() {
                "" => format!("{:x}, not started", member.id),
                name => name.to_owned(),
            },
            answer: self.first_answer(member),
        });
        found.sort_by(|left, right| left.name.cmp(&right.name));
        found
    }

    /// A member may have several client URLs, some of which this host cannot reach.
    fn first_answer(self, member: &PeerMember) -> Result<(MemberStatus, Duration), String> {
        let mut why = "it has no client URL".to_owned();
        let began = clock::now();
        for url in &member.client_urls {
            let asked = url.parse::<HttpUrl>().and_then(|url| {
                let left = self.limit.saturating_sub(began.elapsed());
                let address = Address::of(self.spec, url);
                let mut client = Client::looking(&address, left).map_err(|it| brief(&it))?;
                let before = clock::now();
                let status = client.status().map_err(|it| brief(&it))?;
                Ok((status, before.elapsed()))
            });
            match asked {
                Ok(answer) => return Ok(answer),
                Err(error) => why = error,
            }
        }
        Err(why)
    }
}

/// Calls `query` on all items in parallel, so that an unresponsive member does not delay the others.
fn at_once<T: Sync, R: Send>(all: &[T], ask: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let ask = &ask;
    std::thread::scope(|scope| {
        let asking: Vec<_> = all.iter().map(|it| scope.spawn(move || ask(it))).collect();
        let asked = asking.into_iter().map(std::thread::ScopedJoinHandle::join);
        asked
            .map(|answer| answer.expect("queries do not panic"))
            .collect()
    })
}

/// Every member that responds reports the alarms of the whole cluster.
fn alarms(members: &[MemberGlance]) -> Result<Vec<Alarm>, String> {
    let answers = members.iter().flat_map(|member| &member.answer);
    let statuses: Vec<&MemberStatus> = answers.map(|(status, _)| status).collect();
    if statuses.is_empty() {
        let mut silent = members.iter().filter_map(|it| it.answer.as_ref().err());
        return Err(silent.next().cloned().unwrap_or_default());
    }
    let raised = statuses.iter().flat_map(|status| status.alarms());
    let raised: BTreeSet<Alarm> = raised.collect();
    Ok(raised.into_iter().collect())
}

fn nothing(name: String, why: String) -> MemberGlance {
    let answer = Err(why);
    MemberGlance { name, answer }
}

/// Shortens an error: the address is shown next to it.
fn brief(error: &MemberError) -> String {
    match error {
        MemberError::Unreachable { cause, .. } => cause.clone(),
        MemberError::TimedOut { limit, .. } => {
            format!("no response within {:.1} s", limit.as_secs_f64())
        }
        other => other.to_string(),
    }
}
