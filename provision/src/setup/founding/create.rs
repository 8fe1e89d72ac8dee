//! Decides whether this host may start as one of the initial members of a new cluster.
//!
//! A cluster of the listed members may already exist and only be unreachable. A quorum of the members created that
//! cluster, so any quorum includes at least one member that had data. Hence a host waits until a quorum of the listed
//! hosts, including itself, report that they have no data. A host reports this either through [`super::ReadyListener`],
//! or through a server that has just started with the same member list and has not seen this member yet.
//!
//! This cannot detect that a quorum of hosts lost both their disk and their records at the same time while the others
//! are down. Setting `cluster.expect` to the number of all members closes this gap, at the price of waiting for all
//! of them.

use crate::client::{PeerMember, ProbeResult};
use crate::command::{ErrorKind, Failure, Hint, shell_command};
use crate::config::{ClusterId, ListedMember, MemberId};

/// The cluster that this host is about to create.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BootstrapSpec<'a> {
    pub(crate) own: &'a ListedMember,
    pub(crate) members: &'a [ListedMember],
    /// Whether the names in the member list are the members' real names. DNS discovery provides only addresses.
    pub(crate) names_known: bool,
    /// How many hosts must be ready, including this one.
    pub(crate) expect: usize,
    pub(crate) cluster_id: ClusterId,
}

/// The decision whether this host may start now or has to wait.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BootstrapDecision {
    /// Start: this many hosts are ready, including this one.
    Create { ready: usize },
    /// Wait: too few hosts are ready. Holds the number of ready hosts, including this one, and the reason why each
    /// other host is not ready.
    Wait {
        ready: usize,
        missing: Vec<(String, String)>,
    },
}

/// Why this host must not start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BootstrapRefusal {
    #[error(
        "{name} has served cluster {cluster} as member {member}, according to {reported_by}, but this host does not have its data. An empty member of that name would forget its votes"
    )]
    LostData {
        name: String,
        member: MemberId,
        cluster: ClusterId,
        reported_by: String,
    },
    #[error("cluster {cluster} at {reported_by} already lists {name} as a member, so no new cluster was created")]
    AlreadyAdded {
        name: String,
        cluster: ClusterId,
        reported_by: String,
    },
    #[error(
        "{reported_by} belongs to cluster {cluster}, in which {name} is not a member, so no new cluster was created"
    )]
    NotAMember {
        name: String,
        cluster: ClusterId,
        reported_by: String,
    },
    #[error(
        "{reported_by} is ready too, but as {reported_name}, for cluster {reported_cluster} instead of {own}: cluster.members and cluster.token must be the same on all hosts, and each host must be listed under its own name. Nothing was changed"
    )]
    ConfigMismatch {
        reported_by: String,
        reported_name: String,
        reported_cluster: ClusterId,
        own: ClusterId,
    },
    #[error(
        "the data in {data_dir} belongs to cluster {cluster}, which does not match cluster.members: {unknown_members} are not in it"
    )]
    AnotherCluster {
        cluster: String,
        unknown_members: String,
        data_dir: String,
    },
}

impl Failure for BootstrapRefusal {
    fn kind(&self) -> ErrorKind {
        match self {
            BootstrapRefusal::ConfigMismatch { .. } => ErrorKind::BadConfiguration,
            _ => ErrorKind::RefusedForSafety,
        }
    }

    fn hints(&self) -> Vec<Hint> {
        let join = |peer: &str| shell_command!["provision", "join", "--peer", peer];
        match self {
            BootstrapRefusal::LostData { name, .. } => vec![
                Hint::text("put the data back, or mount its disk"),
                Hint::run(
                    "if it is lost, on this host",
                    shell_command!["provision", "replace", name],
                ),
            ],
            BootstrapRefusal::AlreadyAdded { reported_by, .. } => {
                vec![Hint::run("to join as that member, on this host", join(reported_by))]
            }
            BootstrapRefusal::NotAMember { reported_by, .. } => vec![
                Hint::run("to join it, on this host", join(reported_by)),
                Hint::text("if it is the wrong cluster, correct cluster.members"),
            ],
            BootstrapRefusal::ConfigMismatch { .. } => Vec::new(),
            BootstrapRefusal::AnotherCluster { .. } => vec![
                Hint::run(
                    "to keep this data, set cluster.mode = \"single\" here, and \"join\" on the others; there run",
                    shell_command!["provision", "join"],
                ),
                Hint::run(
                    "otherwise stop holdfast.service, move the data away, and run",
                    shell_command!["provision", "bootstrap"],
                ),
            ],
        }
    }
}

