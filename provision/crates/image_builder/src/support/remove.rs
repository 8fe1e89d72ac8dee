//! Idempotent removal of files and directories.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use crate::support::error::{ImageError, file_error};

/// Removes a file, or a directory recursively. A missing path is not an error.
pub(crate) fn remove(path: &Path) -> Result<(), ImageError> {
    let is_dir = path.is_dir() && !path.is_symlink();
    let removed = if is_dir {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    };
    match removed {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(file_error("remove", path)(error)),
        _ => Ok(()),
    }
}
