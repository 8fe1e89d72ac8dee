//! `holdfast snapshot`: backups in etcd's format, from a member to a file and from a file to a new cluster.

mod archive;
mod export;
mod fetch;
pub(crate) mod file;
mod history;
mod log;
mod pairs;
mod read_only_disk;
mod rebuild;
mod replay;
mod restore;
mod save;
mod segment;
mod status;
mod verify;

use clap::{Arg, Subcommand};

use super::ToolExit;
use crate::client::ClientArguments;

pub(super) use pairs::SnapshotKeys;
pub use rebuild::{HashCheck, check_backup};

/// Save, inspect and restore backups.
///
/// A backup is the database followed by its SHA-256, the same format as in etcdctl and etcdutl.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    what: SnapshotCommand,
}

#[derive(Subcommand)]
enum SnapshotCommand {
    Save(Box<save::Arguments>),
    #[command(args = ignored_connection_flags())]
    Status(status::Arguments),
    #[command(args = ignored_connection_flags())]
    Restore(restore::Arguments),
    Replay(replay::Arguments),
    History(history::Arguments),
    Export(export::Arguments),
    #[command(hide = true)]
    Verify(verify::Arguments),
}

pub(super) fn run(arguments: Arguments) -> Result<String, ToolExit> {
    Ok(match arguments.what {
        SnapshotCommand::Save(arguments) => save::run(&arguments)?,
        SnapshotCommand::Status(arguments) => status::run(&arguments)?,
        SnapshotCommand::Restore(arguments) => restore::run(&arguments)?,
        SnapshotCommand::Replay(arguments) => replay::run(&arguments)?,
        SnapshotCommand::Export(arguments) => export::run(&arguments)?,
        SnapshotCommand::Verify(arguments) => verify::run(&arguments)?,
        SnapshotCommand::History(arguments) => history::run(&arguments).map(|()| String::new())?,
    })
}

/// Older versions of etcdctl had `status` and `restore`, so guides pass them the connection flags.
fn ignored_connection_flags() -> impl Iterator<Item = Arg> {
    ClientArguments::flags()
        .into_iter()
        .map(|flag| flag.env(None).hide(true))
}
