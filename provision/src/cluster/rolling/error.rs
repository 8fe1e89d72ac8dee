//! Why an operation on all members was not done, or not completed.

use crate::backup::MaintenanceError;
use crate::client::MemberError;
use crate::exit_code::Exit;
use crate::host::HostError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RollingError {
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Maintenance(#[from] MaintenanceError),
    /// The operation was postponed before anything was changed.
    #[error("not now: {}; see: provision status", .0.join("; "))]
    Deferred(Vec<String>),
    #[error(
        "the cluster's lock was lost ({0}); stopped before the next member. Run the command again when the cluster is healthy"
    )]
    LockLost(String),
    /// The operation failed and was rolled back, so this host's member runs as before.
    #[error(
        "the member did not become healthy ({0}) and was rolled back; all members are healthy. No other member was changed"
    )]
    RolledBack(String),
    /// Part of the work is done, and the next step is not safe.
    #[error(
        "stopped after {done}: {why}; no other member was changed. When the cause is fixed, run the command again to resume"
    )]
    Stopped { done: String, why: String },
}

impl RollingError {
    pub(crate) fn exit_code(&self) -> Exit {
        match self {
            RollingError::Deferred(_) => Exit::Deferred,
            RollingError::RolledBack(_) => Exit::VerificationFailed,
            RollingError::LockLost(_) | RollingError::Stopped { .. } => Exit::PartlyDone,
            RollingError::Member(MemberError::Unreachable { .. }) | RollingError::Host(HostError::NotServing(_)) => {
                Exit::Unhealthy
            }
            RollingError::Maintenance(error) => error.exit_code(),
            RollingError::Member(_) | RollingError::Host(_) => Exit::Failed,
        }
    }
}
