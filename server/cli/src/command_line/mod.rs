//! Decides whether a command line runs a tool or the server, and parses it if it runs a tool.
//!
//! etcdctl accepts any flag before a command's name, and clap does not. So the names are first moved to the front:
//! `--prefix -w json get k` becomes `get --prefix -w json k`. The definitions of the tools say which words are names,
//! and which flags have values.

mod hints;
mod variables;
mod words;

use std::ffi::OsString;

use clap::builder::BoolishValueParser;
use clap::{Arg, ArgAction, ArgMatches, Command, CommandFactory, FromArgMatches};

pub(crate) use hints::unsupported;
pub(crate) use words::without_switch_values;

use crate::program_name::ProgramName;
use crate::tools::{self, Tool};
use crate::{CommandError, ToolExit};

/// What a command line asks for.
pub(crate) enum CommandLine {
    /// Start the server with these flags.
    Server(Vec<OsString>),
    /// Print the help, the version or a hint.
    Reply(Result<String, CommandError>),
    /// Run a tool, unless its arguments are invalid. Its errors begin with `name`.
    Tool {
        name: String,
        call: Result<Box<ToolCall>, ToolExit>,
    },
}

/// A parsed command line of a tool.
pub(crate) struct ToolCall {
    pub(crate) tool: Tool,
    /// The tool's arguments with their sources: the command line or a variable.
    pub(crate) matches: ArgMatches,
    /// The words after the tool's name.
    pub(crate) words: Vec<OsString>,
}

/// Interprets the arguments of the program.
pub(crate) fn parse(program: ProgramName, mut words: Vec<OsString>) -> CommandLine {
    let tree = with_shared_flags(Tool::command());
    // `help undo` is `undo --help`, and `version` is `--version`.
    match words::first_operand(&tree, &words) {
        Some(index) if words[index] == "help" => {
            words.remove(index);
            words.push("--help".into());
        }
        Some(index) if words[index] == "version" => words = vec!["--version".into()],
        _ => {}
    }
    if let Some(version) = program.etcd_version().filter(|_| words == ["--version"]) {
        return CommandLine::Reply(Ok(version));
    }
    let operands = words::operands(&tree, &words);
    if let Some(hint) = hints::missing_command(&operands) {
        return CommandLine::Reply(Err(hint));
    }
    let (path, rest) = words::split_names(&tree, &words);
    if !path.is_empty() {
        let name = match path[..] {
            [_, tool] if path[0].get_name() == "endpoint" && tool.get_name() != "hashkv" => tool.get_name(),
            _ => path[0].get_name(),
        };
        let (name, call) = (name.to_owned(), parse_tool(&tree, &path, &rest));
        return CommandLine::Tool { name, call };
    }
    if let Some(hint) = operands.first().and_then(|word| hints::misspelled_tool(&tree, word)) {
        return CommandLine::Reply(Err(hint));
    }
    // Under these names the binary must never start a server.
    if matches!(program, ProgramName::Etcdctl | ProgramName::Etcdutl) {
        return CommandLine::Reply(match operands.first() {
            None if words.is_empty() || words.iter().any(|word| word == "--help" || word == "-h") => Ok(tools::usage()),
            None => Err(CommandError::usage("the command is missing; --help lists the commands")),
            Some(word) => Err(CommandError::usage(format!(
                "{word:?}: no such command; --help lists the commands"
            ))),
        });
    }
    if words.first().is_some_and(|word| word == "serve") {
        words.remove(0);
    }
    CommandLine::Server(words)
}

/// Parses the `words` of the tool that `path` names.
fn parse_tool(tree: &Command, path: &[&Command], words: &[OsString]) -> Result<Box<ToolCall>, ToolExit> {
    let flags: Vec<&Arg> = path.iter().flat_map(|command| command.get_arguments()).collect();
    let words = words::without_json_switch(without_switch_values(&flags, words));
    let names: Vec<&str> = path.iter().map(|command| command.get_name()).collect();
    let line = ["holdfast"].iter().chain(&names).map(OsString::from);
    let explain = |error| hints::explain(error, &names.join(" "), &flags);
    // As in etcdctl, the last of repeated flags counts.
    let parser = tree.clone().args_override_self(true);
    let matches = parser
        .try_get_matches_from(line.chain(words.clone()))
        .map_err(explain)?;
    let tool = Tool::from_arg_matches(&matches).map_err(explain)?;
    variables::warn_about_unused(&flags);
    let (_, matches) = matches.subcommand().expect("the line begins with a tool's name");
    let matches = matches.clone();
    Ok(Box::new(ToolCall { tool, matches, words }))
}

