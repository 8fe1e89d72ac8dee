//! Errors of the tools and their exit codes.

use std::io;

use holdfast_server::config::ConfigError;
use holdfast_server::serve::EXIT_STORAGE;
use storage::StorageError;

/// A tool's error. It consists of a message that tells the user what to do next, and the exit code for the error's
/// category.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct CommandError {
    text: String,
    exit_code: u8,
}

impl CommandError {
    /// Creates an error for an invalid request.
    pub(super) fn usage(text: impl Into<String>) -> CommandError {
        CommandError {
            text: text.into(),
            exit_code: ConfigError::EXIT_CODE,
        }
    }

    /// Creates an error for a failure of the environment, such as a member that does not respond or a missing file.
    pub(super) fn environment(text: impl Into<String>) -> CommandError {
        CommandError {
            text: text.into(),
            exit_code: 1,
        }
    }

    /// Creates an error for data that is damaged, in use, or unsuitable.
    pub(super) fn data(text: impl Into<String>) -> CommandError {
        CommandError {
            text: text.into(),
            exit_code: EXIT_STORAGE,
        }
    }

    /// Appends advice on what to do next to the message.
    pub(super) fn with_advice(self, advice: &str) -> CommandError {
        CommandError {
            text: format!("{}; {advice}", self.text),
            ..self
        }
    }

    pub(super) fn exit_code(&self) -> u8 {
        self.exit_code
    }
}

impl From<StorageError> for CommandError {
    fn from(error: StorageError) -> CommandError {
        use io::ErrorKind::{AlreadyExists, NotFound, PermissionDenied, ReadOnlyFilesystem, StorageFull};
        let environment_kinds = [
            NotFound,
            PermissionDenied,
            AlreadyExists,
            StorageFull,
            ReadOnlyFilesystem,
        ];
        match &error {
            StorageError::Io { source, .. } if environment_kinds.contains(&source.kind()) => {
                CommandError::environment(error.to_string())
            }
            _ => CommandError::data(error.to_string()),
        }
    }
}

impl From<mvcc::MvccError> for CommandError {
    fn from(error: mvcc::MvccError) -> CommandError {
        match error {
            mvcc::MvccError::Storage(error) => error.into(),
            error => CommandError::data(error.to_string()),
        }
    }
}

impl From<state_machine::StateMachineError> for CommandError {
    fn from(error: state_machine::StateMachineError) -> CommandError {
        match error {
            state_machine::StateMachineError::Storage(error) => error.into(),
            state_machine::StateMachineError::Mvcc(error) => error.into(),
            error => CommandError::data(error.to_string()),
        }
    }
}

impl From<ConfigError> for CommandError {
    fn from(error: ConfigError) -> CommandError {
        CommandError::usage(error.to_string())
    }
}
