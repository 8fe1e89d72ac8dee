//! `provision backup`: saves, lists, verifies and prunes snapshots of the database, and tests that one can be
//! restored.

pub(super) mod archiver;
mod common;
pub(crate) mod create;
pub(super) mod drill;
pub(super) mod history;
pub(super) mod keygen;
pub(crate) mod list;
pub(super) mod prune;
mod undo;
pub(super) mod verify;

pub(crate) use create::{before_change, before_upgrade, fix_ownership};
pub(crate) use prune::expired_backups;

use clap::Subcommand;

use crate::command::CommandError;
use crate::exit_code::Exit;
use crate::invocation::arguments::{GlobalArguments, WithCluster};
use crate::invocation::prepare::{WhenMissing, configuration};
use crate::output::Output;

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Save a snapshot, from a follower if there is one. It is verified with the server's own tool before it counts
    /// as a backup
    Create(create::CreateArguments),
    /// List the backups, oldest first, and the times that can be restored
    List(list::ListArguments),
    /// Read and open backups completely; a damaged one is no longer treated as a valid backup
    Verify(verify::VerifyArguments),
    /// Remove the backups and the parts of the log archive that the settings or the space do not keep; never the newest
    /// verified backup
    Prune(prune::PruneArguments),
    /// Restore the newest backup into a test member on loopback, compare the content, and record the result
    Drill(WithCluster<drill::DrillArguments>),
    /// Show the changes of a key in the log archive, newest first, including compacted ones
    History(history::HistoryArguments),
    /// Revert keys of the running cluster to their values at a given time, using the log archive
    Undo(undo::UndoArguments),
    /// Create the key pair for encrypted backups, in the format of age
    Keygen(keygen::KeygenArguments),
    /// Continuously store the cluster's log next to the backups; run by holdfast-archive.service
    Archive(archiver::ArchiveArguments),
}

pub(crate) fn run(global: &GlobalArguments, command: &BackupCommand, output: &Output) -> Result<Exit, CommandError> {
    let configuration = || configuration(global, WhenMissing::Defaults);
    let spec = || configuration().map(|configuration| configuration.spec);
    match command {
        BackupCommand::Create(arguments) => create::run(&configuration()?, arguments, output),
        BackupCommand::List(arguments) => list::run(&spec()?, arguments, output),
        BackupCommand::Undo(arguments) => undo::run(&spec()?, arguments, output),
        BackupCommand::Verify(arguments) => verify::run(&spec()?, arguments, output),
        BackupCommand::Prune(arguments) => prune::run(&spec()?, arguments, output),
        BackupCommand::Drill(arguments) => drill::run(&spec()?, &arguments.local, output),
        BackupCommand::History(arguments) => history::run(&spec()?, arguments, output),
        BackupCommand::Keygen(arguments) => keygen::run(arguments, output),
        BackupCommand::Archive(arguments) => archiver::run(global, arguments, output),
    }
}
