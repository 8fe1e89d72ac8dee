//! Reports and records the result of a maintenance command.

use std::path::Path;

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use crate::clock;
use crate::command::{CommandError, ErrorKind};
use crate::exit_code::Exit;
use crate::host::maintenance::lock::MAINTENANCE_BUSY;
use crate::host::maintenance::runs;
use crate::output::{Output, StepStatus};

/// Nothing was done, because other maintenance runs on this host.
#[derive(Serialize, JsonSchema)]
pub(crate) struct MaintenanceDeferred {
    /// The reason.
    deferred: &'static str,
}

pub(crate) fn deferred(phase: &str, output: &Output) -> Exit {
    output.log(StepStatus::Skipped, phase, MAINTENANCE_BUSY, json!({}));
    output.result(MaintenanceDeferred {
        deferred: MAINTENANCE_BUSY,
    });
    Exit::Deferred
}

/// Records how a maintenance command ended. A failure to write the record does not change the command's result.
pub(crate) fn record_run(dir: &Path, runs: &str, result: &Result<Exit, CommandError>, output: &Output) {
    let exit = result.as_ref().map_or_else(CommandError::exit, |exit| *exit);
    if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotSetUp) {
        return;
    }
    let path = dir.join(Path::new(runs).file_name().unwrap_or_default());
    if let Err(error) = runs::record_run(&path, exit, clock::unix_seconds()) {
        output.progress(&format!("The result of this run could not be recorded: {error}"));
    }
}
