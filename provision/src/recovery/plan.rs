//! The steps of a restore or a recovery. `--plan` prints this value, and a run executes it.

use serde_json::json;

use super::decision::{Data, Decision, Way};
use super::fork::Side;
use super::request::Goal;
use crate::backup::catalog::ahead::Ahead;
use crate::command::guard::{Consent, Loss};
use crate::command::{CommandError, ErrorKind};
use crate::diagnosis::{Condition, Member, Situation};
use crate::output::{Output, StepStatus};
use crate::survey::Source;

const SAVE_KEYS: &str = "save the keys of the history that is given up, in the backup directory";

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) steps: Vec<Step>,
    pub(super) losses: Vec<Loss>,
    pub(super) notes: Vec<String>,
    /// Whether it replaces data, or gives some up.
    pub(super) needs_confirmation: bool,
    /// Why a run would be refused now.
    pub(super) obstacle: Option<String>,
}

#[derive(Debug)]
pub(super) struct Step {
    pub(super) action: Action,
    pub(super) hosts: Vec<String>,
    /// What happens, each with the name of its host.
    pub(super) lines: Vec<(String, String)>,
}

#[derive(Debug, PartialEq)]
pub(super) enum Action {
    /// Install what the hosts lack: the package, secrets, certificates and settings.
    SetUp,
    Stop,
    /// Save the keys of a stopped member in a snapshot.
    SaveMember,
    /// Likewise for stored writes, which the retention would remove.
    SaveAhead(Ahead),
    /// Make the host the first member of a new cluster.
    Rebuild,
    /// Start the members that keep their data, and let the others join.
    Assemble,
    /// Record that the operator has given up the stored writes.
    DiscardAhead,
    BackUp,
}

impl Step {
    pub(super) fn new(action: Action, hosts: Vec<String>, text: &str) -> Step {
        let lines = hosts.iter().map(|host| (host.clone(), text.to_owned())).collect();
        Step { action, hosts, lines }
    }

    pub(super) fn of_lines(action: Action, lines: Vec<(String, String)>) -> Step {
        let hosts = lines.iter().map(|(host, _)| host.clone()).collect();
        Step { action, hosts, lines }
    }
}

impl Plan {
    /// # Errors
    /// When this host must join a cluster that it cannot start.
    pub(super) fn new(situation: &Situation, decision: &Decision) -> Result<Plan, CommandError> {
        let observed = |is_wanted: &dyn Fn(&Member) -> bool| -> Vec<String> {
            let members = situation.observed().filter(|(member, _)| is_wanted(member));
            members.map(|(member, _)| member.name.clone()).collect()
        };
        let (source, is_rebuild) = (&decision.newest, decision.way == Way::Rebuild);
        let given_up = decision.choice.as_ref().map(|choice| &choice.given_up);
        let discards_ahead = given_up.is_some_and(|side| side.stored.is_some()) || overrules_later_cluster(decision);
        let mut plan = Plan {
            losses: decision.losses.clone(),
            needs_confirmation: decision.replaces_data() || discards_ahead,
            ..Plan::default()
        };

        // Only a rebuild stops the members that have the chosen data.
        let stopped = observed(&|member| {
            decision.given_up.contains(&member.name) || (is_rebuild && member.condition != Condition::Empty)
        });
        plan.push(Action::Stop, stopped, "stop the member");
        if let Some(side) = given_up {
            plan.save_keys(side, situation);
        } else {
            plan.push(
                Action::SaveMember,
                observed(&|member| loses_own_writes(member, decision)),
                SAVE_KEYS,
            );
        }

        if is_rebuild {
            let text = format!(
                "start a cluster of one from {}, at a higher revision; any old data is kept",
                source.source.description
            );
            plan.push(Action::Rebuild, vec![source.host.clone()], &text);
        }
        plan.steps.push(assemble(situation, decision)?);

        // Hosts without the finding get the decision too, because they may notice the rollback later.
        if discards_ahead && !is_rebuild {
            plan.push(
                Action::DiscardAhead,
                observed(&|_| true),
                "record that the stored writes are given up",
            );
        }

        // Until a later backup exists, another loss would go back to the data that was given up.
        let has_other_backups = |member: &Member| {
            let has_finding = decision
                .comparison
                .survey_of(&member.name)
                .is_some_and(|survey| survey.ahead.is_some());
            given_up.is_some_and(|side| {
                has_finding || side.hosts.contains(&member.name) || (side.hosts.is_empty() && side.stored.is_none())
            })
        };
        let hosts = if is_rebuild {
            vec![source.host.clone()]
        } else {
            observed(&has_other_backups)
        };
        plan.push(Action::BackUp, hosts, "make a backup");

        plan.assert_healthy_members_stay(situation, decision);
        Ok(plan)
    }

    fn push(&mut self, action: Action, hosts: Vec<String>, text: &str) {
        if !hosts.is_empty() {
            self.steps.push(Step::new(action, hosts, text));
        }
    }