/// Listed members that the cluster does not have, neither by name nor by peer URL.
pub(crate) fn unknown_members(listed: &[ListedMember], members: &[PeerMember]) -> Vec<String> {
    let is_known = |listed: &&ListedMember| {
        members
            .iter()
            .any(|member| member.name == listed.name.as_str() || member.peer_urls.contains(&listed.peer.to_string()))
    };
    listed
        .iter()
        .filter(|listed| !is_known(listed))
        .map(|listed| listed.name.to_string())
        .collect()
}

/// Decides whether this host may start, from the responses of the other listed members.
///
/// # Errors
/// When a cluster already exists, or the hosts are configured for different clusters.
pub(crate) fn decide_bootstrap(
    bootstrap: &BootstrapSpec<'_>,
    probes: &[(&ListedMember, ProbeResult)],
) -> Result<BootstrapDecision, BootstrapRefusal> {
    let mut ready = 1;
    let mut missing = Vec::new();
    for (member, probe) in probes {
        match probe {
            ProbeResult::Unreachable(why) | ProbeResult::Unrecognized(why) => {
                missing.push((member.name.to_string(), why.clone()));
            }
            ProbeResult::Ready(reported) => {
                let name_matches = !bootstrap.names_known || reported.name == member.name.as_str();
                if reported.founds != bootstrap.cluster_id || !name_matches {
                    return Err(BootstrapRefusal::ConfigMismatch {
                        reported_by: member.peer.to_string(),
                        reported_name: reported.name.clone(),
                        reported_cluster: reported.founds,
                        own: bootstrap.cluster_id,
                    });
                }
                ready += 1;
            }
            ProbeResult::Member { cluster_id, members } => {
                check_never_started(bootstrap, member, *cluster_id, members)?;
                ready += 1;
            }
        }
    }
    Ok(if ready >= bootstrap.expect {
        BootstrapDecision::Create { ready }
    } else {
        BootstrapDecision::Wait { ready, missing }
    })
}

/// Checks that the cluster of a running server allows this member to start.
fn check_never_started(
    bootstrap: &BootstrapSpec<'_>,
    reported_by: &ListedMember,
    cluster: ClusterId,
    members: &[PeerMember],
) -> Result<(), BootstrapRefusal> {
    let (own_name, own_peer) = (bootstrap.own.name.as_str(), bootstrap.own.peer.to_string());
    let reported_by = reported_by.peer.to_string();
    let name = own_name.to_owned();
    let is_same_cluster = cluster == bootstrap.cluster_id;
    if members.is_empty() && is_same_cluster {
        // The other server has just started and has not read its own log yet, so it does not prevent this member from
        // starting.
        return Ok(());
    }
    let has_own_peer_url = |member: &&PeerMember| member.peer_urls.contains(&own_peer);
    let own = members
        .iter()
        .find(has_own_peer_url)
        .or_else(|| members.iter().find(|member| member.name == own_name));
    match own {
        None => Err(BootstrapRefusal::NotAMember {
            name,
            cluster,
            reported_by,
        }),
        Some(own) if !own.client_urls.is_empty() => Err(BootstrapRefusal::LostData {
            name,
            member: own.id,
            cluster,
            reported_by,
        }),
        Some(own) if is_same_cluster && (own.name == own_name || !bootstrap.names_known) && !own.is_learner => Ok(()),
        Some(_) => Err(BootstrapRefusal::AlreadyAdded {
            name,
            cluster,
            reported_by,
        }),
    }
}
