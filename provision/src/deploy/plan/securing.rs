//! Plans how a running cluster of several members gets TLS, without an outage.
//!
//! A member without certificates cannot dial one that requires them, so the members restart twice:
//!
//! | after | a member listens for | the others dial it with |
//! |---|---|---|
//! | round 1 | TLS and plain connections, on the same ports | http |
//! | round 2 | what the file says | https |
//!
//! A round is an ordinary deployment of its settings, so hosts can also start, join and leave during it. The round
//! follows from the settings that the hosts have. Authentication is enabled afterwards, with the users.

use std::fmt;

use super::{Intent, Plan, leader_last, running_cluster, select};
use crate::command::Hint;
use crate::config::{HttpUrl, Spec};
use crate::deploy::observe::{ClusterMember, Host};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Round {
    First,
    Second,
}

impl fmt::Display for Round {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Round::First => "round 1 of 2: serve TLS beside plain connections",
            Round::Second => "round 2 of 2: move to the URLs of the file",
        })
    }
}

/// Sets [`Host::round`]. A member that has finished the second round never returns to the first.
pub(crate) fn assign_rounds(hosts: &mut [Host]) {
    let applied = Vec::from_iter(hosts.iter().map(|host| applied(host, hosts).cloned()));
    let is_unsecured = |host: &Host, applied: &Spec| {
        let wanted = host.spec();
        let closes_peer_port = has_plain(&applied.listen.peer) && !has_plain(&wanted.listen.peer);
        host.has_peers() && wanted.tls.is_on() && (!applied.tls.is_on() || closes_peer_port)
    };
    let mut members = hosts
        .iter()
        .zip(&applied)
        .filter_map(|(host, applied)| Some((host, applied.as_ref()?)));
    if !members.any(|(host, applied)| is_unsecured(host, applied)) {
        return;
    }

    let is_whole = running_cluster(hosts).is_some_and(|members| ClusterMember::why_none_can_restart(members).is_none());
    let round = if is_whole && hosts.iter().all(serves_tls) {
        Round::Second
    } else {
        Round::First
    };
    for (host, applied) in hosts.iter_mut().zip(applied) {
        if applied.is_none_or(|applied| is_unsecured(host, &applied)) {
            host.round = Some(round);
        }
    }
}

pub(super) fn is_under_way(hosts: &[Host]) -> bool {
    hosts.iter().any(|host| host.round.is_some())
}

/// Whether clients may still connect without TLS. A cluster that only secures its peers must not begin to allow that.
pub(crate) fn has_plain_clients(hosts: &[Host]) -> bool {
    let mut members = hosts.iter().filter_map(|host| applied(host, hosts));
    members.any(|spec| has_plain(&spec.listen.client))
}

/// The settings of the host's member, which may still be an etcd. A host that the cluster does not list has none, so its
/// old settings cannot open a secured cluster.
pub(super) fn applied<'a>(host: &'a Host, hosts: &[Host]) -> Option<&'a Spec> {
    let is_listed = match (running_cluster(hosts), host.state.member_id()) {
        (Some(members), Some(id)) => members.iter().any(|member| member.id == id),
        (Some(members), None) => members.iter().any(|member| member.name == host.name()),
        (None, _) => true,
    };
    let is_member = host.runs_etcd() || (host.state.has_data && is_listed);
    if is_member { host.present.as_ref() } else { None }
}

fn serves_tls(host: &Host) -> bool {
    let listens = |present: &Spec| present.listen.peer.iter().any(HttpUrl::is_https);
    host.state.member.is_some() && !host.is_apply_unfinished && host.present.as_ref().is_some_and(listens)
}

fn has_plain(urls: &[HttpUrl]) -> bool {
    !urls.iter().all(HttpUrl::is_https)
}

/// Refuses a round that some host cannot take part in.
pub(super) fn check(plan: &mut Plan<'_>, hosts: &[Host], intent: &Intent) {
    if !is_under_way(hosts) {
        return;
    }

    let left_out = [&intent.skipped[..], &intent.absent].concat();
    if !left_out.is_empty() {
        plan.refuse_cluster(&format!(
            "securing the cluster needs all hosts, because a member without certificates would be cut off; missing: {}",
            left_out.join(", ")
        ));
    }
}

/// Refuses the steps of a round that could not finish, and announces the second one.
pub(super) fn complete<'a>(plan: &mut Plan<'a>, hosts: &'a [Host], intent: &Intent) {
    if !is_under_way(hosts) {
        return;
    }

    let members = running_cluster(hosts).unwrap_or_default();
    if ClusterMember::any_out_of_space(members) {
        plan.refuse_cluster("the cluster is out of space, so it cannot grant the lock for the restarts that secure it");
        plan.advise(Hint::run("see", intent.status_command()));
    }

    let in_first_round = select(hosts, |host| host.round == Some(Round::First));
    if plan.steps.is_empty() && plan.refusals.is_empty() {
        plan.refuse_cluster("securing the cluster continues only when all members are healthy");
        plan.advise(Hint::run("see", intent.status_command()));
    }
    if !plan.is_partial {
        plan.second_round = leader_last(in_first_round);
    }
}
