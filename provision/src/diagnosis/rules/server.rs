//! The causes on a member's own host that stop its server, or will.

use nix::errno::Errno;
use provision_base::text::list_words;

use crate::client::net::Reason;
use crate::command::{Hint, ShellCommand, shell_command};
use crate::diagnosis::observation::Obstacles;
use crate::diagnosis::{Condition, Finding, Member, Observation, Remedy, Situation, State};
use crate::host::systemd::UnitReport;
use crate::paths;

impl Situation {
    pub(super) fn server_findings(&self, member: &Member, observation: &Observation) -> Vec<Finding> {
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
        let remedy = Remedy::run(self.recover()).note("to choose which data continues");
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
        let start = Remedy::run(self.start_command("start"));

        if obstacles.is_suspended {
            let resume = shell_command!["systemctl", "kill", "--signal=SIGCONT", "holdfast"];
            return Some(finding("the server is frozen", Remedy::run(resume)).detail("a signal has suspended it"));
        }
        if server.sub_state == "frozen" {
            return Some(finding(
                "the server is frozen",
                Remedy::run(shell_command!["systemctl", "thaw", "holdfast"]),
            ));
        }
        if server.sub_state == "running" {
            // A server that has started also responds without a leader.
            let restart = Remedy::run(self.start_command("restart")).note("if that lasts");
            let is_hanging = error.reason == Reason::Unresponsive
                && probe
                    .peer_error
                    .as_ref()
                    .is_none_or(|error| error.reason != Reason::Certificate);
            return is_hanging.then(|| finding("the server runs but does not respond", restart).detail(error));
        }
        if let Some(port) = &obstacles.taken_port {
            return Some(finding("a port of the server is in use", start.after("stop that process")).detail(port));
        }
        if let Some(address) = obstacles.missing_listen_address {
            let remedy = start.after("give the host that address, or correct its listen settings");
            return Some(
                finding("the server cannot listen", remedy).detail(format!("the host lacks the address {address}")),
            );
        }
        if obstacles.is_disk_unmounted {
            return Some(finding(
                "the data disk is not mounted",
                start
                    .after("check that the disk is attached")
                    .or(Hint::run("if the disk was replaced", self.recover())),
            ));
        }

        let failure = server.failure.as_ref()?;
        let (cause, remedy) = explain_failure(observation, server, start);
        Some(finding(&cause, remedy).detail(failure))
    }

    /// `systemctl start` waits for a quorum. If the next host has to start first, it must not.
    pub(super) fn start_command(&self, verb: &str) -> ShellCommand {
        let running = self.select(|member| member.condition == Condition::NoLeader).len();
        let would_wait = self.is_outage() && running < self.members.len() / 2;
        shell_command!["systemctl", verb]
            .args(would_wait.then_some("--no-block"))
            .args(["holdfast"])
    }
}

/// The cause of a failed server, and its remedy.
fn explain_failure(observation: &Observation, server: &UnitReport, start: Remedy) -> (String, Remedy) {
    let Obstacles {
        dirs_with_wrong_owner,
        unreadable_files,
        ..
    } = &observation.obstacles;
    let account = paths::SERVICE_ACCOUNT;
    let may_lack_permission = server.errno.is_none() || has_failed_with(observation, &[Errno::EACCES, Errno::EPERM]);
    if may_lack_permission && !dirs_with_wrong_owner.is_empty() {
        // With the slash, chown follows a directory that is a link, but no link inside it.
        let dirs = dirs_with_wrong_owner.iter().map(|dir| format!("{dir}/"));
        let chown = shell_command!["chown", "-R", format!("{account}:")].args(dirs);
        return ("the server's files have the wrong owner".to_owned(), Remedy::run(chown));
    }
    if may_lack_permission && !unreadable_files.is_empty() {
        let chgrp = Remedy::run(shell_command!["chgrp", account].args(unreadable_files));
        let chmod = Hint::run(
            "if the group is already right",
            shell_command!["chmod", "0640"].args(unreadable_files),
        );
        return (
            "the server may not read a certificate or a key".to_owned(),
            chgrp.or(chmod),
        );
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
        let remedy = match drift.conflicts {
            0 => Remedy::run(shell_command!["provision", "apply"]),
            _ => Remedy::run(shell_command!["provision", "plan"]).note("to see the files, and how to restore them"),
        };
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
