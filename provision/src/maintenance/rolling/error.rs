//! Why an operation on all members was not done, or not completed.

use crate::client::{LockError, MemberError};
use crate::command::{ErrorKind, Failure, Hint, shell_command};
use crate::host::HostError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RollingError {
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The operation was postponed before anything was changed.
    #[error("not now: {}", .0.join("; "))]
    Deferred(Vec<String>),
    #[error("the member at {url} cannot be defragmented: {why}")]
    Unhealthy { url: String, why: String },
    /// The operation failed and was rolled back, so this host's member runs as before.
    #[error(
        "the member did not become healthy ({0}) and was rolled back; all members are healthy. No other member was changed"
    )]
    RolledBack(String),
    /// Part of the work is done, and the next step is not safe.
    #[error("stopped after {done}: {why}; no other member was changed")]
    Stopped { done: String, why: String },
}

impl Failure for RollingError {
    fn kind(&self) -> ErrorKind {
        match self {
            RollingError::Deferred(_) => ErrorKind::Deferred,
            RollingError::RolledBack(_) => ErrorKind::VerificationFailed,
            RollingError::Stopped { .. } => ErrorKind::PartlyDone,
            RollingError::Unhealthy { .. } => ErrorKind::Unhealthy,
            RollingError::Member(error) => error.kind(),
            RollingError::Host(error) => error.kind(),
            RollingError::Lock(error) => error.kind(),
        }
    }

    fn hints(&self) -> Vec<Hint> {
        match self {
            RollingError::Member(error) => error.hints(),
            RollingError::Host(error) => error.hints(),
            RollingError::Lock(error) => error.hints(),
            RollingError::Deferred(_) => vec![Hint::run("see", shell_command!["provision", "status"])],
            RollingError::Unhealthy { .. } => vec![
                Hint::run("see", shell_command!["provision", "status"]),
                Hint::run("see the server's log", shell_command!["journalctl", "-u", "holdfast"]),
            ],
            RollingError::Stopped { .. } => {
                vec![Hint::text("when the cause is fixed, run the command again to resume")]
            }
            RollingError::RolledBack(_) => Vec::new(),
        }
    }
}
