//! Bootstraps a member without data: it creates a new cluster with others or joins a running one.
//!
//! Decisions are separate from I/O: [`ClusterQuerier`] sends the queries, and the functions here and in the submodules
//! evaluate the responses.

mod discovery;
mod force_new_cluster;
mod join;
mod srv;

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use consensus::{ConfigurationChange, ConfigurationChangeKind, Entry, EntryKind};
use state_machine::{Member, MemberId, go_json};

use crate::config::identity::{ClusterId, NodeIdentity};
use crate::config::{
    Config, Discovery, InitialClusterState, InitialMember, PeerUrl, UrlTarget, check_own_member, own_index,
};
use crate::startup::start_error::StartError;

pub(crate) use discovery::{DiscoveryService, KeyListing, ListedKey};
pub(crate) use force_new_cluster::{ForceNewClusterPlan, RecoveredLog, plan_single_member};

/// Timeout for queries to members of a new cluster, which do not respond until they have started; etcd's value.
const NEW_CLUSTER_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for queries to a running cluster, whose response this member needs; etcd's value.
const RUNNING_CLUSTER_TIMEOUT: Duration = Duration::from_secs(10);

/// Queries to other members, DNS and the discovery service. [`crate::startup::peer_query::NetworkQuerier`] is the real
/// implementation.
pub(crate) trait ClusterQuerier {
    /// The cluster's members according to the member at `url`.
    fn members(&self, url: &str, timeout: Duration) -> Result<RemoteMembers, QueryError>;
    /// The cluster version according to the member at `url`.
    fn cluster_version(&self, url: &str) -> Result<String, QueryError>;
    /// Whether a downgrade of the cluster is in progress.
    fn downgrade_enabled(&self, url: &str) -> Result<bool, QueryError>;
    /// Whether the member at `url` knows that the operator has agreed to drop the v2 keys of `cluster`.
    fn has_v2_consent(&self, url: &str, cluster: ClusterId) -> Result<bool, QueryError>;
    /// The addresses of a host.
    fn addresses(&self, host: &str, port: u16) -> Result<Vec<SocketAddr>, QueryError>;
    /// The SRV records of a name.
    ///
    /// # Errors
    /// If there are none, or DNS does not respond.
    fn srv(&self, name: &str) -> Result<Vec<SrvRecord>, QueryError>;
    /// A client of the discovery service.
    fn discovery_service(&self, discovery: &Discovery) -> Box<dyn DiscoveryService + '_>;
}

/// Why a query failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{target}: {reason}")]
pub struct QueryError {
    /// The URL or name.
    pub target: String,
    pub reason: String,
}

/// The members of a running cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RemoteMembers {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// All members.
    pub members: Vec<Member>,
}

/// The relevant fields of an SRV record.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SrvRecord {
    /// The record's priority; lower values come first.
    pub priority: u16,
    /// The host, without a trailing dot.
    pub host: String,
    pub port: u16,
}

/// The initial state of a member's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BootstrapState {
    /// The ids of the member and its cluster.
    pub identity: NodeIdentity,
    /// The first entries, all committed; empty when joining a running cluster.
    pub entries: Vec<Entry>,
    /// The other members of the running cluster, which are not in the log yet.
    pub remotes: Vec<Member>,
}

/// Determines the initial state of the member of `config`. Writes nothing.
///
/// # Errors
/// The invalid setting, or why the cluster does not accept the member.
pub(crate) fn bootstrap(config: &Config, querier: &dyn ClusterQuerier) -> Result<BootstrapState, StartError> {
    if let Some(error) = config.bootstrap_error() {
        return Err(StartError::Setting(error.to_string()));
    }
    if config.discovery.is_some() && config.initial_cluster_state == InitialClusterState::Existing {
        let reason = "discovery should not be set when joining existing initial cluster; list its \
                    members in --initial-cluster";
        return Err(StartError::Setting(reason.to_owned()));
    }
    let listed = match (&config.discovery, &config.discovery_srv) {
        (Some(settings), _) => discovery::members(config, &settings.token, &*querier.discovery_service(settings))?,
        (None, Some(discovery)) => srv::members(discovery, &config.name, &config.initial_advertise_peer_urls, querier)?,
        (None, None) => config.initial_cluster.clone(),
    };
    match config.initial_cluster_state {
        InitialClusterState::New => create_cluster(config, &listed, querier),
        InitialClusterState::Existing => join(config, &listed, querier),
    }
}

/// Creates a cluster together with the other listed members.
fn create_cluster(
    config: &Config,
    listed: &[InitialMember],
    querier: &dyn ClusterQuerier,
) -> Result<BootstrapState, StartError> {
    // 1. Check that the list contains this member's own URLs, or URLs with the same addresses.
    let advertised = &config.initial_advertise_peer_urls;
    let addresses = |host: &str, port| querier.addresses(host, port);
    let own = own_member(&config.name, advertised, listed, &addresses).map_err(StartError::Setting)?;

    // 2. Derive the ids from the list.
    let members = first_members(listed, &config.initial_cluster_token);
    let ids: Vec<MemberId> = members.iter().map(|member| member.id).collect();
    let identity = NodeIdentity {
        cluster: ClusterId::from_members(&ids),
        member: ids[own],
    };

    // 3. Reject a member that was bootstrapped before and lost its data: its votes are lost, too.
    let urls = others_urls(listed, own);
    let response = urls
        .iter()
        .find_map(|url| querier.members(url, NEW_CLUSTER_TIMEOUT).ok());
    if response.is_some_and(|remote| has_served_clients(identity.member, &remote.members)) {
        let reason = already_bootstrapped(identity.member, &config.data_dir);
        return Err(StartError::Setting(reason));
    }
    Ok(BootstrapState {
        identity,
        entries: bootstrap_entries(members),
        remotes: Vec::new(),
    })
}

