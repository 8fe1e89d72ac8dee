//! The findings about the units, the configuration and the backups of a host whose member serves.

use std::collections::BTreeMap;

use provision_base::text::{list_words, pluralize};

use super::start::unmask;
use crate::backup::is_lack_of_space;
use crate::desired::{ARCHIVE_UNIT, BACKUP_TIMER, DEFRAG_TIMER, DRILL_TIMER, REPAIR_TIMER};
use crate::diagnosis::observation::{Backups, Cure, Drift, OpenChoice, Unit};
use crate::diagnosis::{BackupAge, Finding, Look, Member, Observation, Permits, Remedy, State, Step};
use crate::exit_code::Exit;
use crate::host::systemd::UnitReport;
use crate::paths::SERVER_UNIT;
use crate::setup::warning::WarningTopic;

impl Unit {
    /// Why the unit does not do its work, whether or not it is active.
    pub(crate) fn problem(&self) -> Option<&str> {
        // A timer whose last date has passed stays active.
        let has_own_schedule = [BACKUP_TIMER, DEFRAG_TIMER, DRILL_TIMER].contains(&self.state.name.as_str());
        let has_ended = has_own_schedule && self.state.sub_state == "elapsed";
        self.state
            .failure
            .as_deref()
            .or(has_ended.then_some("its schedule never fires again"))
    }

    pub(crate) fn is_as_wanted(&self) -> bool {
        self.state.is_active == self.is_wanted && self.state.is_enabled == self.is_wanted && self.problem().is_none()
    }
}

impl Observation {
    /// Includes the services of the timers.
    pub(in crate::diagnosis) fn masked_units(&self) -> Vec<String> {
        let own = self
            .units()
            .filter(|unit| unit.state.is_masked)
            .map(|unit| &unit.state.name);
        own.chain(self.units().flat_map(|unit| &unit.masked_job))
            .cloned()
            .collect()
    }
}

impl Drift {
    /// A reload refuses every change that costs something. Any other needs a look at the plan.
    pub(in crate::diagnosis) fn remedy(&self) -> Remedy {
        let remedy = match self.cure() {
            Some(cure) => cure,
            None if self.is_reloadable => {
                Remedy::new(Step::Reload).or("to see the steps first", Step::Look(Look::Plan))
            }
            None => Remedy::look(Look::Plan).note("to see the steps and their command"),
        };
        if self.has_edits {
            remedy.of_edit_on_host()
        } else {
            remedy
        }
    }

    pub(super) fn cure(&self) -> Option<Remedy> {
        let permits = match self.cure? {
            Cure::Apply => Permits::NONE,
            Cure::Overwrite => Permits::OVERWRITE,
        };
        let apply = Remedy::new(Step::Apply(permits));
        Some(apply.or("to see the steps first", Step::Look(Look::Plan)))
    }

    /// `None` if the host is in sync.
    pub(crate) fn describe(&self) -> Option<String> {
        match (self.steps, self.conflicts) {
            (0, 0) => None,
            (steps, 0) => Some(format!("{} pending", pluralize(steps, "step"))),
            (_, conflicts) => Some(format!(
                "{} edited by hand or in conflict",
                pluralize(conflicts, "file")
            )),
        }
    }
}

impl OpenChoice {
    pub(in crate::diagnosis) fn remedy(&self) -> Remedy {
        let apply = Remedy::new(Step::APPLY).after_edit("choose in provision.toml");
        self.choices.iter().fold(apply, Remedy::hint)
    }
}

/// Collects the findings of one host. Each remedy runs there.
struct HostRules<'a> {
    member: &'a Member,
    observation: &'a Observation,
    findings: Vec<Finding>,
}

pub(super) fn findings(member: &Member, observation: &Observation) -> Vec<Finding> {
    let mut rules = HostRules {
        member,
        observation,
        findings: Vec::new(),
    };
    rules.units();
    rules.bucket_and_archive();
    if rules.has_other_server() {
        rules.other_server();
    } else {
        rules.configuration();
    }
    rules.full_mounts();
    if let Some(backups) = &observation.backups {
        rules.backups(backups);
    }
    rules.records();
    rules.second_copy();
    rules.findings
}

