//! Checks before a new member joins a running cluster.

use std::net::SocketAddr;

use state_machine::{Member, MemberId, version_numbers};

use super::{ClusterQuerier, HostResolver, QueryError, addresses};
use crate::config::{ETCD_VERSION, InitialMember, PeerUrl};

/// The minimum cluster version that etcd supports.
const CLUSTER_VERSION_MIN: (u64, u64) = (3, 0);

/// Returns the id that the cluster has for the member at index `own` of `--initial-cluster`. That list must match the
/// cluster's members: their URLs must be equal or resolve to the same addresses.
pub(super) fn own_id(
    listed: &[InitialMember],
    own: usize,
    remote: &[Member],
    querier: &dyn ClusterQuerier,
) -> Result<MemberId, String> {
    let validation_error = |what: String| {
        let known: Vec<String> = remote
            .iter()
            .map(|member| format!("{}={}", member.id, member.peer_urls.join(",")))
            .collect();
        format!(
            "error validating peerURLs {}: {what}; --initial-cluster must list exactly these \
             members: correct it, or add this member to the cluster first",
            known.join(" ")
        )
    };
    if remote.len() != listed.len() {
        return Err(validation_error("member count is unequal".to_owned()));
    }
    let mut found = None;
    for member in remote {
        let index = find_index(member, listed, querier).map_err(|error| {
            let resolver = error.map_or_else(|| "none".to_owned(), |error| error.to_string());
            validation_error(format!(
                "PeerURLs: no match found for existing member ({}, {:?}), last resolver error ({resolver})",
                member.id, member.peer_urls
            ))
        })?;
        if index == own {
            found = Some(member.id);
        }
    }
    found.ok_or_else(|| {
        let name = &listed[own].name;
        validation_error(format!("none of them is {name}"))
    })
}

/// Finds a member of the running cluster in `--initial-cluster` and returns its index. If the member is not listed,
/// returns the last DNS error.
fn find_index(
    member: &Member,
    listed: &[InitialMember],
    querier: &dyn ClusterQuerier,
) -> Result<usize, Option<QueryError>> {
    let urls: Result<Vec<_>, _> = member.peer_urls.iter().map(|url| PeerUrl::to_advertise(url)).collect();
    let mut urls = urls.map_err(|_| None)?;
    urls.sort();
    if let Some(index) = listed.iter().position(|listed| listed.peer_urls == urls) {
        return Ok(index);
    }
    let mut failure = None;
    for (index, listed) in listed.iter().enumerate() {
        let addresses = |host: &str, port| querier.addresses(host, port);
        match same_urls(&urls, &listed.peer_urls, &addresses) {
            Ok(true) => return Ok(index),
            Ok(false) => {}
            Err(error) => failure = Some(error),
        }
    }
    Err(failure)
}

/// Whether both lists of URLs have the same targets.
///
/// # Errors
/// If a host name cannot be resolved.
pub(super) fn same_urls<'a>(
    a: &'a [PeerUrl],
    b: &'a [PeerUrl],
    resolve: &HostResolver<'_>,
) -> Result<bool, QueryError> {
    if a.len() != b.len() {
        return Ok(false);
    }
    let resolved = |url: &'a PeerUrl| Ok((url, addresses(url, resolve)?));
    let mut left = b.iter().map(resolved).collect::<Result<Vec<_>, _>>()?;
    for url in a {
        let (_, addresses) = resolved(url)?;
        let same = |(other, found): &(&PeerUrl, Vec<SocketAddr>)| {
            url.is_secure() == other.is_secure()
                && (url.target() == other.target() || addresses.iter().any(|address| found.contains(address)))
        };
        match left.iter().position(same) {
            Some(index) => drop(left.swap_remove(index)),
            None => return Ok(false),
        }
    }
    Ok(true)
}

/// Checks that the number of learners in the cluster is within this member's limit `max`.
pub(super) fn check_learners(remote: &[Member], max: usize) -> Result<(), String> {
    let learners = remote.iter().filter(|member| member.learner).count();
    if learners <= max {
        Ok(())
    } else {
        Err(format!(
            "membership: too many learner members in cluster: {learners}; set --max-learners to \
             the value of the other members"
        ))
    }
}

/// Queries the other members for the cluster version and checks that this member is compatible.
pub(super) fn check_versions(remotes: &[Member], querier: &dyn ClusterQuerier) -> Result<(), String> {
    let version_of = |member: &Member| {
        member.peer_urls.iter().find_map(|url| {
            let response = querier.cluster_version(url);
            response
                .inspect_err(|error| {
                    tracing::warn!(%error, "a member did not return the cluster version");
                })
                .ok()
        })
    };
    let versions: Vec<String> = remotes.iter().filter_map(version_of).collect();
    if are_compatible(&versions, Downgrade::Off) {
        return Ok(());
    }
    // The downgrade status is queried last, because that query gets no response without a quorum.
    let mut urls = remotes.iter().flat_map(|member| &member.peer_urls);
    let is_compatible = are_compatible(&versions, Downgrade::Enabled)
        && urls.any(|url| querier.downgrade_enabled(url).unwrap_or(false));
    if is_compatible {
        Ok(())
    } else {
        Err(format!(
            "incompatible with current running cluster: its members report cluster versions \
             {versions:?}, and this member supports 3.0.0 to {}; if the list is empty, check that \
             a member is reachable",
            ETCD_VERSION
        ))
    }
}

/// Whether a downgrade of the cluster is in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Downgrade {
    Off,
    Enabled,
}

/// Whether at least one of these cluster versions is known, and all known versions are compatible with this binary. A
/// string that is not a version means that the cluster has not decided on a version yet.
pub(super) fn are_compatible(versions: &[String], downgrade: Downgrade) -> bool {
    let (major, minor) = version_numbers(ETCD_VERSION).expect("our own version is valid");
    let newest = match downgrade {
        Downgrade::Off => (major, minor),
        Downgrade::Enabled => (major, minor + 1),
    };
    let known: Vec<(u64, u64)> = versions.iter().filter_map(|version| version_numbers(version)).collect();
    let is_compatible = |version: &(u64, u64)| (CLUSTER_VERSION_MIN..=newest).contains(version);
    !known.is_empty() && known.iter().all(is_compatible)
}

/// The error if no other member responds.
pub(super) fn unreachable_message(failures: &[String]) -> String {
    let failures = if failures.is_empty() {
        "--initial-cluster lists no other member".to_owned()
    } else {
        failures.join("; ")
    };
    format!(
        "cannot fetch cluster info from peer urls: could not retrieve cluster information from the \
         given URLs ({failures}); list all members in --initial-cluster and check that one of them \
         is reachable, or set --initial-cluster-state=new to create a new cluster"
    )
}

/// The error if the responding member is not in a cluster yet.
pub(super) fn no_members_message() -> String {
    "cannot fetch cluster info from peer urls: failed to get raft cluster member(s) from the given \
     URLs; try again when the cluster has a leader"
        .to_owned()
}
