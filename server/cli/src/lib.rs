//! The command-line tools: `holdfast WORD …`. They work on the data of a stopped member or query running members.

mod admin;
mod check;
mod client;
mod defrag;
mod failover;
mod failure;
mod hashkv;
mod host;
mod inspect;
mod keys;
mod kv;
mod level;
mod output_format;
mod owner;
mod settings;
mod snapshot;
mod time_format;
pub mod tools;
mod undo;

pub use failure::CommandError;
pub use snapshot::{HashCheck, check_backup};

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser;
use holdfast_server::console::{exit_code, print, print_error};
use state_machine::StateMachineSettings;

use crate::tools::Tool;

/// Settings of a state machine that is only opened to verify a database, and applies no entries.
const READ_ONLY_SETTINGS: StateMachineSettings = StateMachineSettings {
    lease_ttl_min: 1,
    persist_lease_checkpoints: false,
    learners_max: 1,
};

/// Why a tool ended without a result.
enum ToolExit {
    /// Help was requested, or the arguments are invalid.
    Arguments(clap::Error),
    /// The tool failed.
    Failed(CommandError),
    /// Standard output could not be written.
    Output(std::io::Error),
}

impl<F: Into<CommandError>> From<F> for ToolExit {
    fn from(failure: F) -> ToolExit {
        ToolExit::Failed(failure.into())
    }
}

/// Runs a tool. `arguments` does not include the names of program and tool.
pub fn run(tool: Tool, arguments: &[OsString]) -> ExitCode {
    // The client prints its results itself, because they need not be text.
    let printed = |()| String::new();
    let result = match tool {
        Tool::Get => kv::get::run(arguments).map(printed),
        Tool::Put => kv::put::run(arguments).map(printed),
        Tool::Del => kv::del::run(arguments).map(printed),
        Tool::Watch => kv::watch::run(arguments).map(printed),
        Tool::Status => kv::status::run(arguments).map(printed),
        Tool::Health => kv::health::run(arguments).map(printed),
        Tool::Member => admin::member::run(arguments),
        Tool::Alarm => admin::alarm::run(arguments),
        Tool::Compact => admin::maintenance::compact(arguments),
        Tool::MoveLeader => admin::maintenance::move_leader(arguments),
        Tool::Lease => admin::lease::run(arguments),
        Tool::User => admin::user::run(arguments),
        Tool::Role => admin::role::run(arguments),
        Tool::Auth => admin::auth::run(arguments),
        Tool::Endpoint => endpoint(arguments),
        Tool::Snapshot => snapshot::run(arguments),
        Tool::History => keys::history::run(arguments),
        Tool::Diff => keys::diff::run(arguments),
        Tool::Undo => undo::run(arguments),
        Tool::DiskUsage => keys::disk_usage::run(arguments),
        Tool::Level => level::run(arguments),
        Tool::Check => check::run(arguments),
        Tool::Defrag if defrag::is_offline(arguments) => defrag::run(arguments),
        Tool::Defrag => admin::maintenance::defrag(arguments),
        Tool::HashKv => hashkv::run(arguments),
        Tool::Inspect => inspect::run(arguments),
        Tool::Settings => settings::run(arguments),
    };
    match result {
        Ok(text) => print(&text),
        Err(ToolExit::Arguments(error)) => {
            // Help goes to standard output, errors to standard error.
            match (error.print(), error.use_stderr()) {
                (printed, false) => exit_code(printed),
                (_, true) => ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2)),
            }
        }
        Err(ToolExit::Output(error)) => exit_code(Err(error)),
        Err(ToolExit::Failed(failure)) => {
            print_error(&format!("holdfast {}: {failure}", tool.name()));
            ExitCode::from(failure.exit_code())
        }
    }
}

/// [`tools::split_command`] has taken `endpoint status` and `endpoint health`.
fn endpoint(arguments: &[OsString]) -> Result<String, ToolExit> {
    const USAGE: &str = "Usage: holdfast endpoint status|health|hashkv [OPTIONS]";
    match arguments.split_first() {
        Some((word, rest)) if word == "hashkv" => admin::maintenance::hash_kv(rest),
        Some((word, _)) if word == "--help" || word == "-h" => Ok(format!(
            "{USAGE}\n\nAdd --cluster for all members, or --help for all flags.\n"
        )),
        _ => Err(CommandError::usage(USAGE).into()),
    }
}

