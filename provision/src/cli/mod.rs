//! The command line: parses the arguments and runs the command.

mod explain;
mod help;
#[cfg(test)]
mod hint_tests;
mod manual;
mod read_only;
mod record;
#[cfg(test)]
mod reference_tests;
mod request;
mod rules;
#[cfg(test)]
mod rules_tests;
#[cfg(test)]
mod schema_tests;
mod table;
mod watchdog;

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use self::rules::Invocation;
use self::table::OnCluster;
use crate::adoption;
use crate::appliance::commands::{grow_data, image, package, package_hook, seeds};
use crate::appliance::first_boot;
use crate::backup::commands as backup;
use crate::checks::command as check;
use crate::command::{CommandError, Hint, rerun, shell_command};
use crate::deploy::commands::all_hosts::Scope;
use crate::deploy::commands::{
    all_hosts, create_backup, deploy, init_config, issue, pki_status, render as render_cluster, rotate_ca, starter,
    status as cluster_status, teardown, update_os as update_all_hosts,
};
use crate::exit_code::Exit;
use crate::host::records::{commands, deployed};
use crate::invocation::arguments::{ClusterCall, GlobalArguments, WithCluster};
use crate::maintenance::commands::{defrag, lock, restart, update_os, upgrade};
use crate::membership::commands::{join, remove, repair};
use crate::output::{Output, log_panics_as_errors, print_clap_error};
use crate::pki::commands as pki;
use crate::pki::commands::token;
use crate::recovery::commands::{recover, restore};
use crate::remote::{LONG_LIMIT, SHORT_LIMIT};
use crate::setup::commands::{apply, bootstrap, plan, reload, render, retry_start};
use crate::size::commands as size;
use crate::status::commands::{console, greet, members, metrics, report, status, status_unit};

provision_base::command_results! {
    explain::command::ExplainedName => ["explain"],
    help::FurtherCommands => ["commands"],
    manual::WrittenManual => ["man"],
}

/// Appended to the help.
const EXIT_CODES: &str = "\
Exit codes:
  0 done, or nothing to do          5 deferred, or a lock is held
  1 failed                          6 the member is not healthy
  2 a check of the host failed      7 partly done; run again to resume
  3 bad configuration or usage      8 refused: unsafe, or needs a flag
  4 changes are pending             9 verification failed";

