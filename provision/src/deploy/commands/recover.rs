//! `provision recover --cluster`, and the earlier `provision recover-quorum --cluster`.
//!
//! It compares the data of all hosts before it stops anything. Once one cluster serves the newest data, an ordinary
//! deployment brings the other hosts back.

use std::path::Path;

use serde_json::json;

use crate::backup::newest::SourceKind;
use crate::command::confirm::finish_plan_only;
use crate::command::guard::{Confirmation, Consent, Loss};
use crate::command::{CommandError, Hint, shell_command};
use crate::deploy::context::{AbsentHosts, Context, Options, PackageUse};
use crate::deploy::converge::{Run, converge, with_next_step};
use crate::deploy::execute::new_cluster::{continue_alone, restore_latest, send, stop_members, survey_hosts};
use crate::deploy::observe::{Host, RecoveryRecord, find_backups};
use crate::deploy::plan::{self, Action, Intent};
use crate::deploy::remote::{Execution, Request, Script};
use crate::deploy::{ClusterFile, confirm, execute, situation};
use crate::diagnosis::{Condition, Member, Situation};
use crate::exit_code::Exit;
use crate::output::{Output, StepStatus};
use crate::recovery::commands::recover::{PHASE, RESTART_CLIENTS_AFTER_ROLLBACK, RecoverArguments, describe_rebuild};
use crate::recovery::decision::{Decision, Reading, Way, decide, required_reading};
use crate::recovery::rollback::{Choice, KEEP_STEP, Rollback};

/// The request in the record of a recovery. Earlier releases write the same.
const TASK: &str = "recover the quorum";

/// The command that the operator has typed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Recover,
    /// It always makes a new cluster, and refuses while there is a leader.
    RecoverQuorum,
    /// `recover-quorum --look`
    Look,
}

pub(crate) fn run(
    path: &Path,
    arguments: &RecoverArguments,
    mode: Mode,
    output: &Output,
) -> Result<Exit, CommandError> {
    let options = Options {
        packages: PackageUse::WhereMissing,
        absent_hosts: AbsentHosts::BareOrUnreachable,
        ..Options::changing()
    };
    let mut context = Context::open(ClusterFile::read(path)?, options, output)?;
    if !arguments.overwrite_drift {
        crate::deploy::applied_settings::keep(&mut context)?;
    }

    let removals = arguments.remove.iter().cloned().map(Consent::Remove);
    let intent = Intent {
        consents: arguments.allow.iter().cloned().chain(removals).collect(),
        accepted_cluster: arguments.accept_cluster,
        can_accept_cluster: true,
        overwrite_drift: arguments.overwrite_drift,
        ..Intent::default()
    };
    let mut run = Run::new(intent, arguments.plan || mode == Mode::Look);
    run.is_recovery = true;

    let confirmation = Confirmation::new(context.file.name.as_str(), arguments.confirm.as_deref());
    let mut recovery = ClusterRecovery {
        context: &context,
        arguments,
        mode,
        run,
        confirmation,
    };

    let result = recovery.execute();
    if recovery.run.is_preview {
        context.remove_staged_files();
    }
    result.map_err(|error| with_next_step(&context, error))
}

struct ClusterRecovery<'a> {
    context: &'a Context<'a>,
    arguments: &'a RecoverArguments,
    mode: Mode,
    run: Run,
    confirmation: Confirmation<'a>,
}

