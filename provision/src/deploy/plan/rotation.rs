//! Plans the next step in the replacement of the CA and of every key.
//!
//! Every member gets the record of the rotation, so any operator resumes it, also after the loss of a host.
//! No setting is applied, so one
//! that was changed by hand does not delay the response to a leak.
//!
//! With the old key, the members get certificates for their new keys first, and the clients switch while the old CA
//! still signs. Without it, the members keep their certificates until the clients trust the new CA.

use std::collections::{BTreeMap, BTreeSet};

use super::certificates::{self, LostCa};
use super::{
    Action, Intent, Plan, Step, identity, invariants, leader_last, membership, running_cluster, securing, select,
};
use crate::command::guard::{Consent, Loss};
use crate::command::{CommandError, Hint};
use crate::config::{LeafRole, TlsMode};
use crate::deploy::observe::{Host, SeenClient};
use crate::pki::{Rotation, RotationPhase, common_name};

#[derive(Debug)]
pub(crate) enum Next<'a> {
    Execute(Vec<Step<'a>>),
    /// No rotation is in progress, and this host has the CA.
    Start(&'a Host),
    /// No rotation is in progress, and nobody has the CA's key. This host gets the new one.
    StartWithoutKey(&'a Host),
    /// These members must trust the new CA that `signer` has.
    Distribute {
        signer: &'a Host,
        to: Vec<&'a Host>,
    },
    /// All members trust both CAs. From the next step on, clients need the new one.
    Switch {
        signer: &'a Host,
        rotation: &'a Rotation,
        losses: Vec<Loss>,
    },
    /// This host begins to sign with the new CA, in place of one whose key is lost.
    InstallKey(&'a Host),
    /// The remaining steps are those of the signing host. A client may have connected with the old CA since the switch.
    Complete {
        signer: &'a Host,
        rotation: &'a Rotation,
        losses: Vec<Loss>,
    },
}

/// The hosts that take part. The others get their certificates when they join.
pub(crate) fn members(hosts: &[Host]) -> Vec<&Host> {
    select(hosts, |host| host.state.member.is_some())
}

/// `has_installed_key` says whether this run has taken the step [`Next::InstallKey`], which the state does not show.
pub(crate) fn next<'a>(hosts: &'a [Host], intent: &Intent, has_installed_key: bool) -> Result<Next<'a>, CommandError> {
    let intent = &intent.continuing_recovery(hosts);
    let next = choose_next(hosts, intent, has_installed_key)?;
    invariants::assert_rotation(&next, hosts, intent);
    Ok(next)
}

fn choose_next<'a>(hosts: &'a [Host], intent: &Intent, has_installed_key: bool) -> Result<Next<'a>, CommandError> {
    let serving = leader_last(members(hosts));

    let removals = remove_lost_members(hosts, &serving, intent)?;
    if !removals.is_empty() {
        return Ok(Next::Execute(removals));
    }

    // Without the old key, no certificate can be issued until the new CA signs.
    let rotating = serving
        .iter()
        .find_map(|host| Some((*host, host.state.pki.rotation.as_ref()?)));
    if let Some((signer, rotation)) = rotating
        && rotation.lacks_old_key()
    {
        let lacks_new_ca = |host: &Host| !host.state.pki.trusted.contains(&rotation.new);
        let to = select(serving.iter().copied(), lacks_new_ca);
        match rotation.phase {
            RotationPhase::BundleHasBoth if !to.is_empty() => return Ok(Next::Distribute { signer, to }),
            RotationPhase::BundleHasBoth => return Ok(switch(hosts, signer, rotation)),
            RotationPhase::LeavesReissued if !has_installed_key => return Ok(Next::InstallKey(signer)),
            RotationPhase::LeavesReissued | RotationPhase::OldRemoved => {}
        }
    }

    // Each member signs its own certificates, so each must have what the most advanced one has.
    let mut plan = Plan::default();
    certificates::provide(&mut plan, hosts, &serving, intent, LostCa::Rotate);
    let Some(signer) = plan.signer else {
        discard_certificates_of_others(&mut plan, hosts);
        return Ok(if plan.steps.is_empty() {
            Next::StartWithoutKey(serving[0])
        } else {
            Next::Execute(plan.steps)
        });
    };

    if signer.state.member.is_none() {
        plan.refuse(signer, "it has the CA, but is not a member");
        plan.advise(Hint::run("first run", intent.deploy_command()));
    }
    discard_certificates_of_others(&mut plan, hosts);
    let steps = plan.finish()?.steps;
    if !steps.is_empty() {
        return Ok(Next::Execute(steps));
    }

    Ok(match &signer.state.pki.rotation {
        None => Next::Start(signer),
        Some(rotation) if rotation.phase == RotationPhase::BundleHasBoth => switch(hosts, signer, rotation),
        Some(rotation) => Next::Complete {
            signer,
            rotation,
            losses: losses(hosts, rotation),
        },
    })
}

/// A host that is no member misses the rotation, and could bring the old CA back later.
fn discard_certificates_of_others<'a>(plan: &mut Plan<'a>, hosts: &'a [Host]) {
    let others = select(hosts, |host| {
        host.state.member.is_none() && !host.state.pki.trusted.is_empty()
    });
    plan.together(Action::DiscardCertificates, &others);
}

