//! `holdfast snapshot`: backups in etcd's format, from a member to a file and from a file to a new cluster.

mod archive;
mod fetch;
pub(crate) mod file;
mod history;
mod log;
mod pairs;
mod rebuild;
mod replay;
mod restore;
mod save;
mod status;

use std::ffi::OsString;

use clap::{Arg, CommandFactory, Parser, Subcommand};

use super::ToolExit;
use crate::parse_command;

pub(super) use pairs::SnapshotKeys;
pub use rebuild::{HashCheck, check_backup};

/// Save, inspect and restore backups. A backup is the database followed by its SHA-256, the same format as in etcdctl
/// and etcdutl.
#[derive(Parser)]
#[command(name = "holdfast snapshot", disable_version_flag = true)]
struct Arguments {
    #[command(subcommand)]
    what: SnapshotCommand,
}

#[derive(Subcommand)]
enum SnapshotCommand {
    Save(save::Arguments),
    Status(status::Arguments),
    Restore(restore::Arguments),
    Replay(replay::Arguments),
    History(history::Arguments),
}

pub(super) fn run(arguments: &[OsString]) -> Result<String, ToolExit> {
    let arguments: Arguments = parse_command(command(), "holdfast snapshot", arguments)?;
    Ok(match arguments.what {
        SnapshotCommand::Save(arguments) => save::run(&arguments)?,
        SnapshotCommand::Status(arguments) => status::run(&arguments)?,
        SnapshotCommand::Restore(arguments) => restore::run(&arguments)?,
        SnapshotCommand::Replay(arguments) => replay::run(&arguments)?,
        SnapshotCommand::History(arguments) => history::run(&arguments)?,
    })
}

/// Also accepts the flags that etcdctl has on all commands, and that guides pass where they have no effect.
fn command() -> clap::Command {
    let ignored = |name: &'static str| Arg::new(name).long(name).hide(true);
    let connection = [
        "endpoints",
        "cacert",
        "cert",
        "key",
        "user",
        "password",
        "command-timeout",
        "dial-timeout",
    ]
    .map(ignored);
    Arguments::command().mut_subcommands(|command| match command.get_name() {
        "status" | "restore" => command.args(&connection),
        _ => command,
    })
}
