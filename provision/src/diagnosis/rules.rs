//! The rules of the diagnosis. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use provision_base::text::pluralize;

use super::{BackupAge, Condition, Deployed, Diagnosis, Finding, Member, Situation, State};
use crate::command::{ShellCommand, shell_command};
use crate::config::ClusterId;

impl Situation {
    pub(crate) fn diagnose(&self) -> Diagnosis {
        // Unless exactly one cluster serves, everything else is a consequence, or can wait.
        let clusters = self.serving_clusters();
        let mut findings = match clusters.first_key_value() {
            None => vec![self.outage()],
            Some(_) if clusters.len() > 1 => vec![self.two_clusters(&clusters)],
            Some((cluster, _)) => {
                let of_members = self
                    .members
                    .iter()
                    .filter_map(|member| self.member_finding(member, *cluster));
                of_members
                    .chain(self.refused_writes())
                    .chain(self.deployment_findings())
                    .chain(self.missing_backup())
                    .chain(self.symptoms.iter().cloned())
                    .collect()
            }
        };
        findings.extend(self.members.iter().filter_map(|member| self.divergence(member)));
        if findings.iter().any(|finding| finding.state == State::Diverged) {
            // That explains why members that run have no leader.
            findings.retain(|finding| finding.state != State::NoLeader);
        }
        findings.sort_by_key(|finding| finding.state);

        let count = self.select(Member::is_serving).len();
        Diagnosis {
            serving: format!("{count} of {} serving", pluralize(self.members.len(), "member")),
            findings,
        }
    }

    fn divergence(&self, member: &Member) -> Option<Finding> {
        member.observation.as_ref()?.divergence.as_ref()?;

        // After a restore, this is only a member of a former cluster.
        let serving = self.serving_clusters();
        if !serving.is_empty() && member.cluster.is_some_and(|own| !serving.contains_key(&own)) {
            return None;
        }
        let summary = format!(
            "{} does not serve, because it has committed writes that its leader lacks; disks were probably rolled back",
            member.name
        );
        Some(self.on_host(member, Finding::new(State::Diverged, summary, server_log())))
    }

    fn two_clusters(&self, clusters: &BTreeMap<ClusterId, Vec<&Member>>) -> Finding {
        // A recovery raises the revision far above that of the former members.
        let mut groups: Vec<&Vec<&Member>> = clusters.values().collect();
        groups.sort_by_key(|members| members.iter().map(|member| member.revision).max());
        let newest = groups.pop().expect("there are several clusters");
        let former: Vec<&Member> = groups.into_iter().flatten().copied().collect();

        let summary = format!(
            "two clusters are serving different data, the newer one on {} and a former one on {}",
            names(newest),
            names(&former)
        );
        if former.iter().any(|member| member.observation.is_some()) {
            Finding::new(State::TwoClusters, summary, self.recover())
        } else {
            Finding::new(State::TwoClusters, summary, shell_command!["provision", "recover"])
                .when(format!("on {}", names(&former)))
        }
    }

    /// The finding if no member is seen to serve.
    fn outage(&self) -> Finding {
        // If no host at all responds, the fault may be on the operator's side.
        let is_blind = self.observations().next().is_none();
        let hidden = self.select(|member| member.is_hidden() || is_blind);
        if let [first, ..] = hidden[..] {
            let summary = format!(
                "{} cannot be observed, so it is unknown whether the cluster serves",
                names(&hidden)
            );
            return Finding::new(State::Unknown, summary, inspection(first));
        }

        let with_data = self.select(|member| member.condition.has_usable_data());
        let has_served = self.deployed.has_existed
            || self
                .observations()
                .any(|observation| observation.has_served || observation.backup > Some(BackupAge::Missing));
        let has_any_data = self
            .observations()
            .any(|observation| observation.condition != Condition::Empty);
        if !has_served && (!has_any_data || self.deployed.unfinished.is_some()) {
            return match &self.file {
                Some(file) => Finding::new(
                    State::NotSetUp,
                    "the cluster is not deployed yet",
                    shell_command!["provision", "deploy", file],
                ),
                None => Finding::new(
                    State::NotSetUp,
                    "this host is not a member yet",
                    shell_command!["provision", "bootstrap"],
                )
                .when("unless provision recover is to bring back the data of a lost host"),
            };
        }

        // One host cannot tell whether the others are lost or only stopped, so it first starts its own member.
        let stopped = self.select(|member| member.condition == Condition::Stopped);
        if self.file.is_none() && !stopped.is_empty() {
            // No other member would notice that the disk of a single one was rolled back. A recovery compares it first.
            let command = if self.members.len() == 1 {
                self.recover()
            } else {
                shell_command!["systemctl", "start", "holdfast"]
            };
            return Finding::new(State::Stopped, "the server is stopped", command);
        }

        let can_elect = with_data
            .iter()
            .any(|member| self.can_have_quorum(member.cluster, &self.voters(member.cluster)));
        if can_elect && !stopped.is_empty() {
            let summary = format!(
                "the cluster has no quorum, because the server is stopped on {}",
                names(&stopped)
            );
            return Finding::new(State::Stopped, summary, self.recover());
        }
        if can_elect {
            return self.no_leader();
        }
        self.loss(&with_data)
    }

