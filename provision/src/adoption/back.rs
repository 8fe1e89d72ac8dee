//! `provision adopt --back`: returns this host's member to the etcd that it was taken over from, with its current data.
//!
//! In a cluster, the members return one at a time, and each host waits for its turn. If etcd does not become healthy,
//! holdfast is started again.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;

use super::common::{AdoptArguments, major_minor, server_tool, to_rolling_error};
use super::kubeadm::{self, ConfigUpdate};
use super::results::ReturnedMember;
use super::rollback::list_members;
use super::{gateway, switch};
use crate::backup::commands as backup;
use crate::checks::database_size;
use crate::client::{MEMBER_TIMEOUT, MemberAddress, MemberClient, peer_address, reach_member, runs_holdfast};
use crate::command::CommandError;
use crate::command::confirm::{PlannedStep, finish_plan_only, prompt_yes_no, show_steps};
use crate::config::{ByteSize, Spec};
use crate::existing_etcd::{AdoptionRecord, Dependents, Supervisor, UnitGraph, ownership, tool_message};
use crate::exit_code::Exit;
use crate::host::{file_error, sync_parent};
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, configuration, lock_host, prepare};
use crate::maintenance::rolling::{self, LiveCluster, LocalOperation, RollingError, turn};
use crate::output::{Output, StepStatus};
use crate::paths;
use crate::setup;
use crate::setup::plan::Goal;

const PHASE: &str = "adopt";
/// Timeout for reading or lowering the cluster's level. The members normally report their versions within seconds.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(90);

/// The oldest etcd release to downgrade to. Older releases exit on a log entry that lowers the cluster's level.
const OLDEST_DOWNGRADE_TARGET: (u64, u64) = (3, 5);

pub(crate) fn run(global: &GlobalArguments, arguments: &AdoptArguments, output: &Output) -> Result<Exit, CommandError> {
    let unfinished = AdoptionRecord::unfinished()?;
    let is_unfinished = unfinished.is_some();
    let Some(mut rollback) = unfinished.map_or_else(AdoptionRecord::completed, |it| Ok(Some(it)))? else {
        return switch::to_etcd(global, arguments, output);
    };
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    let endpoint = MemberAddress::local(&spec);
    let lower = if is_unfinished {
        // Do not query the level after an interrupted run: the members may be unable to respond.
        None
    } else {
        rollback.dependents = check_surroundings(&rollback.keeper)?;
        check_quota(&spec, output)?;
        gateway::check(&spec, &arguments.allow, output)?;
        match &rollback.version {
            Some(version) => level_to_lower(version, &endpoint)?,
            None => None,
        }
    };
    let steps = steps(&rollback, lower.as_deref());
    show_steps(&steps, output);
    if arguments.plan {
        return Ok(finish_plan_only(Exit::ChangesPending, output));
    }
    let prompt = format!("This replaces holdfast with {}.", rollback.keeper);
    if !arguments.yes && !prompt_yes_no(&prompt)? {
        output.line("Nothing was changed.");
        return Ok(Exit::Done);
    }
    if is_unfinished {
        let _host = lock_host(global)?;
        rollback.roll_back(global, output)?;
        return finish(&rollback, &spec, output);
    }
    let limit = arguments.wait.as_duration();
    let lock = turn::wait_for_turn(&spec, &endpoint, limit, PHASE, output)?;
    backup::before_change(global, &endpoint, paths::SERVER_BINARY.as_ref(), output)?;
    let _host = lock_host(global)?;
    // Units may have changed during the wait for the turn.
    rollback.dependents = check_surroundings(&rollback.keeper)?;
    rollback.members = list_members(&endpoint)?;
    if let Some(level) = lower {
        set_level(&endpoint, &level)?;
    }
    let mut work = ReturnToEtcd {
        global,
        rollback: &rollback,
        output,
    };
    let mut cluster = LiveCluster::new(&spec, &endpoint, &lock, output, &mut work);
    let pause = arguments.pause.unwrap_or(spec.rolling_pause);
    rolling::restart_or_roll_back(&mut cluster, pause.as_duration())
        .map_err(|error| rollback.explain_failure(error.into(), &endpoint))?;
    finish(&rollback, &spec, output)
}

/// Refuses a database that uses the reserve above the quota, because etcd would then stop all writes.
pub(super) fn check_quota(spec: &Spec, output: &Output) -> Result<(), CommandError> {
    if !spec.space.quota_guard {
        return Ok(());
    }
    let quota = spec.quota;
    let notice = format!("etcd has no reserve above the quota, and stops writes at the latest at {quota}");
    let size = ByteSize::from_bytes(database_size(&spec.data_dir.as_path().join("member/snap/db")).unwrap_or(0));
    if size >= quota {
        return Err(CommandError::refused(format!(
            "{notice}, but the database has {}. First apply a higher storage.quota, or delete keys and compact",
            size.rounded()
        )));
    }
    output.log(StepStatus::Warning, "quota", &notice, json!({}));
    Ok(())
}

