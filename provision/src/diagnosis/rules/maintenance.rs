//! The findings about the units, the configuration and the backups of a host whose member serves.

use std::path::Path;

use provision_base::text::pluralize;

use super::start::unmask;
use crate::backup::is_lack_of_space;
use crate::desired::{ARCHIVE_UNIT, BACKUP_TIMER, DEFRAG_TIMER, DRILL_TIMER, REPAIR_TIMER};
use crate::diagnosis::observation::{Backups, Cure, Drift, Unit};
use crate::diagnosis::{BackupAge, Finding, Look, Member, Observation, Permits, Remedy, State, Step};
use crate::exit_code::Exit;
use crate::paths::{SERVER_UNIT, UNIT_DIR};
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

impl Drift {
    /// A reload refuses every change that costs something. Any other needs a look at the plan.
    pub(super) fn remedy(&self) -> Remedy {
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
    rules.configuration();
    rules.full_mounts();
    if let Some(backups) = &observation.backups {
        rules.backups(backups);
    }
    rules.records();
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

        for unit in self.observation.units() {
            let name = unit.state.name.as_str();
            let restore_files = self.remedy_for_unit_files(name);
            let masked = unit
                .state
                .is_masked
                .then_some(&unit.state.name)
                .into_iter()
                .chain(&unit.masked_job);
            let masked = Vec::from_iter(masked.cloned());
            if let Some(first) = masked.first() {
                let cause = format!("{first} is masked");
                self.add(State::Degraded, &cause, "", "systemd cannot start it", unmask(masked));
                continue;
            }
            if !unit.is_as_wanted() {
                let (problem, remedy) = unit_problem(unit);
                let remedy = restore_files.clone().unwrap_or(remedy);
                let effect = match name {
                    _ if !unit.is_wanted => "it runs against the configuration",
                    SERVER_UNIT => "the member may not return after a reboot",
                    ARCHIVE_UNIT => "that host archives no changes",
                    _ => "its job does not run",
                };
                self.add(
                    State::Degraded,
                    &format!("{name} {problem}"),
                    unit.problem().unwrap_or_default(),
                    effect,
                    remedy,
                );
            }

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
                    restore_files.unwrap_or_else(|| retry(&job)),
                );
            }
        }
    }

    /// `systemctl` cannot start a unit whose file is missing or damaged, nor a timer without its service.
    fn remedy_for_unit_files(&self, unit: &str) -> Option<Remedy> {
        let drift = self.observation.drift()?;
        let is_of_unit = |path: &&Path| path.starts_with(UNIT_DIR) && path.file_stem() == Path::new(unit).file_stem();
        let has_other_file = drift.paths.iter().map(Path::new).any(|path| is_of_unit(&path));
        self.restore_files().or_else(|| has_other_file.then(|| drift.remedy()))
    }

    /// A job may fail for any file that differs, so those are restored before it is tried again.
    fn restore_files(&self) -> Option<Remedy> {
        self.observation.drift().filter(|drift| !drift.paths.is_empty())?.cure()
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
                .restore_files()
                .unwrap_or(log.note("to look for the cause, if that lasts"));
            self.add(
                State::Degraded,
                "the log archive is not current",
                error,
                "a restore would lack recent writes",
                remedy,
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
                let apply = Remedy::new(Step::APPLY).after_edit("choose in provision.toml");
                let remedy = choice.choices.iter().fold(apply, Remedy::hint);
                let (cause, effect) = (
                    "the settings do not say whom the store lets in",
                    "no change can be applied",
                );
                self.add(State::ChangesPending, cause, &choice.cause, effect, remedy);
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
        let restore_files = self.restore_files();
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

fn unit_problem(unit: &Unit) -> (&'static str, Remedy) {
    let name = &unit.state.name;
    if !unit.is_wanted {
        ("is on", Remedy::new(Step::disable_unit(name)))
    } else if unit.state.failure.is_some() {
        ("has failed", retry(name))
    } else if !unit.state.is_enabled {
        ("is disabled", Remedy::new(Step::EnableUnits(vec![name.clone()])))
    } else if !unit.state.is_active {
        ("is stopped", Remedy::new(Step::start_unit(name)))
    } else {
        (
            "has ended",
            Remedy::new(Step::Reload).after_edit("give it another on_calendar"),
        )
    }
}

fn retry(unit: &str) -> Remedy {
    Remedy::new(Step::start_unit(unit)).after("correct that, if it still applies")
}
