//! The next step after an error. It is data beside the error's message, so that text and JSON show the same advice.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::text::shell_word;

/// Builds a [`ShellCommand`] from its words, each of which implements `Display`.
///
/// A test finds every use of this macro in the sources, and parses the commands of `provision`. So write subcommands
/// and flags as string literals.
#[macro_export]
macro_rules! shell_command {
    ($($word:expr),+ $(,)?) => {
        $crate::hint::ShellCommand::from_words(vec![$($word.to_string()),+])
    };
}

/// A command for the operator to run. It is printed with the quotes that a shell needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct ShellCommand(Vec<String>);

impl ShellCommand {
    #[must_use]
    pub fn from_words(words: Vec<String>) -> ShellCommand {
        ShellCommand(words)
    }

    /// Appends further words.
    #[must_use]
    pub fn args(mut self, words: impl IntoIterator<Item = impl fmt::Display>) -> ShellCommand {
        self.0.extend(words.into_iter().map(|word| word.to_string()));
        self
    }

    /// The program and its arguments.
    #[must_use]
    pub fn words(&self) -> &[String] {
        &self.0
    }
}

impl fmt::Display for ShellCommand {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quoted: Vec<String> = self.0.iter().map(|word| shell_word(word)).collect();
        formatter.write_str(&quoted.join(" "))
    }
}

/// One thing that the operator can do about an error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Hint {
    pub text: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<ShellCommand>,
}

impl Hint {
    /// Advice without a command.
    pub fn text(text: impl Into<String>) -> Hint {
        Hint {
            text: text.into(),
            command: None,
        }
    }

    /// A command with its purpose, printed as `to resume: provision join`.
    pub fn run(purpose: impl Into<String>, command: ShellCommand) -> Hint {
        Hint {
            text: purpose.into(),
            command: Some(command),
        }
    }

    /// The same advice, for an operator who is not on `host`.
    #[must_use]
    pub fn on_host(self, host: &str) -> Hint {
        Hint {
            text: format!("on {host}: {}", self.text),
            ..self
        }
    }
}

impl fmt::Display for Hint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.command {
            Some(command) => write!(formatter, "{}: {command}", self.text),
            None => formatter.write_str(&self.text),
        }
    }
}

/// A cause and its hints as one text, for a place that has no lines for hints, such as a log or a row of a status.
pub fn with_hints(cause: &dyn fmt::Display, hints: &[Hint]) -> String {
    let append = |text: String, hint: &Hint| {
        let separator = if text.ends_with('.') { "\n" } else { "; " };
        format!("{text}{separator}{hint}")
    };
    hints.iter().fold(cause.to_string(), append)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::subprocess::Subprocess;

    #[test]
    fn shell_reads_the_words_of_a_printed_command() {
        let words = [
            "/srv/old data",
            "it's",
            "",
            "$HOME",
            "*",
            "a\\b",
            "~",
            "#",
            "a;b",
            "--at=1 m",
            "x\ny",
        ];
        let command = shell_command!["printf", "<%s>"].args(words);
        let printed = Subprocess::new("sh").arg("-c").arg(command.to_string()).run();
        let expected = words.map(|word| format!("<{word}>")).concat();
        assert_eq!(printed.expect("it runs").stdout_text(), expected);
    }

    #[test]
    fn json_has_the_words_without_quotes() {
        let hint = Hint::run("to look", shell_command!["ls", "a b"]);
        assert_eq!(hint.to_string(), "to look: ls 'a b'");
        let expected = serde_json::json!({ "text": "to look", "command": ["ls", "a b"] });
        assert_eq!(serde_json::json!(hint), expected);
    }
}
