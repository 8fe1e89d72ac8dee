//! The directory for the temporary files of a drill, a restore or a recovery.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::local::LocalBackups;
use crate::backup::stored::BackupError;
use crate::backup::stored::snapshot::remove_tree;
use crate::config::ByteSize;
use crate::desired::space::{DATABASE_STEP, FileSystem};
use crate::host::{chown_like, file_error};

/// It is emptied before and after its use.
#[derive(Debug)]
pub(crate) struct ScratchDir(PathBuf);

impl ScratchDir {
    /// Creates the directory and checks that `size` fits into it.
    ///
    /// # Errors
    /// When the directory cannot be created, or there is not enough space.
    pub(crate) fn create(path: PathBuf, size: ByteSize) -> Result<ScratchDir, BackupError> {
        ScratchDir::clear(&path)?;
        DirBuilder::new()
            .mode(0o700)
            .create(&path)
            .map_err(file_error("create", path.display()))?;
        chown_like(&path, crate::host::parent_dir(&path))?;
        let scratch = ScratchDir(path);
        check_free_space(&scratch.0, size)?;
        Ok(scratch)
    }

    /// Creates the directory of a job, unless `size` would take the server's share of the disk.
    pub(crate) fn for_job(space: LocalBackups<'_>, size: ByteSize) -> Result<ScratchDir, BackupError> {
        let path = space.scratch();
        ScratchDir::clear(&path)?;
        space.check_temporary(size)?;
        ScratchDir::create(path, size)
    }

    /// Removes the files of an interrupted drill.
    pub(crate) fn clear(path: &Path) -> Result<(), BackupError> {
        remove_tree(path)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // If the removal fails, the next drill or backup removes the remaining files.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Checks that `size` fits into `dir` at all. This is for the work that brings the server back, which may use its share.
pub(crate) fn check_free_space(dir: &Path, size: ByteSize) -> Result<(), BackupError> {
    let missing = size
        .plus(DATABASE_STEP)
        .bytes()
        .saturating_sub(FileSystem::of(dir)?.available.bytes());
    refuse_if_missing(dir, missing, 0)
}

pub(crate) fn refuse_if_missing(dir: &Path, missing: u64, server_growth: u64) -> Result<(), BackupError> {
    if missing == 0 {
        return Ok(());
    }
    Err(BackupError::InsufficientSpace {
        dir: dir.display().to_string(),
        missing: ByteSize::from_bytes(missing),
        is_beside_server: server_growth > 0,
    })
}
