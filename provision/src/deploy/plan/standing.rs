//! Decides how a host of the file relates to the running cluster.

use std::collections::BTreeSet;

use super::{Intent, Plan};
use crate::command::{Hint, ShellCommand};
use crate::config::Stage;
use crate::deploy::observe::{ClusterMember, Host};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    Serving,
    /// A member with its data, or a first member that never started.
    Stopped,
    /// Added to the cluster, but not promoted.
    Joining,
    /// The cluster lists a member of this name, whose data is lost or given up.
    Rebuilt,
    New,
}

/// Adds a refusal to `plan` if the host cannot become a healthy member as it is.
pub(super) fn classify(
    plan: &mut Plan<'_>,
    host: &Host,
    hosts: &[Host],
    members: &[ClusterMember],
    intent: &Intent,
) -> Standing {
    // A name outlives a replacement of its member, so it identifies the host's data only if no ID is known.
    let state = &host.state;
    let namesake = members.iter().find(|member| member.name == host.name());
    let own = match state.member_id() {
        Some(id) => members.iter().find(|member| member.id == id),
        None if state.has_data => namesake,
        None => None,
    };

    let keeps_data = intent.keeps_data(host);
    if let Some(own) = own {
        let stays_member = own.is_serving || keeps_data;
        if stays_member && members.len() > 1 {
            refuse_new_address(plan, host, own, intent);
        }

        let awaits_promotion = own.is_learner && state.has_data;
        if awaits_promotion || state.stage() == Some(Stage::Joining) {
            return Standing::Joining;
        }
        if own.is_serving && state.member.is_some() {
            return Standing::Serving;
        }
        if keeps_data {
            refuse_damage(plan, host, intent);
            return Standing::Stopped;
        }
    }

    // Joining would move the data aside, which only the operator may decide.
    if keeps_data {
        plan.refuse(host, "it has data, but is not a member of the cluster");
        plan.advise(Hint::run(
            "to move the data aside and add the host",
            replace_command(host, intent),
        ));
        return Standing::New;
    }

    // An interrupted join leaves a member that has an address, but no name yet.
    let is_added = |member: &ClusterMember| member.name.is_empty() && host.entry().has_peer_address(&member.peer_urls);
    if !state.has_data && members.iter().any(is_added) {
        return Standing::Joining;
    }
    let Some(namesake) = namesake else {
        return Standing::New;
    };

    // The IDs of the first members follow from the list, so a late one can start only with the same list.
    let has_never_started = namesake.client_urls.is_empty() && !state.has_data;
    if has_never_started && have_same_names(hosts, members) {
        return Standing::Stopped;
    }

    // The member of a rebuilt host is removed, and a wrong address must not cost the cluster a healthy one.
    if namesake.is_serving {
        let text = format!(
            "{} has no data, but a healthy member of this name runs at {}; correct the address, or give the new \
             host its own name",
            host.entry().ssh,
            namesake.peer_urls.join(", ")
        );
        plan.refuse(host, &text);
    }
    Standing::Rebuilt
}

/// The other members would reject the new certificate before the member could tell them its new address.
fn refuse_new_address(plan: &mut Plan<'_>, host: &Host, own: &ClusterMember, intent: &Intent) {
    if let Some(peer) = host.entry().peer_url()
        && !host.entry().has_peer_address(&own.peer_urls)
    {
        let text = format!(
            "the cluster knows it as {}, not as {peer}; correct the file",
            own.peer_urls.join(", ")
        );
        plan.refuse(host, &text);
        plan.advise(Hint::run(
            "to move the member, stop holdfast.service on its host, and run",
            replace_command(host, intent),
        ));
    }
}

fn refuse_damage(plan: &mut Plan<'_>, host: &Host, intent: &Intent) {
    if let Some(damage) = &host.state.damage {
        plan.refuse(host, &format!("its data is damaged ({damage})"));
        plan.advise(Hint::run(
            "unless the automatic repair rebuilds it first",
            intent.recover_command(),
        ));
    }
}

fn replace_command(host: &Host, intent: &Intent) -> ShellCommand {
    let replaced = intent.replace.iter().map(String::as_str).chain([host.name()]);
    intent
        .deploy_command()
        .args(replaced.flat_map(|name| ["--replace", name]))
}

fn have_same_names(hosts: &[Host], members: &[ClusterMember]) -> bool {
    let of_hosts: BTreeSet<String> = hosts.iter().map(|host| host.name().to_owned()).collect();
    let of_members: BTreeSet<String> = members.iter().map(ClusterMember::label).collect();
    of_hosts == of_members
}
