//! Plans how each host gets the CA's key, with which it issues its own certificates.

use provision_base::hint::with_hints;

use super::{Action, CaIdentity, Intent, Plan, membership, running_cluster, select};
use crate::command::guard::Consent;
use crate::command::{Hint, ShellCommand, shell_command};
use crate::config::{HttpUrl, Spec, StoragePrefix, TlsMode};
use crate::deploy::observe::{Backups, ClusterMember, Host, HostState, NewestBackup};
use crate::pki::{RecordedCa, Rotation, SIGNER_PORT};

const COPY_THE_KEY: &str = "If somebody has the current ca.key, copy it into the secrets directory beside the file";

/// What happens if a host needs certificates, and nobody has the key of the members' CA.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LostCa {
    /// The cluster serves, so `rotate-ca` can replace the CA without an outage.
    Rotate,
    /// All hosts get a new CA at once.
    Replace,
}

/// A host with the CA that all members trust. A host that has missed a replacement of the CA has an earlier one.
pub(crate) fn signing_host(hosts: &[Host]) -> Option<&Host> {
    let mut members = select(hosts, |host| host.state.member.is_some());
    if members.is_empty() {
        members = select(hosts, |host| host.state.has_data);
    }

    let trusts = |host: &Host, ca: &String| host.state.pki.trusted.contains(ca);
    newest_holder(hosts, |host, ca| {
        trusts(host, ca) && members.iter().all(|member| trusts(member, ca))
    })
}

/// Among the hosts whose CA `is_accepted`, the one that the others have to follow.
fn newest_holder(hosts: &[Host], is_accepted: impl Fn(&Host, &String) -> bool) -> Option<&Host> {
    let holders = select(hosts, |host| {
        host.state
            .pki
            .authority
            .as_ref()
            .is_some_and(|ca| is_accepted(host, ca))
    });
    let stages = Vec::from_iter(holders.iter().filter_map(|host| host.state.pki.stage()));
    let rank = |host: &&Host| {
        let HostState { member, pki, .. } = &host.state;
        let is_behind = pki
            .stage()
            .is_some_and(|own| stages.iter().any(|other| other.succeeds(&own)));
        (
            !is_behind,
            member.is_some(),
            !pki.is_incomplete,
            pki.rotation.is_some(),
            pki.authority_created,
        )
    };

    // The first of equal hosts wins.
    holders.into_iter().rev().max_by_key(rank)
}

/// The CAs that the serving members trust, or else the hosts with data. A host that is down may have missed a
/// replacement of the CA, as after a return to an old snapshot of its disk.
pub(super) fn cas_in_use(hosts: &[Host], intent: &Intent) -> Vec<String> {
    let with_data = select(hosts, |host| {
        intent.keeps_data(host) && !host.state.pki.trusted.is_empty()
    });
    let serving = select(with_data.iter().copied(), |host| host.state.member.is_some());
    let deciding = if serving.is_empty() { with_data } else { serving };
    Vec::from_iter(deciding.iter().flat_map(|host| host.state.pki.trusted.clone()))
}

/// The CA of the newest backup that records one, in the bucket or on a host.
fn recorded_ca(hosts: &[Host], intent: &Intent) -> Option<RecordedCa> {
    let in_bucket = match &intent.backups {
        Backups::Newest(NewestBackup {
            ca_fingerprint: Some(fingerprint),
            time,
            ..
        }) => Some(RecordedCa {
            fingerprint: fingerprint.clone(),
            time: *time,
        }),
        _ => None,
    };
    let with_data = hosts.iter().filter(|host| host.state.has_data);
    let on_hosts = with_data.filter_map(|host| host.state.pki.recorded.clone());
    on_hosts.chain(in_bucket).max_by_key(|ca| ca.time)
}

