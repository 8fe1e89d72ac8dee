//! Plans where the CA is, and how each host gets its certificates.

use super::{Action, Intent, Plan, select};
use crate::config::{HttpUrl, TlsMode};
use crate::deploy::observe::{ClusterMember, Host};
use crate::pki::SIGNER_PORT;

/// The host with the CA that all members trust. A host that has missed a replacement of the CA may have an earlier one.
pub(crate) fn signing_host(hosts: &[Host]) -> Option<&Host> {
    let mut members = select(hosts, |host| host.state.member.is_some());
    if members.is_empty() {
        members = select(hosts, |host| host.state.has_data);
    }
    hosts.iter().find(|host| {
        host.state.pki.authority.as_ref().is_some_and(|ca| {
            host.state.pki.trusted.contains(ca) && members.iter().all(|member| member.state.pki.trusted.contains(ca))
        })
    })
}

/// Gives the `wanted` hosts certificates that they can renew. The first of them gets the CA if no host has it.
pub(super) fn provide<'a>(plan: &mut Plan<'a>, hosts: &'a [Host], wanted: &[&'a Host], intent: &Intent) {
    let Some(first) = wanted.first().filter(|it| it.spec().tls.mode == TlsMode::ClusterCa) else {
        return;
    };
    // The CAs of the members; in a new cluster, the first that a host or the operator has.
    let mut trusted: Vec<&String> = hosts
        .iter()
        .filter(|host| intent.keeps_data(host))
        .flat_map(|it| &it.state.pki.trusted)
        .collect();
    let is_in_use = !trusted.is_empty();
    if !is_in_use {
        let existing = hosts.iter().find_map(|it| it.state.pki.authority.as_ref());
        trusted.extend(existing.or(intent.saved_ca.as_ref()));
    }
    let is_trusted = |ca: &Option<String>| ca.as_ref().is_some_and(|ca| trusted.contains(&ca));
    let holder = hosts.iter().find(|it| is_trusted(&it.state.pki.authority));
    let foreign = select(wanted.iter().copied(), |host| {
        let own = &host.state.pki;
        let mut known = own.trusted.iter().chain(&own.authority).peekable();
        known.peek().is_some() && !known.any(|ca| trusted.contains(&ca))
    });
    let is_unusable = |host: &Host| foreign.contains(&host) || host.state.pki.is_incomplete;
    let is_saved = is_trusted(&intent.saved_ca);
    if holder.is_none() && is_in_use && (!is_saved || !intent.skipped.is_empty()) {
        let list = if wanted.iter().any(|host| is_unusable(host)) {
            &mut plan.refusals
        } else {
            &mut plan.notes
        };
        return list.push(describe_missing_ca(intent).to_owned());
    }

    let signer = holder.unwrap_or(first);
    plan.together(Action::DiscardCertificates, &foreign);
    if holder.is_none() && is_saved {
        plan.together(Action::RestoreCa, &[signer]);
    }
    if holder.is_none() || is_unusable(signer) {
        plan.together(Action::InitCa, &[signer]);
    }
    let can_renew =
        |host: &Host| is_trusted(&host.state.pki.authority) || (holder.is_some() && has_joined(host, signer));
    let joining = select(wanted.iter().copied(), |host| {
        host != signer && (is_unusable(host) || !can_renew(host))
    });
    if !joining.is_empty() && !has_signing_unit(signer) {
        plan.together(Action::Apply { now: false }, &[signer]);
    }
    plan.one_by_one(&Action::GetCertificates(signer), &joining);
    plan.signer = Some(signer);
}

fn describe_missing_ca(intent: &Intent) -> &'static str {
    if !intent.skipped.is_empty() {
        "the CA is on none of the hosts of this run, so it issues no certificates"
    } else if intent.saved_ca.is_some() {
        "no host has the CA's key, and the copy on this machine is of an earlier CA, which must not be used. Deploy from \
         the machine that has replaced it"
    } else {
        "no host has the CA's key, so no certificate can be issued or renewed. Copy your copy of it to \
         /etc/holdfast/pki/authority/ca.key on a member"
    }
}

/// Whether `host` renews at `signer`, and that host knows its certificate.
fn has_joined(host: &Host, signer: &Host) -> bool {
    let own = &host.state.pki;
    let is_known = own
        .peer
        .as_ref()
        .is_some_and(|peer| signer.state.pki.renewable.contains(peer));
    is_known && own.signer == Some(signer.entry().signer_address())
}

fn has_signing_unit(host: &Host) -> bool {
    let present = host.present.as_ref();
    host.state.has_data && present.is_some_and(|spec| spec.tls.mode == TlsMode::ClusterCa)
}

/// Refuses to remove the member whose host has the only copy of the CA.
pub(super) fn keep_only_copy(plan: &mut Plan<'_>, hosts: &[Host], leaving: &[&ClusterMember]) {
    if plan.signer.is_some() {
        return;
    }
    let is_signer = |url: HttpUrl| {
        let address = Some(url.with_port(SIGNER_PORT).authority());
        hosts.iter().any(|host| host.state.pki.signer == address)
    };
    let has_ca = |member: &&&ClusterMember| member.client_urls.iter().flat_map(|url| url.parse()).any(is_signer);
    if let Some(member) = leaving.iter().find(has_ca) {
        plan.refusals.push(format!(
            "{}: its host has the only copy of the CA; first copy /etc/holdfast/pki/authority/ca.key to a host that stays",
            member.label()
        ));
    }
}
