//! `provision grow-data`: extends the data disk's file system; run by a unit before the server starts.

use serde_json::json;

use crate::command::CommandError;
use crate::exit_code::Exit;
use crate::host::grow_data_disk;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, configuration};
use crate::output::{Output, StepStatus};

pub(crate) fn run(global: &GlobalArguments, output: &Output) -> Result<Exit, CommandError> {
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    let done = match &spec.data_disk {
        None => "node.data_disk is not set".to_owned(),
        Some(disk) => grow_data_disk(&spec, disk)?,
    };
    output.log(StepStatus::Ok, "data", &done, json!({}));
    Ok(Exit::Done)
}