/// Sets up machines and bakes images that run holdfast
#[derive(Debug, Parser)]
#[command(name = "provision", version = crate::version::current(), after_help = EXIT_CODES, max_term_width = help::WIDTH)]
struct CommandLine {
    #[command(flatten)]
    global: GlobalArguments,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Print a commented configuration with the defaults of a profile, or the file of a whole cluster
    InitConfig(starter::StarterArguments),
    /// Measure the load, and print the quota, the compaction and the machine that it needs
    Size(size::SizeArguments),
    /// Set up or change a whole cluster over ssh, from one file
    Deploy(deploy::DeployArguments),
    /// Stop and disable a whole cluster over ssh, and make a last backup with every acknowledged write
    Teardown(teardown::TeardownArguments),
    /// Serve a request of a command with a cluster's file; run over ssh by a provision of the same release
    #[command(hide = true)]
    Request(request::RequestArguments),
    /// Write all files into a directory, laid out as on the target, and change nothing else
    Render(render::RenderArguments),
    /// Print what apply would do
    Plan(plan::PlanArguments),
    /// Install files, user, directories and units; reload or restart a running server if necessary
    Apply(apply::ApplyArguments),
    /// Apply the configuration without a restart, or fail and change nothing; run by systemctl reload holdfast
    Reload(reload::ReloadArguments),
    /// Check this host: disk, memory, clock, limits, ports, network to the other members
    Check(WithCluster<check::CheckArguments>),
    /// Turn a fresh host into a running member: check, apply, start, wait, enable timers
    Bootstrap(bootstrap::BootstrapArguments),
    /// Join a running cluster: as a learner first, then as a voting member
    Join(join::JoinArguments),
    /// Replace a member that lost its data with this host; on another host, only remove it
    Replace(join::ReplaceArguments),
    /// Replace this host's member if it has stopped because of damaged data; run by a unit
    Repair,
    /// Remove a healthy member, provided the cluster keeps its quorum
    Remove(remove::RemoveArguments),
    /// Take over an etcd that runs on this host, with its data and settings
    Adopt(adoption::AdoptArguments),
    /// List the members of the cluster
    Members(WithCluster<members::MembersArguments>),
    /// Write for each host of a cluster file the seed with which an image forms the cluster at its first boot
    Seeds(seeds::SeedsArguments),
    /// Determine this host's identity and make it a member; run by a unit of the image
    FirstBoot(first_boot::FirstBootArguments),
    /// Extend the partition and file system of the data to the size of the disk; run by a unit
    GrowData,
    /// Start the server once its disks and other requirements are there; run by a unit
    RetryStart,
    /// Say what is wrong and which command helps; then show configuration, units, member and backups
    Status(status::StatusArguments),
    /// Print the member's state and the most useful commands; run at login on a host from an image
    Greet(greet::GreetArguments),
    /// Write status, checks, settings, logs and more into one file, to read or send when something is wrong
    Report(report::ReportArguments),
    /// Return free space of the database to the disk; with --recover-space, get out of a full store
    Defrag(WithCluster<defrag::DefragArguments>),
    /// Restart this host's member in a rolling restart: wait for the other members, hand over leadership
    Restart(WithCluster<restart::RestartArguments>),
    /// Upgrade the server when it is this host's turn; roll back if the new version does not become healthy
    Upgrade(upgrade::UpgradeArguments),
    /// Install the operating system's security updates when it is this host's turn, and reboot if necessary
    UpdateOs(update_os::UpdateOsArguments),
    /// Show or break the cluster's lock, which is held while a member is restarted, changed or removed
    #[command(subcommand)]
    Lock(lock::LockCommand),
    /// Save, list, verify and prune snapshots of the database, and test that one can be restored
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Go back in time: replace this member's data with a backup; the old data is kept
    Restore(restore::RestoreArguments),
    /// Get back to a healthy cluster after a lost member, a lost quorum or a total loss, with the newest data
    Recover(recover::RecoverArguments),
    /// List the commands that the help leaves out: further ones for operators, and those of units
    Commands,
    /// Export host metrics for node exporter: backups, certificates, drift, checks
    Metrics(metrics::MetricsArguments),
    /// Create, renew and show the cluster's own certificates
    #[command(subcommand)]
    Pki(pki::PkiCommand),
    /// Create, list and revoke the tokens with which other hosts get certificates
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Bake bootable images and test them (package holdfast-image)
    #[command(subcommand)]
    Image(image::ImageCommand),
    /// Build the Debian packages, a tarball or a container image
    Package(package::PackageArguments),
    /// Prepare an upgrade, and print the next step for this host; run by the package's scripts
    #[command(hide = true)]
    PackageHook(package_hook::HookArguments),
    /// Explain a check, a setting or an exit code, or print the runbook
    Explain(explain::command::ExplainArguments),
    /// Print the completion script for a shell
    Completion(manual::CompletionArguments),
    /// Print the manual page, or write the pages of all commands into a directory
    Man(manual::ManArguments),
}

/// The whole command line, also for completions and manual pages.
pub(crate) fn definition() -> clap::Command {
    help::with_grouped_commands(help::with_accepted_flags(CommandLine::command()))
}

/// Replaces the error of a command for backups that was given `--cluster FILE`, but runs only on a host.
fn explain_cluster_flag(error: clap::Error, arguments: &[OsString]) -> clap::Error {
    let flag = error.get(ContextKind::InvalidArg).map(ContextValue::to_string);
    if error.kind() != ErrorKind::UnknownArgument || flag.as_deref() != Some("--cluster") {
        return error;
    }
    let advice = match arguments.get(1).and_then(|command| command.to_str()) {
        Some("backup" | "lock") => "Run it without --cluster, on one of the hosts",
        Some("restore") => "To restore a whole cluster, run: provision deploy FILE --restore",
        Some("upgrade") => "To upgrade a whole cluster, name the package in the file, and run: provision deploy FILE",
        _ => return error,
    };
    let text = format!("this command does not take a cluster's file. {advice}\n");
    clap::Error::raw(ErrorKind::UnknownArgument, text)
}