    fn save_keys(&mut self, side: &Side, situation: &Situation) {
        if let Some((host, ahead)) = side.stored_lead() {
            // This can fail, and needs no stopped member.
            let save = Step::new(Action::SaveAhead(ahead.clone()), vec![host.clone()], SAVE_KEYS);
            return self.steps.insert(0, save);
        }

        let is_reachable =
            |host: &&String| side.hosts.contains(host) && situation.observed().any(|(member, _)| member.name == **host);
        let best_first = side.best.iter().map(|best| &best.host).chain(&side.hosts);
        self.push(
            Action::SaveMember,
            best_first.filter(is_reachable).take(1).cloned().collect(),
            SAVE_KEYS,
        );
    }

    fn assert_healthy_members_stay(&self, situation: &Situation, decision: &Decision) {
        assert!(
            decision.way == Way::Rebuild || matches!(decision.data, Data::Newest | Data::Member),
            "stored data needs a rebuild"
        );
        for host in self
            .steps
            .iter()
            .filter(|step| step.action == Action::Stop)
            .flat_map(|step| &step.hosts)
        {
            assert!(self.needs_confirmation, "{host} is stopped without a question");

            let chosen = Some(decision.newest.source.origin.cluster);
            let is_healthy = situation
                .member(host)
                .is_some_and(|member| member.is_serving() && member.cluster == chosen);
            let is_unread = decision
                .comparison
                .survey_of(host)
                .is_some_and(|survey| !survey.unread.is_empty());
            assert!(
                !is_healthy || is_unread || decision.way == Way::Rebuild,
                "the healthy member {host} is stopped"
            );
        }
    }

    /// Warns if `source` is a backup from the time of another CA than the `trusted` ones.
    pub(super) fn compare_ca(&mut self, source: &Source, trusted: &[String]) {
        if let Some(ca) = &source.ca_fingerprint
            && !trusted.contains(ca)
        {
            self.notes.push(format!(
                "the backup was made under the CA {ca:.16}, which is no longer trusted. All clients with certificates of that CA need new files"
            ));
        }
    }

    pub(super) fn step_mut(&mut self, action: &Action) -> Option<&mut Step> {
        self.steps.iter_mut().find(|step| step.action == *action)
    }

    pub(super) fn lines(&self) -> impl Iterator<Item = &(String, String)> {
        self.steps.iter().flat_map(|step| &step.lines)
    }

    pub(super) fn show(&self, situation: &Situation, goal: Goal, output: &Output) {
        for (host, text) in self.lines() {
            let text = if situation.file.is_some() {
                &format!("{host}: {text}")
            } else {
                text
            };
            output.log(StepStatus::Pending, goal.phase(), text, json!({ "host": host }));
        }
        self.show_notes(goal, output);
    }

    pub(super) fn show_notes(&self, goal: Goal, output: &Output) {
        let obstacle = self
            .obstacle
            .as_ref()
            .map(|why| format!("this would be refused now: {why}"));
        for text in self.notes.iter().chain(&obstacle) {
            output.log(StepStatus::Warning, goal.phase(), text, json!({}));
        }
    }
}

/// Whether this run ends a later cluster. The record of that would also settle a rollback, which needs its own choice.
fn overrules_later_cluster(decision: &Decision) -> bool {
    let mut findings = decision.comparison.surveys.iter().flat_map(|(_, survey)| &survey.ahead);
    let has_rollback = findings.any(|ahead| ahead.serving.cluster == decision.newest.source.origin.cluster);
    decision.choice.as_ref().is_some_and(|choice| {
        let is_within_reach = choice.given_up.hosts.is_empty() || decision.replaces_data();
        choice.keeps_former_cluster() && is_within_reach && !has_rollback
    })
}

fn loses_own_writes(member: &Member, decision: &Decision) -> bool {
    let consent = member.cluster.map(|cluster| Consent::Discard(cluster.to_string()));
    decision.given_up.contains(&member.name)
        && decision
            .losses
            .iter()
            .any(|loss| Some(&loss.consent) == consent.as_ref())
}

fn assemble(situation: &Situation, decision: &Decision) -> Result<Step, CommandError> {
    let (mut starts, mut joins) = (Vec::new(), Vec::new());
    for (member, observation) in situation.observed() {
        let line = |text: &str| (member.name.clone(), text.to_owned());
        match member.condition {
            _ if decision.way == Way::Rebuild && member.name == decision.newest.host => {
                starts.push(line("start the timers"));
            }
            _ if decision.given_up.contains(&member.name) => {
                joins.push(line("move its data aside, and rejoin the cluster"));
            }
            Condition::Empty if observation.has_served => joins.push(line("rejoin the cluster")),
            Condition::Empty => joins.push(line("install what the host lacks, and join the cluster")),
            Condition::Stopped => starts.push(line("start the member, which has its data")),
            _ => {}
        }
    }

    // A member gets its data from a leader, and one host cannot start the others.
    if situation.file.is_none() && !joins.is_empty() && decision.way != Way::Keep {
        return Err(situation.no_leader().advised(situation).error(ErrorKind::Unhealthy));
    }
    Ok(Step::of_lines(Action::Assemble, [starts, joins].concat()))
}