impl HostRules<'_> {
    fn finding(&self, state: State, cause: &str, effect: &str, remedy: Remedy) -> Finding {
        Finding::on(&self.member.name, state, cause, effect, remedy.on(&[self.member]))
    }

    fn add(&mut self, state: State, cause: &str, detail: &str, effect: &str, remedy: Remedy) {
        self.findings
            .push(self.finding(state, cause, effect, remedy).detail(detail));
    }

    /// Whether the member serves although its unit is off, as with an etcd in a unit of the operator. Advice must not
    /// start holdfast on those ports.
    fn has_other_server(&self) -> bool {
        let is_off = |server: &UnitReport| !server.is_enabled && server.sub_state == "dead";
        self.observation.server().is_some_and(is_off)
    }

    fn other_server(&mut self) {
        let remedy =
            Remedy::look(Look::Status(None)).note("at any time; to return to holdfast, stop that process first");
        self.add(
            State::Notice,
            &format!("another process than {SERVER_UNIT} runs the member"),
            "",
            "provision cannot restart it or change its settings",
            remedy,
        );
    }

    fn units(&mut self) {
        if let Some(Err(error)) = &self.observation.units {
            let remedy = Remedy::look(Look::Systemd);
            self.add(
                State::Degraded,
                "systemd does not respond",
                error,
                "the state of the units is unknown",
                remedy,
            );
        }

        let masked = self.observation.masked_units();
        if !masked.is_empty() {
            let cause = format!("{} masked", are(&masked));
            self.add(
                State::Degraded,
                &cause,
                "",
                "systemd refuses every start",
                unmask(masked),
            );
        }

        // One command corrects all units that are in the same wrong state.
        let restore_files = self.restore_files();
        let mut groups: BTreeMap<UnitProblem<'_>, Vec<&Unit>> = BTreeMap::new();
        for unit in self.observation.units() {
            let is_replaced = unit.state.name == SERVER_UNIT && self.has_other_server();
            if !unit.is_as_wanted() && !unit.state.is_masked && !is_replaced {
                groups.entry(UnitProblem::of(unit)).or_default().push(unit);
            }
        }
        for (problem, units) in groups {
            let (cause, remedy) = problem.cause_and_remedy(units.iter().map(|unit| unit.state.name.clone()).collect());
            let detail = units.iter().find_map(|unit| unit.problem()).unwrap_or_default();
            let remedy = restore_files.clone().unwrap_or(remedy);
            self.add(State::Degraded, &cause, detail, &effect_of_units(&units), remedy);
        }

        for unit in self.observation.units() {
            let name = unit.state.name.as_str();

            // These three record their results, which also outlast a reboot.
            let has_own_rule = [BACKUP_TIMER, DRILL_TIMER, REPAIR_TIMER].contains(&name);
            if let Some(failure) = &unit.job_failure
                && unit.is_wanted
                && !has_own_rule
            {
                let job = name.replace(".timer", ".service");
                self.add(
                    State::JobFailed,
                    &format!("{job} has failed"),
                    failure,
                    "its work is not done",
                    restore_files.clone().unwrap_or_else(|| retry(&job)),
                );
            }
        }
    }

    /// A job may fail for any file that differs, so those are restored before it is tried again.
    fn restore_files(&self) -> Option<Remedy> {
        if self.has_other_server() {
            return None;
        }
        self.observation.drift().filter(|drift| !drift.paths.is_empty())?.cure()
    }

    /// Like [`Self::restore_files`], for a job that uses the backups.
    fn restore_files_and_backups(&self) -> Option<Remedy> {
        let own_backups = || {
            let paths = &self.observation.backups.as_ref()?.with_wrong_owner;
            let chown = Remedy::new(Step::OwnTrees(paths.clone())).note("to give the backups their owner again");
            (!paths.is_empty()).then_some(chown)
        };
        self.restore_files().or_else(own_backups)
    }

    fn full_mounts(&mut self) {
        let has_own_rule = |mount: &&String| self.observation.disks.iter().any(|disk| disk.mount_point == **mount);
        for mount in self.observation.full_mounts.iter().filter(|mount| !has_own_rule(mount)) {
            let remedy = Remedy::look(Look::Status(None)).after(format!("free space on {mount}"));
            let effect = "backups and renewals of certificates may fail";
            self.add(State::DiskFilling, "a file system is full", mount, effect, remedy);
        }
    }

    fn bucket_and_archive(&mut self) {
        let extended = &self.observation.extended;
        if let Some(Err(error)) = &extended.bucket {
            let list = Remedy::look(Look::BackupsInBucket);
            let remedy = list.after("restore the access to the bucket");
            self.add(
                State::Degraded,
                "the bucket cannot be used",
                error,
                "no backup leaves the host",
                remedy,
            );
        } else if let Some(Err(error)) = &extended.archive {
            let log = Remedy::look(Look::Journal("holdfast-archive"));
            let remedy = self
                .restore_files_and_backups()
                .unwrap_or(log.note("to look for the cause, if that lasts"));
            self.add(
                State::Degraded,
                "the log archive is not current",
                error,
                "a restore would lack recent writes",
                remedy,
            );
        } else if let Some(why) = &extended.archive_pause {
            let log = Remedy::look(Look::Journal("holdfast-archive")).note("to look for the cause, if that lasts");
            self.add(
                State::Notice,
                "the log archive is not current yet",
                why,
                "a restore would lack recent writes",
                log,
            );
        }
    }

    fn configuration(&mut self) {
        const NO_EFFECT: &str = "the changes have no effect yet";
        let extended = &self.observation.extended;

        if let Some(version) = &extended.pending_version {
            let cause = format!("the server does not run the installed version {version} yet");
            let remedy = Remedy::new(Step::Upgrade);
            self.add(State::ChangesPending, &cause, "", NO_EFFECT, remedy);
        }
        if let Some(Err(invalid)) = &extended.drift {
            let mut remedy = Remedy::look(Look::Plan).after("correct it");
            let exit = Exit::from_code(invalid.exit_code.into());
            if exit == Exit::BadConfiguration {
                remedy = remedy.of_edit_on_host();
            }
            let (state, cause, effect) = match exit {
                Exit::BadConfiguration => (State::ChangesPending, "the edited configuration is invalid", NO_EFFECT),
                Exit::Failed => (
                    State::Degraded,
                    "the host cannot be compared with its configuration",
                    "no change can be applied",
                ),
                _ => (
                    State::ChangesPending,
                    "provision plan refuses the configuration",
                    NO_EFFECT,
                ),
            };
            let finding = self.finding(state, cause, effect, remedy);
            self.findings.push(finding.detail(&invalid.error).with_exit(exit));
        }
        if let Some(Ok(drift)) = &extended.drift
            && let Some(detail) = drift.describe()
        {
            let remedy = drift.remedy();
            if let Some(choice) = &drift.open_choice {
                let (cause, effect) = (
                    "the settings do not say whom the store lets in",
                    "no change can be applied",
                );
                self.add(State::ChangesPending, cause, &choice.cause, effect, choice.remedy());
            } else if drift.has_edits {
                self.add(
                    State::ChangesPending,
                    "the edited configuration is not applied",
                    &detail,
                    NO_EFFECT,
                    remedy,
                );
            } else {
                let (cause, detail) = (
                    "files differ from the configuration",
                    format!("{detail}; first: {}", drift.first),
                );
                self.add(
                    State::ChangesPending,
                    cause,
                    &detail,
                    "the host may not work as configured",
                    remedy,
                );
            }
        }
        for found in extended
            .overrides
            .iter()
            .filter(|found| found.phase == WarningTopic::DropIn)
        {
            let remedy = Remedy::new(Step::ReloadSystemd).after("correct the drop-in");
            let effect = "the unit may not run as you expect";
            self.add(
                State::Notice,
                "a drop-in conflicts with the configuration",
                &found.text,
                effect,
                remedy,
            );
        }
    }

    fn backups(&mut self, backups: &Backups) {
        const EFFECT: &str = "a restore may need an older backup";
        let back_up = || Remedy::new(Step::start_unit("holdfast-backup"));
        let failure_of = |timer| {
            self.observation
                .unit(timer)
                .and_then(|unit| unit.job_failure.as_deref())
        };
        let restore_files = self.restore_files_and_backups();
        let retry = |unit| restore_files.clone().unwrap_or_else(|| retry(unit));
        let (backup_failure, drill_failure) = (failure_of(BACKUP_TIMER), failure_of(DRILL_TIMER));

        match &backups.newest {
            _ if backups.has_last_run_failed || backup_failure.is_some() => {
                let detail = backup_failure.unwrap_or("see journalctl -u holdfast-backup");
                self.add(
                    State::BackupFailed,
                    "the last backup has failed",
                    detail,
                    EFFECT,
                    retry("holdfast-backup"),
                );
            }
            Err(error) => self.add(
                State::BackupFailed,
                "the backups cannot be listed",
                error,
                "their state is unknown",
                retry("holdfast-backup"),
            ),
            Ok(Some(newest)) if !newest.is_verified => self.add(
                State::BackupFailed,
                "the newest backup is damaged",
                "",
                EFFECT,
                back_up(),
            ),
            Ok(_) => {}
        }
        if let Some(BackupAge::Old(time)) = self.observation.backup {
            let detail = format!("the last is from {}", timespec::format_utc(time));
            self.add(
                State::NoRecentBackup,
                "there is no recent backup",
                &detail,
                "a restore would lack recent writes",
                back_up(),
            );
        }

        for (path, why) in &backups.unreadable {
            let remove = Remedy::new(Step::RemoveBackup(path.clone())).after("check that you do not need that backup");
            let (cause, effect) = ("the metadata of a backup cannot be read", "no job removes that backup");
            self.add(State::Notice, cause, why, effect, remove);
        }

        if let Some(displacement) = &backups.displacement {
            let mut detail = format!("{} keeps {}", displacement.dir, pluralize(backups.count, "backup"));
            if !backups.set_aside.is_empty() {
                detail += &format!("; set aside on that disk: {}", backups.set_aside.join(", "));
            }
            let (cause, effect, remedy) = match &displacement.marker {
                Some(marker) => (
                    "the removal of an old backup has made no space",
                    "no further backup is removed, and new ones may not fit",
                    back_up()
                        .after("delete old snapshots of that file system, or free other space there")
                        .or(
                            "if another program has taken the space, allow removals again",
                            Step::AllowBackupRemoval(marker.clone()),
                        ),
                ),
                None => (
                    "old backups were removed for lack of space",
                    "backup.retention is not met",
                    back_up().after_edit("free space there, move backup.dir, or shorten backup.retention"),
                ),
            };
            self.add(State::RetentionNotMet, cause, &detail, effect, remedy);
        }

        let is_drill_wanted = self.observation.unit(DRILL_TIMER).is_none_or(|unit| unit.is_wanted);
        let recorded = backups.failed_drill.as_ref();
        if let Some(why) = recorded.map(|(_, why)| why.as_str()).or(drill_failure)
            && is_drill_wanted
        {
            // A second drill of the same backup would fail in the same way, unless the first could not run.
            let newest = backups.newest.iter().flatten().next().map(|newest| newest.unix_seconds);
            let has_tested_newest = |(time, why): &(u64, String)| {
                let had_wrong_clock = *time > self.observation.unix_seconds;
                newest <= Some(*time) && !had_wrong_clock && !is_lack_of_space(why)
            };
            let remedy = if recorded.is_some_and(has_tested_newest) {
                back_up().note("to have a new backup for the next drill")
            } else {
                retry("holdfast-backup-drill")
            };
            self.add(
                State::DrillFailed,
                "the last restore drill has failed",
                why,
                EFFECT,
                remedy,
            );
        }
    }

    /// In a cluster, the other members have a copy.
    fn second_copy(&mut self) {
        if self.observation.extended.has_one_disk && self.observation.voters.len() <= 1 {
            let remedy = Remedy::new(Step::Reload).after_edit("set backup.remote, or move backup.dir to another disk");
            let (cause, effect) = (
                "the only backups are on the data's disk",
                "its loss would cost everything",
            );
            self.add(State::Notice, cause, "", effect, remedy);
        }
    }

    /// What earlier events have left behind.
    fn records(&mut self) {
        let observation = self.observation;
        if let Some(repair) = observation
            .last_repair
            .as_ref()
            .filter(|last| last.is_recent(observation.unix_seconds))
        {
            if repair.finished.is_some() {
                let remedy = Remedy::look(Look::KernelLog).note("to look for errors of the hardware");
                self.add(
                    State::Notice,
                    "the member was rebuilt within the last day",
                    &repair.damage,
                    "its disk or memory may be faulty",
                    remedy,
                );
            } else {
                let remedy = Remedy::new(Step::start_unit("holdfast-repair"));
                self.add(
                    State::Degraded,
                    "a repair is unfinished",
                    &repair.damage,
                    "the member may not vote yet",
                    remedy,
                );
            }
        }
        if observation.kernel_problem.is_some() {
            let remedy = Remedy::new(Step::RetryKernel).note("to try it at the next reboot");
            self.add(
                State::Notice,
                "the newest kernel did not boot",
                "",
                "the previous one runs",
                remedy,
            );
        }
        if let Some(Err(error)) = &observation.last_defrag {
            let cause = "the record of the last defragmentation is unreadable";
            self.add(
                State::Notice,
                cause,
                error,
                "its result is unknown",
                retry("holdfast-defrag"),
            );
        }
    }
}

