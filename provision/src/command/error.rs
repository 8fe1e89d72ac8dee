//! Why a command failed, and its exit code.

use std::error::Error;

use serde::{Deserialize, Serialize};

use crate::exit_code::Exit;

/// An error of a feature that can end a command.
pub(crate) trait Failure: Error + Send + Sync + 'static {
    /// The exit code of the command.
    fn exit(&self) -> Exit {
        Exit::Failed
    }
}

/// The key `kind` of an error in the JSON output. Other releases read it, so a kind keeps its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ErrorKind {
    Usage,
    ConfigurationUnreadable,
    Locked,
    NotSetUp,
    /// The exit code says more.
    Other,
}

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    #[error("{0}")]
    Usage(String),
    #[error("cannot read the configuration {path}: {source}{hint}")]
    ConfigUnreadable {
        path: String,
        source: std::io::Error,
        hint: &'static str,
    },
    #[error("another provision command is changing this host; wait until it has finished (lock: {0})")]
    Locked(String),
    /// A directory that the setup creates on every host is missing.
    #[error(
        "this host is not set up: {0} is missing; run: provision bootstrap (or provision apply, which does not start the server)"
    )]
    NotSetUp(String),
    #[error("{0}")]
    Failed(Box<dyn Failure>),
}

impl<F: Failure> From<F> for CommandError {
    fn from(failure: F) -> CommandError {
        CommandError::Failed(Box::new(failure))
    }
}

impl CommandError {
    /// The exit code for this error.
    pub(crate) fn exit(&self) -> Exit {
        match self {
            CommandError::Usage(_) | CommandError::ConfigUnreadable { .. } => Exit::BadConfiguration,
            CommandError::Locked(_) => Exit::Deferred,
            CommandError::NotSetUp(_) => Exit::Failed,
            CommandError::Failed(failure) => failure.exit(),
        }
    }

    pub(crate) fn kind(&self) -> ErrorKind {
        match self {
            CommandError::Usage(_) => ErrorKind::Usage,
            CommandError::ConfigUnreadable { .. } => ErrorKind::ConfigurationUnreadable,
            CommandError::Locked(_) => ErrorKind::Locked,
            CommandError::NotSetUp(_) => ErrorKind::NotSetUp,
            CommandError::Failed(_) => ErrorKind::Other,
        }
    }

    /// The error of a feature, if it has the type `F`.
    pub(crate) fn downcast_ref<F: Failure>(&self) -> Option<&F> {
        match self {
            CommandError::Failed(failure) => (&**failure as &dyn Error).downcast_ref(),
            _ => None,
        }
    }
}
