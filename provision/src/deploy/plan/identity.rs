//! Detects hosts that are not the ones the file means: after a wrong address, or after a recovery that former members
//! have missed.

use std::collections::BTreeMap;

use super::{Intent, Plan};
use crate::command::{CommandError, Hint, ShellCommand, rerun};
use crate::config::{self, CheckId, ClusterId};
use crate::deploy::observe::Host;
use crate::exit_code::Exit;

const IF_RENAMING: &str = "if you are renaming the cluster";

pub(super) fn check(plan: &mut Plan<'_>, hosts: &[Host], intent: &Intent) {
    for host in hosts {
        if let Some((problem, advice)) = describe_foreign(host, intent) {
            plan.refusals.push(problem);
            plan.advise(advice);
        }
        check_address(plan, host, hosts);

        if intent.keeps_member(host)
            && let Some(name) = &host.state.name
            && name != host.name()
        {
            let text = format!("{} has the data of member {name}", host.entry().ssh);
            plan.refuse(host, &text);
            plan.advise(Hint::text("use that name in the file, or correct the host's address"));
        }
    }
    check_rename(plan, hosts, intent);
}

/// For commands that make no plan.
pub(crate) fn refuse_foreign(hosts: &[Host], intent: &Intent) -> Result<(), CommandError> {
    let intent = &intent.continuing_recovery(hosts);
    match hosts.iter().find_map(|host| describe_foreign(host, intent)) {
        Some((problem, advice)) => Err(CommandError::of_hosts(Exit::RefusedForSafety, problem).hint(advice)),
        None => Ok(()),
    }
}

/// Refuses a new name for the cluster that this machine knows. Each run of `init-config` chooses one, so it may be a mistake.
fn check_rename(plan: &mut Plan<'_>, hosts: &[Host], intent: &Intent) {
    let Some(id) = intent.known_cluster else {
        return;
    };
    if intent.has_begun || intent.accepted_cluster == Some(id) {
        return;
    }

    let is_member = |host: &&Host| intent.keeps_data(host) && !host.runs_etcd() && host.state.cluster_id() == Some(id);
    let names: Vec<_> = hosts
        .iter()
        .filter(is_member)
        .filter_map(|host| Some((&host.present.as_ref()?.token, &host.spec().token)))
        .collect();

    // If one member has the new name, an earlier run was confirmed, and was interrupted or skipped a host.
    let is_confirmed = names.iter().any(|(name, wanted)| name == wanted);
    if !is_confirmed && let Some((name, wanted)) = names.first() {
        plan.refuse_cluster(&format!(
            "the file renames the cluster {name} to {wanted}; a restore finds the backups by this name"
        ));
        plan.advise(Hint::text(format!("to keep the name, set cluster.token = \"{name}\"")));
        plan.advise(Hint::run(IF_RENAMING, accepting_command(intent, id)));
    }
}

fn check_address(plan: &mut Plan<'_>, host: &Host, hosts: &[Host]) {
    let config::Host::Ip(ip) = &host.entry().address else {
        return;
    };

    let is_other_owner = |other: &&Host| *other != host && other.state.addresses.contains(ip);
    for other in hosts.iter().filter(is_other_owner) {
        let text = format!(
            "its address {ip} is assigned to {}; correct the file or that host's network configuration",
            other.name()
        );
        plan.refuse(host, &text);
    }

    let skipped = &host.spec().skipped_checks;
    let is_behind_nat = skipped.iter().any(|check| check.id == CheckId::NameResolve);
    if !host.state.addresses.contains(ip) && !is_behind_nat {
        let text = format!(
            "no interface of {} has the address {ip}; correct it. Behind NAT, override the check name.resolve in \
             [preflight] skip",
            host.entry().ssh
        );
        plan.refuse(host, &text);
    }
}

/// The refusal, if the hosts serve or keep the data of several clusters. It favours none of them: neither the majority
/// nor the one that runs need have the right data.
pub(super) fn describe_split(hosts: &[Host], intent: &Intent) -> Option<String> {
    let mut clusters: BTreeMap<ClusterId, Vec<&Host>> = BTreeMap::new();
    for host in hosts {
        // A member that still serves counts even if its data is given up.
        let is_in_use = intent.keeps_data(host) || host.state.member.is_some();
        if is_in_use && let Some(id) = host.state.cluster_id() {
            clusters.entry(id).or_default().push(host);
        }
    }

    // If all data is damaged, there is nothing to choose from.
    let has_usable_data = clusters.values().flatten().any(|host| host.has_usable_data());
    if clusters.len() < 2 || !has_usable_data {
        return None;
    }

    let mut text = "the hosts have the data of different clusters:".to_owned();
    for (id, hosts) in clusters {
        let names: Vec<&str> = hosts.iter().map(|host| host.name()).collect();
        let members = hosts.iter().filter_map(|host| host.state.member.as_ref());
        let state = match members.map(|member| member.revision).max() {
            Some(Some(revision)) => format!("running at revision {revision}"),
            Some(None) => "running".to_owned(),
            None if hosts.iter().any(|host| host.has_usable_data()) => "not serving".to_owned(),
            None => "damaged".to_owned(),
        };
        let mark = if intent.known_cluster == Some(id) {
            ", last deployed from this file"
        } else {
            ""
        };
        text += &format!("\n  cluster {id} on {}: {state}{mark}", names.join(", "));
    }
    Some(text)
}

/// The refusal, if the host has data of a cluster that is not this file's. A restore changes the id, but keeps the name
/// and the CA.
fn describe_foreign(host: &Host, intent: &Intent) -> Option<(String, Hint)> {
    let is_given_up = intent.replaces(host) && host.state.member.is_none();
    let has_data_to_protect = host.state.has_data && !is_given_up;
    // A run that has begun has passed this check, and may have created the cluster since.
    if !has_data_to_protect || intent.has_begun {
        return None;
    }

    let id = host.state.cluster_id()?;
    if [intent.known_cluster, intent.accepted_cluster].contains(&Some(id)) {
        return None;
    }

    // A machine that has never deployed the cluster can compare only its name.
    let wanted = &host.spec().token;
    let name = host.present.as_ref().map_or(wanted, |present| &present.token);
    let has_our_ca = intent
        .saved_ca
        .as_ref()
        .is_some_and(|ca| host.state.pki.trusted.contains(&ca.fingerprint));
    let may_be_ours = intent.known_cluster.is_none() || has_our_ca;
    if name == wanted && may_be_ours {
        return None;
    }

    let (problem, condition) = if name == wanted {
        (
            format!("a cluster named {name}, but with another ID and CA than this machine knows"),
            "if that is this cluster after a restore",
        )
    } else {
        (
            format!("the cluster {name}, but this file is for {wanted}"),
            IF_RENAMING,
        )
    };

    Some((
        format!("{}: it belongs to {problem}; check its address", host.name()),
        Hint::run(condition, accepting_command(intent, id)),
    ))
}

/// The command that confirms the cluster `id` as the file's.
fn accepting_command(intent: &Intent, id: ClusterId) -> ShellCommand {
    let accept = ["--accept-cluster".to_owned(), id.to_string()];
    if intent.can_accept_cluster {
        rerun::with(accept)
    } else {
        intent.deploy_command().args(accept)
    }
}