/// Parses the arguments of the tool `name`, such as "holdfast check".
fn parse<A: Parser>(name: &str, arguments: &[OsString]) -> Result<A, ToolExit> {
    parse_command(A::command(), name, arguments)
}

/// Like [`parse`], for a tool whose flags apply to all its subcommands.
fn parse_nested<A: Parser>(name: &str, arguments: &[OsString]) -> Result<A, ToolExit> {
    parse_command(A::command().mut_args(|argument| argument.global(true)), name, arguments)
}

fn parse_command<A: Parser>(command: clap::Command, name: &str, arguments: &[OsString]) -> Result<A, ToolExit> {
    // As in etcdctl, the last of repeated flags counts.
    let mut command = with_json_flag(without_empty_variables(command)).args_override_self(true);
    let named = [OsString::from(name)]
        .into_iter()
        .chain(without_switch_values(&command, arguments));
    let matches = command.try_get_matches_from_mut(named);
    matches
        .and_then(|matches| A::from_arg_matches(&matches))
        .map_err(|error| ToolExit::Arguments(error.format(&mut command)))
}

/// Rewrites `--SWITCH=true` and `--SWITCH=false`, which etcdctl accepts. As there, they override earlier occurrences.
fn without_switch_values(command: &clap::Command, arguments: &[OsString]) -> Vec<OsString> {
    let switches: Vec<&str> = [command]
        .into_iter()
        .chain(command.get_subcommands())
        .flat_map(clap::Command::get_arguments)
        .filter(|argument| matches!(argument.get_action(), clap::ArgAction::SetTrue))
        .filter_map(clap::Arg::get_long)
        .collect();
    let end = arguments.iter().position(|word| word == "--");
    let (flags, rest) = arguments.split_at(end.unwrap_or(arguments.len()));
    let mut words: Vec<OsString> = Vec::new();
    for word in flags {
        let parts = word.to_str().and_then(|word| word.split_once('='));
        let is_switch = |flag: &str| flag.strip_prefix("--").is_some_and(|name| switches.contains(&name));
        let (switch, is_on) = match parts.filter(|(flag, _)| is_switch(flag)) {
            Some((switch, "1" | "t" | "T" | "true" | "TRUE" | "True")) => (switch, true),
            Some((switch, "0" | "f" | "F" | "false" | "FALSE" | "False")) => (switch, false),
            _ => {
                words.push(word.clone());
                continue;
            }
        };
        words.retain(|earlier| earlier != switch);
        words.extend(is_on.then(|| switch.into()));
    }
    words.extend_from_slice(rest);
    words
}

/// Adds `--json`, which means `--write-out=json`, to every command that has `--write-out`.
fn with_json_flag(command: clap::Command) -> clap::Command {
    const WRITE_OUT: &str = "write_out";
    let command = command.mut_subcommands(with_json_flag);
    if !command.get_arguments().any(|argument| argument.get_id() == WRITE_OUT) {
        return command;
    }
    let json = clap::Arg::new("json")
        .long("json")
        .help("The same as --write-out=json")
        .action(clap::ArgAction::SetTrue)
        .global(command.has_subcommands())
        .overrides_with(WRITE_OUT);
    command
        .arg(json)
        .mut_arg(WRITE_OUT, |format| format.default_value_if("json", "true", "json"))
}

/// Treats empty environment variables as unset, as etcd's tools do. Shell profiles and compose files often set
/// variables to empty values.
fn without_empty_variables(command: clap::Command) -> clap::Command {
    let is_empty = |argument: &clap::Arg| {
        argument
            .get_env()
            .and_then(std::env::var_os)
            .is_some_and(|value| value.is_empty())
    };
    command
        .mut_args(|argument| {
            if is_empty(&argument) {
                argument.env(None)
            } else {
                argument
            }
        })
        .mut_subcommands(without_empty_variables)
}
