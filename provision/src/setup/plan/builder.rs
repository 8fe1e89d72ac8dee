//! Derives the steps from the desired state and the facts about the target.

use std::collections::BTreeMap;
use std::time::Duration;

use super::compare::{Conflict, ConflictKind, FileState, access_matches, compare};
use super::diff::FileDiff;
use super::disabled_units::disabled_by_operator;
use super::server_change::{RestartCause, ServerChange, ServerInputs, server_change};
use super::step::{FinalStep, Phase, Step, WriteReason};
use super::timer_resets::timers_to_reset;
use crate::client::MemberAddress;
use crate::command::guard::Loss;
use crate::desired::{DesiredFile, DesiredState, DesiredUnit, FileRole};
use crate::host::facts::{Facts, unit_name};
use crate::host::files::read_only_usr::relocated;
use crate::host::records::state::Sha256Hex;
use crate::host::{DiskStep, Entry, UnitAction};
use crate::paths::{CONFIG_FILE, CONFIG_LAYERS, SERVER_UNIT};
use crate::pki::MissingCertificates;

/// Timeout for a started server to respond. Replaying a long log takes minutes on a slow disk.
const SERVING_TIMEOUT: Duration = Duration::from_secs(300);

/// The goal of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    /// All files are in place. A running server is reloaded or restarted if necessary; a stopped one stays stopped.
    Configured,
    /// All files are in place, the server responds, and the timers are active.
    Serving,
    /// Like `Serving`, with a new store if the host has none. The caller has checked that none was lost.
    Bootstrapped,
}

/// The options of a run, and what is known about the host besides its files and units.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PlanOptions {
    pub(crate) goal: Goal,
    pub(crate) overwrite_drift: bool,
    /// The client URL at which a started server must respond.
    pub(crate) client: MemberAddress,
    /// Certificates that the server needs and the host lacks.
    pub(crate) certificates: Option<MissingCertificates>,
    pub(crate) has_store: bool,
    /// Whether the host has a store, or may have had one.
    pub(crate) has_had_store: bool,
    /// The settings that cannot work on this host.
    pub(crate) conflicts: Vec<Conflict>,
    /// The directories in which other programs have files. They keep their owner and mode.
    pub(crate) shared_dirs: Vec<String>,
    /// What the data disk still needs.
    pub(crate) disk: Vec<DiskStep>,
}

#[cfg(test)]
impl PlanOptions {
    /// The options for the default configuration.
    pub(crate) fn for_test(goal: Goal) -> PlanOptions {
        let spec = crate::config::Spec::defaults(crate::config::Profile::Prod);
        PlanOptions {
            goal,
            overwrite_drift: false,
            client: MemberAddress::local(&spec),
            certificates: None,
            has_store: false,
            has_had_store: false,
            conflicts: Vec::new(),
            shared_dirs: Vec::new(),
            disk: Vec::new(),
        }
    }
}

/// The steps of a run.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Plan {
    /// These come first, because they decide what is in the data directory.
    pub(crate) disk: Vec<DiskStep>,
    /// The changes of files and units, which are rolled back together.
    pub(crate) steps: Vec<Step>,
    /// These need a serving member, so they come last.
    pub(crate) final_steps: Vec<FinalStep>,
    pub(crate) losses: Vec<Loss>,
    /// The files in conflict. No step is executed while any conflict remains.
    pub(crate) conflicts: Vec<Conflict>,
    /// The changes of existing files, by path.
    pub(crate) changes: BTreeMap<String, FileDiff>,
    pub(crate) server_inputs: ServerInputs,
    /// Why the plan restarts the server, if it does.
    pub(crate) restart_cause: Option<RestartCause>,
    /// Whether the steps complete the work of an earlier run that was interrupted.
    pub(crate) resumes: bool,
    /// The value to record before the first step.
    pub(crate) has_had_store: bool,
}