impl ClusterRecovery<'_> {
    fn execute(&mut self) -> Result<Exit, CommandError> {
        let context = self.context;
        let mut hosts = self.run.observe(context)?;
        let file_losses = plan::before_comparison(&hosts, &self.run.intent(context)?)?.losses;

        if self.required_reading(&hosts)? == Reading::Everything && need_setup_to_read(&hosts) {
            if let Some(exit) = self.set_up(&hosts)? {
                return Ok(exit);
            }
            hosts = self.run.observe(context)?;
        }

        let mut decision = self.decide(&hosts)?;
        if let Some(rollback) = Rollback::find(&decision)
            && let Some(exit) = self.choose_history(&hosts, &rollback, &mut decision)?
        {
            return Ok(exit);
        }
        decision.show(context.output);
        if self.mode == Mode::Look {
            context.output.result(json!({ "best": decision.newest.host }));
            return Ok(Exit::Done);
        }

        match decision.way {
            Way::Rebuild => self.rebuild(&hosts, &decision),
            Way::Keep | Way::Start { .. } => self.keep_cluster(&hosts, &decision, &file_losses),
        }
    }

    /// The situation, without the data that the operator has given up in an interrupted run.
    fn situation(&self, hosts: &[Host]) -> Situation {
        let mut situation = situation::of_hosts(self.context, hosts);
        for member in &mut situation.members {
            let is_given_up = |host: &Host| host.name() == member.name && was_given_up(host, hosts);
            if hosts.iter().any(is_given_up) {
                member.condition = Condition::Empty;
            }
        }
        situation
    }

    fn required_reading(&self, hosts: &[Host]) -> Result<Reading, CommandError> {
        let reading = required_reading(&self.situation(hosts))?;

        // `recover-quorum` accepts a leader only if an interrupted recovery has left it.
        let has_leader = reading == Reading::Members;
        let accepts_leader = self.mode == Mode::Recover || RecoveryRecord::find(hosts).is_some();
        if has_leader && !accepts_leader {
            let recover = shell_command!["provision", "recover", "--cluster", self.context.file_argument()];
            return Err(
                CommandError::refused("the cluster has a leader, so a majority of its members is running")
                    .hint(Hint::run("to bring the other members back", recover)),
            );
        }
        Ok(reading)
    }

    /// Gives new hosts their package, certificates and settings, and starts no server. Returns the exit code if a
    /// plan ends here.
    fn set_up(&mut self, hosts: &[Host]) -> Result<Option<Exit>, CommandError> {
        let context = self.context;

        // After a total loss, the newest backup says which CA and which protections the cluster had.
        if hosts.iter().all(|host| !host.state.has_data) {
            self.run.intent.backups = find_backups(&hosts[0].remote, self.arguments.from_cluster)?;
        }
        let plan = plan::before_restore(hosts, &self.run.intent(context)?)?;
        if plan.steps.iter().all(|step| step.action == Action::Check) {
            return Ok(None);
        }

        if self.run.is_preview {
            context
                .output
                .line("The data is compared after these steps, which start no server.");
            let exit = confirm::show_plan(context, hosts, &plan, &[], &self.run.intent.consents)?;
            return Ok(Some(exit));
        }

        confirm::show_notes(context, hosts, &plan);
        let has_losses = !confirm::with_undone(context, hosts, &plan.losses, &self.run.intent.consents).is_empty();
        if has_losses {
            self.confirm(hosts, &plan.losses)?;
        }

        context.secrets.create()?;
        execute::steps(context, &plan.steps)?;
        Ok(None)
    }

    fn decide(&self, hosts: &[Host]) -> Result<Decision, CommandError> {
        let (situation, reading) = (self.situation(hosts), self.required_reading(hosts)?);
        let configured = || {
            hosts
                .iter()
                .filter(|host| host.present.is_some() && !was_given_up(host, hosts))
        };

        // Hosts without data or backups of their own all see the same bucket.
        let has_own_source = |host: &&Host| match reading {
            Reading::Members => host.state.has_data,
            Reading::Everything => host.state.has_data || host.has_backups(),
        };
        let mut asked: Vec<&Host> = configured().filter(has_own_source).collect();
        if asked.is_empty() {
            asked.extend(configured().next());
        }

        let comparison = survey_hosts(
            self.context,
            asked,
            reading,
            self.arguments.from_cluster,
            self.run.is_preview,
        );
        let must_rebuild = self.mode != Mode::Recover;
        decide(&situation, comparison, must_rebuild)
    }

    /// Follows the operator's choice after a rollback. Returns the exit code if a plan ends here.
    fn choose_history(
        &mut self,
        hosts: &[Host],
        rollback: &Rollback,
        decision: &mut Decision,
    ) -> Result<Option<Exit>, CommandError> {
        let context = self.context;
        let is_serving = decision.way == Way::Keep;
        match rollback.choice(&self.arguments.allow)? {
            Some(Choice::RestoreAhead) => {
                let situation = self.situation(hosts);
                let is_out_of_reach = |member: &&Member| member.observation.is_none() && member.is_serving();
                if let Some(Member { name, .. }) = situation.members.iter().find(is_out_of_reach) {
                    let stop = shell_command!["systemctl", "disable", "--now", "holdfast.service"];
                    return Err(
                        CommandError::refused(format!("{name} serves, and cannot be stopped from here"))
                            .hint(Hint::run(format!("first run on {name}"), stop)),
                    );
                }

                let host = hosts
                    .iter()
                    .find(|host| host.name() == rollback.host)
                    .expect("it has made a survey");
                let source = send(context, host, Request::ReadAhead, PHASE)?.result()?;
                rollback.rebuild_from(source, &situation, decision);
            }
            Some(Choice::KeepServing) if is_serving => {
                context.output.log(StepStatus::Pending, PHASE, KEEP_STEP, json!({}));
                self.confirm(hosts, &[])?;
                if self.run.is_preview {
                    return Ok(Some(finish_plan_only(Exit::ChangesPending, context.output)));
                }
                self.discard_ahead(hosts, decision)?;
            }
            None if is_serving => {
                let name = self.arguments.confirm.is_none().then_some(context.file.name.as_str());
                return Err(rollback.refusal(decision, name));
            }
            _ => decision.losses.extend(rollback.loss(decision)),
        }
        Ok(None)
    }

    /// Hosts without a finding get the decision too, because they may notice the rollback later.
    fn discard_ahead(&self, hosts: &[Host], decision: &Decision) -> Result<(), CommandError> {
        let context = self.context;
        for host in hosts.iter().filter(|host| host.state.has_data) {
            let survey = decision.comparison.survey_of(host.name());
            context.count_change();
            match send(context, host, Request::DiscardAhead, PHASE) {
                Ok(outcome) => {
                    for step in outcome.steps()? {
                        context.show(step.status, host.name(), PHASE, &step.detail);
                    }
                }
                Err(error) if survey.is_some_and(|survey| survey.ahead.is_some()) => return Err(error.into()),
                // The host may run an earlier release.
                Err(_) => {}
            }
        }
        context.output.line(RESTART_CLIENTS_AFTER_ROLLBACK);
        Ok(())
    }

    /// Continues with a cluster that serves, or can start.
    fn keep_cluster(
        &mut self,
        hosts: &[Host],
        decision: &Decision,
        file_losses: &[Loss],
    ) -> Result<Exit, CommandError> {
        let context = self.context;
        let given_up = self.show_given_up(hosts, decision);
        if decision.replaces_data() {
            self.confirm(hosts, &[&decision.losses, file_losses].concat())?;
            if self.run.is_preview {
                return Ok(finish_plan_only(Exit::ChangesPending, context.output));
            }
            stop_members(context, given_up)?;
        }

        // A data directory with only the remains of an interrupted restore has no member, but is not empty either.
        let has_remains = |host: &&Host| host.state.has_data && host.state.observation().condition == Condition::Empty;
        let intent = &mut self.run.intent;
        intent.replace.clone_from(&decision.given_up);
        intent
            .replace
            .extend(hosts.iter().filter(has_remains).map(|host| host.name().to_owned()));
        if let Way::Start { voters } = decision.way {
            intent.voters = Some(voters);
        }
        converge(context, &mut self.run)
    }

    fn rebuild(&mut self, hosts: &[Host], decision: &Decision) -> Result<Exit, CommandError> {
        let context = self.context;
        let best = hosts
            .iter()
            .find(|host| host.name() == decision.newest.host)
            .expect("a rebuild is on an observed host");
        let plan = plan::before_recovery(hosts, &self.run.intent(context)?)?;

        // Members that ssh does not reach may have a leader. Those of a former cluster that it reaches are stopped
        // below.
        let is_any_serving = hosts.iter().any(|host| host.state.member.is_some());
        if best.has_recovery_steps() && !is_any_serving {
            send(context, best, Request::CheckClusterIsDown, PHASE)?;
        }

        context.show(StepStatus::Pending, best.name(), PHASE, &describe_rebuild(decision));
        self.show_given_up(hosts, decision);
        for name in &context.absent {
            let text = "make sure that it stays down: with their old data, the missing hosts may form a second cluster";
            context.show(StepStatus::Warning, name, PHASE, text);
        }
        self.confirm(hosts, &[&decision.losses[..], &plan.losses].concat())?;
        if self.run.is_preview {
            return Ok(finish_plan_only(Exit::ChangesPending, context.output));
        }

        // An earlier release has one command for its member's data, and another for the backups.
        let (source, from_cluster) = (&decision.newest.source, self.arguments.from_cluster);
        let confirmed = Execution::Confirmed(context.file.name.as_str());
        let request = if decision.restores_ahead {
            Request::RestoreAhead
        } else if best.has_recovery_steps() {
            Request::Rebuild {
                revision: source.position.revision,
                from_cluster,
            }
        } else if source.kind == SourceKind::Member {
            Request::RecoverQuorum(confirmed)
        } else {
            restore_latest(from_cluster, confirmed)
        };

        context.secrets.create()?;
        execute::steps(context, &plan.steps)?;
        continue_alone(context, hosts, best, TASK, request, PHASE)?;
        converge(context, &mut self.run)
    }

    fn show_given_up<'h>(&self, hosts: &'h [Host], decision: &Decision) -> Vec<&'h Host> {
        let given_up: Vec<&Host> = hosts
            .iter()
            .filter(|host| decision.given_up.iter().any(|name| name == host.name()))
            .collect();

        let step = |host: &&'h Host| {
            (
                host.name(),
                "stop the member, move its data aside, and rejoin".to_owned(),
            )
        };
        self.context
            .show_once(StepStatus::Pending, PHASE, given_up.iter().map(step));
        given_up
    }

    /// Asks the one question, which also covers an outdated file.
    fn confirm(&mut self, hosts: &[Host], losses: &[Loss]) -> Result<(), CommandError> {
        let consents = &mut self.run.intent.consents;
        let losses = confirm::with_undone(self.context, hosts, losses, consents);
        if self.run.is_preview {
            return Ok(confirm::require_flags(&losses, consents)?);
        }
        self.confirmation
            .require("the recovery", &losses, consents, self.context.output)
    }
}

/// A member that serves again may have new writes, which nobody has given up.
fn was_given_up(host: &Host, hosts: &[Host]) -> bool {
    host.state.member.is_none() && RecoveryRecord::find(hosts).is_some_and(|(_, record)| record.gives_up(host))
}

/// Whether there is data that only a host without a configuration can read: the bucket, or a disk that it has kept.
fn need_setup_to_read(hosts: &[Host]) -> bool {
    let has_kept_backups = |host: &Host| {
        let dir = host.remote.run(&Script::FindDir(host.spec().backup.dir.as_str()));
        dir.is_ok_and(|dir| !dir.is_empty()) && host.has_backups()
    };
    let has_unread_data = |host: &Host| host.present.is_none() && (host.state.has_data || has_kept_backups(host));

    let has_survivor = hosts.iter().any(Host::has_usable_data);
    !has_survivor || hosts.iter().any(has_unread_data)
}
