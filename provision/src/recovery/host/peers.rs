//! Checks whether the cluster is still running without this host. Creating another cluster next to it would cause split
//! brain: both clusters would accept writes, and the members of one cluster would tell the members of the other that
//! they were removed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::client::contact::own_peer;
use crate::client::net::{NoResponse, Reason};
use crate::client::{PeerListing, PeerMember, ProbeResult, parallel_map, peer_address, probe_peer};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{ClusterId, HttpUrl, MEMBERS_MAX, MemberId, Spec, quorum};
use crate::diagnosis::{ObservedPeer, observation, observe_peer};
use crate::recovery::liveness::{Contact, Response};

/// Timeout for probing a member. A member that has just started on a slow host needs a while to respond, whereas a
/// member that is down is detected at once.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of peer URLs to probe. A member may have several peer URLs, and may have moved once or twice.
const ADDRESSES_MAX: usize = 4 * MEMBERS_MAX;

/// The state of the member at a peer URL.
enum PeerState {
    /// No connection was established, for this reason.
    Unreachable(String),
    /// The member runs, but has no leader.
    NoLeader { cluster: ClusterId },
    /// The member runs and has a leader.
    HasLeader { cluster: ClusterId, leader: MemberId },
    /// The member runs, but has not read its log yet.
    Starting { cluster: ClusterId },
    /// The member runs, but its state cannot be determined.
    Unknown(String),
}

/// The cluster that a restore is about to create. Other hosts may have created it already, because restoring the same
/// backup gives the same cluster on every host.
pub(crate) struct NewCluster<'a> {
    pub(crate) id: ClusterId,
    /// This host's peer URLs in the new cluster, as `URL,...`.
    pub(crate) own: &'a str,
}

/// Queries the members at the URLs of `peers`, which maps them to names, and all members that those know. The members
/// that the run is `stopping` do not count.
///
/// # Errors
/// When a member has a leader, or the other members are enough to elect one. A leader in the cluster `allowed` is
/// accepted, but only if this host has never served there: replacing the data would make its member forget its votes.
pub(super) fn probe_members(
    spec: &Spec,
    peers: BTreeMap<String, String>,
    stopping: &[String],
    allowed: Option<&NewCluster<'_>>,
) -> Result<Vec<Contact>, CommandError> {
    let (mut contacts, mut leaderless) = (Vec::new(), BTreeSet::new());
    let (mut queried, mut pending) = (BTreeMap::new(), peers);
    while !pending.is_empty() {
        let results = parallel_map(&pending, |(peer, name)| {
            (peer.clone(), name.clone(), state_at(spec, peer))
        });
        queried.append(&mut pending);
        for (peer, name, (state, members)) in results {
            for member in &members {
                let new = member.peer_urls.iter().filter(|url| !queried.contains_key(*url));
                pending.extend(new.map(|url| (url.clone(), member.label())));
            }
            if stopping.contains(&name) {
                continue;
            }
            if let Some(refusal) = blocking_reason(&peer, &state, &members, allowed) {
                return Err(refusal);
            }

            let is_new = |cluster| allowed.is_some_and(|new| new.id == cluster);
            let response = match state {
                // The caller has asked this host's member. That rejects a peer connection from loopback, to which Debian
                // maps the host's own name, and serves no client while it waits for a quorum.
                _ if own_peer(spec).as_ref() == Some(&peer) => continue,
                PeerState::Unreachable(why) => Response::Silent(why),
                PeerState::Unknown(why) => Response::Unknown(why),
                PeerState::NoLeader { cluster } if !is_new(cluster) => {
                    leaderless.insert(peer);
                    if is_quorum(&leaderless, &members) {
                        return Err(majority_is_running(cluster));
                    }
                    Response::Running
                }
                PeerState::NoLeader { .. } | PeerState::HasLeader { .. } | PeerState::Starting { .. } => continue,
            };
            contacts.push(Contact { name, response });
        }

        if queried.len() + pending.len() > ADDRESSES_MAX {
            let why = format!("the members report more than {ADDRESSES_MAX} peer URLs, which no cluster has");
            return Err(CommandError::refused(why).hint(Hint::text(
                "list the right members in cluster.members, and check which servers respond there",
            )));
        }
    }
    Ok(contacts)
}

fn majority_is_running(cluster: ClusterId) -> CommandError {
    let why = format!("a majority of cluster {cluster} is running without this host, and may be electing a leader");
    CommandError::refused(why)
        .hint(Hint::run("see", shell_command!["provision", "members"]))
        .hint(abandon_cluster())
}

/// Whether the members at `peers` are a majority of the voters.
fn is_quorum(peers: &BTreeSet<String>, members: &[PeerMember]) -> bool {
    let voters = || members.iter().filter(|member| !member.is_learner);
    let running = voters().filter(|member| member.peer_urls.iter().any(|url| peers.contains(url)));
    running.count() >= quorum(voters().count())
}