/// The CA for hosts that trust none: that of the newest backup, or else one that a host or the operator has. The
/// bucket's copy comes last, because it may lack a recent rotation. A CA that the cluster has replaced is never used again,
/// because the reason may have been a leak.
fn ca_to_restore(hosts: &[Host], intent: &Intent) -> Option<String> {
    let of_hosts = hosts.iter().filter_map(|host| {
        Some(CaIdentity {
            fingerprint: host.state.pki.authority.clone()?,
            created: host.state.pki.authority_created.unwrap_or(0),
        })
    });
    let mut known: Vec<CaIdentity> = of_hosts.collect();

    // Missing certificates mean that the operator has discarded the CA only if the command also asks for a new one.
    let is_discarded = intent.consents.contains(&new_ca(&hosts[0])) && hosts.iter().any(has_lost_certificates);
    if !is_discarded {
        known.extend(intent.saved_ca.clone());
    }

    // Any other CA that existed at the time of the backup had been replaced by then.
    if let Some(recorded) = recorded_ca(hosts, intent) {
        known.retain(|ca| ca.fingerprint == recorded.fingerprint || ca.created > recorded.time);
        known.sort_by_key(|ca| ca.fingerprint != recorded.fingerprint);
    }
    let in_bucket = ca_in_bucket(hosts, intent).map(|(fingerprint, _)| fingerprint);
    known.into_iter().next().map(|ca| ca.fingerprint).or(in_bucket)
}

/// The cluster's last CA, and the store whose encrypted backups have it.
fn ca_in_bucket(hosts: &[Host], intent: &Intent) -> Option<(String, StoragePrefix)> {
    let Backups::Newest(backup) = &intent.backups else {
        return None;
    };
    let last = recorded_ca(hosts, intent)?.fingerprint;
    (backup.ca_fingerprint.as_ref() == Some(&last)).then_some((last, backup.store_with_ca?))
}

fn new_ca(host: &Host) -> Consent {
    Consent::NewCa(host.spec().token.to_string())
}

/// Guards a restore on empty hosts after which the clients' certificates would no longer work.
pub(super) fn guard_restore(plan: &mut Plan<'_>, hosts: &[Host], intent: &Intent) {
    let spec = hosts[0].spec();
    if spec.tls.mode != TlsMode::ClusterCa || !cas_in_use(hosts, intent).is_empty() {
        return;
    }

    let chosen = ca_to_restore(hosts, intent);
    let newest = match &intent.backups {
        Backups::Newest(backup) => Some(backup),
        Backups::None | Backups::Unknown(_) => None,
    };
    let recorded = newest.and_then(|backup| backup.ca_fingerprint.as_ref());
    let has_existed = newest.is_some() || intent.known_cluster.is_some();

    // Consent is needed if the CA is known to change. If that is unknown, a note must do.
    let why = match (recorded, &chosen) {
        (Some(current), Some(chosen)) if current == chosen => return,
        (Some(current), _) if intent.saved_ca.is_some() => {
            format!("the cluster last had the CA {current:.16}, but the ca.key on this machine is another")
        }
        (Some(current), _) => format!("the cluster last had the CA {current:.16}, whose key this machine lacks"),
        (None, None) if has_existed => "this machine lacks the key of the cluster's CA".to_owned(),
        (None, None) => {
            let note = "the cluster gets a new CA, so its clients need new files";
            plan.notes.push(note.to_owned());
            return;
        }
        (None, Some(chosen)) => {
            plan.notes.push(format!(
                "no backup in a bucket records the cluster's CA, so make sure that {chosen:.16} has not been replaced"
            ));
            return;
        }
    };

    let text = format!(
        "{why}. With another CA, every client is locked out until it has new files. To keep the CA, copy the current \
         ca.key into the secrets directory beside the file"
    );
    plan.lose(new_ca(&hosts[0]), text);
}

