//! `provision init-config`: a commented configuration to start from.

use crate::commands::CommandError;
use crate::commands::remote::starter::{self, StarterArguments};
use crate::commands::shared::arguments::GlobalArguments;
use crate::exit_code::Exit;
use crate::output::Output;
use crate::render;
use crate::spec::Profile;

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
