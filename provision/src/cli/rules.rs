//! The rules that hold for all commands. They follow from each command's row in [`super::table`].

use std::path::Path;
use std::time::Duration;

use clap::ArgMatches;
use clap::parser::ValueSource;
use nix::sys::stat::{Mode, umask};

use super::table::{COMMANDS, Changes, PlanExit, Properties};
use crate::command::{CommandError, ErrorKind, Hint, locks, shell_command};
use crate::config::load::CONFIG_BYTES_MAX;
use crate::exit_code::Exit;
use crate::host::records::commands::Role;
use crate::host::systemd::is_run_by_unit;
use crate::invocation::arguments::{ConfigVersion, GlobalArguments};
use crate::invocation::prepare::{IGNORED_EDITS_NOTE, ignores_edits};
use crate::output::Output;

/// How long a command that changes nothing waits for a stalled disk.
const STALL_WINDOW_READING: Duration = Duration::from_secs(20);
/// An abort leaves work unfinished, so this outlasts the freeze for a snapshot of the disk.
const STALL_WINDOW_CHANGING: Duration = Duration::from_secs(60);

/// A parsed command line, with the properties of its command.
pub(super) struct Invocation<'a> {
    pub(super) properties: &'static Properties,
    /// The arguments of the innermost subcommand, including the global ones.
    pub(super) arguments: &'a ArgMatches,
}

impl<'a> Invocation<'a> {
    pub(super) fn new(mut arguments: &'a ArgMatches) -> Invocation<'a> {
        let mut words = Vec::new();
        while let Some((word, inner)) = arguments.subcommand() {
            words.push(word);
            arguments = inner;
        }

        let name = words.join(" ");
        let applies = |row: &&Properties| {
            let (command, flag) = row.command_and_flag();
            command == name && flag.is_none_or(|flag| arguments.get_flag(&flag.replace('-', "_")))
        };
        let properties = COMMANDS
            .iter()
            .find(applies)
            .expect("a test finds a row for every command");
        Invocation { properties, arguments }
    }

    /// The value of `--cluster`.
    pub(super) fn cluster_file(&self) -> Option<&'a Path> {
        self.properties.cluster?;
        self.arguments.get_raw("cluster")?.next().map(Path::new)
    }

