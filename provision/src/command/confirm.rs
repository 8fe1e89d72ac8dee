//! Prints the planned steps and asks for confirmation. For irreversible changes the operator must type the cluster's
//! name, so that nobody confirms out of habit.

use std::io::{BufRead, IsTerminal, Write};

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use crate::command::error::CommandError;
use crate::command::rerun;
use crate::exit_code::Exit;
use crate::output::{Output, StepStatus};

/// The phase of a step, and its text.
pub(crate) type PlannedStep = (&'static str, String);

/// The result of `--plan`.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ShownSteps {
    /// Whether there is nothing to do.
    in_sync: bool,
}

/// Prints the steps that follow.
pub(crate) fn show_steps(steps: &[PlannedStep], output: &Output) {
    for (phase, step) in steps {
        output.log(StepStatus::Pending, phase, step, json!({}));
    }
}

/// Ends a command that only printed its steps.
pub(crate) fn finish_plan_only(exit: Exit, output: &Output) -> Exit {
    output.result(ShownSteps {
        in_sync: exit == Exit::Done,
    });
    exit
}

/// Asks a yes-or-no question on the terminal.
pub(crate) fn prompt_yes_no(question: &str) -> Result<bool, CommandError> {
    if !std::io::stdin().is_terminal() {
        return Err(
            CommandError::usage(format!("{question} There is no terminal to confirm this"))
                .hint(rerun::hint("to confirm it", &["--yes"])),
        );
    }
    // If the question cannot be printed, the empty answer counts as no.
    let _ = write!(std::io::stderr(), "{question} Continue? [y/N] ");
    let mut answer = String::new();
    let _ = std::io::stdin().lock().read_line(&mut answer);
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

/// Requires the cluster's name as confirmation: `given` on the command line, or typed now.
pub(crate) fn confirm(name: &str, given: Option<&str>, what: &str, output: &Output) -> Result<(), CommandError> {
    let answer = match given {
        Some(given) => given.to_owned(),
        None if std::io::stdin().is_terminal() && !output.is_json() => prompt_for_name(name, what),
        None => {
            return Err(CommandError::usage(format!(
                "{what} needs a confirmation, and there is no terminal to ask on"
            ))
            .hint(rerun::hint("to confirm it", &["--confirm", name])));
        }
    };
    if answer == name {
        return Ok(());
    }
    Err(CommandError::usage(format!(
        "{answer:?} is not the cluster's name {name:?} (cluster.token); nothing was changed"
    )))
}

pub(super) fn prompt_for_name(name: &str, what: &str) -> String {
    let mut stderr = std::io::stderr();
    // A write error is ignored: without a prompt the operator gives no answer, so the confirmation fails.
    let _ = write!(stderr, "Type the cluster's name ({name}) to confirm {what}: ");
    let _ = stderr.flush();
    let mut line = String::new();
    let _ = std::io::stdin().lock().read_line(&mut line);
    line.trim().to_owned()
}
