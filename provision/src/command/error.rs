//! Why a command failed, and its exit code.

use crate::backup::MaintenanceError;
use crate::client::MemberError;
use crate::cluster::rolling::RollingError;
use crate::config::ConfigError;
use crate::deploy::DeployError;
use crate::exit_code::Exit;
use crate::host::HostError;
use crate::host::facts::FactsError;
use crate::host::os_update::OsUpdateError;
use crate::host::render::RenderError;
use crate::image::seed::SeedError;
use crate::pki::PkiError;
use crate::setup::execute::ApplyError;
use crate::setup::membership::ClusterError;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("cannot read the configuration {path}: {source}{hint}")]
    ConfigUnreadable {
        path: String,
        source: std::io::Error,
        hint: &'static str,
    },
    #[error(transparent)]
    Render(#[from] RenderError),
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Facts(#[from] FactsError),
    #[error(transparent)]
    Apply(#[from] ApplyError),
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Maintenance(#[from] MaintenanceError),
    #[error(transparent)]
    Deploy(#[from] DeployError),
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error(transparent)]
    Rolling(#[from] RollingError),
    #[error(transparent)]
    OsUpdate(#[from] OsUpdateError),
    #[error(transparent)]
    Seed(#[from] SeedError),
    #[error("another provision command is changing this host; wait until it has finished (lock: {0})")]
    Locked(String),
    /// A directory that the setup creates on every host is missing.
    #[error(
        "this host is not set up: {0} is missing; run: provision bootstrap (or provision apply, which does not start the server)"
    )]
    NotSetUp(String),
    #[error("{0}")]
    Usage(String),
}

impl CommandError {
    /// The exit code for this error.
    pub(crate) fn exit(&self) -> Exit {
        match self {
            CommandError::Config(_)
            | CommandError::ConfigUnreadable { .. }
            | CommandError::Render(_)
            | CommandError::Usage(_) => Exit::BadConfiguration,
            CommandError::Host(HostError::NotServing(_)) => Exit::Unhealthy,
            CommandError::Host(HostError::NotBaked(_)) => Exit::RefusedForSafety,
            CommandError::Apply(ApplyError::PartlyDone(_)) => Exit::PartlyDone,
            CommandError::Locked(_) => Exit::Deferred,
            CommandError::Member(MemberError::Unreachable { .. }) => Exit::Unhealthy,
            CommandError::Cluster(error) => error.exit(),
            CommandError::Deploy(error) => error.exit,
            CommandError::Maintenance(error) => error.exit_code(),
            CommandError::Rolling(error) => error.exit_code(),
            CommandError::Seed(error) => error.exit(),
            CommandError::NotSetUp(_)
            | CommandError::Host(_)
            | CommandError::Facts(_)
            | CommandError::Apply(_)
            | CommandError::Pki(_)
            | CommandError::OsUpdate(_)
            | CommandError::Member(_) => Exit::Failed,
        }
    }
}
