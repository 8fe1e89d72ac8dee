//! The one order of every restore and recovery: survey, choose, plan, confirm, execute.

use serde_json::json;

use super::decision::{self, Decision, Stored, Way};
use super::fit::Fit;
use super::fork::{Continuation, Fork};
use super::liveness::{ArchiveActivity, Contact, Liveness, Watch};
use super::missing_disks;
use super::plan::{Action, Plan, Step};
use super::request::{Goal, Request};
use super::results::{PlanDetails, RecoveryPlan};
use crate::backup::catalog::ahead::Ahead;
use crate::backup::is_lack_of_space;
use crate::command::CommandError;
use crate::command::guard::{self, Consent, Loss};
use crate::config::{ByteSize, StoragePrefix};
use crate::diagnosis::{Condition, Situation};
use crate::exit_code::Exit;
use crate::host::records::commands;
use crate::output::Output;
use crate::survey::{Comparison, Found, Reading, Source, free_space_hint};

/// The hosts on which the pipeline runs. A target gathers and executes, but decides nothing.
pub(super) trait Target {
    /// The value of `cluster.token`.
    fn cluster_name(&self) -> &str;

    fn observe(&mut self) -> Result<Situation, CommandError>;

    /// The steps that a reinstalled host needs before it can read data. They start no server, and replace no data.
    fn plan_setup(&mut self, reading: Reading) -> Result<Plan, CommandError>;

    fn set_up(&mut self) -> Result<(), CommandError>;

    fn read(&mut self, reading: Reading) -> Result<Comparison, CommandError>;

    /// Fetches and verifies the data that a restore names.
    fn fetch_stored(&mut self, members: &Comparison) -> Result<Stored, CommandError>;

    /// Fetches and verifies the stored writes that the members lack.
    fn fetch_ahead(&mut self, host: &str, ahead: &Ahead) -> Result<Source, CommandError>;

    /// Probes the other members from `host`. Fails if any has a leader, except those that the run is `stopping`.
    fn probe_members(&self, host: &str, stopping: &[String]) -> Result<Vec<Contact>, CommandError>;

    fn watch_archive(&self, host: &str, origin: StoragePrefix, watch: Watch) -> Result<ArchiveActivity, CommandError>;

    /// The quota that each host's member will have.
    fn quotas(&self) -> Vec<(String, ByteSize)>;

    /// Adds the steps, losses and refusals that depend on how the hosts are set up.
    fn complete_plan(&mut self, plan: &mut Plan, decision: &Decision) -> Result<(), CommandError>;

    /// Finds the newest users for the rebuild that follows. The members have stopped.
    fn read_users(&mut self, decision: &Decision) -> Result<(), CommandError>;

    fn execute(&mut self, step: &Step, decision: &Decision) -> Result<(), CommandError>;

    /// Starts a member that the run has stopped, and whose data is unchanged.
    fn restart(&self, host: &str) -> Result<(), CommandError>;

    /// Passes on the consents that the operator has typed, so that no later step asks again.
    fn accept(&mut self, _consents: &[Consent]) {}

    /// The keys of the result of `--plan` that only this command has.
    fn plan_result(&self, _plan: &Plan) -> PlanDetails {
        PlanDetails::None {}
    }

    /// Ends a `--plan` without steps. A target that covers only a part of the cluster reports the state of the rest.
    fn finish_empty_plan(&self, _situation: &Situation) -> Exit {
        Exit::Done
    }

    /// Prints the state in which the run has left the cluster.
    fn finish(&mut self, plan: &Plan) -> Result<Exit, CommandError>;
}

