//! Gathers the evidence for the claims behind "Healthy".

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use proto::holdfastpb::ClientCertificate;

use super::{ACCEPT_TIMEOUT, TIMEOUT};
use crate::applications::{ManagedUser, single_host};
use crate::client::net::Timeouts;
use crate::client::{MemberAddress, MemberClient, MemberError, holder};
use crate::clock;
use crate::cluster_file::history::{self, History};
use crate::command::CommandError;
use crate::config::{ClientEntry, Host, HttpUrl, Spec};
use crate::diagnosis::evidence::{Access, BlockedClient, Verdict};
use crate::diagnosis::observation::Observed;
use crate::diagnosis::rules::CRASH_WINDOW;
use crate::diagnosis::traffic::ServedUser;
use crate::host::files::lock;
use crate::host::network::addresses::{missing_address, own_addresses};
use crate::host::network::admission::{Filter, Filters};
use crate::host::records::state_file;
use crate::host::{HostError, systemd};
use crate::paths::{self, SERVER_UNIT};
use crate::pki;

/// The default timeout of etcd's clients.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn crashes() -> Observed<usize> {
    systemd::recent_crashes(SERVER_UNIT, CRASH_WINDOW).map_err(|error| error.to_string())
}

/// The users of the cluster's file, which only the record of the deployments has.
pub(super) fn deployed_users() -> Result<Option<Vec<ManagedUser>>, HostError> {
    Ok(state_file::read::<History>(history::PATH.as_ref())?.and_then(|history| history.users()))
}

/// Whether the member commits an entry, how long that takes, and whom it lets in.
pub(super) fn ask_member(
    spec: &Spec,
    deployed: Option<Vec<ManagedUser>>,
) -> (Verdict, Option<Duration>, Observed<Access>) {
    let mut client = match connect_to_voter(spec) {
        Ok(client) => client,
        Err(why) => return (Verdict::Unknown(why.clone()), None, Err(why)),
    };

    // A request for the alarms goes through the log, and changes no revision.
    let start_time = clock::now();
    let (commit, commit_time) = match client.alarms() {
        Ok(_) => (Verdict::Proven, Some(clock::now() - start_time)),
        Err(error) if is_unavailable(&error) => {
            return (Verdict::Refuted(error.to_string()), None, Err(error.to_string()));
        }
        Err(error) => (Verdict::Unknown(error.to_string()), None),
    };
    (
        commit,
        commit_time,
        access(spec, &mut client, deployed).map_err(|error| error.to_string()),
    )
}

pub(super) fn operation(spec: &Spec, server_process: Option<u32>) -> Option<String> {
    operation_on_host(server_process).or_else(|| operation_on_cluster(spec))
}

fn operation_on_host(server_process: Option<u32>) -> Option<String> {
    if !systemd::is_running() {
        return None;
    }
    let operation = if lock::is_held(paths::HOST_LOCK.as_ref()) {
        "another provision command is running"
    } else {
        // A server that waits for a quorum keeps the boot from ending.
        match systemd::system_state().as_deref() {
            Some("initializing" | "starting") if server_process.is_none() => "the host is booting",
            Some("stopping") => "the host is shutting down",
            _ => return None,
        }
    };
    Some(format!("{operation} on {}", pki::host_name()))
}

fn operation_on_cluster(spec: &Spec) -> Option<String> {
    let mut client = MemberClient::connect_for_probe(&MemberAddress::local(spec), TIMEOUT).ok()?;
    Some(holder(&mut client).ok()??.to_string())
}

/// Without a leader, a proposal would only wait for its timeout.
fn connect_to_voter(spec: &Spec) -> Observed<MemberClient> {
    let connect = |timeout| MemberClient::connect_for_probe(&MemberAddress::local(spec), timeout);
    let status = connect(TIMEOUT).and_then(|mut client| client.status());
    match status.map_err(|error| error.to_string())? {
        status if status.leader_id.is_none() => Err("the member has no leader".to_owned()),
        status if status.is_learner => Err("the member is a learner".to_owned()),
        _ => connect(COMMIT_TIMEOUT).map_err(|error| error.to_string()),
    }
}

/// Whether a write would have failed in the same way.
fn is_unavailable(error: &MemberError) -> bool {
    use tonic::Code::{DeadlineExceeded, ResourceExhausted, Unavailable};

    matches!(
        error,
        MemberError::TimedOut { .. }
            | MemberError::Refused {
                code: Unavailable | DeadlineExceeded | ResourceExhausted,
                ..
            }
    )
}

