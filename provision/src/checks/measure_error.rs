//! Why a property of the host is unknown.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// Several checks may report the same failed measurement, so it can be cloned.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum MeasureError {
    #[error("no permission to read {dir}")]
    NoPermission { dir: PathBuf },
    #[error("no round was measured")]
    NoRound,
    #[error("no write finished within the time limit of a round")]
    NoWrite,
    #[error("this host has no apt")]
    NoApt,
    #[error("apt has no list of security updates; provision update-os --plan downloads it")]
    NoSecurityList,
    #[error("apt failed or was too slow; see: provision update-os --plan")]
    AptFailed,
    #[error("not measured")]
    Skipped,
    #[error(transparent)]
    Io(Arc<io::Error>),
}

impl From<io::Error> for MeasureError {
    fn from(error: io::Error) -> MeasureError {
        MeasureError::Io(Arc::new(error))
    }
}
