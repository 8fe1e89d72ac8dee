//! The command line: parses the arguments and runs the command.

use std::ffi::OsString;

use clap::{CommandFactory, Parser, Subcommand};

use crate::commands;
use crate::commands::shared::arguments::{
    ApplyArguments, BootstrapArguments, GlobalArguments, JoinArguments, MembersArguments,
    PlanArguments, RenderArguments, ReplaceArguments,
};
use crate::exit_code::Exit;
use crate::output::{Output, print_clap_error};

/// Appended to the help.
const EXIT_CODES: &str = "\
Exit codes:
  0 done, or nothing to do          5 deferred, or a lock is held
  1 failed                          6 the member is not healthy
  2 a check of the host failed      7 partly done; run again to resume
  3 bad configuration or usage      8 refused, data could be lost
  4 changes pending, or drift       9 verification failed";

/// Sets up machines and bakes images that run holdfast
#[derive(Debug, Parser)]
#[command(name = "provision", version, after_help = EXIT_CODES, max_term_width = 100)]
struct CommandLine {
    #[command(flatten)]
    global: GlobalArguments,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Print a commented configuration with the defaults of a profile
    InitConfig,
    /// Write all files into a directory, laid out as on the target, and change nothing else
    Render(RenderArguments),
    /// Print what apply would do
    Plan(PlanArguments),
    /// Install files, user, directories and units; restart a running server if necessary
    Apply(ApplyArguments),
    /// Check this host: disk, memory, clock, limits, ports, network to the other members
    Check(commands::host::check::CheckArguments),
    /// Turn a fresh host into a running member: check, apply, start, wait, enable timers
    Bootstrap(BootstrapArguments),
    /// Join a running cluster: as a learner first, then as a voting member
    Join(JoinArguments),
    /// Replace a member that lost its data with this host; on another host, only remove it
    Replace(ReplaceArguments),
    /// Remove a healthy member, provided the cluster keeps its quorum
    Remove(commands::cluster::remove::RemoveArguments),
    /// Take over an etcd that runs on this host, with its data and settings
    Adopt(commands::adopt::AdoptArguments),
    /// List the members of the cluster
    Members(MembersArguments),
    /// Determine this host's identity and make it a member; run by a unit of the image
    FirstBoot,
    /// Extend the partition and file system of the data to the size of the disk; run by a unit
    GrowData,
    /// Show configuration, units, member, backups and maintenance at a glance
    Status(commands::host::status::StatusArguments),
    /// Write status, checks, settings, logs and more into one file, to read or send when something is wrong
    Report(commands::host::report::ReportArguments),
    /// Return free space of the database to the disk, if it is worth it
    Defrag(commands::defrag::DefragArguments),
    /// Restart this host's member in a rolling restart: wait for the other members, hand over leadership
    Restart(commands::cluster::restart::RestartArguments),
    /// Upgrade the server when it is this host's turn; roll back if the new version does not become healthy
    Upgrade(commands::cluster::upgrade::UpgradeArguments),
    /// Show or break the cluster's lock, which is held while a member is restarted, changed or removed
    #[command(subcommand)]
    Lock(commands::cluster::lock::LockCommand),
    /// Save, list, verify and prune snapshots of the database, and test that one can be restored
    #[command(subcommand)]
    Backup(commands::backup::BackupCommand),
    /// Replace this member's data with a backup; the old data is kept
    Restore(commands::backup::restore::RestoreArguments),
    /// Continue with this member alone after a majority of the members is lost for good
    RecoverQuorum(commands::cluster::recover_quorum::RecoverArguments),
    /// Export host metrics for node exporter: backups, certificates, drift, checks
    Metrics(commands::host::metrics::MetricsArguments),
    /// Create, renew and show the cluster's own certificates
    #[command(subcommand)]
    Pki(commands::pki::PkiCommand),
    /// Create, list and revoke the tokens with which other hosts get certificates
    #[command(subcommand)]
    Token(commands::pki::token::TokenCommand),
    /// Bake bootable images and test them (package holdfast-image)
    #[command(subcommand)]
    Image(commands::host::image::ImageCommand),
    /// Build the Debian packages
    Package(commands::host::package::PackageArguments),
    /// Explain a check, a setting or an exit code, and what to do about it
    Explain(commands::host::explain::ExplainArguments),
    /// Print the completion script for a shell
    Completion(commands::host::manual::CompletionArguments),
    /// Print the manual page, or write the pages of all commands into a directory
    Man(commands::host::manual::ManArguments),
}

