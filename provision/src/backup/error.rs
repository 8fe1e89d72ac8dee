//! Why a backup or a recovery failed.

use crate::backup::encryption::EncryptionError;
use crate::backup::store::StoreError;
use crate::client::MemberError;
use crate::command::{ErrorKind, Failure};
use crate::host::{HostError, ToolError};

#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupError {
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error(transparent)]
    Host(#[from] HostError),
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
    #[error(
        "the member {name} may be damaged: {why}; no backup was made, the old ones are kept. See provision status, and save another member with: provision backup create --endpoint URL"
    )]
    SuspectSource { name: String, why: String },
    #[error("the store was compacted before the snapshot could be compared")]
    CompactedMeanwhile,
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
    #[error("the segment {key} is damaged, or needs another key: {cause}")]
    Segment { key: String, cause: EncryptionError },
    #[error("{what} timed out; raise {key}, or find out why it is slow")]
    TimedOut { what: String, key: &'static str },
    #[error("no verified backup in {0}; create one: provision backup create")]
    NoBackup(String),
}

impl Failure for BackupError {
    fn kind(&self) -> ErrorKind {
        match self {
            BackupError::Member(MemberError::Unreachable { .. }) => ErrorKind::Unhealthy,
            BackupError::InvalidSnapshot(_) | BackupError::SuspectSource { .. } | BackupError::Damaged { .. } => {
                ErrorKind::VerificationFailed
            }
            BackupError::Refused(_) => ErrorKind::RefusedForSafety,
            BackupError::Member(_)
            | BackupError::CompactedMeanwhile
            | BackupError::Tool(_)
            | BackupError::NoBackup(_)
            | BackupError::Remote(_)
            | BackupError::Encryption(_)
            | BackupError::Segment { .. }
            | BackupError::TimedOut { .. }
            | BackupError::Host(_)
            | BackupError::InsufficientSpace { .. } => ErrorKind::Failed,
        }
    }
}
