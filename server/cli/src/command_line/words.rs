//! The parts of etcdctl's syntax that clap lacks, as rewrites of a command line's words.

use std::ffi::{OsStr, OsString};

use clap::{Arg, ArgAction, Command, ValueEnum};

use crate::output_format::OutputFormat;

/// The index of the first word before any `--` that is neither a flag nor a flag's value. The server accepts no such
/// word.
pub(super) fn first_operand(tree: &Command, words: &[OsString]) -> Option<usize> {
    let mut is_value = false;
    words.iter().take_while(|word| *word != "--").position(|word| {
        let is_operand = !is_flag(word) && !is_value;
        is_value = is_flag(word) && takes_next_word(tree, &word.to_string_lossy());
        is_operand
    })
}

/// All words before any `--` that are neither flags nor their values.
pub(super) fn operands(tree: &Command, mut words: &[OsString]) -> Vec<String> {
    let mut operands = Vec::new();
    while let Some(index) = first_operand(tree, words) {
        operands.push(words[index].to_string_lossy().into_owned());
        words = &words[index + 1..];
    }
    operands
}

/// Splits a line into the tool with its subcommands, and all other words.
pub(super) fn split_names<'a>(tree: &'a Command, words: &[OsString]) -> (Vec<&'a Command>, Vec<OsString>) {
    let (mut path, mut rest) = (Vec::new(), words.to_vec());
    while let Some(index) = first_operand(tree, &rest)
        && let Some(command) = find_subcommand(path.last().copied().unwrap_or(tree), &rest[index])
    {
        path.push(command);
        rest.remove(index);
    }
    (path, rest)
}

/// As in etcdctl, the beginning of a name is enough if it is unique: guides write `user del` for `user delete`.
fn find_subcommand<'a>(parent: &'a Command, word: &OsStr) -> Option<&'a Command> {
    let word = word.to_str()?;
    parent.find_subcommand(word).or_else(|| {
        let mut candidates = parent.get_subcommands().filter(|it| it.get_name().starts_with(word));
        candidates.next().filter(|_| candidates.next().is_none())
    })
}

fn is_flag(word: &OsStr) -> bool {
    matches!(word.as_encoded_bytes(), [b'-', second, ..] if !second.is_ascii_digit())
}

/// Whether the next word is the value of `flag`. A flag that no tool has may be the server's, and is assumed to have a
/// value, so that `--name get` starts a server.
fn takes_next_word(tree: &Command, flag: &str) -> bool {
    let attached_format = flag.strip_prefix("-w").map(|rest| OutputFormat::from_str(rest, false));
    !flag.contains('=') && !matches!(attached_format, Some(Ok(_))) && !has_switch(tree, flag)
}

fn has_switch(command: &Command, word: &str) -> bool {
    let is_switch = |flag: &&Arg| !flag.get_action().takes_values() || flag.is_require_equals_set();
    let is_named = |flag: &Arg| match word.strip_prefix("--") {
        Some(name) => flag.get_long() == Some(name),
        None => flag.get_short().is_some_and(|letter| word == format!("-{letter}")),
    };
    command.get_arguments().filter(is_switch).any(is_named) || command.get_subcommands().any(|it| has_switch(it, word))
}

/// Rewrites `--SWITCH=true` and `--SWITCH=false`, which etcdctl accepts. As there, they override earlier occurrences.
pub(crate) fn without_switch_values(flags: &[&Arg], arguments: &[OsString]) -> Vec<OsString> {
    let switches: Vec<&str> = flags
        .iter()
        .filter(|flag| matches!(flag.get_action(), ArgAction::SetTrue))
        .filter_map(|flag| flag.get_long())
        .collect();
    let end = arguments.iter().position(|word| word == "--");
    let (before, rest) = arguments.split_at(end.unwrap_or(arguments.len()));
    let mut words: Vec<OsString> = Vec::new();
    for word in before {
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

/// Rewrites `--json` to `--write-out=json`, so that it overrides earlier formats and the variable.
pub(super) fn without_json_switch(mut words: Vec<OsString>) -> Vec<OsString> {
    for word in words.iter_mut().take_while(|word| **word != "--") {
        if *word == "--json" {
            *word = "--write-out=json".into();
        }
    }
    words
}
