//! Startup errors.

use std::path::Path;

use member::DirectoryError;
use storage::Fault;

use crate::config::Refusal;

/// Why a member cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory is unusable.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// A setting is invalid.
    #[error("{0}")]
    Setting(String),
    /// An error from other members or DNS; the next attempt may succeed.
    #[error("{0}")]
    Cluster(String),
}

impl StartError {
    /// The directory or file at `path` cannot be used; `reason` says why, and how to fix it.
    pub(crate) fn refused(path: &Path, what: String) -> StartError {
        let path = path.to_owned();
        DirectoryError::Refused { path, what }.into()
    }
}

impl From<Fault> for StartError {
    fn from(fault: Fault) -> StartError {
        DirectoryError::Storage(fault).into()
    }
}

impl From<Refusal> for StartError {
    fn from(refusal: Refusal) -> StartError {
        StartError::Setting(refusal.to_string())
    }
}
