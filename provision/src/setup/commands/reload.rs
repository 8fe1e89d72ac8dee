//! `provision reload`, which `systemctl reload holdfast` runs: applies the whole configuration without a restart, or
//! nothing.
//!
//! A step that fails is rolled back. A reload that is killed has either written the applied configuration, its first file,
//! or not. In both cases, a unit then makes the host match that file.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use provision_base::text::pluralize;
use serde_json::json;

use crate::clock;
use crate::command::{CommandError, ErrorKind, Hint, shell_command};
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::host::prepare::{PreparedTarget, WhenMissing, applied_configuration, lock_host, prepare};
use crate::host::render::Access;
use crate::host::render::desired::RELOAD_UNIT;
use crate::host::{Host, UnitAction, remove_if_present, systemd};
use crate::output::Output;
use crate::paths::RELOAD_MARKER;
use crate::setup::execute::ApplyError;
use crate::setup::plan::{Goal, Plan};
use crate::setup::{overridden_edits, planning, reload};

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
    if arguments.resume {
        return resume(global, output);
    }

    let not_reloaded = |error: CommandError| error.context("nothing was reloaded");
    let _lock = lock_host(global).map_err(not_reloaded)?;
    let (mut prepared, plan) = plan(global).map_err(not_reloaded)?;
    planning::show_warnings(&prepared, output);

    if !plan.is_empty() {
        prepared.host.replace_file(RELOAD_MARKER, b"", Access::root(0o644))?;
        prepared.host.act_on_unit(RELOAD_UNIT, UnitAction::Start)?;
    }
    execute(&mut prepared, &plan, output)
}

fn plan(global: &GlobalArguments) -> Result<(PreparedTarget, Plan), CommandError> {
    let applied = applied_configuration(global)?.ok_or_else(|| {
        CommandError::new(
            ErrorKind::NotSetUp,
            "this version of provision has not applied a configuration yet",
        )
        .hint(Hint::run("run", shell_command!["provision", "apply"]))
    })?;
    let prepared = prepare(global, WhenMissing::Refuse).map_err(|error| {
        let key = reload::invalid_key(&error).unwrap_or_else(|| "that".to_owned());
        error.hint(Hint::run(
            format!("correct {key}, and run"),
            shell_command!["systemctl", "reload", "holdfast"],
        ))
    })?;

    let mut plan = planning::make(&prepared, Goal::Configured, false);
    if let Some(refusal) = reload::refusal(&applied, &prepared, &plan) {
        return Err(refusal);
    }
    reload::keep_unit_states(
        &mut plan,
        prepared.facts.state.enabled_units.as_deref().unwrap_or_default(),
    );
    Ok((prepared, plan))
}

fn execute(prepared: &mut PreparedTarget, plan: &Plan, output: &Output) -> Result<Exit, CommandError> {
    let result = planning::execute_plan(prepared, plan, output);
    // After a rollback that has failed too, the unit tries again.
    if matches!(result, Ok(()) | Err(ApplyError::RolledBack { .. })) {
        remove_if_present(Path::new(RELOAD_MARKER))?;
    }
    result?;

    clock::wait_for(TIMERS_TIMEOUT, || {
        (!systemd::has_timer_jobs().unwrap_or(false)).then_some(())
    });
    if let Some(missing) = prepared.configuration.spec.alerts.missing_textfile_dir() {
        output.progress(&missing);
    }
    output.result(json!({ "changed": plan.step_count() }));

    // `systemctl status` shows only the last lines of the journal.
    let mut text = format!("Reloaded: {} done.", pluralize(plan.step_count(), "step"));
    for edit in overridden_edits::find(prepared) {
        text += &format!(" Another file overrides {}; see: provision plan.", edit.key);
    }
    output.line(&text);
    Ok(Exit::Done)
}

/// Runs with the applied configuration, beside or after the reload.
fn resume(global: &GlobalArguments, output: &Output) -> Result<Exit, CommandError> {
    // A reload removes the marker before it releases the lock, so this takes the lock only after an interruption.
    let lock_if_unfinished = || Path::new(RELOAD_MARKER).exists().then(|| lock_host(global)).transpose();
    let locked = clock::wait_for(LOCK_TIMEOUT, || lock_if_unfinished().ok());
    let Some(_lock) = locked.map_or_else(lock_if_unfinished, Ok)? else {
        return Ok(Exit::Done);
    };

    let (mut prepared, plan) = plan(global)?;
    execute(&mut prepared, &plan, output)
}
