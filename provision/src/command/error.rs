//! Why a command failed, its exit code, and what the operator can do about it.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use provision_base::hint::{Hint, with_hints};
use serde::{Deserialize, Serialize};

use crate::exit_code::Exit;

/// An error of a feature whose variants a caller matches. All other code returns a [`CommandError`].
///
/// Its message has only the object and the cause. An error that wraps another one passes on the hints of that one.
pub(crate) trait Failure: Error + Send + Sync + 'static {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Failed
    }

    fn hints(&self) -> Vec<Hint> {
        Vec::new()
    }

    /// The message with its hints, for a log or a row of a status.
    fn with_advice(&self) -> String {
        with_hints(&self, &self.hints())
    }
}

/// What kind of problem has ended a command. It alone determines the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ErrorKind {
    /// No other kind describes it.
    Failed,
    /// A directory that the setup creates on every host is missing.
    NotSetUp,
    CheckFailed,
    /// The command line is wrong, or does not suit this host.
    Usage,
    ConfigurationUnreadable,
    BadConfiguration,
    /// A file is in the way.
    ChangesPending,
    /// Another command holds a lock of this host.
    Locked,
    Deferred,
    Unhealthy,
    PartlyDone,
    RefusedForSafety,
    VerificationFailed,
}

impl ErrorKind {
    pub(crate) fn exit(self) -> Exit {
        match self {
            ErrorKind::Failed | ErrorKind::NotSetUp => Exit::Failed,
            ErrorKind::CheckFailed => Exit::CheckFailed,
            ErrorKind::Usage | ErrorKind::ConfigurationUnreadable | ErrorKind::BadConfiguration => {
                Exit::BadConfiguration
            }
            ErrorKind::ChangesPending => Exit::ChangesPending,
            ErrorKind::Locked | ErrorKind::Deferred => Exit::Deferred,
            ErrorKind::Unhealthy => Exit::Unhealthy,
            ErrorKind::PartlyDone => Exit::PartlyDone,
            ErrorKind::RefusedForSafety => Exit::RefusedForSafety,
            ErrorKind::VerificationFailed => Exit::VerificationFailed,
        }
    }

    /// The kind of an error of which only the exit code is known, such as one on another host.
    pub(crate) fn of_exit(exit: Exit) -> ErrorKind {
        match exit {
            Exit::Done | Exit::Failed => ErrorKind::Failed,
            Exit::CheckFailed => ErrorKind::CheckFailed,
            Exit::BadConfiguration => ErrorKind::BadConfiguration,
            Exit::ChangesPending => ErrorKind::ChangesPending,
            Exit::Deferred => ErrorKind::Deferred,
            Exit::Unhealthy => ErrorKind::Unhealthy,
            Exit::PartlyDone => ErrorKind::PartlyDone,
            Exit::RefusedForSafety => ErrorKind::RefusedForSafety,
            Exit::VerificationFailed => ErrorKind::VerificationFailed,
        }
    }

    /// The key `kind` in the JSON output. For `other`, the exit code says more.
    pub(crate) fn json_name(self) -> &'static str {
        match self {
            ErrorKind::Usage => "usage",
            ErrorKind::ConfigurationUnreadable => "configuration-unreadable",
            ErrorKind::Locked => "locked",
            ErrorKind::NotSetUp => "not-set-up",
            _ => "other",
        }
    }
}

/// The one error type that leaves a command.
#[derive(Clone, Debug)]
pub(crate) struct CommandError {
    kind: ErrorKind,
    cause: Arc<dyn Error + Send + Sync>,
    hints: Vec<Hint>,
    /// Whether a deployment that ends with this error must say how far it got: that nothing was changed, or, with exit
    /// code 7, how to resume. The failures of hosts and the refusals of the planner need that note.
    needs_progress_note: bool,
}

impl CommandError {
    /// `cause` is a message, or an error. It names the object and what is wrong with it; advice goes into hints.
    pub(crate) fn new(kind: ErrorKind, cause: impl Into<Box<dyn Error + Send + Sync>>) -> CommandError {
        CommandError {
            kind,
            cause: Arc::from(cause.into()),
            hints: Vec::new(),
            needs_progress_note: false,
        }
    }

    /// A failure in the work on the hosts of a cluster's file. It needs a progress note.
    pub(crate) fn of_hosts(exit: Exit, cause: impl Into<String>) -> CommandError {
        CommandError::new(ErrorKind::of_exit(exit), cause.into()).with_progress_note()
    }

    /// Like [`CommandError::of_hosts`], for one host.
    pub(crate) fn on_host(host: impl fmt::Display, exit: Exit, cause: &str) -> CommandError {
        CommandError::of_hosts(exit, format!("{host}: {cause}"))
    }