/// Runs the command in `arguments`; the first argument is the program's name.
pub(crate) fn run(arguments: impl IntoIterator<Item = OsString>) -> Exit {
    log_panics_as_errors();
    let mut arguments: Vec<OsString> = arguments.into_iter().collect();
    let is_worker = watchdog::enter_worker(&mut arguments);
    let parsed = definition()
        .try_get_matches_from(&arguments)
        .and_then(|matches| Ok((CommandLine::from_arg_matches(&matches)?, matches)));
    let (mut line, matches) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => return print_clap_error(&explain_cluster_flag(error, &arguments)),
    };

    let invocation = Invocation::new(&matches);
    line.global.config_version = invocation.config_version();
    let output = Output::from_process(line.global.json);
    let command = || run_parsed(&invocation, &line, &arguments, &output);
    // A worker is this executable again, which in a unit test is the test harness.
    let Some(window) = invocation.stall_window().filter(|_| !cfg!(test)) else {
        return command();
    };
    if !is_worker {
        watchdog::supervise(&arguments);
        return command();
    }

    let stalled = match line.command {
        Command::Check(_) => Exit::CheckFailed,
        Command::Status(_) => Exit::Unhealthy,
        _ => Exit::Failed,
    };
    watchdog::watch(command, window, |cause| report_stall(cause, stalled, &output), stalled)
}

fn report_stall(cause: &str, exit: Exit, output: &Output) {
    if exit == Exit::CheckFailed {
        crate::checks::print_stall(cause, output);
    }
    let hints = [
        Hint::run(
            "if its file system is frozen",
            shell_command!["fsfreeze", "--unfreeze", "MOUNTPOINT"],
        ),
        Hint::run(
            "otherwise check the disk and its connection",
            shell_command!["journalctl", "-k"],
        ),
    ];
    output.error_with(
        cause,
        &hints,
        Some(crate::command::ErrorKind::of_exit(exit).json_name()),
    );
    commands::abort(cause);
}

fn run_parsed(invocation: &Invocation<'_>, line: &CommandLine, arguments: &[OsString], output: &Output) -> Exit {
    let exit = match execute(invocation, line, arguments, output) {
        Ok(exit) => invocation.exit(exit, output),
        Err(error) => {
            output.error_with(
                &error.cause().to_string(),
                error.hints(),
                Some(error.kind().json_name()),
            );
            error.exit()
        }
    };
    let exit = output.final_exit(exit);
    let meaning = explain::exits::meaning(exit);
    let error = (exit != Exit::Done).then(|| output.cause_of_failure().unwrap_or_else(|| meaning.to_owned()));
    commands::end(exit, error);
    if invocation.is_failure(exit) {
        output.end_in_journal(meaning);
    }
    match line.command {
        Command::Reload(_) => reload::exit_for_caller(exit),
        _ => exit,
    }
}

