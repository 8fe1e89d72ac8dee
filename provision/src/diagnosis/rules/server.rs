//! The causes on a member's own host that stop its server, or will.

use nix::errno::Errno;
use provision_base::text::list_words;

use super::server_log;
use crate::client::net::Reason;
use crate::diagnosis::evidence::{AccessFix, DeniedPath};
use crate::diagnosis::observation::Obstacles;
use crate::diagnosis::{Condition, Finding, Look, Member, Observation, Remedy, Situation, State, Step};
use crate::host::systemd::UnitReport;
use crate::paths;

impl Situation {
    pub(super) fn server_findings(&self, member: &Member, observation: &Observation) -> Vec<Finding> {
        if let Some(error) = &observation.configuration_error {
            let remedy = match &self.file {
                Some(file) if error.contains(paths::CONFIG_FILE) => Remedy::new(Step::deploy(file)),
                _ => self.check_again_after("restore that file, without stopping or restarting the server"),
            };
            let (cause, effect) = (
                "the configuration cannot be read",
                "the member's state is unknown, and its server may not start again",
            );
            return vec![Finding::on(&member.name, State::CannotStart, cause, effect, remedy).detail(error)];
        }

        let mut findings = Vec::from_iter(self.divergence(member, observation));
        findings.extend(self.disk_space(member, observation));

        let is_intact =
            matches!(member.condition, Condition::Stopped | Condition::NoLeader) && observation.divergence.is_none();
        if is_intact && !super::is_explained(member, &findings) && !self.is_excluded(member) {
            findings.extend(self.obstacle(member, observation));
        }
        findings
    }

    fn divergence(&self, member: &Member, observation: &Observation) -> Option<Finding> {
        // After a restore, this is only a member of a former cluster.
        if observation.divergence.is_none() || self.is_of_other_cluster(member) {
            return None;
        }
        let remedy = Remedy::new(self.recovery()).note("to choose which data continues");
        let cause = "the member has committed writes that its leader lacks";
        let finding = Finding::on(&member.name, State::Diverged, cause, &self.effect_of_absence(), remedy);
        Some(finding.detail("disks were probably rolled back"))
    }

    /// Why the server has failed, cannot start, or hangs. `None` if it is merely stopped, or waits for other members.
    fn obstacle(&self, member: &Member, observation: &Observation) -> Option<Finding> {
        let (server, obstacles) = (observation.server()?, &observation.obstacles);
        let probe = observation.probe.as_ref()?;
        let error = probe.client.as_ref().err()?;
        let finding = |cause: &str, remedy: Remedy| {
            Finding::on(
                &member.name,
                State::ServerFailed,
                cause,
                &self.effect_of_absence(),
                remedy.on(&[member]),
            )
        };
        let start = Remedy::new(self.start_server());

        if obstacles.is_suspended {
            return Some(
                finding("the server is frozen", Remedy::new(Step::ContinueServer)).detail("a signal has suspended it"),
            );
        }
        if server.sub_state == "frozen" {
            return Some(finding("the server is frozen", Remedy::new(Step::ThawServer)));
        }
        if server.sub_state == "running" {
            // A server that has started also responds without a leader.
            let is_silent = error.reason == Reason::Unresponsive
                && probe
                    .peer_error
                    .as_ref()
                    .is_none_or(|error| error.reason != Reason::Certificate);
            return is_silent.then(|| self.silent_server(member, observation).detail(error));
        }
        if let Some(port) = &obstacles.taken_port {
            return Some(finding("a port of the server is in use", start.after("stop that process")).detail(port));
        }
        if let Some(address) = obstacles.missing_listen_address {
            let remedy = start.after_edit("give the host that address, or correct its listen settings");
            return Some(
                finding("the server cannot listen", remedy).detail(format!("the host lacks the address {address}")),
            );
        }
        if obstacles.is_disk_unmounted {
            return Some(finding(
                "the data disk is not mounted",
                start
                    .after("check that the disk is attached")
                    .or("if the disk was replaced", self.recovery()),
            ));
        }

        let failure = server.failure.as_ref()?;
        let (cause, remedy) = explain_failure(observation, server, start);
        Some(finding(&cause, remedy).detail(failure))
    }

    /// It may still serve its connected clients, and it may be unable to start again, so a restart could do harm. If it
    /// really hangs, systemd's watchdog restarts it.
    fn silent_server(&self, member: &Member, observation: &Observation) -> Finding {
        let state = if self.is_outage() {
            State::Unknown
        } else {
            State::HostUnobserved
        };
        let remedy = with_log_lines(
            server_log().note("to look for the cause, which is unknown"),
            observation,
        );
        let (cause, effect) = (
            "the server runs but does not respond",
            "it is unknown whether it serves its clients",
        );
        Finding::on(&member.name, state, cause, effect, remedy.on(&[member]))
    }

