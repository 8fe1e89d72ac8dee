//! The first step: gathers what a plan depends on, without changing the host.

pub(crate) mod drop_ins;
pub(crate) mod hidden_files;
mod listeners;
mod lowered_quota;
pub(crate) mod overridden_edits;
pub(crate) mod sandbox;
pub(crate) mod schedules;
pub(crate) mod server_check;
pub(crate) mod shared_dirs;
pub(crate) mod store;
pub(crate) mod unit_overrides;

use super::confirm::reload;
use super::plan::{Goal, MemberFacts, PlanOptions};
use super::{Request, first_boot_state};
use crate::applications::{authentication, single_host};
use crate::client::{MemberAddress, MemberClient, MemberStatus, MembershipClient};
use crate::clock;
use crate::command::{CommandError, Hint, shell_command};
use crate::config::Spec;
use crate::existing_etcd::{AdoptionRecord, package_dir, purge_guard};
use crate::host::has_data;
use crate::host::network::OwnUrls;
use crate::host::{HostError, disk_steps};
use crate::invocation::arguments::{ConfigVersion, GlobalArguments};
use crate::invocation::prepare::{PreparedTarget, prepare};
use crate::paths::SERVER_UNIT;
use crate::pki::{self, CertDir};

/// The configuration, and the state of its files and units.
pub(super) fn target(global: &GlobalArguments, request: &Request) -> Result<PreparedTarget, CommandError> {
    match prepare(global, request.when_missing) {
        Err(error) if request.is_reload() => {
            let key = reload::invalid_key(&error).unwrap_or_else(|| "that".to_owned());
            Err(error.hint(Hint::run(
                format!("correct {key}, and run"),
                shell_command!["systemctl", "reload", "holdfast"],
            )))
        }
        prepared => prepared,
    }
}

pub(super) fn host(prepared: &PreparedTarget, goal: Goal, overwrite_drift: bool) -> PlanOptions {
    let (spec, facts) = (&prepared.configuration.spec, &prepared.facts);
    let mut conflicts = sandbox::conflicts(spec, &facts.target);
    conflicts.extend(hidden_files::conflicts(spec, &facts.target));
    conflicts.extend(schedules::conflicts(prepared));
    conflicts.extend(listeners::conflict(prepared));
    conflicts.extend(lowered_quota::conflict(spec, facts));
    let shared = shared_dirs::find(prepared);
    conflicts.extend(shared.conflicts);

    // A directory tree has neither certificates nor disks.
    let (mut certificates, mut disk) = (None, Vec::new());
    if facts.is_live() {
        certificates = pki::missing_certificates(
            spec,
            &CertDir::for_host(&spec.tls),
            &pki::host_name(),
            clock::unix_seconds(),
        );
        disk = disk_steps(spec);
    }
    PlanOptions {
        goal,
        overwrite_drift,
        client: MemberAddress::local(spec),
        certificates,
        has_store: store::exists(prepared) || facts.unit(SERVER_UNIT).ready,
        has_had_store: store::has_existed(prepared),
        conflicts,
        shared_dirs: shared.paths,
        disk,
    }
}

pub(super) fn member(prepared: &PreparedTarget) -> Result<MemberFacts, CommandError> {
    let is_ready = prepared.facts.unit(SERVER_UNIT).ready;
    let status = is_ready.then(|| status_with_leader(&prepared.configuration.spec));
    let member = member_with(prepared, status.flatten(), clients(prepared)?)?;
    Ok(MemberFacts {
        may_lack_authentication: may_lack_authentication(prepared, member.status.as_ref())?,
        ..member
    })
}

/// The settings with which the member runs now, or will start.
fn running(prepared: &PreparedTarget) -> &Spec {
    let applied = prepared.applied.as_ref().filter(|_| store::exists(prepared));
    &applied.unwrap_or(&prepared.configuration).spec
}

