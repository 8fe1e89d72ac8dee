//! The findings about a serving cluster and its file.

use std::collections::BTreeSet;

use provision_base::text::list_words;

use crate::diagnosis::observation::ETCD_VERSION_PREFIX;
use crate::diagnosis::{BackupAge, Finding, Look, Member, Remedy, Situation, State, Step};
use crate::exit_code::Exit;

impl Situation {
    pub(super) fn deployment_findings(&self) -> Vec<Finding> {
        let Some(file) = &self.file else {
            return Vec::new();
        };
        let deploy = || Remedy::new(Step::deploy(file));
        let plan = || Remedy::look(Look::DeployPlan(file.clone()));
        let finding =
            |state, cause: &str, effect: &str, remedy| Finding::about(&self.members, state, cause, effect, remedy);
        let mut findings = Vec::new();

        if let Some(undone) = &self.deployed.undone {
            let (cause, effect) = (
                format!("{file} is outdated"),
                format!("it would undo the deployment {undone}"),
            );
            findings.push(finding(
                State::FileOutdated,
                &cause,
                &effect,
                plan().note("to see what it lacks"),
            ));
        } else if self.deployed.has_changes {
            let cause = format!("{file} has changes that are not deployed");
            findings.push(finding(State::FileChanged, &cause, "they have no effect yet", plan()));
        }
        if let Some(unfinished) = &self.deployed.unfinished {
            let cause = format!("the deployment {unfinished} was interrupted, has failed, or still runs");
            findings.push(finding(
                State::DeploymentUnfinished,
                &cause,
                "the hosts may differ",
                deploy(),
            ));
        }

        let peers = self
            .observed()
            .filter(|(member, _)| member.is_serving())
            .flat_map(|(_, observation)| &observation.peers);
        let unlisted = peers.filter(|peer| self.member(&peer.name).is_none() && !peer.has_never_started());
        let unlisted = Vec::from_iter(unlisted.map(|peer| &peer.name).collect::<BTreeSet<_>>());
        if !unlisted.is_empty() {
            let cause = format!(
                "there is no response from {}, which the cluster lists and {file} does not",
                list_words(&unlisted)
            );
            findings.push(Finding::about(
                &unlisted,
                State::HostUnobserved,
                &cause,
                "fewer members may fail",
                plan(),
            ));
        }

        let versions: BTreeSet<&String> = self
            .observations()
            .flat_map(|observation| &observation.extended.server_version)
            .collect();
        if versions.len() > 1 {
            let (effect, remedy) = if versions.iter().any(|version| version.starts_with(ETCD_VERSION_PREFIX)) {
                let action =
                    "give all hosts the same etcd with provision adopt --back, or holdfast with provision adopt";
                ("a switch is unfinished", self.check_again_after(action))
            } else {
                ("an upgrade is unfinished", deploy())
            };
            let mixed = finding(
                State::MixedVersions,
                "the members run different versions",
                effect,
                remedy,
            );
            findings.push(mixed.detail(list_words(&Vec::from_iter(versions))));
        }
        findings
    }

    pub(super) fn missing_backup(&self) -> Option<Finding> {
        // Only one host makes the first backup of a cluster.
        let sees_all = self.observations().count() == self.members.len();
        let best = self.observations().filter_map(|observation| observation.backup).max()?;
        let cause = format!("there is no backup yet on {}", list_words(&self.members));
        let remedy = Remedy::new(Step::BackUp(self.file.clone()));
        (sees_all && best == BackupAge::Missing).then(|| {
            Finding::about(
                &self.members,
                State::NoRecentBackup,
                &cause,
                "nothing can be restored from there",
                remedy,
            )
        })
    }
}

/// The failure of a host's own `status`, if that has left no report to judge.
pub(super) fn own_verdict(member: &Member) -> Option<Finding> {
    let (exit, message) = member.host_error.as_ref()?;

    // Any other such host has a finding about its member, or about the access to it.
    let serves_without_status = member.observation.is_some() && member.is_serving();
    if member.other_release.is_none() && !serves_without_status {
        return None;
    }
    let state = match exit {
        Exit::ChangesPending | Exit::BadConfiguration => State::ChangesPending,
        _ => State::Degraded,
    };
    let remedy = Remedy::look(Look::Status(None)).on(&[member]);
    let (cause, effect) = ("provision status reports a problem", "its own report has the cause");
    let finding = Finding::on(&member.name, state, cause, effect, remedy);
    Some(finding.detail(message).with_exit(*exit))
}