    pub(crate) fn failed(cause: impl Into<String>) -> CommandError {
        CommandError::new(ErrorKind::Failed, cause.into())
    }

    /// Wraps an error of a library. A [`Failure`] converts with `?`, which keeps its kind and its hints.
    pub(crate) fn caused_by(cause: impl Error + Send + Sync + 'static) -> CommandError {
        CommandError::new(ErrorKind::Failed, cause)
    }

    pub(crate) fn bad_configuration(cause: impl Into<String>) -> CommandError {
        CommandError::new(ErrorKind::BadConfiguration, cause.into())
    }

    pub(crate) fn usage(cause: impl Into<String>) -> CommandError {
        CommandError::new(ErrorKind::Usage, cause.into())
    }

    /// Data, access or protection could be lost.
    pub(crate) fn refused(cause: impl Into<String>) -> CommandError {
        CommandError::new(ErrorKind::RefusedForSafety, cause.into())
    }

    pub(crate) fn hint(self, hint: Hint) -> CommandError {
        self.with_hints([hint])
    }

    /// Leaves out the hints that the error already has, as when several hosts fail alike.
    pub(crate) fn with_hints(mut self, hints: impl IntoIterator<Item = Hint>) -> CommandError {
        for hint in hints {
            if !self.hints.contains(&hint) {
                self.hints.push(hint);
            }
        }
        self
    }

    pub(crate) fn map_hints(self, change: impl FnMut(Hint) -> Hint) -> CommandError {
        let hints = self.hints.into_iter().map(change).collect();
        CommandError { hints, ..self }
    }

    /// Of the kind, only the exit code stays: the others describe the machine that runs the command.
    pub(crate) fn with_progress_note(self) -> CommandError {
        CommandError {
            kind: ErrorKind::of_exit(self.exit()),
            needs_progress_note: true,
            ..self
        }
    }

    pub(crate) fn without_progress_note(self) -> CommandError {
        CommandError {
            needs_progress_note: false,
            ..self
        }
    }

    pub(crate) fn needs_progress_note(&self) -> bool {
        self.needs_progress_note
    }

    /// Adds a line to the cause, which becomes plain text.
    pub(crate) fn and(self, line: impl fmt::Display) -> CommandError {
        let cause: Box<dyn Error + Send + Sync> = format!("{}\n{line}", self.cause).into();
        CommandError {
            cause: cause.into(),
            ..self
        }
    }

    pub(crate) fn before_any_change(self) -> CommandError {
        self.and("Nothing was changed.")
    }

    /// All values, or the causes and hints of all errors with the kind of the first.
    pub(crate) fn collect<T>(
        results: impl IntoIterator<Item = Result<T, CommandError>>,
    ) -> Result<Vec<T>, CommandError> {
        let (mut values, mut errors) = (Vec::new(), Vec::new());
        for result in results {
            match result {
                Ok(value) => values.push(value),
                Err(error) => errors.push(error),
            }
        }
        let merge = |first: CommandError, other: CommandError| first.and(other.cause).with_hints(other.hints);
        errors.into_iter().reduce(merge).map_or(Ok(values), Err)
    }

    pub(crate) fn with_kind(self, kind: ErrorKind) -> CommandError {
        CommandError { kind, ..self }
    }

    /// Puts `context` before the cause, which becomes plain text. The kind and the hints stay, but no progress note
    /// is needed.
    pub(crate) fn context(self, context: impl fmt::Display) -> CommandError {
        CommandError::new(self.kind, format!("{context}: {}", self.cause)).with_hints(self.hints)
    }

    pub(crate) fn kind(&self) -> ErrorKind {
        self.kind
    }

    pub(crate) fn exit(&self) -> Exit {
        self.kind.exit()
    }

    pub(crate) fn cause(&self) -> &(dyn Error + 'static) {
        &*self.cause
    }

    pub(crate) fn hints(&self) -> &[Hint] {
        &self.hints
    }

    /// The cause, if it has the type `E`.
    pub(crate) fn downcast_ref<E: Error + 'static>(&self) -> Option<&E> {
        self.cause.downcast_ref()
    }
}

/// The cause with its hints, for a log or a row of a status.
impl fmt::Display for CommandError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&with_hints(&self.cause, &self.hints))
    }
}

impl Error for CommandError {}

impl<F: Failure> From<F> for CommandError {
    fn from(failure: F) -> CommandError {
        let hints = failure.hints();
        CommandError::new(failure.kind(), failure).with_hints(hints)
    }
}