/// Gives the `wanted` hosts the CA's key and certificates. The first of them sets the CA up if no host has it.
pub(super) fn provide<'a>(
    plan: &mut Plan<'a>,
    hosts: &'a [Host],
    wanted: &[&'a Host],
    intent: &Intent,
    lost_ca: LostCa,
) {
    // A recovery keeps the settings of the members, which differ if a run has not finished securing them.
    let wanted = &select(wanted.iter().copied(), |host| {
        host.spec().tls.mode == TlsMode::ClusterCa
    })[..];
    let Some(first) = wanted.first() else {
        return;
    };

    // If no member trusts a CA, the members do not restrict the choice.
    let in_use = cas_in_use(hosts, intent);
    if in_use.is_empty() {
        let ca = ca_to_restore(hosts, intent);
        if ca.is_none() && hosts.iter().any(has_lost_certificates) {
            let text = format!(
                "the hosts have data, but no CA, and this machine has no copy of their last one. With a new CA, every \
                 client is locked out until it has new files. {COPY_THE_KEY}"
            );
            plan.lose(new_ca(first), text);
        }
        return distribute(plan, hosts, wanted, intent, ca.as_slice());
    }

    // The saved key is not restored while a skipped host may have the CA, or while a rotation replaces it.
    let is_in_use = |ca: Option<&String>| ca.is_some_and(|ca| in_use.contains(ca));
    let is_on_a_host = hosts.iter().any(|host| is_in_use(host.state.pki.authority.as_ref()));
    let is_being_replaced = hosts
        .iter()
        .flat_map(|host| &host.state.pki.rotation)
        .any(Rotation::lacks_old_key);
    let may_be_skipped = running_cluster(hosts)
        .into_iter()
        .flatten()
        .any(|member| intent.skipped.contains(&member.name));
    let is_saved = is_in_use(intent.saved_ca.as_ref().map(|ca| &ca.fingerprint));
    let may_restore = is_saved && !may_be_skipped && !is_being_replaced;
    if is_on_a_host || may_restore {
        return distribute(plan, hosts, wanted, intent, &in_use);
    }

    // This run has no key of the members' CA. The advice depends on the reason.
    let problem = if may_be_skipped {
        "the CA is on none of the hosts of this run, so it issues no certificates"
    } else if intent.saved_ca.is_some() && !is_saved {
        "no host has the CA's key, and the copy on this machine is of an earlier CA, which must not be used"
    } else {
        "no host has the CA's key, so no certificate can be issued or renewed"
    };
    let members = running_cluster(hosts).unwrap_or_default();
    let mut lost = membership::surplus(hosts, members, intent);
    lost.retain(|member| !member.is_serving);
    let rotate = rotate_command(intent, &lost);
    let (text, hints) = if may_be_skipped {
        (problem, Vec::new())
    } else if is_being_replaced {
        (
            "no certificate can be issued until the CA is replaced",
            vec![Hint::run("resume that", rotate)],
        )
    } else {
        (
            problem,
            vec![Hint::text(COPY_THE_KEY), Hint::run("otherwise replace the CA", rotate)],
        )
    };

    // The missing key holds up the run only if a host cannot do with the certificates that it has.
    let needs_certificates = wanted.iter().any(|host| is_unusable(host, &in_use));
    if !needs_certificates {
        plan.notes.push(with_hints(&text, &hints));
    } else if lost_ca == LostCa::Rotate {
        plan.refuse_cluster(text);
        plan.hints.extend(hints);
    } else {
        let text =
            format!("{problem}. With a new CA, every client is locked out until it has new files. {COPY_THE_KEY}");
        plan.lose(new_ca(first), text);

        // Members with different CAs reject each other, so all of them change.
        let others = hosts
            .iter()
            .filter(|host| intent.keeps_data(host) && !wanted.contains(host));
        let all = Vec::from_iter(wanted.iter().copied().chain(others));
        distribute(plan, hosts, &all, intent, &[]);
    }
}

/// The command that replaces the CA, and first removes the members that could not take part.
pub(super) fn rotate_command(intent: &Intent, lost: &[&ClusterMember]) -> ShellCommand {
    let removals = lost.iter().flat_map(|member| Consent::Remove(member.label()).flag());
    shell_command!["provision", "pki", "rotate-ca", "--cluster", intent.file].args(removals)
}

