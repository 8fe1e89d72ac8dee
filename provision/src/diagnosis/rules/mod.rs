//! The rules that turn reports into findings. They have all thresholds, and do no I/O.
//!
//! - What cannot be seen is unknown, with the reason. It is neither lost nor healthy.
//! - The remedy is the least drastic one that works.

mod certificates;
mod claims;
mod clients;
mod clock;
mod commands;
mod deployment;
mod disk;
mod experience;
mod first_boot;
mod maintenance;
mod membership;
mod mounts;
mod moved;
mod network;
mod packet_loss;
mod server;
mod start;
mod store;

use provision_base::text::pluralize;

pub(super) use self::claims::CRASH_WINDOW;
use super::{Advice, Condition, Diagnosis, Finding, Look, Member, Remedy, Situation, State, Step};
use crate::command::ShellCommand;
use crate::config::quorum;

impl Situation {
    pub(crate) fn diagnose(&self) -> Diagnosis {
        self.summarize(self.findings())
    }

    fn findings(&self) -> Vec<Finding> {
        let mut found = self.availability();
        let is_serving = self.serving_clusters().len() == 1;
        if is_serving {
            found.extend(self.refused_writes());
            found.extend(self.store_findings());
            found.extend(self.missing_backup());
        }
        if is_serving || self.has_only_other_releases() {
            found.extend(self.deployment_findings());
        }
        found.extend(self.members.iter().filter_map(deployment::own_verdict));
        found.extend(self.clock_skew());

        // Most other problems of a host whose member is down are consequences, or can wait.
        for (member, observation) in self.observed().filter(|(member, _)| member.is_serving()) {
            found.extend(maintenance::findings(member, observation));
        }
        self.add_unfinished_commands(&mut found);
        found
    }

    /// Orders the findings, adds the losses of their remedies, and merges those that say the same about several hosts.
    fn summarize(&self, mut found: Vec<Finding>) -> Diagnosis {
        found.sort_by_key(|finding| finding.state);
        let mut findings: Vec<Finding<Advice>> = Vec::new();
        for finding in found.into_iter().map(|finding| finding.advised(self)) {
            if !findings.iter_mut().any(|earlier| earlier.merge(&finding)) {
                findings.push(finding);
            }
        }
        let serving = if self.has_only_other_releases() {
            format!("{} reporting", pluralize(self.members.len(), "host"))
        } else {
            format!("{} serving", self.serving_count())
        };
        Diagnosis {
            serving,
            findings,
            claims: Vec::new(),
        }
    }

    /// Why members do not serve, or soon will not.
    fn availability(&self) -> Vec<Finding> {
        if self.has_only_other_releases() {
            return Vec::new();
        }
        if let Some(first_boot) = self.first_boot() {
            return vec![first_boot];
        }

        // A host without data is set up again, whatever else it lacks.
        let mut findings = self.unmounted_disks();
        findings.extend(self.moved_hosts());
        for (member, observation) in self
            .observed()
            .filter(|(member, _)| member.condition != Condition::Empty && !member.awaits_disk())
        {
            match self.wrong_clock(member, observation) {
                Some(wrong_clock) => findings.push(wrong_clock),
                None => findings.extend(self.certificate_findings(member, observation)),
            }
            findings.extend(self.server_findings(member, observation));
        }
        findings.extend(self.network_findings(&findings));
        findings.extend(self.membership_findings(&findings));
        findings
    }

    /// Such as "2 of 3 members".
    fn serving_count(&self) -> String {
        format!(
            "{} of {}",
            self.select(Member::is_serving).len(),
            pluralize(self.members.len(), "member")
        )
    }

    pub(crate) fn is_outage(&self) -> bool {
        self.serving_clusters().is_empty()
    }

    /// The effect of a member that does not serve.
    fn effect_of_absence(&self) -> String {
        // A member keeps its leader for a moment after the quorum has gone.
        let has_majority = self
            .serving_clusters()
            .iter()
            .any(|(cluster, serving)| serving.len() >= quorum(self.voters(Some(*cluster)).len()));
        if !self.is_outage() && !has_majority {
            "no majority is seen to serve".to_owned()
        } else if !self.is_outage() {
            format!("the cluster serves with only {}", self.serving_count())
        } else if self.members.len() == 1 {
            "clients get no service".to_owned()
        } else if self
            .members
            .iter()
            .any(|member| member.is_hidden() || member.condition == Condition::Unreachable)
        {
            "no member is seen to serve".to_owned()
        } else {
            "the cluster has no quorum".to_owned()
        }
    }

    /// The state of a member that runs, but does not serve.
    fn state_of_absence(&self) -> State {
        if self.is_outage() {
            State::NoLeader
        } else {
            State::MemberDown
        }
    }

    pub(crate) fn recover(&self) -> ShellCommand {
        self.recovery().command()
    }

    fn recovery(&self) -> Step {
        Step::Recover(self.file.clone())
    }

    /// The remedy if only a person can help.
    pub(super) fn check_again_after(&self, action: impl Into<String>) -> Remedy {
        Remedy::look(Look::Status(self.file.clone())).after(action)
    }

    /// Advice for a host, which may not know whether its cluster has a file.
    fn deploy_again(&self) -> String {
        match self.cluster_file() {
            Some(file) => format!("run {} on the machine with that file", Step::deploy(file).command()),
            None => "run provision deploy on the machine with the cluster's file".to_owned(),
        }
    }
}

/// Whether one of `findings` already says why `member` may not serve.
fn is_explained(member: &Member, findings: &[Finding]) -> bool {
    findings
        .iter()
        .any(|finding| finding.state.affects_service() && finding.hosts.contains(&member.name))
}

fn server_log() -> Remedy {
    Remedy::look(Look::Journal("holdfast"))
}
