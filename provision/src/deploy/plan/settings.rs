//! Refuses settings and packages that a host cannot take, or that would undo a change made on the host.

use std::collections::BTreeSet;
use std::net::IpAddr;

use provision_base::package_manager::PackageManager;

use super::{Intent, Plan};
use crate::cluster_file::listeners;
use crate::cluster_file::settings::{Key, show};
use crate::command::{CommandError, Hint, rerun, shell_command};
use crate::config::{self, HttpUrl, Spec};
use crate::deploy::observe::{Host, SettingChange};
use crate::paths;

pub(super) fn check(plan: &mut Plan<'_>, hosts: &[Host], intent: &Intent) {
    for host in hosts {
        // Settings that are already in effect are checked again only for a new package.
        if host.needs_apply || host.needs_install {
            if let Some(why) = &host.state.rejection {
                plan.refuse(host, &format!("the server rejects its settings: {why}"));
            }
            check_listeners(plan, host, hosts);
        }

        plan.notes
            .extend(host.secrets.unavailable.iter().map(ToString::to_string));
        for conflict in &host.conflicts {
            plan.refuse(host, conflict);
        }

        // No flag allows this change of TLS, so the advice to overwrite it as drift would mislead.
        if changes_tls_between_members(host, intent) {
            let text = "the file turns TLS between members off, or changes the source of their certificates, which \
                        would cut the first changed member off from the others";
            plan.refuse(host, text);
            plan.advise(Hint::text("set tls.mode and tls.plain as the host has them"));
            plan.advise(Hint::run(
                "to write a file with the present settings",
                shell_command!["provision", "init-config", "--import", "--hosts", "HOST..."],
            ));
        } else if !intent.overwrite_drift {
            check_drift(plan, host);
        }

        let has_apt = || host.remote.machine().package_manager == PackageManager::Apt;
        if host.spec().os_updates.enabled && !has_apt() {
            plan.notes.push(format!(
                "{}: it has no apt, so os_updates.enabled installs no updates there",
                host.name()
            ));
        }

        if host.needs_install && host.is_package_held {
            let text = "the package holdfast is on hold, so apt would refuse to replace it";
            plan.refuse(host, text);
            plan.advise(Hint::run("run there", shell_command!["apt-mark", "unhold", "holdfast"]));
        }
    }

    // A recovery applies no settings, and a quota has its own note.
    if hosts.iter().all(|host| !host.entry().keeps_settings) {
        check_quotas(plan, hosts, intent);
        plan.notes.extend(differences_between_images(hosts));
    }
}

fn check_listeners(plan: &mut Plan<'_>, host: &Host, hosts: &[Host]) {
    let other_owner = |ip: &IpAddr| {
        let owner = hosts.iter().find(|other| other.state.addresses.contains(ip))?;
        (!host.state.addresses.contains(ip)).then_some(owner.name())
    };
    for (key, refusal) in foreign_listeners(host.spec(), other_owner) {
        plan.refuse(host, &format!("{}{}", refusal.cause(), host.entry().origins.note(key)));
        plan.hints.extend_from_slice(refusal.hints());
    }
}

/// A refusal for each listener on the address of another host, with its key. A server waits for an address that its host
/// does not have, and such an address never comes.
pub(crate) fn foreign_listeners<'a>(
    spec: &Spec,
    other_owner: impl Fn(&IpAddr) -> Option<&'a str>,
) -> Vec<(&'static str, CommandError)> {
    let lists = [&spec.listen.client, &spec.listen.peer, &spec.listen.metrics];
    let mut refusals = Vec::new();
    for (key, urls) in listeners::KEYS.into_iter().zip(lists) {
        for url in urls {
            if let config::Host::Ip(ip) = url.host()
                && let Some(owner) = other_owner(ip)
            {
                let cause = format!("it cannot listen on {url}, which is an address of {owner}");
                let hint = Hint::text("use 0.0.0.0, or set it in that host's table");
                refusals.push((key, CommandError::refused(cause).hint(hint)));
            }
        }
    }
    refusals
}

fn changes_tls_between_members(host: &Host, intent: &Intent) -> bool {
    let Some(present) = &host.present else {
        return false;
    };

    let wanted = host.spec();
    let changes_mode = present.tls.is_on() && present.tls.mode != wanted.tls.mode;
    let has_tls_peers = |spec: &Spec| spec.listen.peer.iter().any(HttpUrl::is_https);
    let loses_tls = present.listen.peer.iter().all(HttpUrl::is_https) && !has_tls_peers(wanted);
    host.has_peers() && intent.keeps_member(host) && (changes_mode || loses_tls)
}