/// Returns the units that depend on etcd, or refuses a return that could leave units stopped or remove members.
fn check_surroundings(etcd: &Supervisor) -> Result<Dependents, CommandError> {
    etcd.check_installed()
        .and_then(|()| etcd.check_next_start())
        .map_err(|error| error.context("this host cannot return to etcd"))?;
    let units = UnitGraph::read()?;
    let (on_holdfast, dependents) = (units.requiring(paths::SERVER_UNIT), etcd.dependents()?);
    let problem = (!on_holdfast.is_empty()).then(|| {
        format!(
            "these units depend on {}, so they would stop with it, and later start it beside etcd: {on_holdfast}. Remove that dependency, run systemctl daemon-reload, then run this again",
            paths::SERVER_UNIT
        )
    });
    match problem.or_else(|| dependents.problem()) {
        Some(why) => Err(CommandError::refused(format!("this host cannot return to etcd: {why}"))),
        None => Ok(dependents),
    }
}

fn steps(rollback: &AdoptionRecord, lower: Option<&str>) -> Vec<PlannedStep> {
    let lower = lower.map(|level| format!("lower the level of the cluster to {level}"));
    let before = ["wait for this host's turn, and make a backup".to_owned()];
    let after = [
        "stop and disable holdfast.service and its timers".to_owned(),
        format!("give the data back, and start {}", rollback.keeper),
        "start holdfast again if etcd does not become healthy".to_owned(),
        format!("move {} to {}", paths::CONFIG_FILE, saved_config_path().display()),
    ];
    let record = (rollback.keeper == Supervisor::StaticPod)
        .then(|| "restore the local etcd in kubeadm's configuration, if this is the last host".to_owned());
    let dependents = &rollback.dependents;
    let keep = (!dependents.is_empty()).then(|| format!("keep the units that depend on etcd running: {dependents}"));
    before
        .into_iter()
        .chain(lower)
        .chain(keep)
        .chain(after)
        .chain(record)
        .map(|step| (PHASE, step))
        .collect()
}

/// The level that etcd needs in order to take the data back; `None` if the cluster's level is already low enough.
pub(super) fn level_to_lower(version: &str, endpoint: &MemberAddress) -> Result<Option<String>, CommandError> {
    let Some((major, minor)) = major_minor(version) else {
        return Ok(None);
    };
    let level = server_tool()
        .level(endpoint, None, LEVEL_TIMEOUT)
        .map_err(|error| CommandError::usage(tool_message(error)))?;
    let is_higher = major_minor(&level) > Some((major, minor));
    if is_higher && (major, minor) < OLDEST_DOWNGRADE_TARGET {
        return Err(CommandError::usage(format!(
            "etcd {major}.{minor} cannot open the data any more: the cluster is at level {level} and cannot go below 3.5"
        )));
    }
    Ok(is_higher.then(|| format!("{major}.{minor}")))
}

pub(super) fn set_level(endpoint: &MemberAddress, level: &str) -> Result<(), CommandError> {
    let set = server_tool().level(endpoint, Some(level), LEVEL_TIMEOUT);
    set.map(drop).map_err(|error| {
        CommandError::usage(format!(
            "etcd {level} cannot open the data yet: {}",
            tool_message(error)
        ))
    })
}

fn finish(rollback: &AdoptionRecord, spec: &Spec, output: &Output) -> Result<Exit, CommandError> {
    let status = MemberClient::connect(&MemberAddress::local(spec))?.status()?;
    // Move the configuration aside, so that no later command starts holdfast next to etcd.
    let (from, to) = (paths::CONFIG_FILE, saved_config_path());
    std::fs::rename(from, &to).map_err(file_error("move", from))?;
    sync_parent(&to)?;
    rollback.require_members(&list_members(&MemberAddress::local(spec))?)?;
    if rollback.keeper == Supervisor::StaticPod {
        restore_kubeadm_record(spec, output);
    }
    rollback.require_dependents("etcd runs again", output)?;
    let member = status.member_id;
    output.result(ReturnedMember {
        changed: true,
        member_id: member,
        version: status.version.clone(),
    });
    output.line(&format!(
        "Member {member} runs etcd {} again ({}). To return to holdfast: provision adopt",
        status.version, rollback.keeper
    ));
    Ok(Exit::Done)
}

