//! Checks a host: measures, compares with thresholds, gives advice. A value that could not be measured is reported as
//! unknown, never guessed.

mod addresses;
mod baseline;
mod certificates;
mod change;
pub(crate) mod command;
mod data;
mod deployment;
pub(crate) mod evaluate;
mod finding;
mod firewall;
mod fix;
mod fsync;
mod load;
mod machine;
mod measure;
mod measure_error;
mod peers;
mod ports;
pub(crate) mod preflight;
mod report;
mod updates;

pub(crate) use crate::host::clock::sync::{ClockSync, clock_offset, clock_sync};
#[cfg(test)]
pub(crate) use baseline::baseline;
pub(crate) use data::{DataState, data_state, database_size, divergence};
pub(crate) use deployment::{CheckPreview, DeploymentChecks};
pub(crate) use evaluate::{QUOTA_CHECKS, QuotaChange, evaluate};
pub(crate) use finding::{Finding, FindingEvent, Verdict, describe_result};
pub(crate) use fix::{Fix, apply_fixes, fixes, recorded_fixes, undo_fixes};
pub(crate) use measure::{OtherMembers, competing_service, measure, measure_again, measure_machine, taken_port};
pub(crate) use ports::connected_clients;
pub(crate) use report::{BaselineChoice, last_sync_rate, newest_report, print, print_stall, save_report};

provision_base::command_results! {
    command::CheckSummary => ["check"],
    command::FixesToUndo => ["check"],
    command::UndoneFixes => ["check"],
    preflight::PreflightFailure => ["bootstrap", "first-boot"],
}
