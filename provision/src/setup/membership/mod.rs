//! How a host becomes a member of a cluster: as one of the initial members, by joining later, or by replacing another
//! member. Decisions are separate from their execution.

mod create;
mod join;
mod ready;
#[cfg(test)]
mod tests;

pub(crate) use create::{BootstrapDecision, BootstrapRefusal, BootstrapSpec, decide_bootstrap, unknown_members};
pub(crate) use join::{
    DataDirContent, JoinEnvironment, JoinMode, JoinState, JoinStep, check_departure, check_removal, join_cluster,
    plan_steps,
};
pub(crate) use ready::ReadyListener;

use crate::client::contact::ContactError;
use crate::client::{DnsError, MemberError};
use crate::command::{ErrorKind, Failure};
use crate::host::HostError;
use crate::host::facts::FactsError;
use crate::host::render::RenderError;
use crate::setup::execute::ApplyError;

/// Why a host did not become a member.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClusterError {
    #[error(transparent)]
    Refused(#[from] BootstrapRefusal),
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    NoQuorum(String),
    #[error("{0}")]
    Unsafe(String),
    #[error("{0}")]
    Usage(String),
    /// Other work on the cluster is in progress.
    #[error("not now: {0}")]
    Busy(String),
    /// The plan has conflicts, which have already been printed.
    #[error(
        "some files conflict with the configuration, see above; nothing was started. Resolve the conflicts and run the command again: it resumes from here"
    )]
    Conflicts,
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Facts(#[from] FactsError),
    #[error(transparent)]
    Apply(#[from] ApplyError),
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error(transparent)]
    Render(#[from] RenderError),
    #[error(transparent)]
    Contact(#[from] ContactError),
    #[error(transparent)]
    Dns(#[from] DnsError),
    /// Only in tests: the run was interrupted.
    #[cfg(test)]
    #[error("cut off")]
    Interrupted,
}

impl Failure for ClusterError {
    fn kind(&self) -> ErrorKind {
        match self {
            ClusterError::Refused(BootstrapRefusal::ConfigMismatch { .. }) | ClusterError::Usage(_) => {
                ErrorKind::BadConfiguration
            }
            ClusterError::Refused(_) | ClusterError::Unsafe(_) => ErrorKind::RefusedForSafety,
            ClusterError::Unavailable(_)
            | ClusterError::NoQuorum(_)
            | ClusterError::Member(MemberError::Unreachable { .. })
            | ClusterError::Host(HostError::NotServing(_) | HostError::ServerFailed(_)) => ErrorKind::Unhealthy,
            ClusterError::Contact(error) => error.kind(),
            ClusterError::Dns(error) => error.kind(),
            ClusterError::Busy(_) => ErrorKind::Deferred,
            ClusterError::Conflicts => ErrorKind::ChangesPending,
            ClusterError::Apply(ApplyError::PartlyDone(_)) => ErrorKind::PartlyDone,
            _ => ErrorKind::Failed,
        }
    }
}
