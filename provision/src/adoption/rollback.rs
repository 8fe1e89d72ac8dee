//! Rolls back from holdfast to the etcd whose data it took over.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use serde_json::json;

use crate::client::{MemberAddress, MemberClient, health};
use crate::command::{CommandError, ErrorKind, Hint};
use crate::config::MemberId;
use crate::existing_etcd::{
    AdoptionRecord, EtcdServer, Inheritance, defrag_timers, ownership, package_dir, purge_guard,
};
use crate::host::{Host, HostError, UnitAction, systemd};
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, prepare};
use crate::output::{Output, StepStatus};
use crate::{clock, paths};

/// Timeout for etcd to start. Like holdfast, etcd needs minutes to read a large log.
const ETCD_START_TIMEOUT: Duration = Duration::from_secs(600);

/// The names of the cluster's members, by ID.
pub(super) fn list_members(endpoint: &MemberAddress) -> Result<BTreeMap<MemberId, String>, CommandError> {
    let members = MemberClient::connect(endpoint)?.members()?;
    Ok(members.into_iter().map(|member| (member.id, member.name)).collect())
}

impl AdoptionRecord {
    /// Fails if the cluster had other members before the step. A cluster that has shrunk to one passes every health check.
    pub(super) fn require_members(&self, now: &BTreeMap<MemberId, String>) -> Result<(), CommandError> {
        if self.members.is_empty() || self.members.keys().eq(now.keys()) {
            return Ok(());
        }
        let describe = |members: &BTreeMap<MemberId, String>| {
            let described = members.iter().map(|(id, name)| format!("{name} ({id})"));
            described.collect::<Vec<_>>().join(", ")
        };
        let cause = format!(
            "the list of members has changed during this step, from {} to {}",
            describe(&self.members),
            describe(now)
        );
        Err(CommandError::new(ErrorKind::PartlyDone, cause).hint(Hint::text(
            "find the cause before you change another host. If etcd has started with --force-new-cluster, remove that setting, and add the other members again",
        )))
    }

    /// The error of a failed step. Its rollback must not be reported as a success if it has changed the members.
    pub(super) fn explain_failure(&self, error: CommandError, endpoint: &MemberAddress) -> CommandError {
        match list_members(endpoint).map(|now| self.require_members(&now)) {
            Ok(Err(changed)) => changed.context("the step has failed"),
            _ => error,
        }
    }

    /// Starts the dependent units that have stopped: an application may exit when its member is away, and systemd stops
    /// some of them when etcd fails. A unit that does not start is no reason to stop a healthy member again.
    pub(crate) fn start_dependents(&self, output: &Output) {
        let attempted = self.dependents.start_stopped();
        if attempted.is_empty() {
            return;
        }
        let stopped = self.dependents.stopped();
        for unit in attempted {
            let status = if stopped.contains(&unit) {
                StepStatus::Failed
            } else {
                StepStatus::Changed
            };
            output.log(status, "adopt", &format!("start {unit} again"), json!({ "unit": unit }));
        }
    }

    /// Fails unless all dependent units that ran before run now. `done` says what has succeeded.
    pub(crate) fn require_dependents(&self, done: &str, output: &Output) -> Result<(), HostError> {
        self.start_dependents(output);
        let stopped = self.dependents.stopped().join(" ");
        if stopped.is_empty() {
            return Ok(());
        }
        Err(HostError::NotServing(format!(
            "{done}, but units that depend on it have stopped and do not start; see: systemctl status {stopped}"
        )))
    }

    /// Returns the data to etcd, waits until etcd is healthy, and starts the dependent units that have stopped.
    pub(crate) fn roll_back(&self, global: &GlobalArguments, output: &Output) -> Result<(), CommandError> {
        self.keeper.check_installed()?;
        self.keeper.check_next_start()?;
        let mut prepared = prepare(global, WhenMissing::Refuse)?;

        // A failing server is not active while its hook runs, but would start again and claim the data.
        if systemd::unit_state(paths::SERVER_UNIT).is_some_and(|state| state != "inactive" && state != "failed") {
            prepared.host.act_on_unit(paths::SERVER_UNIT, UnitAction::Stop)?;
        }
        ownership::remove_hooks()?;
        for unit in &prepared.desired.units {
            let facts = prepared.facts.unit(unit.name);
            if facts.active {
                prepared.host.act_on_unit(unit.name, UnitAction::Stop)?;
            }
            if facts.enabled {
                prepared.host.act_on_unit(unit.name, UnitAction::Disable)?;
            }
        }
        prepared.host.reload_manager()?;
        // The tmpfiles.d file of release 0.5.0 would give the data directory back to holdfast. A later plan restores the file.
        for file in &prepared.desired.files {
            if file.path.ends_with("/tmpfiles.d/holdfast.conf") && Path::new(&file.path).exists() {
                prepared.host.remove_file(&file.path)?;
            }
        }
        let service_user = prepared.facts.service_ids.map(|ids| ids.user);
        for dir in &self.folders {
            dir.restore(service_user)?;
            package_dir::give_back(dir.user(), service_user)?;
        }
        self.keeper.restore()?;
        let endpoint = MemberAddress::local(&prepared.configuration.spec);
        output.progress(&format!("Waiting until etcd is healthy at {endpoint}"));
        let is_healthy = || health(&endpoint).is_ok_and(|health| health.is_healthy());
        let came_up = clock::wait_for(ETCD_START_TIMEOUT, || {
            if is_healthy() {
                Some(true)
            } else {
                self.keeper.has_given_up().then_some(false)
            }
        });
        if came_up != Some(true) {
            let text = format!("etcd does not become healthy ({}) at {endpoint}", self.keeper);
            return Err(HostError::NotServing(text).into());
        }

        // Since the takeover, an installer may have given etcd another directory.
        let data_dir = &prepared.configuration.spec.data_dir;
        if EtcdServer::on(data_dir.as_path())?.is_none() {
            let text = format!(
                "{} does not run on the data in {data_dir}; check its --data-dir",
                self.keeper
            );
            return Err(HostError::NotServing(text).into());
        }
        self.start_dependents(output);
        // etcd serves without them, so a failure must not bring holdfast back.
        if let Err(error) = defrag_timers::turn_on(&self.defrag_timers) {
            output.progress(&format!(
                "{} could not be enabled again: {error}",
                self.defrag_timers.join(" and ")
            ));
        }
        // Until here, a failure starts holdfast again, which needs these dependencies.
        Inheritance::remove()?;
        purge_guard::remove()?;
        Ok(AdoptionRecord::remove_records()?)
    }
}