/// Whether a member's certificates are gone, so that its server cannot start. Only its settings can show that it never
/// had any, and those may be gone too.
pub(super) fn has_lost_certificates(host: &Host) -> bool {
    let HostState { has_data, pki, .. } = &host.state;
    let is_without_ca = |spec: &Spec| spec.tls.mode != TlsMode::ClusterCa;
    let never_had_any = host.present.as_ref().is_some_and(is_without_ca) && pki.recorded.is_none();
    *has_data && pki.trusted.is_empty() && !never_had_any
}

/// Whether the host has certificates, but of none of the `trusted` CAs.
fn is_foreign(host: &Host, trusted: &[String]) -> bool {
    let own = &host.state.pki;
    let mut known = own.trusted.iter().chain(&own.authority).peekable();
    known.peek().is_some() && !known.any(|ca| trusted.contains(ca))
}

fn is_unusable(host: &Host, trusted: &[String]) -> bool {
    is_foreign(host, trusted) || host.state.pki.is_incomplete
}

/// Gives the `wanted` hosts certificates from one of the `trusted` CAs. If nobody has its key, it creates a CA.
fn distribute<'a>(plan: &mut Plan<'a>, hosts: &'a [Host], wanted: &[&'a Host], intent: &Intent, trusted: &[String]) {
    let holder = newest_holder(hosts, |_, ca| trusted.contains(ca));
    let signer = holder.unwrap_or(wanted[0]);

    // A host cannot join a CA while it has the files of another one.
    let foreign = select(wanted.iter().copied(), |host| is_foreign(host, trusted));
    plan.together(Action::DiscardCertificates, &foreign);

    // `InitCa` keeps a CA that it finds, so the saved one is copied first.
    let is_saved = intent
        .saved_ca
        .as_ref()
        .is_some_and(|ca| trusted.contains(&ca.fingerprint));
    if holder.is_none() && is_saved {
        plan.together(Action::RestoreCa, &[signer]);
    } else if holder.is_none()
        && let Some((_, store)) = ca_in_bucket(hosts, intent).filter(|(ca, _)| trusted.contains(ca))
    {
        let may_fail = intent.consents.contains(&new_ca(signer));
        plan.together(Action::FetchCa { store, may_fail }, &[signer]);
    }
    if holder.is_none() || is_unusable(signer, trusted) {
        plan.together(Action::InitCa, &[signer]);
    }

    let has_key = |host: &Host| holder.is_some_and(|holder| host.state.pki.has_authority_of(&holder.state.pki));
    let lacking = select(wanted.iter().copied(), |host| {
        host != signer && (is_unusable(host, trusted) || !has_key(host))
    });
    plan.one_by_one(&Action::GetCertificates(signer), &lacking);
    plan.signer = Some(signer);
}

/// Refuses to remove the member whose host has the only copy of the CA, as in a cluster of release 0.5.0.
pub(super) fn keep_only_copy(plan: &mut Plan<'_>, hosts: &[Host], leaving: &[&ClusterMember]) {
    if plan.signer.is_some() {
        return;
    }

    // The host of a leaving member is not observed, but the others know where they renew.
    let is_signer = |url: HttpUrl| {
        let address = Some(url.with_port(SIGNER_PORT).authority());
        hosts.iter().any(|host| host.state.pki.signer == address)
    };
    let has_ca = |member: &ClusterMember| {
        let urls = member.client_urls.iter().chain(&member.peer_urls);
        urls.flat_map(|url| url.parse()).any(is_signer)
    };
    if let Some(member) = leaving.iter().find(|member| has_ca(member)) {
        plan.refusals.push(format!(
            "{}: its host has the only copy of the CA; keep it in the file for one more deployment, which gives the \
             key to the others",
            member.label()
        ));
    }
}
