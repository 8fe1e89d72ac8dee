//! `provision reload`, which `systemctl reload holdfast` runs: applies the whole configuration without a restart, or
//! nothing.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use provision_base::text::pluralize;

use crate::clock;
use crate::command::{CommandError, ErrorKind};
use crate::exit_code::Exit;
use crate::host::systemd;
use crate::invocation::arguments::GlobalArguments;
use crate::output::Output;
use crate::paths::{RELOAD_MARKER, SERVER_UNIT};
use crate::setup::execute::ApplyError;
use crate::setup::observe::overridden_edits;
use crate::setup::results::Reloaded;
use crate::setup::{Converged, Outcome, Request, converge};

/// How long the completion waits for another command, such as an upgrade with its trial.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3600);
/// A timer starts at once, unless it waits for the clock to be synchronised.
const TIMERS_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(crate) struct ReloadArguments {
    /// Only complete an interrupted reload; used by a unit
    #[arg(long, hide = true)]
    resume: bool,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &ReloadArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let request = Request::reload();
    let outcome = if arguments.resume {
        resume(global, &request, output)
    } else {
        converge(global, &request, output)
    };
    let Converged { prepared, plan, .. } = match outcome {
        Ok(Outcome::Done(done)) => *done,
        Ok(Outcome::Shown(exit)) => return Ok(exit),
        Err(error) if error.downcast_ref::<ApplyError>().is_some() || error.kind() == ErrorKind::PartlyDone => {
            return Err(error);
        }
        Err(error) => return Err(error.context("nothing was reloaded")),
    };

    clock::wait_for(TIMERS_TIMEOUT, || {
        (!systemd::has_timer_jobs().unwrap_or(false)).then_some(())
    });
    if let Some(missing) = prepared.configuration.spec.alerts.missing_textfile_dir() {
        output.progress(&missing);
    }
    output.result(Reloaded {
        changed: plan.step_count(),
    });

    // `systemctl status` shows only the last lines of the journal.
    let mut text = format!("Reloaded: {} done.", pluralize(plan.step_count(), "step"));
    for edit in overridden_edits::find(&prepared) {
        text += &format!(" Another file overrides {}; see: provision plan.", edit.key);
    }
    output.line(&text);
    Ok(Exit::Done)
}

/// systemd names exit codes as the LSB does, so it would show 4 as NOPERMISSION. As the server's `ExecReload`, every
/// failure is therefore a plain one. No flag says so, because a change of the unit would need a restart.
pub(crate) fn exit_for_caller(exit: Exit) -> Exit {
    // systemd passes this variable to the control processes of a unit.
    let Some(unit_process) = std::env::var("MAINPID").ok().and_then(|text| text.parse().ok()) else {
        return exit;
    };
    if exit != Exit::Done && systemd::main_pid(SERVER_UNIT).is_ok_and(|server| server == Some(unit_process)) {
        Exit::Failed
    } else {
        exit
    }
}

/// Runs with the applied configuration, beside or after the reload.
fn resume(global: &GlobalArguments, request: &Request, output: &Output) -> Result<Outcome, CommandError> {
    // A reload removes the marker before it releases the lock, so this gets the lock only after an interruption.
    let attempt = || {
        if Path::new(RELOAD_MARKER).exists() {
            converge(global, request, output)
        } else {
            Ok(Outcome::Shown(Exit::Done))
        }
    };
    let once_unlocked = || match attempt() {
        Err(error) if error.kind() == ErrorKind::Locked => None,
        outcome => Some(outcome),
    };
    clock::wait_for(LOCK_TIMEOUT, once_unlocked).unwrap_or_else(attempt)
}
