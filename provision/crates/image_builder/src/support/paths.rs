//! Absolute paths for other programs, and relative ones for people.

use std::fs;
use std::path::{Path, PathBuf};

use crate::support::error::{ImageError, file_error};

pub(crate) fn absolute(path: &Path) -> Result<PathBuf, ImageError> {
    fs::canonicalize(path).map_err(file_error("find", path))
}

/// `path` without the current directory, for hints.
pub(crate) fn relative(path: &Path) -> &Path {
    let current = std::env::current_dir().unwrap_or_default();
    path.strip_prefix(current).unwrap_or(path)
}
