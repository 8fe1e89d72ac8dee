//! The one reader of the JSON files in which commands keep their state. A damaged file is an error, never a missing one,
//! because a guard may depend on its content.

use std::io::ErrorKind;
use std::path::Path;

use serde::de::DeserializeOwned;

use super::{HostError, file_error};

pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, HostError> {
    match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        content => parse(path, &content.map_err(file_error("read", path.display()))?).map(Some),
    }
}

/// For a file that was read on another host.
pub(crate) fn parse<T: DeserializeOwned>(path: &Path, content: &[u8]) -> Result<T, HostError> {
    // The parser's own message could quote a secret.
    serde_json::from_slice(content).map_err(|cause| HostError::DamagedState {
        path: path.display().to_string(),
        line: cause.line(),
    })
}