/// Every member must take each step, so those of reinstalled hosts are removed first, as `deploy` would do.
fn remove_lost_members<'a>(
    hosts: &'a [Host],
    serving: &[&'a Host],
    intent: &Intent,
) -> Result<Vec<Step<'a>>, CommandError> {
    let mut plan = Plan::default();
    identity::check(&mut plan, hosts, intent);
    plan.refusals.extend(identity::describe_split(hosts, intent));
    if hosts[0].spec().tls.mode != TlsMode::ClusterCa {
        plan.refuse_cluster("this needs tls.mode = \"cluster-ca\"");
    }
    let lacks_tls = |host: &&Host| securing::applied(host, hosts).is_some_and(|spec| !spec.tls.is_on());
    if let Some(host) = hosts.iter().find(lacks_tls) {
        plan.refuse(host, "its member has no TLS yet");
        plan.advise(Hint::run("first run", intent.deploy_command()));
    }

    // A host may have listed the members just before it lost its leader.
    let members = if serving.is_empty() {
        &[]
    } else {
        running_cluster(hosts).unwrap_or_default()
    };
    if members.is_empty() {
        plan.refuse_cluster("the cluster has no quorum");
        plan.advise(Hint::run("first run", intent.deploy_command()));
    }

    let surplus = membership::surplus(hosts, members, intent);
    let lost = Vec::from_iter(surplus.iter().copied().filter(|member| !member.is_serving));
    for member in &surplus {
        let name = member.label();
        if !member.is_serving && intent.removed().any(|allowed| allowed == name) {
            plan.together(Action::Remove(name), &serving[..1]);
            continue;
        }
        plan.refusals.push(format!(
            "{name}: this member is not in the file, so it would not get the new CA"
        ));
        plan.advise(if member.is_serving {
            Hint::text("add its host to the file; it can be removed afterwards")
        } else {
            Hint::run(
                "add its host, or if that is lost",
                certificates::rotate_command(intent, &lost),
            )
        });
    }

    // A member that is down but has its data may return, so it is not removed.
    for member in members
        .iter()
        .filter(|member| surplus.iter().all(|other| other.id != member.id))
    {
        let host = hosts.iter().find(|host| host.name() == member.name);
        let is_lost = intent.absent.contains(&member.name) || host.is_some_and(|host| !host.state.has_data);
        let lacks_leader = host.is_some_and(|host| host.state.member.is_none());
        let is_healthy = member.is_serving && !is_lost && !lacks_leader;
        if is_lost && !member.is_serving {
            plan.together(Action::RemoveLost(member.name.clone()), &serving[..1]);
        } else if !is_healthy {
            let text = "its member is not healthy";
            plan.refusals.push(format!("{}: {text}", member.label()));
            plan.advise(Hint::run("start it, or first run", intent.deploy_command()));
        }
    }
    Ok(plan.finish()?.steps)
}

fn switch<'a>(hosts: &[Host], signer: &'a Host, rotation: &'a Rotation) -> Next<'a> {
    Next::Switch {
        signer,
        rotation,
        losses: losses(hosts, rotation),
    }
}

fn losses(hosts: &[Host], rotation: &Rotation) -> Vec<Loss> {
    if rotation.phase == RotationPhase::OldRemoved {
        return Vec::new();
    }

    let loss = |(name, addresses): (&str, BTreeSet<String>)| {
        let text = if addresses.is_empty() {
            format!(
                "{name} has connected within the last day, and this release of the members cannot tell with which CA"
            )
        } else {
            format!(
                "{name} still uses the old CA, from {}",
                Vec::from_iter(addresses).join(", ")
            )
        };
        Loss {
            consent: Consent::Revoke(name.to_owned()),
            text,
        }
    };
    clients_of_old_ca(hosts, &rotation.new).into_iter().map(loss).collect()
}

/// The clients that have a connection with a certificate of another CA than `new`, or that have had one within the last
/// day and have not come back with a new one. Each has its addresses.
fn clients_of_old_ca<'a>(hosts: &'a [Host], new: &str) -> BTreeMap<&'a str, BTreeSet<String>> {
    let seen: Vec<&SeenClient> = hosts.iter().flat_map(|host| &host.state.clients).collect();
    let is_new = |client: &SeenClient| client.ca.as_deref() == Some(new);
    let has_returned = |old: &SeenClient| {
        seen.iter()
            .any(|client| is_new(client) && (&client.name, client.address) == (&old.name, old.address))
    };

    // Hosts and operators have these names, and get new certificates without doing anything.
    let shared = [LeafRole::Client, LeafRole::Metrics].map(|role| common_name(role, &[]));
    let is_from_a_host = |client: &SeenClient| {
        client
            .address
            .is_none_or(|ip| ip.is_loopback() || hosts.iter().any(|host| host.state.addresses.contains(&ip)))
    };

    let mut clients: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for client in seen.iter().filter(|client| !is_new(client)) {
        let is_affected = if shared.contains(&client.name) {
            client.is_connected && !is_from_a_host(client)
        } else {
            client.is_connected || !has_returned(client)
        };
        if is_affected {
            clients
                .entry(&client.name)
                .or_default()
                .extend(client.address.map(|ip| ip.to_string()));
        }
    }
    clients
}
