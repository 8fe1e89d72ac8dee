//! Startup errors.

use std::path::Path;

use member::DataDirError;
use storage::StorageError;

use crate::config::ConfigError;

/// Why a member cannot start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    /// The data directory is unusable.
    #[error(transparent)]
    Directory(#[from] DataDirError),
    /// A setting is invalid.
    #[error("{0}")]
    Setting(String),
    /// An error from other members or DNS; the next attempt may succeed.
    #[error("{0}")]
    Cluster(String),
}

impl StartError {
    /// Creates the error for a directory or file at `path` that cannot be used. `reason` gives the cause and the fix.
    pub(crate) fn refused(path: &Path, reason: String) -> StartError {
        let path = path.to_owned();
        DataDirError::Unusable { path, what: reason }.into()
    }
}

impl From<StorageError> for StartError {
    fn from(error: StorageError) -> StartError {
        DataDirError::Storage(error).into()
    }
}

impl From<ConfigError> for StartError {
    fn from(error: ConfigError) -> StartError {
        StartError::Setting(error.to_string())
    }
}
