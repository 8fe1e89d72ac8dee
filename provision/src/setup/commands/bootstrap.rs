//! `provision bootstrap`: turns a fresh host into a running member.

use clap::Args;

use crate::command::CommandError;
use crate::command::guard::Consent;
use crate::config::TimeSpan;
use crate::exit_code::Exit;
use crate::invocation::arguments::GlobalArguments;
use crate::output::Output;
use crate::setup::{Checks, Request, converge, summary};

#[derive(Debug, Default, Args)]
pub(crate) struct BootstrapArguments {
    /// Print the plan and change nothing
    #[arg(long, visible_alias = "dry-run")]
    pub(crate) plan: bool,
    /// Overwrite files that were edited by hand; a copy is kept as NAME.orig-TIME
    #[arg(long)]
    pub(crate) overwrite_drift: bool,
    /// Consent to a loss without a prompt: disable:SETTING, revoke:CLIENT, readmit:CLIENT or new-ca:CLUSTER; can be repeated
    #[arg(long, value_name = "STEP:TARGET")]
    pub(crate) allow: Vec<Consent>,
    /// In a cluster, how long to wait for the other members, or for this host's turn to restart
    #[arg(long, value_name = "TIME", default_value = "10m")]
    pub(crate) wait: TimeSpan,
    /// Start with an empty store, although this host has had data; NAME is the cluster's name (cluster.token)
    #[arg(long, value_name = "NAME")]
    pub(crate) recreate: Option<String>,
    /// On a terminal, print every check and step, as in a log
    #[arg(long)]
    pub(crate) verbose: bool,
    /// Skip the checks of this host, as provision deploy does after it has run them; a flag only for tests
    #[arg(long, hide = true)]
    pub(crate) checked: bool,
}

/// On a host from an image, this also takes the place of a first boot that has not made the host a member.
pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &BootstrapArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let request = Request {
        is_plan: arguments.plan,
        overwrite_drift: arguments.overwrite_drift,
        consents: arguments.allow.clone(),
        checks: if arguments.checked { Checks::Skip } else { Checks::Run },
        recreate: arguments.recreate.clone(),
        ..Request::bootstrap(arguments.wait.as_duration())
    };

    let is_brief = output.is_interactive() && !arguments.verbose && !arguments.plan;
    let output = &if is_brief { output.brief() } else { output.clone() };
    let outcome = converge(global, &request, output);
    // `deploy` makes one backup when the whole cluster is set up.
    if let Ok(outcome) = &outcome
        && !arguments.checked
    {
        outcome.back_up_new_store(output);
    }
    output.print_deferred_warnings();

    let outcome = outcome?;
    summary::show(&outcome, output);
    Ok(outcome.exit())
}
