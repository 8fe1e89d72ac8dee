//! The command line of this process, for advice that repeats it.

use std::ffi::OsString;
use std::fmt;
use std::sync::OnceLock;

use super::{Hint, ShellCommand};

static ARGUMENTS: OnceLock<Vec<String>> = OnceLock::new();

/// `words` begins with the name of the program.
pub(crate) fn remember(words: &[OsString]) {
    ARGUMENTS.get_or_init(|| {
        words
            .iter()
            .skip(1)
            .map(|word| word.to_string_lossy().into_owned())
            .collect()
    });
}

pub(crate) fn same_command() -> ShellCommand {
    with::<&str>([])
}

/// The same command with further flags.
pub(crate) fn with<W: fmt::Display>(flags: impl IntoIterator<Item = W>) -> ShellCommand {
    let arguments = ARGUMENTS.get().map_or(&[][..], Vec::as_slice);
    // No flag may follow `--`.
    let (before, after) = arguments.split_at(
        arguments
            .iter()
            .position(|word| word == "--")
            .unwrap_or(arguments.len()),
    );
    ShellCommand::from_words(vec!["provision".to_owned()])
        .args(before)
        .args(flags)
        .args(after)
}

/// The advice of a refusal that `flags` overrule.
pub(crate) fn hint(purpose: &str, flags: &[&str]) -> Hint {
    Hint::run(purpose, with(flags))
}

/// Whether the advice is the same command, with or without further flags.
pub(crate) fn is_repeated_by(hint: &Hint) -> bool {
    let command = hint.command.as_ref();
    command.is_some_and(|command| command.words().starts_with(same_command().words()))
}
