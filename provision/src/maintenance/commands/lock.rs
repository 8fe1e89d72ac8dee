//! `provision lock`: shows the holder of the cluster's lock, and breaks the lock.

use clap::{Args, Subcommand};
use schemars::JsonSchema;
use serde::Serialize;

use crate::client;
use crate::client::{LockHolder, MemberAddress, MemberClient};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::HttpUrl;
use crate::exit_code::Exit;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, configuration};
use crate::output::Output;

#[derive(Debug, Subcommand)]
pub(crate) enum LockCommand {
    /// Show the holder; exit code 5 if there is one
    Show(EndpointArguments),
    /// Break the lock; its holder then stops before the next member
    Break(BreakArguments),
}

#[derive(Debug, Args)]
pub(crate) struct EndpointArguments {
    /// A member's client URL; defaults to the first one in the configuration
    #[arg(long, value_name = "URL")]
    endpoint: Option<HttpUrl>,
}

#[derive(Debug, Args)]
pub(crate) struct BreakArguments {
    #[command(flatten)]
    target: EndpointArguments,
    /// Confirm; the lock of a dead holder expires automatically within a minute, or 15 minutes after a reboot began
    #[arg(long)]
    yes: bool,
}

/// The state of the cluster's lock.
#[derive(Serialize, JsonSchema)]
pub(crate) struct LockState {
    /// Null if the lock is free.
    holder: Option<LockHolder>,
}

/// The cluster's lock was broken.
#[derive(Serialize, JsonSchema)]
pub(crate) struct BrokenLock {
    /// Its former holder.
    broken: LockHolder,
}

pub(crate) fn run(global: &GlobalArguments, command: &LockCommand, output: &Output) -> Result<Exit, CommandError> {
    let spec = configuration(global, WhenMissing::Defaults)?.spec;
    let target = match command {
        LockCommand::Show(target) => target,
        LockCommand::Break(arguments) => &arguments.target,
    };
    let address = match &target.endpoint {
        Some(url) => MemberAddress::new(&spec, url.clone()),
        None => MemberAddress::local(&spec),
    };
    let mut client = MemberClient::connect(&address)?;
    let Some(holder) = client::holder(&mut client)? else {
        output.line("The cluster's lock is free.");
        output.result(LockState { holder: None });
        return Ok(Exit::Done);
    };
    match command {
        LockCommand::Show(_) => {
            output.line(&format!("{holder}."));
            output.result(LockState { holder: Some(holder) });
            Ok(Exit::Deferred)
        }
        LockCommand::Break(BreakArguments { yes: false, .. }) => Err(CommandError::usage(format!(
            "{holder}; if the holder is dead, the lock expires by itself within a minute, or 15 minutes after a \
             reboot began"
        ))
        .hint(Hint::run(
            "to break it anyway",
            shell_command!["provision", "lock", "break", "--yes"],
        ))),
        LockCommand::Break(_) => {
            client::break_lock(&mut client)?;
            output.line(&format!("Broken: {holder}."));
            output.result(BrokenLock { broken: holder });
            Ok(Exit::Done)
        }
    }
}