impl Plan {
    /// Whether the plan starts the stopped server.
    pub(crate) fn starts_server(&self) -> bool {
        self.has_server_action(UnitAction::Start)
    }

    /// Whether the plan restarts the running server.
    pub(crate) fn restarts_server(&self) -> bool {
        self.has_server_action(UnitAction::Restart)
    }

    pub(crate) fn issues_certificates(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, Step::MakeCertificates(_)))
    }

    fn has_server_action(&self, wanted: UnitAction) -> bool {
        self.steps.iter().any(
            |step| matches!(step, Step::UnitCommand { unit, action, .. } if unit == SERVER_UNIT && *action == wanted),
        )
    }

    /// Whether the plan stops the server to move its data.
    pub(crate) fn moves_data(&self) -> bool {
        matches!(self.disk.last(), Some(DiskStep::MoveData { .. }))
    }

    /// Removes the steps that would undo `systemctl stop` or `systemctl disable` without anybody seeing them. A reload starts
    /// and enables only the units that the edit turns on. `were_enabled` are those that the last run wanted.
    pub(crate) fn keep_unit_states(&mut self, were_enabled: &[String]) {
        self.steps.retain(|step| match step {
            Step::UnitCommand {
                unit,
                action: UnitAction::Enable | UnitAction::Start,
                ..
            } => !were_enabled.contains(unit),
            _ => true,
        });
    }

    /// A run with the applied settings changes no setting, so files that were edited by hand stay, and do not block it. Only
    /// the file with the members must be right.
    pub(crate) fn keep_manual_edits(&mut self) {
        self.conflicts
            .retain(|conflict| !conflict.can_be_overwritten() || conflict.path == crate::paths::CLUSTER_FILE);
    }

    /// Whether it has more than the final steps.
    pub(crate) fn changes_host(&self) -> bool {
        self.step_count() > self.final_steps.len()
    }

    pub(crate) fn step_count(&self) -> usize {
        self.disk.len() + self.steps.len() + self.final_steps.len()
    }

    /// Whether there is nothing to do.
    pub(crate) fn is_empty(&self) -> bool {
        self.step_count() == 0 && self.conflicts.is_empty()
    }
}

/// The steps from the current to the desired state of the target, in the order of execution.
pub(crate) fn plan(desired: &DesiredState, facts: &Facts, options: &PlanOptions) -> Plan {
    let mut builder = PlanBuilder {
        facts,
        options,
        disabled: disabled_by_operator(desired, facts),
        steps: Vec::new(),
        conflicts: Vec::new(),
        changes: BTreeMap::new(),
    };
    builder.accounts(desired);
    builder.dirs(desired);
    builder.data(desired);
    builder.files(desired);
    builder.drop_ins(desired);
    builder.certificates();
    let reload = builder.unit_files(desired);
    builder.reload_if(reload == Reload::BeforeStart);
    let restart_cause = builder.start_server(desired);
    builder.reload_if(reload == Reload::AfterStart);
    builder.timers(desired);
    builder.verification();
    builder.conflicts.extend_from_slice(&options.conflicts);
    Plan {
        disk: options.disk.clone(),
        steps: builder.steps,
        final_steps: Vec::new(),
        losses: Vec::new(),
        conflicts: builder.conflicts,
        changes: builder.changes,
        server_inputs: ServerInputs::of(desired),
        restart_cause,
        has_had_store: options.has_had_store,
        resumes: facts.state.unfinished.is_some(),
    }
}

/// When systemd has to reload its units.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reload {
    Never,
    BeforeStart,
    /// Only the next boot depends on which units are enabled, so the server need not wait.
    AfterStart,
}

struct PlanBuilder<'a> {
    facts: &'a Facts,
    options: &'a PlanOptions,
    /// The units that the operator has disabled.
    disabled: Vec<&'static str>,
    steps: Vec<Step>,
    conflicts: Vec<Conflict>,
    changes: BTreeMap<String, FileDiff>,
}

