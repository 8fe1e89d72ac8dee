use std::fmt;
use std::path::PathBuf;

/// Where a setting comes from. Every error about a setting names its source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// A flag on the command line.
    Flag,
    /// An environment variable `ETCD_…`.
    Environment,
    /// The configuration file.
    File {
        /// The path as the operator wrote it.
        path: PathBuf,
        /// The line of the value, starting at 1.
        line: u64,
    },
}

impl Source {
    /// The line in the file; 0 for flags and variables.
    pub(super) fn line(&self) -> u64 {
        match self {
            Source::File { line, .. } => *line,
            Source::Flag | Source::Environment => 0,
        }
    }
}

/// An error in the configuration. The message names the setting, its value and the allowed values. The binary prints
/// the message to standard error and exits with [`ConfigError::EXIT_CODE`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(String);

impl ConfigError {
    /// The exit code for an invalid configuration.
    pub const EXIT_CODE: u8 = 2;

    /// An error that is not about a single setting.
    pub(super) fn new(text: impl AsRef<str>) -> ConfigError {
        ConfigError(escape_control(text.as_ref()))
    }

    /// Creates an error about the `value` of the flag `name`. The message spells the setting as its source does.
    pub(super) fn invalid_value(source: &Source, name: &str, value: &str, reason: impl fmt::Display) -> ConfigError {
        ConfigError::new(match source {
            Source::Flag => format!("--{name}={value}: {reason}"),
            Source::Environment => format!("{}={value}: {reason}", environment_name(name)),
            Source::File { path, line } => {
                format!("{}:{line}: {name}: {value}: {reason}", path.display())
            }
        })
    }
}

/// Escapes control characters such as `\r`. Otherwise a terminal would interpret them, and journalctl would hide the
/// line.
fn escape_control(text: &str) -> String {
    let mut visible = String::with_capacity(text.len());
    for letter in text.chars() {
        if letter.is_control() {
            visible.extend(letter.escape_default());
        } else {
            visible.push(letter);
        }
    }
    visible
}

/// Returns the environment variable for a flag, such as `ETCD_QUOTA_BACKEND_BYTES` for `quota-backend-bytes`.
pub(super) fn environment_name(flag: &str) -> String {
    format!("ETCD_{}", flag.to_uppercase().replace('-', "_"))
}