    /// Like [`Invocation::cluster_file`], but also the operand of `deploy` and `teardown`.
    pub(super) fn any_cluster_file(&self) -> Option<&'a Path> {
        self.properties.cluster?;
        let operand = || self.arguments.try_get_raw("file").ok()??.next().map(Path::new);
        self.cluster_file().or_else(operand)
    }

    /// Refuses the global flags that the command does not declare. It would ignore them, and so act on another target
    /// or with other settings than the operator intends.
    pub(super) fn check_global_flags(&self) -> Result<(), CommandError> {
        let row = self.properties;
        let (name, _) = row.command_and_flag();
        for flag in ["root", "config", "profile"] {
            if !self.is_given(flag) {
                continue;
            }
            if self.cluster_file().is_some() {
                let cause = format!("--{flag} is for one host, and cannot be combined with --cluster");
                return Err(CommandError::usage(cause).hint(Hint::text("a cluster has all settings in its file")));
            }
            if !row.accepts(flag) {
                let hint = if flag == "root" {
                    let apply = shell_command!["provision", "apply", "--root", "DIR"];
                    Hint::run("only plan, apply and render work on a directory tree, as in", apply)
                } else {
                    Hint::text("this command does not read a host's configuration, so leave the flag out")
                };
                return Err(CommandError::usage(format!("{name} does not accept --{flag}")).hint(hint));
            }
        }
        Ok(())
    }

    /// The parser of a host's configuration would only call the first key of a cluster's file unknown.
    pub(super) fn refuse_cluster_file_as_config(&self, config: &Path) -> Result<(), CommandError> {
        if !self.is_given("config") || !is_cluster_file(config) {
            return Ok(());
        }

        let file = config.display().to_string();
        let (name, _) = self.properties.command_and_flag();
        let hints = if self.properties.cluster.is_some() {
            vec![Hint::text(format!("give it as --cluster {file} instead"))]
        } else {
            let plan = shell_command!["provision", "deploy", &file, "--plan"];
            vec![
                Hint::run("to see what it would change on its hosts", plan),
                Hint::text(format!("or run {name} on one of these hosts, without --config")),
            ]
        };
        let cause = format!("{file} describes a cluster, but --config takes the configuration of one host");
        Err(CommandError::new(ErrorKind::BadConfiguration, cause).with_hints(hints))
    }

    /// A command that a unit runs never reads edits that nobody has applied. An operator who names the file means them.
    pub(super) fn config_version(&self) -> ConfigVersion {
        if is_run_by_unit() {
            ConfigVersion::Applied
        } else if self.is_given("config") {
            ConfigVersion::Edited
        } else {
            self.properties.config.unwrap_or(ConfigVersion::Applied)
        }
    }

    pub(super) fn may_change(&self) -> bool {
        let is_plan = self.properties.plan.is_some() && self.arguments.get_flag("plan");
        self.properties.changes != Changes::Nothing && !is_plan
    }

    /// Like [`Invocation::may_change`], but `check` counts only with `--fix`.
    pub(super) fn is_change(&self) -> bool {
        self.may_change() && (self.properties.name != "check" || self.is_given("fix"))
    }

    /// The role of the command's record, if it leaves one.
    pub(super) fn role(&self) -> Option<Role> {
        match self.properties.record {
            _ if !self.is_change() => None,
            Some(_) if self.is_given("restore") => Some(Role::Restore),
            role => role,
        }
    }

    /// How long the command waits for a stalled disk. `None` for a daemon, whose restarts would only add processes that
    /// wait, and for the commands that work on no host.
    pub(super) fn stall_window(&self) -> Option<Duration> {
        let row = self.properties;
        let works_on_host = row.config.is_some() || row.cluster.is_some() || row.changes == Changes::Hosts;
        let window = if self.is_change() {
            STALL_WINDOW_CHANGING
        } else {
            STALL_WINDOW_READING
        };
        (works_on_host && !row.is_daemon && !row.name.starts_with("image ")).then_some(window)
    }

    /// Also accepts a flag that the command does not have.
    pub(super) fn is_given(&self, flag: &str) -> bool {
        self.arguments.ids().any(|id| id == flag) && self.arguments.value_source(flag) == Some(ValueSource::CommandLine)
    }

    /// Prepares the process for the command.
    pub(super) fn begin(&self) {
        locks::declare(self.properties.locks);

        // The service user must be able to use what root and its child processes create, also on a host with umask 027.
        // Private files get their mode explicitly. The caller's own files keep the caller's umask.
        let writes_for_caller = matches!(
            self.properties.changes,
            Changes::CallerFiles | Changes::HostsAndCallerFiles
        );
        if nix::unistd::geteuid().is_root() && !writes_for_caller {
            umask(Mode::S_IWGRP | Mode::S_IWOTH);
        }
    }

    /// An operator who has just edited the configuration may expect this command to use the new values.
    pub(super) fn mention_ignored_edits(&self, global: &GlobalArguments, output: &Output) {
        let is_for_this_host = self.properties.config.is_some() && self.cluster_file().is_none();
        let reads_both_itself = self.properties.command_and_flag().0 == "status";
        if is_for_this_host && !reads_both_itself && !is_run_by_unit() && ignores_edits(global) {
            output.progress(IGNORED_EDITS_NOTE);
        }
    }

    /// The units count a deferral as success, and pending changes are the regular result of a plan.
    pub(super) fn is_failure(&self, exit: Exit) -> bool {
        match exit {
            Exit::Done | Exit::Deferred => false,
            Exit::ChangesPending => self.may_change(),
            _ => true,
        }
    }

    /// The exit code of the process, if the command has ended with `exit`.
    pub(super) fn exit(&self, exit: Exit, output: &Output) -> Exit {
        let reports_pending = self.properties.plan == Some(PlanExit::Pending) && self.arguments.get_flag("plan");
        if exit == Exit::Done && reports_pending && output.has_pending_steps() {
            Exit::ChangesPending
        } else {
            exit
        }
    }
}

/// The command itself reports a file that is unreadable or invalid.
fn is_cluster_file(path: &Path) -> bool {
    // A pipe can be read only once.
    let is_readable_twice = path
        .metadata()
        .is_ok_and(|file| file.is_file() && file.len() <= CONFIG_BYTES_MAX as u64);
    let has_hosts = |text: String| {
        text.parse::<toml::Table>()
            .is_ok_and(|table| ["hosts", "deploy", "like"].iter().any(|key| table.contains_key(*key)))
    };
    is_readable_twice && std::fs::read_to_string(path).is_ok_and(has_hosts)
}
