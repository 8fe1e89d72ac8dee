//! Removes a backup.

use std::path::Path;

use super::{SUMS, part_path};
use crate::backup::stored::author::Author;
use crate::backup::stored::error::BackupError;
use crate::backup::stored::name::BackupName;
use crate::host::{file_error, remove_if_present, sync_parent};

/// Removes a backup. Renames it first, so that a partly removed backup is not taken for a complete one.
pub(crate) fn remove(dir: &Path, backup: BackupName, author: &Author) -> Result<(), BackupError> {
    let name = backup.to_string();
    let (path, part) = (dir.join(&name), part_path(dir, &name, author));
    // On a full disk, the rename may need the block of this file. A backup without it does not count as verified.
    remove_if_present(&path.join(SUMS))?;
    std::fs::rename(&path, &part).map_err(file_error("remove", path.display()))?;
    sync_parent(&path)?;
    std::fs::remove_dir_all(&part).map_err(file_error("remove", part.display()))?;
    Ok(())
}