    /// Enough members run, so the cause is between them, or in a server that starts or hangs.
    pub(crate) fn no_leader(&self) -> Finding {
        if let [only] = &self.members[..] {
            let summary = "the server runs, but is still starting or does not respond";
            return self.on_host(only, Finding::new(State::NoLeader, summary, server_log()));
        }
        let summary = "enough members run for a quorum, but they have no leader, so the network, their certificates or a restore from different backups may be at fault";
        Finding::new(
            State::NoLeader,
            summary,
            self.with_file(shell_command!["provision", "check"]),
        )
    }

    fn loss(&self, with_data: &[&Member]) -> Finding {
        let (state, summary) = match (with_data, &self.members[..]) {
            (
                [],
                [
                    Member {
                        condition: Condition::Damaged(damage),
                        ..
                    },
                ],
            ) => (State::DataLost, format!("the member's data is damaged ({damage})")),
            ([], [_]) => (State::DataLost, "the member has lost its data".to_owned()),
            ([], _) => (State::DataLost, "no host that responds has usable data".to_owned()),
            _ => (
                State::QuorumLost,
                format!(
                    "the quorum is lost, and usable data is left only on {}",
                    names(with_data)
                ),
            ),
        };
        let finding = Finding::new(state, summary, self.recover());
        match &self.select(|member| member.condition == Condition::Unreachable)[..] {
            [] => finding,
            silent => finding.when(format!("if you cannot bring {} back", names(silent))),
        }
    }

    /// What is wrong with one member while `cluster` serves.
    fn member_finding(&self, member: &Member, cluster: ClusterId) -> Option<Finding> {
        let name = &member.name;
        let Some(observation) = &member.observation else {
            return self.unobserved_member(member);
        };

        let recover = |state, problem: &str| {
            Finding::new(
                state,
                format!("the cluster serves, but {name} {problem}"),
                self.recover(),
            )
        };
        let is_voter = self.voters(Some(cluster)).contains(name);
        Some(match &member.condition {
            Condition::Serving if !is_voter && self.file.is_some() => {
                recover(State::MemberDown, "has not finished joining it")
            }
            Condition::Serving => {
                let summary = format!("{name} reports: {}", observation.problem.as_ref()?);
                self.on_host(member, Finding::new(State::Degraded, summary, server_log()))
            }
            Condition::Empty if self.deployed.new_hosts.contains(name) => return None,
            Condition::Empty => recover(State::MemberDown, "has no data"),
            Condition::Damaged(damage) => recover(State::MemberUnusable, &format!("has damaged data ({damage})")),
            Condition::Unknown(_) | Condition::Unreachable => return self.unobserved_member(member),
            _ if member.cluster.is_some_and(|own| own != cluster) => {
                recover(State::MemberUnusable, "has the data of another cluster")
            }
            _ if !is_voter => recover(State::MemberDown, "is not one of its voting members"),
            _ if observation.divergence.is_some() => return None,
            Condition::Stopped => recover(State::MemberDown, "is stopped"),
            Condition::NoLeader => {
                let summary = format!("the cluster serves, but {name} is still starting or cut off from it");
                self.on_host(member, Finding::new(State::MemberDown, summary, server_log()))
            }
        })
    }