pub(super) fn run(target: &mut dyn Target, request: &Request, output: &Output) -> Result<Exit, CommandError> {
    let mut request = request.clone();

    // 1. Survey.
    let (mut situation, mut reading) = observe(target, &request)?;
    missing_disks::check(&situation, &request, output)?;
    if request.goal.is_restore() && request.confirmation.as_deref() == Some(target.cluster_name()) {
        commands::note_confirmation();
    }
    let setup = target.plan_setup(reading)?;
    if !setup.steps.is_empty() {
        if request.is_plan {
            return end_before_setup(&setup, &situation, &request, output);
        }
        setup.show_notes(request.goal, output);
        guard::require_consent(&setup.losses, &mut request.consents, target.cluster_name(), output)?;
        target.set_up()?;
        (situation, reading) = observe(target, &request)?;
    }
    let comparison = target.read(reading)?;

    // 2. Choose.
    let decision = choose(target, &situation, &comparison, &request, output)?;
    decision.show(output);

    // 3. Plan.
    let mut plan = Plan::new(&situation, &decision)?;
    target.complete_plan(&mut plan, &decision)?;
    refuse_to_discard_for_lack_of_space(&plan.losses, &request)?;

    let fit = Fit::of(&situation, &decision, target.quotas());
    fit.iter().for_each(|fit| fit.show(request.goal, output));
    let fits = fit.as_ref().map_or(Ok(()), |fit| fit.require(request.goal));
    let liveness = match fits.and_then(|()| Liveness::check(target, &situation, &decision, &request, None)) {
        // An operator wants to see the plan of a restore before stopping the cluster.
        Err(refusal) if request.is_plan && request.goal.is_restore() => {
            plan.obstacle = Some(refusal.to_string());
            Liveness::default()
        }
        liveness => liveness?,
    };
    plan.notes.extend(liveness.note(&situation));
    plan.show(&situation, request.goal, output);
    if request.is_plan {
        return match end_with_plan(&plan, target.plan_result(&plan), &request, output)? {
            Exit::Done => Ok(target.finish_empty_plan(&situation)),
            exit => Ok(exit),
        };
    }

    // 4. Confirm.
    let (name, consents) = (target.cluster_name(), &mut request.consents);
    if plan.needs_confirmation {
        let what = liveness.question(request.goal);
        guard::require_confirmation(
            name,
            request.confirmation.as_deref(),
            &what,
            &plan.losses,
            consents,
            output,
        )?;
    } else {
        guard::require_consent(&plan.losses, consents, name, output)?;
    }
    target.accept(consents);

    // The other hosts may have returned while the operator was reading.
    Liveness::check(target, &situation, &decision, &request, Some(&liveness))?;

    // 5. Execute.
    for step in &plan.steps {
        commands::note_data_change()?;
        if step.action == Action::Rebuild && request.keeps_users() {
            let users = target.read_users(&decision);
            users.map_err(|error| undo_stop(target, &plan, &situation, error))?;
        }
        match target.execute(step, &decision) {
            Err(error) if step.action == Action::SaveMember => return Err(undo_stop(target, &plan, &situation, error)),
            executed => executed?,
        }
    }
    commands::note_data_in_place();
    let finished = target.finish(&plan);
    let exit = match fit.and_then(|fit| fit.refused_writes()) {
        Some(text) => {
            output.line(&text);
            finished.map(|exit| if exit == Exit::Done { Exit::Unhealthy } else { exit })?
        }
        None => finished?,
    };
    if decision.choice.is_some() && plan.needs_confirmation && decision.way != Way::Rebuild {
        output.line("Clients may have seen revisions of the other history, so restart those that watch.");
    }
    Ok(exit)
}

/// Starts the members that were running, so that a refusal to give their keys or users up causes no outage.
fn undo_stop(target: &dyn Target, plan: &Plan, situation: &Situation, mut error: CommandError) -> CommandError {
    let stops = plan.steps.iter().filter(|step| step.action == Action::Stop);
    for host in stops.flat_map(|step| &step.hosts) {
        let was_running = situation
            .member(host)
            .is_some_and(|member| matches!(member.condition, Condition::Serving | Condition::NoLeader));
        if was_running && let Err(failure) = target.restart(host) {
            error = error.and(format!("The member of {host} stays stopped: {}", failure.cause()));
        }
    }
    error
}