/// Applies the rules that all tools share to `command` and its subcommands.
fn with_shared_flags(command: Command) -> Command {
    let mut command = command.mut_subcommands(with_shared_flags);
    let has = |id: &str| {
        let mut flags = command.get_arguments();
        flags.any(|flag| flag.get_id() == id && !flag.is_hide_set())
    };
    let (connects, has_format, has_hex) = (has("endpoints"), has("write_out"), has("hex"));
    if has("data_dir") || has("file") {
        let help = "Accepted for etcdutl's command lines. The tools never wait for data that is in use";
        let timeout = Arg::new("timeout").long("timeout").value_name("DURATION");
        command = command.arg(timeout.help(help).hide_short_help(true));
    }
    let switch = |name: &'static str| Arg::new(name).long(name).action(ArgAction::SetTrue);
    if has_format {
        // It is only in the help: `without_json_switch` replaces it before clap parses the line.
        command = command.arg(switch("json").help("The same as --write-out=json"));
    }
    if has_format && !has_hex {
        command = command.arg(switch("hex").hide(true));
    }
    let is_group = command.has_subcommands();
    command.mut_args(|mut flag| {
        // etcdutl reads no variables, so the tools that work on files do not read this one.
        if connects && flag.get_id() == "write_out" {
            flag = flag.env("ETCDCTL_WRITE_OUT");
        }
        // A switch with a variable needs a value, so that `--hex=false` can override the variable.
        if flag.get_env().is_some() && !flag.get_action().takes_values() {
            flag = with_optional_boolean(flag);
        }
        // A value such as `--limit -1` is not a flag.
        if !flag.is_positional() && flag.get_action().takes_values() {
            flag = flag.allow_negative_numbers(true);
        }
        variables::without_empty_variable(flag).global(is_group)
    })
}

fn with_optional_boolean(switch: Arg) -> Arg {
    switch
        .action(ArgAction::Set)
        .value_parser(BoolishValueParser::new())
        .value_name("BOOL")
        .num_args(0..=1)
        .require_equals(true)
        .default_value("false")
        .default_missing_value("true")
        .hide_default_value(true)
        .hide_possible_values(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_move_before_the_flags() {
        let tree = with_shared_flags(Tool::command());
        for (line, expected) in [
            ("get k --prefix", "get: k --prefix"),
            (
                "--endpoints=a --user put --json get k",
                "get: --endpoints=a --user put --json k",
            ),
            (
                "--keys-only --limit -1 -wjson get get",
                "get: --keys-only --limit -1 -wjson get",
            ),
            ("-w json snapshot status f", "snapshot status: -w json f"),
            (
                "endpoint --cluster -w json status",
                "endpoint status: --cluster -w json",
            ),
            ("--cert c user --key k add a", "user add: --cert c --key k a"),
            ("user del ann", "user delete: ann"),
            ("compaction 5", "compact: 5"),
            ("lease -- list", "lease: -- list"),
            ("de k", ": de k"),
            ("--name get", ": --name get"),
            ("-wal-dir status", ": -wal-dir status"),
            (
                "--client-cert-auth --data-dir status",
                ": --client-cert-auth --data-dir status",
            ),
        ] {
            let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let (path, rest) = words::split_names(&tree, &words);
            let names: Vec<&str> = path.iter().map(|command| command.get_name()).collect();
            let rest: Vec<_> = rest.iter().map(|word| word.to_string_lossy()).collect();
            assert_eq!(format!("{}: {}", names.join(" "), rest.join(" ")), expected);
        }
    }
}
