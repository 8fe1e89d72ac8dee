//! `provision plan`: shows what apply would do, step by step.

use crate::commands::CommandError;
use crate::commands::shared::arguments::{GlobalArguments, PlanArguments};
use crate::commands::shared::prepare::{WhenMissing, prepare};
use crate::commands::shared::{drop_ins, plan};
use crate::exit_code::Exit;
use crate::output::Output;
use crate::plan::Goal;

pub(crate) fn run(global: &GlobalArguments, arguments: &PlanArguments, output: &Output) -> Result<Exit, CommandError> {
    let prepared = prepare(global, WhenMissing::Refuse)?;
    let plan = plan::make(&prepared, Goal::Configured, arguments.overwrite_drift);
    drop_ins::show_ineffective(&prepared, output);
    let exit = plan::show(&plan, output, "provision apply");
    if plan.conflicts.is_empty() && !plan::is_server_running_if_enabled(&prepared) {
        output.line("The server is not running, and apply does not start it. To start it: provision bootstrap");
    }
    Ok(exit)
}
