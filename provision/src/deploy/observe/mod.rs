//! The first step: finds out how each host differs from the cluster's file, without changing it.

mod bucket;
mod host_state;
mod present_config;
mod recovery_record;
pub(super) mod secret_files;

pub(crate) use bucket::{Backups, NewestBackup, find_backups};
pub(crate) use host_state::{ClusterMember, ConfigFile, HostState, OtherEtcd, SeenClient};
pub(crate) use present_config::{PresentConfig, SettingChange};
pub(crate) use recovery_record::RecoveryRecord;

use std::fmt;
use std::sync::Arc;

use self::secret_files::SecretFiles;
use super::applied_settings::StoredSettings;
use super::context::Context;
use super::plan::securing::{self, Round};
use super::requests::{HasLocalBackups, Inspect, Plan};
use crate::client::parallel_map;
use crate::cluster_file::HostEntry;
use crate::cluster_file::history::{self, History};
use crate::cluster_file::listeners;
use crate::command::{CommandError, Hint, rerun};
use crate::config::Spec;
use crate::exit_code::Exit;
use crate::remote::{Progress, Remote, Script};
use crate::setup::warning::PlanWarning;
use crate::version;

/// A host of the file: its description, its connection, its state, and how that differs from its description.
#[derive(Clone)]
pub(crate) struct Host {
    pub(crate) remote: Arc<Remote>,
    pub(crate) state: HostState,
    /// The configuration that is in effect.
    pub(crate) present: Option<Spec>,
    pub(crate) changes: Vec<SettingChange>,
    /// Whether `deploy` did not write the present `provision.toml`.
    pub(crate) has_manual_config: bool,
    /// Whether the file names a package for this host, and whether another one is installed.
    pub(crate) has_package: bool,
    pub(crate) needs_install: bool,
    /// Whether `apt-mark hold` keeps the installed package.
    pub(crate) is_package_held: bool,
    pub(crate) secrets: SecretFiles,
    /// What `provision plan` says about the new configuration.
    pub(crate) needs_apply: bool,
    pub(crate) needs_restart: bool,
    pub(crate) needs_reload: bool,
    /// Whether a change of its settings was interrupted, so that its server may not have the present ones.
    pub(crate) is_apply_unfinished: bool,
    /// The round of securing the cluster whose settings the host gets next.
    pub(crate) round: Option<Round>,
    pub(crate) plan_warnings: Vec<PlanWarning>,
    /// The files that were edited by hand, and the conflicts that no flag resolves.
    pub(crate) drifted: Vec<String>,
    pub(crate) conflicts: Vec<String>,
    pub(crate) history: History,
    pub(crate) recovery: Option<RecoveryRecord>,
}

impl Host {
    /// Whether a check leaves the disk alone: the member runs.
    pub(crate) fn checks_only_settings(&self) -> bool {
        // A required check of the disk's speed probes the disk, which members must do one after the other.
        self.state.member.is_some() && !self.spec().requires_disk_probes()
    }

    pub(crate) fn name(&self) -> &str {
        self.remote.name()
    }

    pub(crate) fn entry(&self) -> &HostEntry {
        &self.remote.entry
    }

    /// The configuration that the file and its image give the host.
    pub(crate) fn spec(&self) -> &Spec {
        &self.remote.entry.spec
    }

    /// Whether its member is one of several.
    pub(crate) fn has_peers(&self) -> bool {
        let listed = self.present.as_ref().map_or(0, |spec| spec.cluster.listed().len());
        self.state.members.len() > 1 || listed > 1
    }

    pub(crate) fn has_usable_data(&self) -> bool {
        self.state.has_data && self.state.damage.is_none()
    }

    /// Asks the host for its local backups. If it cannot list them, it may have some.
    pub(crate) fn has_backups(&self) -> bool {
        self.remote.send(&HasLocalBackups).unwrap_or(true)
    }

    pub(crate) fn runs_etcd(&self) -> bool {
        self.state.etcd_config.is_some() || self.state.is_adopting
    }
}

