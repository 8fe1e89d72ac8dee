//! `provision apply`: makes the plan and executes it.

use clap::Args;
use provision_base::text::pluralize;

use crate::command::CommandError;
use crate::command::guard::Consent;
use crate::config::TimeSpan;
use crate::exit_code::Exit;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::WhenMissing;
use crate::output::Output;
use crate::setup::results::AppliedPlan;
use crate::setup::{Activation, Converged, Outcome, Request, confirm, converge, summary};

#[derive(Debug, Default, Args)]
pub(crate) struct ApplyArguments {
    /// Print the plan and change nothing
    #[arg(long, visible_alias = "dry-run")]
    pub(crate) plan: bool,
    /// Overwrite files that were edited by hand; a copy is kept as NAME.orig-TIME
    #[arg(long)]
    pub(crate) overwrite_drift: bool,
    /// Consent to a loss without a prompt: disable:SETTING, revoke:CLIENT, readmit:CLIENT or new-ca:CLUSTER; can be repeated
    #[arg(long, value_name = "STEP:TARGET")]
    pub(crate) allow: Vec<Consent>,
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
    let request = Request {
        is_plan: arguments.plan,
        when_missing,
        overwrite_drift: arguments.overwrite_drift,
        consents: arguments.allow.clone(),
        activation: if arguments.now {
            Activation::RestartNow
        } else {
            Activation::RestartInTurn
        },
        wait: arguments.wait.as_duration(),
        ..Request::apply()
    };
    let Converged {
        prepared,
        plan,
        is_complete: in_sync,
        ..
    } = match converge(global, &request, output)? {
        Outcome::Shown(exit) => return Ok(exit),
        Outcome::Done(done) => *done,
    };

    output.result(AppliedPlan {
        changed: plan.step_count(),
        in_sync,
    });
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
        let spec = &prepared.configuration.spec;
        if !confirm::is_server_running_if_enabled(&prepared) {
            confirm::explain_stopped_server(&prepared, output);
        } else if plan.restarts_server() {
            output.line(&summary::client_usage_hint(spec));
        }
        if let Some(missing) = spec.alerts.missing_textfile_dir() {
            output.progress(&missing);
        }
    }
    Ok(Exit::Done)
}
