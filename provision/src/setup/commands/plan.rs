//! `provision plan`: shows what apply would do, step by step.

use clap::Args;

use crate::command::CommandError;
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::host::prepare::WhenMissing;
use crate::output::Output;
use crate::setup::plan::Goal;
use crate::setup::planning;
use crate::setup::rolling_apply::PlanRequest;

#[derive(Debug, Args)]
pub(crate) struct PlanArguments {
    /// Include files that were edited by hand, and plan to overwrite them
    #[arg(long)]
    pub(crate) overwrite_drift: bool,
}

pub(crate) fn run(global: &GlobalArguments, arguments: &PlanArguments, output: &Output) -> Result<Exit, CommandError> {
    let request = PlanRequest {
        goal: Goal::Configured,
        when_missing: WhenMissing::Refuse,
        overwrite_drift: arguments.overwrite_drift,
    };
    preview(global, request, output)
}

/// Also for `apply --plan`.
pub(super) fn preview(global: &GlobalArguments, request: PlanRequest, output: &Output) -> Result<Exit, CommandError> {
    let (prepared, plan) = request.plan(global)?;
    planning::show_warnings(&prepared, output);
    if prepared.facts.is_live() {
        planning::show_pending_upgrade(output);
    }

    let exit = planning::preview(&prepared, &plan, output, &request.command(global));
    if plan.conflicts.is_empty() && !planning::is_server_running_if_enabled(&prepared) {
        planning::explain_stopped_server(&prepared, output);
    }
    Ok(exit)
}