fn may_lack_authentication(prepared: &PreparedTarget, status: Option<&MemberStatus>) -> Result<bool, CommandError> {
    let (wanted, running) = (&prepared.configuration, running(prepared));

    // In a running cluster, `deploy` first gives the applications their users.
    let is_left_to_deploy = wanted.is_from_deploy && store::exists(prepared);
    let is_left_to_others = is_left_to_deploy
        || single_host::manages_users(running, &wanted.spec)
        || status.is_some_and(|status| status.is_learner);
    if !prepared.facts.is_live() || !wanted.spec.requires_users() || is_left_to_others {
        return Ok(false);
    }

    // A recovery does not fail for a client that has no user.
    let is_enabled = match wanted.version {
        ConfigVersion::Edited => authentication::check(running)?,
        ConfigVersion::Applied => authentication::is_enabled(running),
    };
    Ok(!is_enabled)
}

/// `status` is that of this host's member, if it has a leader.
pub(crate) fn member_with(
    prepared: &PreparedTarget,
    status: Option<MemberStatus>,
    clients: single_host::Difference,
) -> Result<MemberFacts, CommandError> {
    let (spec, facts) = (&prepared.configuration.spec, &prepared.facts);
    Ok(MemberFacts {
        listed_peer_urls: status.as_ref().and_then(|status| peer_urls(spec, status).ok()),
        status,
        wanted_peer_urls: OwnUrls::from_spec(spec)?
            .advertised
            .split(',')
            .map(str::to_owned)
            .collect(),
        has_data: has_data(spec),
        is_unprotected: facts.is_live() && is_unprotected(spec, AdoptionRecord::completed()),
        clients,
        may_lack_authentication: false,
        is_first_boot_pending: first_boot_state::is_pending(),
    })
}

/// An earlier release has adopted the member, or an installer has run since.
fn is_unprotected(spec: &Spec, adoption: Result<Option<AdoptionRecord>, HostError>) -> bool {
    let adoption = match adoption {
        Ok(adoption) => adoption,
        // Only root can read the record, and only root can protect the member.
        Err(HostError::File { source, .. }) if source.kind() == std::io::ErrorKind::PermissionDenied => None,
        // The step reports the error.
        Err(_) => return true,
    };
    purge_guard::is_missing(spec, adoption.is_some())
        || adoption.is_some_and(|adoption| {
            !adoption.keeper.is_member_protected(spec.data_dir.as_path())
                || package_dir::is_unclaimed(spec).unwrap_or(true)
        })
}

fn clients(prepared: &PreparedTarget) -> Result<single_host::Difference, CommandError> {
    if !prepared.facts.is_live() {
        return Ok(single_host::Difference::default());
    }
    let wanted = &prepared.configuration;
    let difference = single_host::compare(running(prepared), &wanted.spec);

    // The applied settings have had their consent, and a recovery does not fail for its users.
    if wanted.version == ConfigVersion::Applied {
        return Ok(single_host::Difference {
            losses: Vec::new(),
            ..difference.unwrap_or_default()
        });
    }
    difference
}

/// The status of this host's member, if it has a leader.
pub(crate) fn status_with_leader(spec: &Spec) -> Option<MemberStatus> {
    let status = MemberClient::status_at(&MemberAddress::local(spec));
    status.ok().filter(|status| status.leader_id.is_some())
}

/// The URLs at which the other members look for this one.
pub(super) fn peer_urls(spec: &Spec, status: &MemberStatus) -> Result<Vec<String>, CommandError> {
    let members = MembershipClient::connect(&MemberAddress::local(spec))?.list()?.members;
    let own = members.into_iter().find(|member| member.id == status.member_id);
    own.map(|own| own.peer_urls)
        .ok_or_else(|| CommandError::failed("the cluster does not list this member"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_with_a_damaged_adoption_record_does_not_count_as_protected() {
        let spec = crate::config::parse("", None).expect("valid");
        let damaged = crate::host::records::state_file::parse("adopted.json".as_ref(), b"{");
        assert!(is_unprotected(&spec, damaged));
        assert!(!is_unprotected(&spec, Ok(None)));
    }
}