/// Resolves a host.
pub(crate) type HostResolver<'a> = dyn Fn(&str, u16) -> Result<Vec<SocketAddr>, QueryError> + 'a;

/// Returns the index of the member `name` in the list. Its listed URLs must equal the advertised URLs, or resolve to
/// the same addresses.
///
/// # Errors
/// The difference between both lists of URLs.
pub fn own_member(
    name: &str,
    advertised: &[PeerUrl],
    listed: &[InitialMember],
    addresses: &HostResolver<'_>,
) -> Result<usize, String> {
    let own = own_index(name, listed).map_err(|refusal| refusal.to_string())?;
    let Err(refusal) = check_own_member(name, advertised, listed) else {
        return Ok(own);
    };
    match join::same_urls(&listed[own].peer_urls, advertised, addresses) {
        Ok(true) => Ok(own),
        Ok(false) => Err(refusal.to_string()),
        Err(error) => Err(format!("{refusal} ({error})")),
    }
}

/// Joins a running cluster as a member that was added to it.
fn join(config: &Config, listed: &[InitialMember], querier: &dyn ClusterQuerier) -> Result<BootstrapState, StartError> {
    let own = own_index(&config.name, listed)?;

    // 1. Get the members from the first other member that responds.
    let mut failures = Vec::new();
    let remote = others_urls(listed, own).iter().find_map(|url| {
        let response = querier.members(url, RUNNING_CLUSTER_TIMEOUT);
        response.map_err(|error| failures.push(error.to_string())).ok()
    });
    let Some(remote) = remote else {
        return Err(StartError::Cluster(join::unreachable_message(&failures)));
    };
    let RemoteMembers { cluster, members } = remote;
    if members.is_empty() {
        return Err(StartError::Cluster(join::no_members_message()));
    }

    // 2. Check that `--initial-cluster` and the running cluster have the same members. The ids come from the running
    // cluster.
    let member = join::own_id(listed, own, &members, querier).map_err(StartError::Cluster)?;
    join::check_learners(&members, config.max_learners).map_err(StartError::Cluster)?;
    if has_served_clients(member, &members) {
        // etcd lets such a member join, so Holdfast only warns.
        tracing::warn!(
            member_id = %member,
            "this member was in the cluster before and has lost its data, including its votes; it \
             is safer to remove it and add it as a new member"
        );
    }

    // 3. Check the versions of the others.
    let mut remotes = members;
    remotes.retain(|other| other.id != member);
    join::check_versions(&remotes, querier).map_err(StartError::Cluster)?;
    Ok(BootstrapState {
        identity: NodeIdentity { cluster, member },
        entries: Vec::new(),
        remotes,
    })
}

/// The initial members of a new cluster, in the order of the list.
pub fn first_members(listed: &[InitialMember], token: &str) -> Vec<Member> {
    let member = |first: &InitialMember| {
        let peer_urls: Vec<String> = first.peer_urls.iter().map(ToString::to_string).collect();
        Member {
            id: MemberId::from_peer_urls(&peer_urls, token),
            peer_urls,
            learner: false,
            name: first.name.clone(),
            client_urls: Vec::new(),
        }
    };
    listed.iter().map(member).collect()
}

/// The first log entries, which are the same on every initial member. The entries add all members, in ascending order
/// of their ids.
pub fn bootstrap_entries(mut members: Vec<Member>) -> Vec<Entry> {
    members.sort_by_key(|member| member.id);
    let entry = |(number, member): (usize, &Member)| {
        let context = go_json(member);
        let change = ConfigurationChange {
            id: 0,
            kind: ConfigurationChangeKind::AddNode,
            node_id: consensus::NodeId(member.id.0),
            context: Some(context.into()),
        };
        Entry {
            kind: EntryKind::ConfChange,
            term: consensus::Term(1),
            index: consensus::Index(number as u64 + 1),
            data: change.encode(),
        }
    };
    members.iter().enumerate().map(entry).collect()
}

/// The peer URLs of all members but the one at index `own`, in the order in which they are queried.
fn others_urls(listed: &[InitialMember], own: usize) -> Vec<&str> {
    let mut urls: Vec<&str> = listed
        .iter()
        .enumerate()
        .filter(|(index, _)| *index != own)
        .flat_map(|(_, member)| member.peer_urls.iter().map(|url| url.as_str()))
        .collect();
    urls.sort_unstable();
    urls
}

/// The addresses of a URL's host; empty for a Unix socket.
fn addresses(url: &PeerUrl, resolve: &HostResolver<'_>) -> Result<Vec<SocketAddr>, QueryError> {
    match url.target() {
        UrlTarget::Port(host, port) => resolve(host, *port),
        UrlTarget::File(_) => Ok(Vec::new()),
    }
}

/// Whether the member `id` has published its client URLs, which it does when it first serves clients.
fn has_served_clients(id: MemberId, members: &[Member]) -> bool {
    members
        .iter()
        .any(|member| member.id == id && !member.client_urls.is_empty())
}

fn already_bootstrapped(id: MemberId, data_dir: &Path) -> String {
    format!(
        "member {id} has already been bootstrapped, but {} does not contain its data: restore the \
         directory, or remove the member from the cluster, add it as a new one and start it with \
         --initial-cluster-state=existing",
        data_dir.display()
    )
}

#[cfg(test)]
pub(crate) mod tests;
