//! `provision retry-start`: starts the server once the units that it requires have started, such as a data disk that has
//! come late. systemd gives up after one attempt, because `Restart=` does not apply to a failed dependency.
//!
//! A failed start of the server starts this command's unit. That unit is `PartOf=` the server's, so every stop of the
//! server ends the attempts, even while the server is inactive.

use std::time::Duration;

use crate::command::CommandError;
use crate::exit_code::Exit;
use crate::host::{HostError, systemd};
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::lock_host;
use crate::output::Output;
use crate::paths::SERVER_UNIT;

/// As between two restarts of the server. It keeps a required service below systemd's default limit for starts.
const PAUSE: Duration = Duration::from_secs(5);
const LAST_START: &str = "InactiveExitTimestampMonotonic";

pub(crate) fn run(global: &GlobalArguments, output: &Output) -> Result<Exit, CommandError> {
    let last_start = systemd::unit_property(SERVER_UNIT, LAST_START)?;
    let mut reported = Vec::new();
    while is_waiting(&last_start)? {
        let missing = missing_requirements()?;
        if missing.is_empty() {
            match lock_host(global) {
                Ok(_lock) if is_waiting(&last_start)? => {
                    output.line(&format!("Starting {SERVER_UNIT}."));
                    start(&[SERVER_UNIT.to_owned()])?;
                }
                Ok(_) => {}
                // A command that is changing this host decides itself when the server starts.
                Err(error) if error.exit() == Exit::Deferred => {}
                Err(error) => return Err(error),
            }
        } else {
            if missing != reported {
                output.line(&format!("{SERVER_UNIT} waits for {}.", missing.join(", ")));
            }
            start(&missing)?;
        }
        reported = missing;
        std::thread::sleep(PAUSE);
    }
    Ok(Exit::Done)
}

/// A server that has failed itself is in another state: systemd restarts it, or its data needs a repair.
fn is_waiting(last_start: &str) -> Result<bool, HostError> {
    let value = |key| systemd::unit_property(SERVER_UNIT, key);
    let has_run_and_ended = value(LAST_START)? != last_start && value("Result")? == "success";
    Ok(value("ActiveState")? == "inactive" && !has_run_and_ended && value("UnitFileState")?.starts_with("enabled"))
}

/// The required units that are not active. Those that only a dependency may start are left to the server's start.
fn missing_requirements() -> Result<Vec<String>, HostError> {
    let mut missing = Vec::new();
    for key in ["Requires", "BindsTo"] {
        for unit in systemd::unit_names(&systemd::unit_property(SERVER_UNIT, key)?) {
            let value = |key| systemd::unit_property(&unit, key);
            // A oneshot service is inactive after it has succeeded, and a unit whose condition is false never starts.
            let has_run = unit.ends_with(".service") && value("Result")? == "success";
            let is_skipped = value("ConditionResult")? == "no" && value("ConditionTimestampMonotonic")? != "0";
            if value("ActiveState")? != "active" && value("RefuseManualStart")? != "yes" && !has_run && !is_skipped {
                missing.push(unit);
            }
        }
    }
    Ok(missing)
}

/// Does not wait. A unit that is masked or missing is refused, and is tried again.
fn start(units: &[String]) -> Result<(), HostError> {
    // In this job mode, a start does not cancel a stop that is under way.
    let start = systemd::control().args(["start", "--no-block", "--job-mode=fail", "--"]);
    start.args(units).run_unchecked()?;
    Ok(())
}