/// A file has each name once.
impl PartialEq for Host {
    fn eq(&self, other: &Host) -> bool {
        self.name() == other.name()
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

pub(crate) fn observe(context: &Context<'_>) -> Result<Vec<Host>, CommandError> {
    let mut hosts = context.on_all("inspect", |remote, progress| {
        let host = observe_host(remote, progress)?;
        if !context.options.upgrade.may_downgrade {
            refuse_downgrade(&host, context.options.protects_images)?;
        }
        Ok(host)
    })?;

    secret_files::find_on_other_hosts(&mut hosts)?;
    if context.options.needs_local_files() {
        let unavailable = hosts.iter().flat_map(|host| &host.secrets.unavailable);
        CommandError::collect(unavailable.cloned().map(Err::<(), _>))?;
    }
    Ok(hosts)
}

/// Only the host's own report, without the comparison with the file.
pub(crate) fn inspect(remote: &Remote, progress: Progress<'_>) -> Result<HostState, CommandError> {
    remote.send_until_unlocked(&Inspect, progress).result
}

/// The version that an older package must not replace.
fn protected_version(state: &HostState, protects_images: bool) -> Option<&str> {
    if state.running_version.is_none() && (state.has_data || protects_images) {
        return state.stopped_version.as_deref();
    }
    state.running_version.as_deref()
}

fn refuse_downgrade(host: &Host, protects_images: bool) -> Result<(), CommandError> {
    match (
        host.remote.machine().package,
        protected_version(&host.state, protects_images),
    ) {
        (Some(package), Some(present)) if version::is_older(&package.version, present) => {
            let text = format!(
                "its server is version {present}, but {} is version {}",
                package.path.display(),
                package.version
            );
            Err(host
                .remote
                .error(Exit::RefusedForSafety, &text)
                .hint(Hint::text("name the newer package in deploy.packages"))
                .hint(rerun::hint("or, to go back", &["--downgrade"])))
        }
        _ => Ok(()),
    }
}

fn observe_host(remote: &Arc<Remote>, progress: Progress<'_>) -> Result<Host, CommandError> {
    let entry = &remote.entry;
    if let Some(error) = entry.image_error.as_ref().filter(|_| !entry.keeps_settings) {
        return Err(error.clone());
    }

    // The first script waits for the commands of an earlier run, which may install the package.
    if !remote.is_read_only() {
        remote.run_with_progress(&Script::Nothing, progress)?;
        if remote.machine().needs_install {
            remote.refresh()?;
        }
        remote.stage_package(progress)?;
    }

    remote.use_settings(entry.config_text());
    let state = inspect(remote, progress)?;
    let machine = remote.machine();
    let unchanged = Host {
        remote: remote.clone(),
        present: entry.settings.spec().ok(),
        changes: Vec::new(),
        has_manual_config: false,
        has_package: machine.package.is_some(),
        needs_install: machine.needs_install,
        is_package_held: machine.is_package_held,
        secrets: secret_files::compare(remote)?,
        history: remote.read_record(history::PATH)?.unwrap_or_default(),
        recovery: remote.read_record(RecoveryRecord::PATH)?,
        needs_apply: false,
        needs_reload: false,
        needs_restart: false,
        is_apply_unfinished: false,
        round: None,
        plan_warnings: Vec::new(),
        drifted: Vec::new(),
        conflicts: Vec::new(),
        state,
    };
    if entry.keeps_settings {
        return Ok(unchanged);
    }

    let stored = StoredSettings::read(remote)?;
    let present = PresentConfig::of(&unchanged.state, &stored).map_err(|why| {
        remote
            .error(Exit::BadConfiguration, &why.to_string())
            .hint(Hint::text("correct or remove it"))
    })?;

    let mut host = Host {
        present: present.spec(),
        changes: present.changes(&entry.settings),
        has_manual_config: present.is_manual,
        ..unchanged
    };
    request_plan(&mut host, progress)?;
    host.needs_apply |= present.has_drop_ins;
    Ok(host)
}

/// Asks the host what its new configuration would change.
fn request_plan(host: &mut Host, progress: Progress<'_>) -> Result<(), CommandError> {
    let (plan, plan_warnings) = host.remote.send_until_unlocked(&Plan, progress).result?;

    let conflicts = plan.effects.conflicts.into_iter();
    let (drifted, conflicts): (Vec<_>, Vec<_>) = conflicts.partition(|conflict| conflict.can_be_overwritten);
    host.needs_apply = !plan.in_sync;
    host.needs_reload = plan.effects.reloads_server;
    host.needs_restart = plan.effects.restarts_server;
    host.is_apply_unfinished = plan.resumes;
    host.plan_warnings = plan_warnings;
    host.drifted = drifted.into_iter().map(|conflict| conflict.path).collect();
    host.conflicts = conflicts.into_iter().map(|conflict| conflict.detail).collect();
    Ok(())
}

/// Gives the hosts of a cluster that is being secured the settings of their round, in place of those in the file.
pub(crate) fn enter_round(context: &Context<'_>, hosts: &mut [Host]) -> Result<(), CommandError> {
    securing::assign_rounds(hosts);
    let has_plain_clients = securing::has_plain_clients(hosts);
    let table = context.output.progress_table("inspect");

    let in_first_round = hosts.iter_mut().filter(|host| host.round == Some(Round::First));
    let results = parallel_map(Vec::from_iter(in_first_round), |host| {
        let remote = host.remote.clone();
        let row = table.row(remote.name());
        let settings = listeners::transitional(&host.entry().settings, has_plain_clients);
        remote.use_settings(settings.to_config());
        request_plan(host, &|text| row.show(text))?;
        host.needs_apply |= host.is_apply_unfinished;
        Ok::<_, CommandError>(())
    });
    CommandError::collect(results).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_of_a_host_without_data_is_protected_from_a_downgrade() {
        let mut state = HostState::default();
        assert_eq!(protected_version(&state, true), None);

        state.stopped_version = Some("2".to_owned());
        assert_eq!(protected_version(&state, true), Some("2"));
        assert_eq!(protected_version(&state, false), None);

        state.has_data = true;
        assert_eq!(protected_version(&state, false), Some("2"));
        state.running_version = Some("1".to_owned());
        assert_eq!(protected_version(&state, true), Some("1"));
    }
}