impl PlanBuilder<'_> {
    fn accounts(&mut self, desired: &DesiredState) {
        for file in desired.files.iter().filter(|file| file.role == FileRole::Accounts) {
            self.file(file);
        }
        if self.facts.service_ids.is_none() {
            self.steps.push(Step::CreateAccounts);
        }
    }

    fn dirs(&mut self, desired: &DesiredState) {
        for dir in &desired.folders {
            match self.facts.entries.get(&dir.path).unwrap_or(&Entry::Missing) {
                Entry::Missing => self.steps.push(Step::MakeDir {
                    path: dir.path.clone(),
                    access: dir.access,
                }),
                Entry::Dir { attributes } => {
                    let keeps_access = self.options.shared_dirs.contains(&dir.path)
                        || self.facts.has_fixed_access(&dir.path, *attributes);
                    if !keeps_access && !access_matches(*attributes, dir.access, self.facts) {
                        self.steps.push(Step::SetAccess {
                            phase: Phase::Dirs,
                            path: dir.path.clone(),
                            access: dir.access,
                        });
                    }
                }
                Entry::File { .. } => self.not_a_dir(&dir.path, "a file"),
                // Other tools write this directory, and may make it a link.
                Entry::Other { .. } if dir.path == CONFIG_LAYERS => {}
                Entry::Other { kind } => self.not_a_dir(&dir.path, kind),
            }
        }
    }

    fn data(&mut self, desired: &DesiredState) {
        if let Some(old) = &self.facts.abandoned_data_dir {
            self.conflict(&desired.data_dir, ConflictKind::WithoutData(old.clone()));
        }
        if let Some((old, new)) = &self.facts.abandoned_wal_dir {
            self.conflict(new, ConflictKind::WithoutLog(old.clone()));
        }
    }

    fn not_a_dir(&mut self, path: &str, kind: &str) {
        let kind = ConflictKind::NotAFile(format!("{kind}, but a directory is needed"));
        self.conflict(path, kind);
    }

    fn conflict(&mut self, path: &str, kind: ConflictKind) {
        let path = path.to_owned();
        self.conflicts.push(Conflict { path, kind });
    }

    fn files(&mut self, desired: &DesiredState) {
        for file in &desired.files {
            match file.role {
                FileRole::Accounts | FileRole::Unit { .. } => {}
                FileRole::KernelSettings => {
                    self.file(file);
                    let was_interrupted = self
                        .facts
                        .state
                        .unfinished
                        .as_ref()
                        .is_some_and(|run| run.files.contains_key(&file.path));
                    let writes = self.writes(|role| role == FileRole::KernelSettings);
                    if self.facts.is_live() && (writes || was_interrupted) {
                        self.steps.push(Step::SetKernelSettings);
                    }
                }
                FileRole::Configuration
                | FileRole::ServerInput
                | FileRole::FirstStart
                | FileRole::NextBoot
                | FileRole::Exported => {
                    self.file(file);
                }
            }
        }
    }

    fn drop_ins(&mut self, desired: &DesiredState) {
        for drop_in in &desired.drop_ins {
            let attributes = match self.facts.entries.get(&drop_in.path) {
                Some(Entry::File { attributes, .. } | Entry::Dir { attributes }) => *attributes,
                // Symlinks are skipped, because provision does not manage the files that they point to.
                _ => continue,
            };
            if !access_matches(attributes, drop_in.access, self.facts) {
                self.steps.push(Step::SetAccess {
                    phase: Phase::Files,
                    path: drop_in.path.clone(),
                    access: drop_in.access,
                });
            }
        }
    }

    /// Plans certificates only on a live host: an offline tree may be the image for many hosts, and each needs its own
    /// certificates.
    fn certificates(&mut self) {
        if let Some(wanted) = &self.options.certificates
            && self.facts.is_live()
        {
            self.steps.push(Step::MakeCertificates(wanted.clone()));
        }
    }

    fn unit_files(&mut self, desired: &DesiredState) -> Reload {
        for timer in timers_to_reset(desired, self.facts) {
            let timer = timer.to_owned();
            self.steps.push(Step::ResetTimer { timer });
        }

        let mut removed = self.removals(desired);
        let is_unit = |role| matches!(role, FileRole::Unit { .. });
        for file in desired.files.iter().filter(|file| is_unit(file.role)) {
            self.file(file);
        }
        self.steps.append(&mut removed);
        for unit in &desired.units {
            self.enablement(unit);
        }
        let removes = self
            .steps
            .iter()
            .any(|step| matches!(step, Step::RemoveFile { path } if unit_name(path).is_some()));
        let stale = self.facts.units.values().any(|unit| unit.needs_reload);
        let is_enablement = |step: &Step| matches!(step, Step::UnitCommand { action, .. } if action.is_enablement());
        let enables = self.steps.iter().any(is_enablement);
        // An interrupted run may have written a unit that systemd does not know yet.
        let resumes = self.facts.state.unfinished.is_some();
        if self.writes(is_unit) || removes || stale || (enables && resumes) {
            Reload::BeforeStart
        } else if enables {
            Reload::AfterStart
        } else {
            Reload::Never
        }
    }

    fn reload_if(&mut self, is_due: bool) {
        if is_due && self.facts.is_live() {
            self.steps.push(Step::ReloadManager);
        }
    }

    /// Removes files of an earlier version or configuration that are no longer needed.
    fn removals(&mut self, desired: &DesiredState) -> Vec<Step> {
        let mut steps = Vec::new();
        for path in self.facts.state.files.keys().filter(|path| *path != CONFIG_FILE) {
            let is_desired = |path: &str| desired.files.iter().any(|file| file.path == path);
            // A file that has moved out of a read-only /usr cannot be removed there.
            if is_desired(path) || relocated(path).is_some_and(|moved| is_desired(&moved)) {
                continue;
            }
            let Some(Entry::File { content, .. }) = self.facts.entries.get(path) else {
                continue;
            };
            let ours = self.facts.state.wrote(path, &Sha256Hex::of(content));
            if !ours && !self.options.overwrite_drift {
                self.conflict(path, ConflictKind::Drifted);
                continue;
            }
            if let Some(name) = unit_name(path) {
                let unit = self.facts.unit(name);
                let mut act = |action| steps.push(unit_command(Phase::Units, name, action));
                if unit.active {
                    act(UnitAction::Stop);
                }
                if unit.enabled {
                    act(UnitAction::Disable);
                }
            }
            steps.push(Step::RemoveFile { path: path.clone() });
        }
        steps
    }

    /// Starts, reloads or restarts the server. Returns the cause of a restart.
    fn start_server(&mut self, desired: &DesiredState) -> Option<RestartCause> {
        if !self.facts.is_live() {
            return None;
        }
        if self.options.goal == Goal::Bootstrapped && !self.options.has_store {
            self.steps.push(Step::RequestStore {
                data_dir: desired.data_dir.clone(),
                requires_users: desired.requires_users,
            });
            // A unit without a store counts as active while systemd waits to start it again.
            self.act_and_wait(UnitAction::Start);
            return None;
        }

        if !self.facts.unit(SERVER_UNIT).active {
            if self.options.goal != Goal::Configured {
                self.act_and_wait(UnitAction::Start);
            }
            return None;
        }
        match server_change(desired, self.facts, self.options.overwrite_drift) {
            ServerChange::Nothing => None,
            ServerChange::Reload => {
                self.steps.push(Step::ReloadServer);
                None
            }
            ServerChange::Restart(cause) => {
                self.act_and_wait(UnitAction::Restart);
                Some(cause)
            }
        }
    }

    fn act_and_wait(&mut self, action: UnitAction) {
        self.steps.push(unit_command(Phase::Start, SERVER_UNIT, action));
        self.steps.push(Step::WaitUntilServing {
            client: self.options.client.clone(),
            timeout: SERVING_TIMEOUT,
        });
    }

    /// Starts, restarts and stops all units but the server. An outdated server is left to `provision upgrade`, which
    /// can roll back.
    fn timers(&mut self, desired: &DesiredState) {
        let running = self.facts.unit(SERVER_UNIT).active || self.options.goal != Goal::Configured;
        for unit in desired.units.iter().filter(|unit| unit.name != SERVER_UNIT) {
            let present = self.facts.unit(unit.name);
            let action = match (unit.enabled, present.active) {
                (true, true) if present.is_outdated => UnitAction::Restart,
                _ if !unit.is_long_running() => continue,
                (true, false) if self.disabled.contains(&unit.name) => continue,
                (true, false) if running && self.facts.is_live() => UnitAction::Start,
                // The timer's schedule may have changed, and a timer applies a new schedule only when it is restarted.
                (true, true) if self.writes_unit(unit.name) => UnitAction::Restart,
                (false, true) => UnitAction::Stop,
                _ => continue,
            };
            self.steps.push(unit_command(Phase::Timers, unit.name, action));
        }
    }

    fn enablement(&mut self, unit: &DesiredUnit) {
        let action = match (unit.enabled, self.facts.unit(unit.name).enabled) {
            (true, false) if !self.disabled.contains(&unit.name) => UnitAction::Enable,
            (false, true) => UnitAction::Disable,
            _ => return,
        };
        self.steps.push(unit_command(Phase::Units, unit.name, action));
    }

    /// Verifies changed units before all other steps, so that a rejected unit leaves the host unchanged.
    fn verification(&mut self) {
        if !self.facts.is_live() || !self.writes(|role| matches!(role, FileRole::Unit { .. })) {
            return;
        }
        let unit = |step: &Step| match step {
            Step::WriteFile { file, .. } => unit_name(&file.path).map(|name| (name.to_owned(), file.content.clone())),
            _ => None,
        };
        let units = self.steps.iter().filter_map(unit).collect();
        self.steps.insert(0, Step::VerifyUnits { units });
    }

    fn file(&mut self, file: &DesiredFile) {
        let state = compare(file, self.facts);
        if let Some(Entry::File { content, .. }) = self.facts.entries.get(&file.path)
            && !matches!(state, FileState::InSync | FileState::WrongAccess)
        {
            let changes = FileDiff::between(content, &file.content);
            self.changes.insert(file.path.clone(), changes);
        }
        let reason = match state {
            FileState::InSync => return,
            FileState::WrongAccess => {
                self.steps.push(Step::SetAccess {
                    phase: Phase::for_file(file.role),
                    path: file.path.clone(),
                    access: file.access,
                });
                return;
            }
            FileState::Missing => WriteReason::Missing,
            FileState::Pending => WriteReason::Changed,
            FileState::Conflict(ConflictKind::Drifted | ConflictKind::Foreign) if self.options.overwrite_drift => {
                WriteReason::Overwrite
            }
            FileState::Conflict(kind) => {
                self.conflict(&file.path, kind);
                return;
            }
        };
        self.steps.push(Step::WriteFile {
            file: file.clone(),
            reason,
        });
    }

    fn writes(&self, role: impl Fn(FileRole) -> bool) -> bool {
        self.steps
            .iter()
            .any(|step| matches!(step, Step::WriteFile { file, .. } if role(file.role)))
    }

    fn writes_unit(&self, name: &str) -> bool {
        let is = |path: &str| unit_name(path) == Some(name);
        self.steps
            .iter()
            .any(|step| matches!(step, Step::WriteFile { file, .. } if is(&file.path)))
    }
}

fn unit_command(phase: Phase, unit: &str, action: UnitAction) -> Step {
    Step::UnitCommand {
        phase,
        unit: unit.to_owned(),
        action,
    }
}