/// `words` is the command line as it was typed.
fn execute(
    invocation: &Invocation<'_>,
    line: &CommandLine,
    words: &[OsString],
    output: &Output,
) -> Result<Exit, CommandError> {
    invocation.check_global_flags()?;
    invocation.refuse_cluster_file_as_config(&line.global.config)?;
    invocation.begin();
    if let Command::Request(arguments) = &line.command {
        return request::run(arguments, output);
    }
    rerun::remember(words);
    record::begin(invocation);
    if let Some(file) = invocation.any_cluster_file() {
        deployed::remember(file);
    }

    if let Some(OnCluster::Forward(scope)) = invocation.properties.cluster
        && let Some(file) = invocation.cluster_file()
    {
        let is_change = invocation.is_change();
        return all_hosts::run_in_turn(&ClusterCall::forwarding(file, words), scope, is_change, output);
    }

    let global = &line.global;
    invocation.mention_ignored_edits(global, output);
    match &line.command {
        Command::InitConfig(arguments) => init_config::run(global, arguments, output),
        Command::Size(arguments) => size::run(global, arguments, output),
        Command::Deploy(arguments) if let Some(what) = &arguments.restore => {
            restore::run_on_cluster(arguments, what, output)
        }
        Command::Deploy(arguments) => deploy::run(arguments, output),
        Command::Teardown(arguments) => teardown::run(arguments, output),
        Command::Request(_) => unreachable!("it was served above"),
        Command::Render(arguments) if let Some(file) = &arguments.cluster => {
            render_cluster::run(file, arguments, output)
        }
        Command::Render(arguments) => render::run(global, arguments, output),
        Command::Plan(arguments) => plan::run(global, arguments, output),
        Command::Apply(arguments) => apply::run(global, arguments, output),
        Command::Reload(arguments) => {
            let result = reload::run(global, arguments, output);
            status_unit::refresh();
            result
        }
        Command::Check(arguments) => check::run(global, &arguments.local, output),
        Command::Bootstrap(arguments) => bootstrap::run(global, arguments, output),
        Command::Join(arguments) => join::run_join(global, arguments, output),
        Command::Replace(arguments) => join::run_replace(global, arguments, output),
        Command::Repair => repair::run(global, output),
        Command::Remove(arguments) => remove::run(global, arguments, output),
        Command::Adopt(arguments) => adoption::run(global, arguments, output),
        Command::Members(arguments) => members::run(global, &arguments.local, output),
        Command::Seeds(arguments) => seeds::run(arguments, output),
        Command::FirstBoot(arguments) => first_boot::run(global, arguments, output),
        Command::GrowData => grow_data::run(global, output),
        Command::RetryStart => retry_start::run(global, output),
        Command::Status(arguments) if let Some(file) = &arguments.all_hosts.cluster => {
            cluster_status::run(file, arguments, output)
        }
        Command::Status(arguments) => status::run(global, arguments, output),
        Command::Greet(arguments) if arguments.console => console::run(global),
        Command::Greet(_) => greet::run(global, output),
        Command::Report(arguments) => report::run(global, arguments, output),
        Command::Defrag(arguments) => defrag::run(global, &arguments.local, output),
        Command::Restart(arguments) => restart::run(global, &arguments.local, output),
        Command::Upgrade(arguments) => upgrade::run(global, arguments, output),
        Command::UpdateOs(arguments) => match &arguments.all_hosts.cluster {
            Some(file) => update_all_hosts::run(file, arguments, output),
            None => update_os::run(global, arguments, output),
        },
        Command::Lock(command) => lock::run(global, command, output),
        Command::Backup(backup::BackupCommand::List(arguments)) if let Some(call) = arguments.cluster_call() => {
            all_hosts::run(&call, SHORT_LIMIT, output)
        }
        Command::Backup(backup::BackupCommand::Create(arguments)) if let Some(file) = &arguments.cluster => {
            create_backup::run(file, arguments, output)
        }
        Command::Backup(backup::BackupCommand::Undo(arguments)) if let Some(call) = arguments.cluster_call()? => {
            all_hosts::run_in_turn(&call, Scope::Any(LONG_LIMIT), true, output)
        }
        Command::Backup(command) => backup::run(global, command, output),
        Command::Restore(arguments) => restore::run(global, arguments, output),
        Command::Recover(arguments) => recover::run(global, arguments, output),
        Command::Commands => Ok(help::list_further_commands(&definition(), output)),
        Command::Metrics(arguments) => metrics::run(global, arguments, output),
        Command::Pki(pki::PkiCommand::RotateCa(arguments)) if let Some(file) = &arguments.cluster => {
            rotate_ca::run(file, arguments, output)
        }
        Command::Pki(pki::PkiCommand::Issue(arguments)) if let Some(file) = &arguments.cluster => {
            issue::run(file, arguments, output)
        }
        Command::Pki(pki::PkiCommand::Status(arguments)) if let Some(call) = arguments.call(&["pki", "status"]) => {
            pki_status::run(&call, output)
        }
        Command::Pki(command) => pki::run(global, command, crate::backup::recorded_ca, output),
        Command::Token(command) => token::run(global, command, output),
        Command::Image(command) => image::run(command, words, output),
        Command::Package(arguments) => package::run(arguments, &definition(), output),
        Command::PackageHook(arguments) => package_hook::run(global, arguments, output),
        Command::Explain(arguments) => explain::command::run(arguments, output),
        Command::Completion(arguments) => manual::completion(arguments, &definition(), output),
        Command::Man(arguments) => manual::man(arguments, &definition(), output),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_for_one_host_explains_that_it_takes_no_cluster_file() {
        let is_explained = |line: &str| {
            let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let error = definition().try_get_matches_from(&arguments).unwrap_err();
            let text = explain_cluster_flag(error, &arguments).to_string();
            text.contains("does not take a cluster's file")
        };
        for command in ["backup verify", "backup history /a", "restore", "lock show", "upgrade"] {
            assert!(
                is_explained(&format!("provision {command} --cluster cluster.toml")),
                "{command}"
            );
        }
        assert!(!is_explained("provision plan --cluster cluster.toml"));
        assert!(!is_explained("provision backup drill --clutter"));
    }
}