fn observe(target: &mut dyn Target, request: &Request) -> Result<(Situation, Reading), CommandError> {
    let mut situation = target.observe()?;
    decision::forget_discarded_hosts(&mut situation, request);
    if request.goal == Goal::Recover {
        decision::mark_damaged_single_member(&mut situation);
    }
    let reading = decision::required_reading(&situation, request.goal)?;
    Ok((situation, reading))
}

/// A refusal names the sources that could not be read, because one of them may be the way out.
fn choose(
    target: &mut dyn Target,
    situation: &Situation,
    comparison: &Comparison,
    request: &Request,
    output: &Output,
) -> Result<Decision, CommandError> {
    choose_among(target, situation, comparison.clone(), request, output)
        .map_err(|error| comparison.naming_unread(error))
}

fn choose_among(
    target: &mut dyn Target,
    situation: &Situation,
    comparison: Comparison,
    request: &Request,
    output: &Output,
) -> Result<Decision, CommandError> {
    if request.goal.is_restore() {
        let stored = target.fetch_stored(&comparison)?;
        return Ok(Decision::restore(situation, comparison, stored, request.goal));
    }

    let newest = decision::decide(situation, comparison, request.goal == Goal::ForceNewCluster)?;
    let Some(fork) = Fork::find(situation, &newest, request) else {
        return Ok(newest);
    };

    output.event(json!({ "histories": fork }));
    let choice = match fork.choice(request, situation, target.cluster_name()) {
        Ok(choice) => choice,
        Err(refusal) => {
            // Its hints would offer to give up a side whose writes nobody has counted.
            let unread = newest.comparison.unread_losses(&newest.newest.source);
            refuse_to_discard_for_lack_of_space(&unread, request)?;
            return Err(refusal);
        }
    };
    let mut decision = match choice.continuation(situation, newest, request.goal)? {
        Continuation::Members(decision) => decision,
        Continuation::Ahead {
            host,
            ahead,
            comparison,
        } => {
            let source = target.fetch_ahead(&host, &ahead)?;
            Decision::restore_ahead(situation, comparison, Found { host, source }, ahead)
        }
    };
    decision::refuse_unobserved_service(situation, &decision)?;
    decision.choice = Some(choice);
    Ok(decision)
}

/// Space can be freed, so neither a hint nor a question offers to give such a source up. A consent that is given holds.
fn refuse_to_discard_for_lack_of_space(losses: &[Loss], request: &Request) -> Result<(), CommandError> {
    let open = guard::without_consent(losses, &request.consents);
    if !open.iter().any(|loss| is_lack_of_space(&loss.text)) {
        return Ok(());
    }
    let texts: Vec<&str> = open.iter().map(|loss| loss.text.as_str()).collect();
    Err(CommandError::refused(texts.join("\n")).hint(free_space_hint()))
}

fn end_before_setup(
    setup: &Plan,
    situation: &Situation,
    request: &Request,
    output: &Output,
) -> Result<Exit, CommandError> {
    output.line("The data is read after these steps, which start no server.");
    setup.show(situation, request.goal, output);
    end_with_plan(setup, PlanDetails::Scope { partial: true }, request, output)
}

/// Fails, after the steps are shown, if the run itself would need further flags.
fn end_with_plan(plan: &Plan, details: PlanDetails, request: &Request, output: &Output) -> Result<Exit, CommandError> {
    guard::require_flags(&plan.losses, &request.consents)?;

    let count = plan.lines().count();
    output.result(RecoveryPlan {
        in_sync: count == 0,
        steps: count,
        details,
    });
    if count > 0 {
        return Ok(Exit::ChangesPending);
    }
    output.line("There is nothing to recover.");
    Ok(Exit::Done)
}
