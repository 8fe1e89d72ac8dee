//! `provision request`: the end of ssh that is on a host. It serves one request of a command with a cluster's file.

use std::ffi::OsString;

use clap::Args;
use serde_json::Value;

use crate::command::{CommandError, Hint, rerun};
use crate::exit_code::Exit;
use crate::invocation::arguments::{ConfigVersion, GlobalArguments};
use crate::output::Output;
use crate::remote::request::{Envelope, Failure, Handler, Outcome, Settings};
use crate::{deploy, recovery, version};

const HANDLERS: [&[Handler]; 2] = [deploy::requests::HANDLERS, recovery::HANDLERS];

#[derive(Debug, Args)]
pub(super) struct RequestArguments {
    /// The release of the provision that sends the request
    release: String,
    /// The type of the request, whose content is on standard input
    name: String,
}

/// A request that fails has an outcome too, so only a request that cannot be read is an error.
pub(super) fn run(arguments: &RequestArguments, output: &Output) -> Result<Exit, CommandError> {
    let (own, other) = (version::release(version::current()), &arguments.release);
    if other != own {
        let cause = format!("this provision is of release {own}, and serves no request of release {other}");
        return Err(CommandError::refused(cause));
    }
    let handler = HANDLERS.into_iter().flatten().find(|it| it.name == arguments.name);
    let handler = handler.ok_or_else(|| CommandError::usage(format!("there is no request {}", arguments.name)))?;
    let envelope: Envelope<Value> = serde_json::from_reader(std::io::stdin().lock())
        .map_err(|error| CommandError::usage(format!("cannot read the request: {error}")))?;

    rerun::remember(&Vec::from_iter(envelope.command_line.into_iter().map(OsString::from)));
    let global = match envelope.settings {
        Settings::Applied => GlobalArguments::for_this_host(ConfigVersion::Applied),
        Settings::Edited => GlobalArguments::for_this_host(ConfigVersion::Edited),
        Settings::Sent(text) => GlobalArguments {
            sent_config: Some(text),
            ..GlobalArguments::for_this_host(ConfigVersion::Edited)
        },
    };

    let recording = Output::recording();
    let result = (handler.serve)(envelope.request, &global, &recording).map_err(|error| Failure {
        kind: error.kind(),
        cause: error.cause().to_string(),
        hints: error
            .hints()
            .iter()
            .filter(|hint| can_be_followed(hint))
            .cloned()
            .collect(),
    });
    let outcome = Outcome {
        steps: recording.recorded(),
        result,
    };
    output.raw(&format!("\n{}\n", serde_json::json!(outcome)));
    Ok(Exit::Done)
}

/// The operator's command may lack the flag that the command of a host would take.
fn can_be_followed(hint: &Hint) -> bool {
    match &hint.command {
        Some(command) if rerun::is_repeated_by(hint) => {
            super::definition().try_get_matches_from(command.words()).is_ok()
        }
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_requests_have_the_same_name() {
        let mut names = Vec::from_iter(HANDLERS.into_iter().flatten().map(|handler| handler.name));
        names.sort_unstable();
        assert!(names.windows(2).all(|pair| pair[0] != pair[1]), "{names:?}");
    }
}
