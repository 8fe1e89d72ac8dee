//! `provision init-config`: a commented configuration to start from.

use crate::commands::CommandError;
use crate::commands::shared::arguments::GlobalArguments;
use crate::exit_code::Exit;
use crate::output::Output;
use crate::render;
use crate::spec::Profile;

pub(crate) fn run(global: &GlobalArguments, output: &Output) -> Result<Exit, CommandError> {
    let text = render::init_config(global.profile.unwrap_or(Profile::Prod))?;
    if output.is_json() {
        output.result(serde_json::json!({ "configuration": text }));
    } else {
        output.raw(&text);
    }
    Ok(Exit::Done)
}
