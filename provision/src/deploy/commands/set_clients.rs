//! `provision set-clients`: converges users, roles and renewals on a host, for `provision deploy`.

use crate::applications::WantedClients;
use crate::command::CommandError;
use crate::exit_code::Exit;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, configuration};
use crate::output::Output;

pub(crate) fn run(global: &GlobalArguments, output: &Output) -> Result<Exit, CommandError> {
    let wanted: WantedClients = serde_json::from_reader(std::io::stdin())
        .map_err(|error| CommandError::usage(format!("this command is for provision deploy: {error}")))?;
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    wanted.execute(&spec, output)?;
    Ok(Exit::Done)
}