/// Restores the local etcd in kubeadm's configuration once every host runs etcd as a static pod again. kubeadm upgrades
/// etcd and renews its certificates only if its configuration has a local etcd.
fn restore_kubeadm_record(spec: &Spec, output: &Output) {
    let recorded = match holdfast_member(spec) {
        Ok(Some(name)) => {
            let text = format!(
                "kubeadm's configuration keeps its external etcd until the last host has returned: {name} still runs holdfast. Until then, nothing renews this host's certificates for etcd"
            );
            return output.log(StepStatus::Pending, PHASE, &text, json!({}));
        }
        Ok(None) => kubeadm::restore(),
        Err(error) => ConfigUpdate::Failed(error.to_string()),
    };
    let (status, text) = match recorded {
        ConfigUpdate::Changed => (
            StepStatus::Changed,
            "kubeadm's configuration has its local etcd again, so kubeadm upgrades it and renews its certificates. See when they expire: kubeadm certs check-expiration".to_owned(),
        ),
        ConfigUpdate::Unchanged => return,
        ConfigUpdate::Failed(why) => (
            StepStatus::Warning,
            format!(
                "kubeadm's configuration was not restored ({why}), so kubeadm neither upgrades etcd nor renews its certificates. Once all hosts run etcd, run kubectl --namespace=kube-system edit configmap kubeadm-config, and replace the section etcd by that of the ConfigMap {}, or by:\netcd:\n  local:\n    dataDir: {}",
                kubeadm::SAVED_CONFIG_MAP, spec.data_dir
            ),
        ),
    };
    output.log(status, PHASE, &text, json!({}));
}

/// The name of a member that runs holdfast; `None` only if all members respond as etcd.
fn holdfast_member(spec: &Spec) -> Result<Option<String>, CommandError> {
    let members = MemberClient::connect(&MemberAddress::local(spec)).and_then(|mut client| client.members());
    let mut unreachable = None;
    for member in members? {
        // The peer URL serves HTTP also if the client URLs do not.
        let peer = member.peer_urls.first().and_then(|url| url.parse().ok());
        let at_client_url = || runs_holdfast(&reach_member(spec, &member, MEMBER_TIMEOUT).ok()?.address);
        let runs = peer
            .and_then(|url| runs_holdfast(&peer_address(spec, url)))
            .or_else(at_client_url);
        match runs {
            Some(true) => return Ok(Some(member.name)),
            Some(false) => {}
            None => unreachable = Some(CommandError::failed(format!("member {} does not respond", member.name))),
        }
    }
    unreachable.map_or(Ok(None), Err)
}

/// The path that the configuration is moved to.
fn saved_config_path() -> PathBuf {
    PathBuf::from(format!("{}.before-etcd", paths::CONFIG_FILE))
}

struct ReturnToEtcd<'a> {
    global: &'a GlobalArguments,
    rollback: &'a AdoptionRecord,
    output: &'a Output,
}

impl ReturnToEtcd<'_> {
    fn start_etcd(&self) -> Result<(), CommandError> {
        self.rollback.write()?;
        self.rollback.roll_back(self.global, self.output)
    }

    /// Stops etcd, and starts holdfast on the data again.
    fn restart_holdfast(&self) -> Result<(), CommandError> {
        self.rollback.write()?;
        let spec = configuration(self.global, WhenMissing::Refuse)?.spec;
        self.rollback.keeper.stop_and_disable(spec.data_dir.as_path())?;
        ownership::claim(&spec)?;

        // Not through `converge`, whose refusals would leave the host without any server.
        let mut prepared = prepare(self.global, WhenMissing::Refuse)?;
        let plan = setup::plan_files(&prepared, Goal::Serving, false);
        setup::execute::files(&mut prepared, &plan, self.output)?;
        self.rollback.start_dependents(self.output);
        Ok(AdoptionRecord::mark_finished()?)
    }
}

impl LocalOperation for ReturnToEtcd<'_> {
    fn execute(&mut self) -> Result<(), RollingError> {
        self.start_etcd().map_err(|error| to_rolling_error(&error))
    }

    fn roll_back(&mut self) -> Result<(), RollingError> {
        self.restart_holdfast().map_err(|error| to_rolling_error(&error))
    }
}

#[cfg(test)]
mod tests {
    use holdfast_tests::fixture::{PRODUCTION, block_on};
    use holdfast_tests::member::Product;
    use holdfast_tests::tools::EtcdVersion;

    use super::{holdfast_member, major_minor};
    use crate::client::test_server::{spec_of, wait_until_healthy};

    #[test]
    #[ignore = "needs etcd"]
    fn search_for_holdfast_member_finds_it_among_etcd_and_fails_if_it_is_down() {
        prerequisites::require!(EtcdVersion::reference());
        let etcd = Product::reference();
        let mut members = block_on(PRODUCTION.cluster(&[etcd, etcd, Product::Holdfast], &[])).members;
        let spec = spec_of(&members[0]);
        assert_eq!(holdfast_member(&spec).expect("all respond").as_deref(), Some("n3"));
        drop(members.pop());
        wait_until_healthy(&mut members[0], &spec);
        let unknown = holdfast_member(&spec).expect_err("n3 is gone");
        assert_eq!(unknown.to_string(), "member n3 does not respond");
    }

    #[test]
    fn versions_compare_by_major_and_minor() {
        assert_eq!(major_minor("3.5.30"), Some((3, 5)));
        assert!(major_minor("3.10") > major_minor("3.7.4"));
        assert_eq!(major_minor(""), None);
        assert_eq!(major_minor("3"), None);
    }
}