fn access(spec: &Spec, client: &mut MemberClient, deployed: Option<Vec<ManagedUser>>) -> Result<Access, CommandError> {
    let conditions = client.conditions()?;
    let seen = conditions.certificates;
    let for_others = spec.listen.client.iter().filter(|url| !url.is_loopback());
    let ports = Vec::from_iter(for_others.map(HttpUrl::port));
    let (closed_port, firewall_error, blocked_clients) = if ports.is_empty() {
        (None, None, Vec::new())
    } else {
        let (filters, own) = (Filters::read(), own_addresses()?);
        let closed = filters.blocking_all(&ports, None).map(|filter| (ports[0], filter));
        let needs_port = !has_only_local_applications(spec, &seen, &own);
        let is_local = |address: IpAddr| own.contains(&address) || address.is_loopback();
        let has_remote_client = seen
            .iter()
            .flat_map(|it| it.address.parse())
            .any(|from| !is_local(from));
        (
            closed.filter(|_| needs_port),
            filters.ruleset_error().filter(|_| needs_port && !has_remote_client),
            blocked_clients(conditions.served.iter().map(ServedUser::from), |address| {
                (!is_local(address)).then(|| filters.blocking_all(&ports, Some(address)))?
            }),
        )
    };
    Ok(Access {
        closed_port,
        blocked_clients,
        firewall_error,
        state: client.access()?,
        connecting: seen.into_iter().map(|certificate| certificate.name).collect(),
        configured: spec.clients.iter().map(ClientEntry::user).collect(),
        deployed,
        revoked: crate::applications::recorded_on_host(spec)?.revoked,
        requires_users: spec.requires_users(),
        has_plain_port: spec.keeps_plain_port(),
        lost_address: single_host::lost_address(spec)?,
        endpoint_error: endpoint_error(spec),
    })
}

/// Such a store needs no open port.
fn has_only_local_applications(spec: &Spec, seen: &[ClientCertificate], own: &BTreeSet<IpAddr>) -> bool {
    let is_local = |certificate: &ClientCertificate| certificate.address.parse().is_ok_and(|from| own.contains(&from));
    let has_connected = |client: &ClientEntry| seen.iter().any(|certificate| certificate.name == client.name);

    // One of the names is that of provision itself.
    let has_applications = seen.iter().any(|certificate| certificate.name != seen[0].name);
    has_applications && spec.clients.iter().all(has_connected) && seen.iter().all(is_local)
}

/// The clients for each of whose addresses `blocking` finds a filter.
fn blocked_clients(
    users: impl Iterator<Item = ServedUser>,
    blocking: impl Fn(IpAddr) -> Option<Filter>,
) -> Vec<BlockedClient> {
    // Many applications may share a host, and a ruleset may have thousands of rules.
    let mut known = BTreeMap::new();
    let mut judge = |address: IpAddr| Some((address, (*known.entry(address).or_insert_with(|| blocking(address)))?));
    let blocked = users.filter_map(|ServedUser { name, addresses, .. }| {
        let all: Vec<_> = addresses.into_iter().map(&mut judge).collect::<Option<_>>()?;
        let (address, filter) = *all.first()?;
        Some(BlockedClient { name, address, filter })
    });
    blocked.collect()
}

/// An endpoint that is no address of this host may be that of a NAT gateway, which only other hosts can reach.
fn endpoint_error(spec: &Spec) -> Option<String> {
    if spec.clients.is_empty() {
        return None;
    }
    let url: HttpUrl = pki::own_endpoints(spec).pop()?.parse().ok()?;
    if !matches!(url.host(), Host::Ip(_)) || missing_address(&url).is_some() {
        return None;
    }
    let timeouts = Timeouts {
        accept: ACCEPT_TIMEOUT,
        total: TIMEOUT,
    };
    let error = MemberClient::connect_for_probe(&MemberAddress::new(spec, url), timeouts).err()?;
    Some(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_is_blocked_only_if_all_its_addresses_are() {
        let users = [
            ("blocked", vec![1]),
            ("moved", vec![2, 1]),
            ("on-a-unix-socket", vec![]),
        ];
        let users = users.into_iter().map(|(name, hosts)| ServedUser {
            name: name.to_owned(),
            addresses: hosts.into_iter().map(|host| [10, 0, 0, host].into()).collect(),
            ..ServedUser::default()
        });
        let blocking = |address| (address == IpAddr::from([10, 0, 0, 1])).then_some(Filter::Ruleset);
        let names = blocked_clients(users, blocking).into_iter().map(|client| client.name);
        assert_eq!(Vec::from_iter(names), ["blocked"]);
    }
}
