//! The causes on a member's own host that stop its server, or will.

use nix::errno::Errno;

use super::server_log;
use super::start::{has_suspects, with_suspects};
use crate::client::net::Reason;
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

        if obstacles.is_suspended {
            return Some(
                finding("the server is frozen", Remedy::new(Step::ContinueServer)).detail("a signal has suspended it"),
            );
        }
        if let Some(debugger) = obstacles.debugger {
            let remedy = self.check_again_after("detach or end that process");
            let detail = format!("the process {debugger} holds it, as a debugger does");
            return Some(finding("the server is frozen", remedy).detail(detail));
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
            return is_silent.then(|| {
                self.silent_server(member, observation)
                    .detail(with_suspects(error, observation))
            });
        }
        if let Some(obstacle) = self.start_obstacle(member) {
            return Some(obstacle.finding(member, State::ServerFailed, &self.effect_of_absence()));
        }

        let failure = server.failure.as_ref()?;
        let start = Remedy::new(self.start_server());
        if has_failed_with(observation, &[Errno::EROFS]) {
            let remedy = start.after("check the disk, and mount it writable");
            return Some(finding("the server's file system is read-only", remedy).detail(failure));
        }
        let (cause, remedy) = explain_failure(observation, server, start);
        Some(finding(&cause, remedy).detail(with_suspects(failure, observation)))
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
        let remedy =
            remedy.hint("if it hangs, systemd's watchdog restarts it; to do that now: systemctl restart holdfast");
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

/// The description and the remedy of a failure whose cause is not established.
fn explain_failure(observation: &Observation, server: &UnitReport, start: Remedy) -> (String, Remedy) {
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

    // A start uses the unit as systemd has last loaded it.
    let action = if has_suspects(observation) {
        "correct the cause, which may be among those, and run systemctl daemon-reload"
    } else {
        "correct that, if it still applies"
    };
    ("the server has failed".to_owned(), start.after(action))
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
