//! `provision plan`: shows what apply would do, step by step.

use clap::Args;

use crate::command::CommandError;
use crate::command::guard::Consent;
use crate::exit_code::Exit;
use crate::invocation::arguments::GlobalArguments;
use crate::output::Output;
use crate::setup::{Request, converge};

#[derive(Debug, Default, Args)]
pub(crate) struct PlanArguments {
    /// Include files that were edited by hand, and plan to overwrite them
    #[arg(long)]
    pub(crate) overwrite_drift: bool,
    /// Consent to a loss without a prompt: disable:SETTING, revoke:CLIENT, readmit:CLIENT or new-ca:CLUSTER; can be repeated
    #[arg(long, value_name = "STEP:TARGET")]
    allow: Vec<Consent>,
}

pub(crate) fn run(global: &GlobalArguments, arguments: &PlanArguments, output: &Output) -> Result<Exit, CommandError> {
    let request = Request {
        is_plan: true,
        overwrite_drift: arguments.overwrite_drift,
        consents: arguments.allow.clone(),
        ..Request::apply()
    };
    Ok(converge(global, &request, output)?.exit())
}
