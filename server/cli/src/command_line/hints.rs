//! Errors for command lines that no tool accepts. Each says what to run instead.

use std::path::Path;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command};

use crate::{CommandError, ToolExit};

const RELEASES: &str = "which works with Holdfast unchanged and is in etcd's releases";

/// The hint for a command that etcd's programs have, or that users expect, and that the tools lack.
pub(super) fn missing_command(operands: &[String]) -> Option<CommandError> {
    let command = match operands {
        // `holdfast check FILE` may name a file that is called so.
        [check, kind, ..] if check == "check" && !Path::new(kind).exists() => format!("check {kind}"),
        _ => operands.first()?.clone(),
    };
    let advice = match command.as_str() {
        "elect" | "make-mirror" | "check datascale" => format!("use `etcdctl {command}` of etcd, {RELEASES}"),
        "check perf" => format!(
            "to check the members, use `holdfast health --cluster`; for a load test, use `etcdctl check perf` of etcd, \
             {RELEASES}"
        ),
        "downgrade" => format!("use `holdfast level`, or `etcdctl downgrade` of etcd, {RELEASES}"),
        "migrate" => {
            "to change which versions of etcd can open the data, use `holdfast level` while the cluster runs".to_owned()
        }
        "grpc-proxy" | "gateway" => format!("use `etcd {command}` of etcd, {RELEASES}"),
        "completion" => "the tools have no shell completion; --help lists the commands".to_owned(),
        "options" => "`holdfast get --help` lists the connection flags".to_owned(),
        "backup" => "use `holdfast snapshot save`".to_owned(),
        "cluster-health" => "use `holdfast health --cluster`".to_owned(),
        "delete" | "rm" => "use `holdfast del`".to_owned(),
        "ls" => "use `holdfast get PREFIX --prefix --keys-only`".to_owned(),
        "set" => "use `holdfast put`".to_owned(),
        _ => return None,
    };
    Some(CommandError::usage(format!(
        "there is no command \"{command}\"; {advice}"
    )))
}

/// The hint for a word that differs from a tool's name by one edit. clap's own measure misses `gte` for `get`.
pub(super) fn misspelled_tool(tree: &Command, word: &str) -> Option<CommandError> {
    let mut names = tree.get_subcommands().map(Command::get_name);
    let name = names.find(|name| strsim::osa_distance(word, name) == 1)?;
    Some(CommandError::usage(format!(
        "\"{word}\": no such command; did you mean {name}?"
    )))
}

/// The error for a feature of an etcdctl command that `tool` lacks.
pub(crate) fn unsupported(tool: &str, feature: &str) -> CommandError {
    CommandError::usage(format!(
        "{feature} is not supported; see `holdfast {tool} --help`, or use etcdctl, which works with Holdfast unchanged"
    ))
}

/// Replaces those errors of clap that would not lead the user to the cause.
pub(super) fn explain(error: clap::Error, tool: &str, flags: &[&Arg]) -> ToolExit {
    let context = |kind| error.get(kind).map(ContextValue::to_string).unwrap_or_default();
    let (argument, value) = (context(ContextKind::InvalidArg), context(ContextKind::InvalidValue));
    let name = argument.strip_prefix("--").unwrap_or_default();
    let name = name.split([' ', '[', '=']).next().unwrap_or_default();
    let variable = flags
        .iter()
        .filter(|flag| flag.get_long() == Some(name))
        .find_map(|flag| flag.get_env())
        .filter(|variable| std::env::var_os(variable).is_some_and(|set| set == *value));
    let setting = match variable {
        Some(variable) => format!("{}={value}", variable.display()),
        None => format!("--{name}={value}"),
    };
    match error.kind() {
        ErrorKind::UnknownArgument if argument.starts_with('-') && !name.starts_with(char::is_alphabetic) => {
            CommandError::usage(format!(
                "{argument} is not a flag; write `--` after the flags and before an argument that begins with a dash, \
                 or see `holdfast {tool} --help`"
            ))
            .into()
        }
        ErrorKind::InvalidValue if name == "write-out" && value == "protobuf" => unsupported(tool, &setting).into(),
        ErrorKind::InvalidValue | ErrorKind::ValueValidation if variable.is_some() => {
            let cause = std::error::Error::source(&error).map_or("invalid value".to_owned(), ToString::to_string);
            CommandError::usage(format!("{setting}: {cause}; see --{name} in `holdfast {tool} --help`")).into()
        }
        _ => ToolExit::Arguments(error),
    }
}
