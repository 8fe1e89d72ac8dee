//! Guards whom the file lets in. A cluster is open only by choice, and its clients are locked out only with consent.

use super::securing::applied;
use super::{Intent, Plan, select};
use crate::cluster_file::listeners::{ACCEPT_UNAUTHENTICATED, PLAIN_PORT};
use crate::cluster_file::{ClusterFile, HostEntry};
use crate::command::guard::Consent;
use crate::command::{CommandError, Hint};
use crate::config::exposure::{self, ExistingStore, Wanted};
use crate::config::{ClientEntry, HttpUrl, Spec};
use crate::deploy::observe::Host;

pub(super) fn guard(plan: &mut Plan<'_>, hosts: &[Host], intent: &Intent) {
    // A run that has begun has passed this check, and may since have stopped the members that list the users.
    if !intent.has_begun {
        refuse_unchosen(plan, hosts, intent);
    }
    if hosts.iter().all(|host| !host.entry().keeps_settings) {
        guard_plain_clients(plan, hosts);
    }
}

/// A recovery passes with either choice in the file, although it applies neither.
fn refuse_unchosen(plan: &mut Plan<'_>, hosts: &[Host], intent: &Intent) {
    let was_public = hosts.iter().filter_map(|host| applied(host, hosts)).any(is_public);
    // A recovery enables no authentication, so it locks nobody out.
    let keeps_users = hosts.iter().any(|host| host.entry().keeps_settings) || has_users(hosts);
    let check = |host: &Host| {
        if !was_public {
            refuse_publication(host.entry())?;
        }

        // The operator has chosen TLS for a member that serves it beside a plain port. Closing that needs a consent.
        let is_being_secured = |applied: &&Spec| applied.tls.is_on() && applied.keeps_plain_port();
        let existing = applied(host, hosts).filter(|applied| !is_being_secured(applied));
        let existing = existing.map(|applied| ExistingStore {
            applied,
            has_users: keeps_users,
        });
        exposure::check(&wanted(host.entry(), &intent.clients), existing.as_ref())
    };

    if let Err(refusal) = hosts
        .iter()
        .try_for_each(|host| check(host).map_err(|refusal| locate(host.entry(), refusal)))
    {
        plan.refuse_cluster(&refusal.cause().to_string());
        plan.hints.extend_from_slice(refusal.hints());
    }
}

fn guard_plain_clients(plan: &mut Plan<'_>, hosts: &[Host]) {
    let has_plain_port = |spec: &Spec| !spec.listen.client.iter().all(HttpUrl::is_https);
    let closing = select(hosts, |host| {
        applied(host, hosts).is_some_and(has_plain_port) && !has_plain_port(host.spec())
    });
    if closing.is_empty() {
        return;
    }

    let names = Vec::from_iter(closing.iter().map(|host| host.name())).join(", ");
    let text = format!(
        "the file locks out the clients that connect to {names} without TLS. To keep their port until they have \
         certificates, set tls.plain = [\"client\"] and listen.accept_unauthenticated = true"
    );
    plan.lose(Consent::Disable(PLAIN_PORT.to_owned()), text);
}

/// The same refusals for a cluster that `deploy` does not create itself.
pub(crate) fn check_new_cluster(file: &ClusterFile) -> Result<(), CommandError> {
    for entry in &file.hosts {
        let checked = exposure::check(&wanted(entry, &file.clients), None).and_then(|()| refuse_publication(entry));
        checked.map_err(|refusal| locate(entry, refusal))?;
    }
    Ok(())
}

/// Adds the line of the setting that is the most likely cause.
fn locate(entry: &HostEntry, refusal: CommandError) -> CommandError {
    let keys = ["tls.client_auth", PLAIN_PORT, "tls.mode", ACCEPT_UNAUTHENTICATED];
    entry.origins.locate_at(&keys, refusal)
}

fn wanted<'a>(entry: &'a HostEntry, clients: &'a [ClientEntry]) -> Wanted<'a> {
    Wanted {
        spec: entry.replaced_spec.as_ref().unwrap_or(&entry.spec),
        clients,
        sets_tls_mode: entry.sets_tls_mode,
    }
}

/// Beside listeners on loopback, `listen.accept_unauthenticated` admits local accounts, not the network.
fn refuse_publication(entry: &HostEntry) -> Result<(), CommandError> {
    if !entry.has_moved_listeners || !is_public(entry.replaced_spec.as_ref().unwrap_or(&entry.spec)) {
        return Ok(());
    }

    let cause =
        "with several hosts, the listeners on loopback move to the network, where anybody could write to the store";
    let to_open = "to open it to the network, write 0.0.0.0 in listen.client and listen.peer, and set \
                   listen.accept_unauthenticated = true";
    Err(CommandError::refused(cause)
        .hint(Hint::text(format!("to close the store, {}", exposure::TO_CLOSE)))
        .hint(Hint::text(to_open)))
}

fn is_public(spec: &Spec) -> bool {
    let plain_peers = spec.listen.peer.iter().filter(|url| !url.is_https()).cloned();
    let mut open = spec.open_client_listeners().into_iter().chain(plain_peers);
    open.any(|url| !url.is_loopback())
}

fn has_users(hosts: &[Host]) -> bool {
    let is_enabled = |host: &Host| matches!(&host.state.access, Some(Ok(access)) if access.is_enabled);
    hosts.iter().any(is_enabled)
}
