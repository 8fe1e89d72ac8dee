//! `provision init-config`: a commented configuration to start from.

use crate::command::CommandError;
use crate::config::Profile;
use crate::deploy::commands::starter::{self, StarterArguments};
use crate::exit_code::Exit;
use crate::host::arguments::GlobalArguments;
use crate::host::render;
use crate::output::Output;

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &StarterArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let profile = global.profile.unwrap_or(Profile::Prod);
    let text = match starter::text(arguments, profile, output)? {
        Some(cluster_file) => cluster_file,
        None => render::init_config(profile)?,
    };
    if output.is_json() {
        output.result(serde_json::json!({ "configuration": text }));
    } else {
        output.raw(&text);
    }
    Ok(Exit::Done)
}
