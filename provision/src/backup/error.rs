//! Why maintenance failed.

use crate::backup::encryption::EncryptionError;
use crate::backup::store::StoreError;
use crate::client::MemberError;
use crate::exit_code::Exit;
use crate::host::{HostError, ToolError};

#[derive(Debug, thiserror::Error)]
pub(crate) enum MaintenanceError {
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error(transparent)]
    Host(#[from] HostError),
    #[error("the history {path} is damaged ({cause}); remove it: the next run creates a new one")]
    DamagedHistory { path: String, cause: serde_json::Error },
    #[error(
        "not enough space for a backup in {dir}: {available} free, about {needed} needed; free some space or choose another backup.dir"
    )]
    InsufficientSpace {
        dir: String,
        available: String,
        needed: String,
    },
    #[error("the snapshot is incomplete or damaged: {0}; no backup was made, the old ones are kept")]
    InvalidSnapshot(String),
    #[error("the server's tool could not examine the data: {0}")]
    Tool(#[from] ToolError),
    #[error(
        "{backup} is damaged: {damage}; it no longer counts as a backup; create another one: provision backup create"
    )]
    Damaged { backup: String, damage: String },
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Remote(#[from] StoreError),
    #[error("{0}")]
    Encryption(#[from] EncryptionError),
    #[error("{what} timed out; raise {key}, or find out why it is slow")]
    TimedOut { what: String, key: &'static str },
    #[error("no verified backup in {0}; create one: provision backup create")]
    NoBackup(String),
    #[error("the member at {url} cannot be defragmented: {why}; see provision status and the server's log")]
    Unhealthy { url: String, why: String },
}

impl MaintenanceError {
    pub(crate) fn exit_code(&self) -> Exit {
        match self {
            MaintenanceError::Member(MemberError::Unreachable { .. }) | MaintenanceError::Unhealthy { .. } => {
                Exit::Unhealthy
            }
            MaintenanceError::InvalidSnapshot(_) | MaintenanceError::Damaged { .. } => Exit::VerificationFailed,
            MaintenanceError::Refused(_) => Exit::RefusedForSafety,
            MaintenanceError::Member(_)
            | MaintenanceError::Tool(_)
            | MaintenanceError::NoBackup(_)
            | MaintenanceError::Remote(_)
            | MaintenanceError::Encryption(_)
            | MaintenanceError::TimedOut { .. }
            | MaintenanceError::Host(_)
            | MaintenanceError::DamagedHistory { .. }
            | MaintenanceError::InsufficientSpace { .. } => Exit::Failed,
        }
    }
}
