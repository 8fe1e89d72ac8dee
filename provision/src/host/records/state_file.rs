//! The one reader of the files in which commands keep their state. A damaged file is an error, never a missing one,
//! because a guard may depend on its content.

use std::io::ErrorKind;
use std::path::Path;

use serde::de::DeserializeOwned;

use crate::host::{HostError, file_error};

/// Reads a JSON file. An empty or truncated one is damaged.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, HostError> {
    read_bytes(path)?.map(|content| parse(path, &content)).transpose()
}

/// For a file in another format.
pub(crate) fn read_bytes(path: &Path) -> Result<Option<Vec<u8>>, HostError> {
    match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        content => content.map(Some).map_err(file_error("read", path.display())),
    }
}

/// The names in a directory; `None` if it does not exist. Ours are UTF-8, so others are left out.
pub(crate) fn list(dir: &Path) -> Result<Option<Vec<String>>, HostError> {
    let entries = match std::fs::read_dir(dir).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        entries => entries.map_err(file_error("read", dir.display()))?,
    };
    let names = entries.iter().filter_map(|entry| entry.file_name().into_string().ok());
    Ok(Some(names.collect()))
}

/// For a marker that protects something. Unlike [`Path::exists`], this is false only if the file is known to be absent.
pub(crate) fn may_exist(path: &Path) -> bool {
    !path
        .symlink_metadata()
        .is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

/// For a file that was read on another host.
pub(crate) fn parse<T: DeserializeOwned>(path: &Path, content: &[u8]) -> Result<T, HostError> {
    // The parser's own message could quote a secret.
    serde_json::from_slice(content).map_err(|cause| HostError::DamagedState {
        path: path.display().to_string(),
        line: cause.line(),
    })
}