/// How a unit differs from what is wanted. A variant with a name has a cause of its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum UnitProblem<'a> {
    Failed(&'a str),
    Disabled,
    Stopped,
    Ended(&'a str),
    Unwanted,
}

impl UnitProblem<'_> {
    fn of(unit: &Unit) -> UnitProblem<'_> {
        let state = &unit.state;
        if !unit.is_wanted {
            UnitProblem::Unwanted
        } else if state.failure.is_some() {
            UnitProblem::Failed(&state.name)
        } else if !state.is_enabled {
            UnitProblem::Disabled
        } else if !state.is_active {
            UnitProblem::Stopped
        } else {
            UnitProblem::Ended(&state.name)
        }
    }

    fn cause_and_remedy(self, names: Vec<String>) -> (String, Remedy) {
        let subject = are(&names);
        match self {
            UnitProblem::Failed(name) => (format!("{name} has failed"), retry(name)),
            UnitProblem::Disabled => (format!("{subject} disabled"), Remedy::new(Step::EnableUnits(names))),
            UnitProblem::Stopped => (format!("{subject} stopped"), Remedy::new(Step::StartUnits(names))),
            UnitProblem::Ended(name) => (
                format!("{name} has ended"),
                Remedy::new(Step::Reload).after_edit("give it another on_calendar"),
            ),
            UnitProblem::Unwanted => (format!("{subject} on"), Remedy::new(Step::DisableUnits(names))),
        }
    }
}

