//! `provision init-config`: a commented configuration to start from.

use crate::command::CommandError;
use crate::deploy::commands::starter::{self, StarterArguments};
use crate::deploy::results::StarterFile;
use crate::desired::render;
use crate::exit_code::Exit;
use crate::invocation::arguments::GlobalArguments;
use crate::output::Output;

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &StarterArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let text = match starter::text(arguments, global.profile, &output.beside_file())? {
        Some(cluster_file) => cluster_file,
        None => render::commented_out_config(global.profile)?,
    };
    if output.is_json() {
        output.result(StarterFile { configuration: text });
    } else {
        output.raw(&text);
    }
    Ok(Exit::Done)
}