/// Why the state of the member at `peer` prevents continuing, if it does.
fn blocking_reason(
    peer: &str,
    state: &PeerState,
    members: &[PeerMember],
    allowed: Option<&NewCluster<'_>>,
) -> Option<CommandError> {
    let is_new = |cluster: &ClusterId| allowed.is_some_and(|new| new.id == *cluster);
    let own = allowed.map_or("", |new| new.own);
    let is_own = |url: &String| own.split(',').any(|own| own == url);
    let has_served = |it: &PeerMember| !it.client_urls.is_empty() && it.peer_urls.iter().any(is_own);
    Some(match state {
        PeerState::Unreachable(_) | PeerState::Unknown(_) | PeerState::NoLeader { .. } => return None,
        PeerState::HasLeader { cluster, .. } if is_new(cluster) && members.iter().any(has_served) => {
            CommandError::refused(format!(
                "according to the member at {peer}, this host already serves in cluster {cluster}, which is the \
                 one that this restore would create"
            ))
            .hint(Hint::run(
                "to start it again",
                shell_command!["systemctl", "start", "holdfast.service"],
            ))
        }
        PeerState::HasLeader { cluster, .. } | PeerState::Starting { cluster } if is_new(cluster) => {
            return None;
        }
        PeerState::Starting { cluster } => {
            CommandError::refused(format!("the member at {peer} of cluster {cluster} is starting"))
                .hint(Hint::text("run this again when it has started"))
                .hint(abandon_cluster())
        }
        PeerState::HasLeader { cluster, leader } => CommandError::refused(format!(
            "the member at {peer} has a leader, {leader} of cluster {cluster}: the cluster is running without \
             this host"
        ))
        .hint(Hint::run(
            "to bring this host back",
            shell_command!["provision", "recover"],
        ))
        .hint(Hint::text(
            "if the server's log says that the members began from different data, first stop it, and move the \
             directory member out of its data directory",
        ))
        .hint(abandon_cluster()),
    })
}

/// The state of the member at `peer`, and the members that it knows.
fn state_at(spec: &Spec, url: &str) -> (PeerState, Vec<PeerMember>) {
    // No server can listen on an invalid URL, so the peer counts as unreachable.
    let Ok(parsed) = url.parse::<HttpUrl>() else {
        return (PeerState::Unreachable("its URL is invalid".to_owned()), Vec::new());
    };
    let ObservedPeer { peer, listing, .. } = observe_peer(spec, url, PROBE_TIMEOUT);
    let probe = peer.probe.expect("the peer was asked");
    if let Some(listing) = listing {
        return (state_of_running(url, &listing, probe.client), listing.members);
    }

    let awaits_bootstrap = || {
        matches!(
            probe_peer(&peer_address(spec, parsed), PROBE_TIMEOUT),
            ProbeResult::Ready(_)
        )
    };
    let error = probe.peer_error.expect("a valid URL has a listing or an error");
    let state = if error.reason.is_connect_failure() {
        PeerState::Unreachable(error.to_string())
    } else if error.reason == Reason::Unresponsive && awaits_bootstrap() {
        PeerState::Unreachable("its host is empty".to_owned())
    } else {
        PeerState::Unknown(error.to_string())
    };
    (state, Vec::new())
}

/// The state of the member whose peer port at `url` has sent `listing`.
fn state_of_running(url: &str, listing: &PeerListing, client: Result<observation::Response, NoResponse>) -> PeerState {
    let cluster = listing.cluster_id;
    let has_served =
        |member: &PeerMember| member.peer_urls.iter().any(|own| own == url) && !member.client_urls.is_empty();
    match client.map(|response| response.status) {
        _ if listing.members.is_empty() => PeerState::Starting { cluster },
        Ok(status) => match status.leader_id {
            Some(leader) => PeerState::HasLeader {
                cluster: status.cluster_id,
                leader,
            },
            None => PeerState::NoLeader { cluster },
        },
        Err(error) if listing.members.iter().any(has_served) => PeerState::Unknown(error.message),
        // A member that has never served has no client URL, so it counts as having no leader. A leader is still found,
        // because the members that it knows are queried too.
        Err(_) => PeerState::NoLeader { cluster },
    }
}

fn abandon_cluster() -> Hint {
    Hint::run(
        "to abandon that cluster, first run on all of its hosts",
        shell_command!["systemctl", "disable", "--now", "holdfast.service"],
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_restore_is_refused_once_member_has_served() {
        let member = |peer: &str, clients: &[&str]| PeerMember {
            id: MemberId(1),
            peer_urls: vec![peer.to_owned()],
            client_urls: clients.iter().map(|&url| url.to_owned()).collect(),
            ..PeerMember::default()
        };
        let new = NewCluster {
            id: ClusterId(5),
            own: "http://a:2380,http://a:3380",
        };
        let refused = |cluster, members: &[PeerMember]| {
            let state = PeerState::HasLeader {
                cluster: ClusterId(cluster),
                leader: MemberId(2),
            };
            blocking_reason("http://b:2380", &state, members, Some(&new)).is_some()
        };
        let other = member("http://b:2380", &["http://b:2379"]);
        assert!(!refused(5, &[other.clone(), member("http://a:3380", &[])]));
        assert!(refused(
            5,
            &[other.clone(), member("http://a:3380", &["http://a:2379"])]
        ));
        assert!(refused(6, &[other]), "another cluster has a leader");
    }

    #[test]
    fn quorum_counts_each_voter_once_and_no_learner() {
        let member = |urls: &str, is_learner| PeerMember {
            peer_urls: urls.chars().map(String::from).collect(),
            is_learner,
            ..PeerMember::default()
        };
        let members = [
            member("aA", false),
            member("b", false),
            member("c", false),
            member("l", true),
        ];
        for (running, expected) in [("ab", true), ("a", false), ("aA", false), ("al", false)] {
            let peers = running.chars().map(String::from).collect();
            assert_eq!(is_quorum(&peers, &members), expected, "{running}");
        }
    }
}
