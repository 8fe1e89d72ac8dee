//! `provision apply`: makes the plan and executes it.

use clap::Args;
use provision_base::text::pluralize;
use serde_json::json;

use super::bootstrap;
use crate::command::CommandError;
use crate::config::TimeSpan;
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::host::prepare::WhenMissing;
use crate::output::{Output, StepStatus};
use crate::setup::plan::Goal;
use crate::setup::rolling_apply::{self, PlanRequest, ReadyPlan, RestartPolicy};
use crate::setup::{final_steps, planning};

#[derive(Debug, Args)]
pub(crate) struct ApplyArguments {
    /// Print the plan and change nothing
    #[arg(long, visible_alias = "dry-run")]
    pub(crate) plan: bool,
    /// Overwrite files that were edited by hand; a copy is kept as NAME.orig-TIME
    #[arg(long)]
    pub(crate) overwrite_drift: bool,
    /// In a cluster, how long to wait for this host's turn to restart
    #[arg(long, value_name = "TIME", default_value = "1h")]
    pub(crate) wait: TimeSpan,
    /// Restart the server at once if necessary, without waiting for the other members
    #[arg(long)]
    pub(crate) now: bool,
}

pub(crate) fn run(global: &GlobalArguments, arguments: &ApplyArguments, output: &Output) -> Result<Exit, CommandError> {
    // With `--root`, a directory tree can be prepared before it has a configuration, so the defaults are used.
    let when_missing = if global.root.is_some() {
        WhenMissing::Defaults
    } else {
        WhenMissing::Refuse
    };
    let request = PlanRequest {
        goal: Goal::Configured,
        when_missing,
        overwrite_drift: arguments.overwrite_drift,
    };
    if arguments.plan {
        return super::plan::preview(global, request, output);
    }

    let when = if arguments.now {
        RestartPolicy::Now
    } else {
        RestartPolicy::InTurn(arguments.wait.as_duration())
    };
    let mut ready = rolling_apply::prepare_plan(global, when, request, output)?;
    planning::show_warnings(&ready.prepared, output);
    if !ready.plan.conflicts.is_empty() {
        return Ok(planning::show(&ready.plan, output, &request.command(global)));
    }
    rolling_apply::refuse_taken_port(&ready)?;

    ready.mount_disk(output)?;
    ready.execute(output)?;

    let mut in_sync = true;
    let ReadyPlan { prepared, plan, .. } = &mut ready;
    if prepared.facts.is_live()
        && let Some(status) = final_steps::status_with_leader(&prepared.configuration.spec)
    {
        final_steps::execute(prepared, plan, &status, output)?;
    } else {
        // They do not count as done. The next plan has them again, if they are still needed.
        in_sync = plan.final_steps.is_empty();
        for step in plan.final_steps.drain(..) {
            let (phase, action) = step.phase_and_action();
            let text = format!("not done, because the member reports no leader: {step}");
            output.log(StepStatus::Warning, phase, &text, json!({ "action": action }));
        }
    }

    let plan = &ready.plan;
    output.result(json!({ "changed": plan.step_count(), "in_sync": in_sync }));
    if in_sync && plan.is_empty() {
        output.line("In sync: nothing changed.");
    } else {
        let next = match &global.root {
            None => "provision status",
            Some(_) => "boot the tree, and run there: provision bootstrap",
        };
        output.line(&format!("{} done. Next: {next}", pluralize(plan.step_count(), "step")));
    }
    if global.root.is_none() {
        let spec = &ready.prepared.configuration.spec;
        if !planning::is_server_running_if_enabled(&ready.prepared) {
            planning::explain_stopped_server(&ready.prepared, output);
        } else if plan.restarts_server() {
            output.line(&bootstrap::client_usage_hint(spec));
        }
        if let Some(missing) = spec.alerts.missing_textfile_dir() {
            output.progress(&missing);
        }
    }
    Ok(Exit::Done)
}
