//! `provision request`: the end of ssh that is on a host. It serves one request of a command with a cluster's file.

use std::ffi::OsString;

use clap::Args;
use serde_json::Value;

use super::{read_only, record};
use crate::command::{CommandError, Hint, rerun};
use crate::exit_code::Exit;
use crate::host::records::commands;
use crate::invocation::arguments::{ConfigVersion, GlobalArguments};
use crate::output::Output;
use crate::remote::request::{Envelope, Failure, Handler, Outcome, Settings};
use crate::{deploy, recovery, size, version};

pub(super) const HANDLERS: [&[Handler]; 3] = [deploy::requests::HANDLERS, size::HANDLERS, recovery::HANDLERS];

#[derive(Debug, Args)]
pub(super) struct RequestArguments {
    /// The release of the provision that sends the request
    #[arg(required_unless_present_any = ["relay", "accept"], requires = "name")]
    release: Option<String>,
    /// The type of the request, whose content is on standard input
    name: Option<String>,
    /// Pass a query of the read-only login to its socket; used by sshd
    #[arg(long, conflicts_with_all = ["release", "accept"])]
    relay: bool,
    /// Answer one query on that socket; used by a unit
    #[arg(long, conflicts_with = "release")]
    accept: bool,
}

/// A request that fails has an outcome too, so only a request that cannot be read is an error.
pub(super) fn run(arguments: &RequestArguments, output: &Output) -> Result<Exit, CommandError> {
    let (release, name) = match (&arguments.release, &arguments.name) {
        (Some(release), Some(name)) => (release, name),
        _ if arguments.relay => return read_only::relay(output),
        _ => return read_only::accept(),
    };
    require_release(release)?;
    let handler = HANDLERS.into_iter().flatten().find(|handler| handler.name == name);
    let handler = handler.ok_or_else(|| CommandError::usage(format!("there is no request {name}")))?;
    let envelope = serde_json::from_reader(std::io::stdin().lock())
        .map_err(|error| CommandError::usage(format!("cannot read the request: {error}")))?;

    output.raw(&format!("\n{}\n", serde_json::json!(serve(handler, envelope))));
    Ok(Exit::Done)
}

pub(super) fn require_release(other: &str) -> Result<(), CommandError> {
    let own = version::release(version::current());
    if other != own {
        let cause = format!("this provision is of release {own}, and serves no request of release {other}");
        return Err(CommandError::refused(cause));
    }
    Ok(())
}

pub(super) fn serve(handler: &Handler, envelope: Envelope<Value>) -> Outcome<Value, Failure> {
    rerun::remember(&Vec::from_iter(envelope.command_line.into_iter().map(OsString::from)));
    let global = match envelope.settings {
        Settings::Applied => GlobalArguments::for_this_host(ConfigVersion::Applied),
        Settings::Edited => GlobalArguments::for_this_host(ConfigVersion::Edited),
        Settings::Sent(text) => GlobalArguments {
            sent_config: Some(text),
            ..GlobalArguments::for_this_host(ConfigVersion::Edited)
        },
    };

    if let (true, Some(operation)) = (handler.changes_host, envelope.operation) {
        record::begin_on_host(operation);
    }
    let recording = Output::recording();
    let result = (handler.serve)(envelope.request, &global, &recording).map_err(|error| {
        let mut failure = Failure::of(&error);
        failure.hints.retain(can_be_followed);
        failure
    });
    match &result {
        Ok(_) => commands::end(Exit::Done, None),
        Err(failure) => commands::end(failure.kind.exit(), Some(failure.cause.clone())),
    }
    Outcome {
        steps: recording.recorded(),
        result,
    }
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