    /// `systemctl start` waits for a quorum. If the next host has to start first, it must not.
    pub(super) fn start_server(&self) -> Step {
        let running = self.select(|member| member.condition == Condition::NoLeader).len();
        let would_wait = self.is_outage() && running < self.members.len() / 2;
        Step::StartServer { waits: !would_wait }
    }
}

/// The cause of a failed server, and its remedy.
fn explain_failure(observation: &Observation, server: &UnitReport, start: Remedy) -> (String, Remedy) {
    let Obstacles {
        dirs_with_wrong_owner,
        denied,
        ..
    } = &observation.obstacles;

    let may_lack_permission = server.errno.is_none() || has_failed_with(observation, &[Errno::EACCES, Errno::EPERM]);
    if may_lack_permission && !dirs_with_wrong_owner.is_empty() {
        // With the slash, chown follows a directory that is a link, but no link inside it.
        let is_dir = |path: &str| !path.ends_with(".wal") && !path.ends_with(".tmp") && !path.ends_with(".json");
        let with_slash = |path: &String| if is_dir(path) { format!("{path}/") } else { path.clone() };
        let dirs = dirs_with_wrong_owner.iter().map(with_slash);
        let chown = Step::OwnTrees(dirs.collect());
        return ("the server's files have the wrong owner".to_owned(), Remedy::new(chown));
    }
    if may_lack_permission && let Some((paths, remedy)) = access_remedy(observation, denied) {
        return (format!("the server lacks the permission for {paths}"), remedy);
    }
    if has_failed_with(observation, &[Errno::EROFS]) {
        return (
            "the server's file system is read-only".to_owned(),
            start.after("check the disk, and mount it writable"),
        );
    }

    // Without an error of the operating system or a signal, a setting is the likely cause.
    let suspects_setting = server.errno.is_none() && !server.was_killed;
    if let Some(Ok(drift)) = &observation.extended.drift
        && suspects_setting
        && !drift.has_edits
        && drift.describe().is_some()
    {
        let plan = Remedy::look(Look::Plan).note("to see the files, and how to restore them");
        let remedy = drift.cure().unwrap_or(plan);
        return (
            format!(
                "the server, whose files differ from the configuration ({}), has failed",
                drift.first
            ),
            remedy,
        );
    }
    let drop_ins = list_words(&operator_drop_ins(server));
    if suspects_setting && !drop_ins.is_empty() {
        let remedy = start.after("correct the cause, which may be that drop-in, and run systemctl daemon-reload");
        return (format!("the server, with the drop-in {drop_ins}, has failed"), remedy);
    }
    (
        "the server has failed".to_owned(),
        start.after("correct that, if it still applies"),
    )
}

/// The paths that need the same fix as the first one, in words, and that fix.
pub(super) fn access_remedy(observation: &Observation, denied: &[DeniedPath]) -> Option<(String, Remedy)> {
    let fix = denied.first()?.fix;
    let paths = Vec::from_iter(denied.iter().filter(|other| other.fix == fix).map(|other| &other.path));
    let words = list_words(&paths);

    // What provision has written, it can write again.
    if let Some(drift) = observation.drift()
        && paths.iter().any(|path| drift.paths.contains(path))
        && let Some(cure) = drift.cure()
    {
        return Some((words, cure));
    }

    if fix == AccessFix::Operator {
        let action = format!("make {words} available to the server's user");
        return Some((words, Remedy::look(Look::Status(None)).after(action)));
    }
    Some((
        words,
        Remedy::new(Step::GrantAccess(fix, paths.into_iter().cloned().collect())),
    ))
}

/// Adds the evidence for a finding whose cause is unknown.
pub(super) fn with_log_lines(remedy: Remedy, observation: &Observation) -> Remedy {
    let lines = observation.log_lines.iter().map(|line| format!("its log: {line}"));
    lines.fold(remedy, Remedy::hint)
}

pub(super) fn has_failed_with(observation: &Observation, errors: &[Errno]) -> bool {
    let failed = observation.server().filter(|server| server.failure.is_some());
    failed
        .and_then(|server| server.errno)
        .is_some_and(|errno| errors.contains(&Errno::from_raw(errno)))
}

fn operator_drop_ins(server: &UnitReport) -> Vec<&String> {
    let is_operators = |path: &&String| {
        let is_ours =
            [paths::PROGRAM_DROP_IN, paths::TRIAL_DROP_IN].contains(&path.as_str()) || path.starts_with("/usr/");
        path.contains("/system/holdfast.service.d/") && !is_ours
    };
    server.drop_ins.iter().filter(is_operators).collect()
}