    fn unobserved_member(&self, member: &Member) -> Option<Finding> {
        let name = &member.name;
        if member.is_hidden() {
            let state = match member.condition {
                Condition::Serving => "although its member serves",
                _ => "which does not mean that its member is down",
            };
            return Some(Finding::new(
                State::HostUnobserved,
                format!("{name} cannot be observed, {state}"),
                inspection(member),
            ));
        }

        let problem = match member.condition {
            Condition::Serving => return None,
            Condition::Unreachable => "does not respond",
            _ => "has no leader",
        };
        let summary = format!("the cluster serves, but {name} {problem}");
        Some(if member.login.is_some() {
            Finding::new(State::HostUnobserved, summary, self.recover())
                .when(format!("once {name} is back or reinstalled"))
        } else {
            Finding::new(State::HostUnobserved, summary, shell_command!["provision", "status"])
                .when(format!("on {name}"))
        })
    }

    fn refused_writes(&self) -> Option<Finding> {
        let refusals: BTreeSet<_> = self
            .observations()
            .flat_map(|observation| &observation.refusals)
            .collect();
        let causes: Vec<String> = refusals.iter().map(ToString::to_string).collect();

        // Space is freed only while all members serve.
        let is_down = |member: &Member| {
            member.observation.is_some() && !member.is_serving() && !self.deployed.new_hosts.contains(&member.name)
        };
        let Deployed {
            unfinished,
            has_changes,
            ..
        } = &self.deployed;
        let command = match &self.file {
            _ if !self.select(is_down).is_empty() => self.recover(),
            // The file may already have the larger limit.
            Some(file) if unfinished.is_some() && !has_changes => shell_command!["provision", "deploy", file],
            _ => self.with_file(shell_command!["provision", "defrag", "--recover-space"]),
        };
        (!causes.is_empty()).then(|| Finding::new(State::WritesRefused, causes.join(", and "), command))
    }

    fn deployment_findings(&self) -> Vec<Finding> {
        let Some(file) = &self.file else {
            return Vec::new();
        };
        let plan = shell_command!["provision", "deploy", file, "--plan"];
        let mut findings = Vec::new();
        if let Some(undone) = &self.deployed.undone {
            let summary = format!("{file} is outdated, and would undo the deployment {undone}");
            findings.push(Finding::new(State::FileOutdated, summary, plan).when("to see what it lacks"));
        } else if self.deployed.has_changes {
            findings.push(Finding::new(
                State::FileChanged,
                format!("{file} has changes that are not deployed"),
                plan,
            ));
        }
        if let Some(unfinished) = &self.deployed.unfinished {
            let summary = format!("the deployment {unfinished} was interrupted, has failed, or still runs");
            findings.push(Finding::new(
                State::DeploymentUnfinished,
                summary,
                shell_command!["provision", "deploy", file],
            ));
        }
        findings
    }

    fn missing_backup(&self) -> Option<Finding> {
        // Only one host makes the first backup of a cluster.
        let sees_all = self.observations().count() == self.members.len();
        let summary = match self.observations().filter_map(|observation| observation.backup).max()? {
            BackupAge::Missing if sees_all => "there is no backup yet".to_owned(),
            BackupAge::Old(time) => format!("there is no backup since {}", timespec::format_utc(time)),
            BackupAge::Missing | BackupAge::Recent => return None,
        };
        Some(Finding::new(
            State::NoRecentBackup,
            summary,
            self.with_file(shell_command!["provision", "backup", "create"]),
        ))
    }

    fn recover(&self) -> ShellCommand {
        self.with_file(shell_command!["provision", "recover"])
    }

    fn with_file(&self, command: ShellCommand) -> ShellCommand {
        command.args(self.file.iter().flat_map(|file| ["--cluster", file]))
    }

    /// For a command that must run on the host of `member`.
    fn on_host(&self, member: &Member, finding: Finding) -> Finding {
        if self.file.is_some() {
            finding.when(format!("on {}", member.name))
        } else {
            finding
        }
    }
}

/// The command that shows why a member cannot be observed. On its own host, the cause is usually a setting.
fn inspection(member: &Member) -> ShellCommand {
    member
        .login
        .clone()
        .unwrap_or_else(|| shell_command!["provision", "plan"])
}

fn server_log() -> ShellCommand {
    shell_command!["journalctl", "-u", "holdfast"]
}

/// "a", "a and b", or "a, b and c".
fn names(members: &[&Member]) -> String {
    let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
    match &names[..] {
        [rest @ .., last] if !rest.is_empty() => format!("{} and {last}", rest.join(", ")),
        _ => names.concat(),
    }
}