/// The whole command line, for completions and manual pages.
pub(crate) fn definition() -> clap::Command {
    CommandLine::command()
}

/// Runs the command in `arguments`; the first argument is the program's name.
pub(crate) fn run(arguments: impl IntoIterator<Item = OsString>) -> Exit {
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    let line = match CommandLine::try_parse_from(&arguments) {
        Ok(line) => line,
        Err(error) => return print_clap_error(&error),
    };
    let output = Output::from_process(line.global.json);
    let global = &line.global;
    let result = match &line.command {
        Command::InitConfig => commands::host::init_config::run(global, &output),
        Command::Render(arguments) => commands::host::render::run(global, arguments, &output),
        Command::Plan(arguments) => commands::host::plan::run(global, arguments, &output),
        Command::Apply(arguments) => commands::host::apply::run(global, arguments, &output),
        Command::Check(arguments) => commands::host::check::run(global, arguments, &output),
        Command::Bootstrap(arguments) => commands::host::bootstrap::run(global, arguments, &output),
        Command::Join(arguments) => commands::cluster::join::run_join(global, arguments, &output),
        Command::Replace(arguments) => {
            commands::cluster::join::run_replace(global, arguments, &output)
        }
        Command::Remove(arguments) => commands::cluster::remove::run(global, arguments, &output),
        Command::Adopt(arguments) => commands::adopt::run(global, arguments, &output),
        Command::Members(arguments) => commands::cluster::members::run(global, arguments, &output),
        Command::FirstBoot => commands::host::first_boot::run(global, &output),
        Command::GrowData => commands::host::grow_disk::run(global, &output),
        Command::Status(arguments) => commands::host::status::run(global, arguments, &output),
        Command::Report(arguments) => commands::host::report::run(global, arguments, &output),
        Command::Defrag(arguments) => commands::defrag::run(global, arguments, &output),
        Command::Restart(arguments) => commands::cluster::restart::run(global, arguments, &output),
        Command::Upgrade(arguments) => commands::cluster::upgrade::run(global, arguments, &output),
        Command::Lock(command) => commands::cluster::lock::run(global, command, &output),
        Command::Backup(command) => commands::backup::run(global, command, &output),
        Command::Restore(arguments) => commands::backup::restore::run(global, arguments, &output),
        Command::RecoverQuorum(arguments) => {
            commands::cluster::recover_quorum::run(global, arguments, &output)
        }
        Command::Metrics(arguments) => commands::host::metrics::run(global, arguments, &output),
        Command::Pki(command) => commands::pki::run(global, command, &output),
        Command::Token(command) => commands::pki::token::run(global, command, &output),
        Command::Image(command) => commands::host::image::run(command, &arguments, &output),
        Command::Package(arguments) => {
            commands::host::package::run(arguments, &definition(), &output)
        }
        Command::Explain(arguments) => commands::host::explain::run(arguments, &output),
        Command::Completion(arguments) => {
            commands::host::manual::completion(arguments, &definition(), &output)
        }
        Command::Man(arguments) => commands::host::manual::man(arguments, &definition(), &output),
    };
    let exit = result.unwrap_or_else(|error| {
        output.error(&error.to_string());
        error.exit()
    });
    output.final_exit(exit)
}