/// Such as "a is", or "a and b are".
fn are(names: &[String]) -> String {
    format!("{} {}", list_words(names), if names.len() == 1 { "is" } else { "are" })
}

/// The units must all be wanted, or all be unwanted.
fn effect_of_units(units: &[&Unit]) -> String {
    if !units[0].is_wanted {
        let subject = if units.len() == 1 { "it runs" } else { "they run" };
        return format!("{subject} against the configuration");
    }

    let has = |name| units.iter().any(|unit| unit.state.name == name);
    let (has_server, has_archiver) = (has(SERVER_UNIT), has(ARCHIVE_UNIT));
    let jobs = match (
        units.len(),
        units.len() - usize::from(has_server) - usize::from(has_archiver),
    ) {
        (_, 0) => None,
        (1, _) => Some("its job does not run"),
        (_, 1) => Some("a job does not run"),
        _ => Some("scheduled jobs do not run"),
    };
    let effects = [
        has_server.then_some("the member may not return after a reboot"),
        has_archiver.then_some("that host archives no changes"),
        jobs,
    ];
    list_words(&Vec::from_iter(effects.into_iter().flatten()))
}

fn retry(unit: &str) -> Remedy {
    Remedy::new(Step::start_unit(unit)).after("correct that, if it still applies")
}