fn check_drift(plan: &mut Plan<'_>, host: &Host) {
    let advice = rerun::hint(
        "move the change into the cluster's file, or discard it",
        &["--overwrite-drift"],
    );

    for SettingChange { key, old, new, set_in } in &host.changes {
        if let Some(source) = set_in {
            plan.refuse(host, &format!("{key} is {old} in {source}, but would become {new}"));
            plan.advise(advice.clone());
        }
    }

    // The loop above has compared the configuration file, key by key.
    for path in host.drifted.iter().filter(|path| *path != paths::CONFIG_FILE) {
        let text = format!("{path} was edited by hand");
        plan.refuse(host, &text);
        plan.advise(advice.clone());
    }
}

/// A note for each setting that the file leaves to the hosts' images, and in which the hosts would then differ.
fn differences_between_images(hosts: &[Host]) -> Vec<String> {
    // The disks in `[node]` belong to one machine.
    let is_shared = |key: &&Key| key[0] != "node" && key[..] != ["storage", "quota"];
    let keys = BTreeSet::from_iter(hosts.iter().flat_map(|host| &host.entry().from_image).filter(is_shared));

    let mut notes = Vec::new();
    for key in keys {
        let value = |host: &Host| host.entry().settings.0.get(key).cloned();
        let is_open = |host: &&Host| value(host).is_none() || host.entry().from_image.contains(key);
        let open = Vec::from_iter(hosts.iter().filter(is_open));

        // An image may write out a default.
        let differs_in_effect = |pair: &[&Host]| {
            let mut settings = pair[0].entry().settings.clone();
            settings.0.remove(key);
            settings.0.extend(value(pair[1]).map(|value| (key.clone(), value)));
            value(pair[0]) != value(pair[1]) && settings.spec().ok().as_ref() != Some(pair[0].spec())
        };
        if open.windows(2).any(differs_in_effect) {
            let on_host = |host: &&Host| format!("{} on {}", show(key, value(host).as_ref()), host.name());
            notes.push(format!(
                "{} is {}, because their images differ. To make them agree, set it in the file",
                key.join("."),
                Vec::from_iter(open.iter().map(on_host)).join(", ")
            ));
        }
    }
    notes
}

/// Whether `host` is the last of the file, and the only one with a quota in its table.
fn has_appended_quota(host: &Host) -> bool {
    let origins = &host.entry().origins;
    let of_host = |position: usize, key: &str| origins.get(&format!("hosts.{position}.{key}"));
    let positions = (0..usize::MAX).take_while(|position| of_host(*position, "name").is_some());
    let quotas = Vec::from_iter(positions.map(|position| of_host(position, "storage.quota")));
    match &quotas[..] {
        [others @ .., last @ Some(_)] => others.iter().all(Option::is_none) && *last == origins.get("storage.quota"),
        _ => false,
    }
}

fn check_quotas(plan: &mut Plan<'_>, hosts: &[Host], intent: &Intent) {
    let quota = |host: &Host| host.spec().quota.bytes();
    if hosts.windows(2).any(|pair| quota(&pair[0]) != quota(&pair[1])) {
        let quotas: Vec<String> = hosts
            .iter()
            .map(|host| {
                let is_baked = host.entry().from_image.iter().any(|key| key == &["storage", "quota"]);
                let source = if is_baked { " (from its image)" } else { "" };
                format!("{} on {}{source}", host.spec().quota, host.name())
            })
            .collect();
        plan.notes.push(format!(
            "storage.quota is {}, and the first member to reach its quota stops the writes of all. Set it above the \
             first [[hosts]]; a key below one applies only to that host",
            quotas.join(", ")
        ));

        // A difference that a cluster already has must not keep it from being repaired.
        let is_new_cluster = intent.known_cluster.is_none() && hosts.iter().all(|host| !host.state.has_data);
        let is_new = |host: &Host| match &host.present {
            Some(present) if host.state.has_data || host.runs_etcd() => present.quota != host.spec().quota,
            _ => is_new_cluster,
        };
        if let Some(host) = hosts.iter().find(|host| has_appended_quota(host) && is_new(host)) {
            let text = format!(
                "storage.quota stands below the last [[hosts]], so it applies only to this host. The quotas would be {}",
                quotas.join(", ")
            );
            plan.refuse(host, &text);
            plan.advise(Hint::text(
                "move it to the top of the file. If the quotas should differ, set one in each host's table",
            ));
        }
    }
}
