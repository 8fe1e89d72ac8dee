//! The file `member/damaged`, which describes damage that a start would not find again: a changed key or value looks
//! like any other. The member does not start while the file exists.

use std::io;
use std::path::{Path, PathBuf};

use storage::disk::{Disk, OpenMode, parent_dir};
use storage::{DAMAGE_ADVICE, StorageError};

use crate::data_dir::DataDirError;

const REASON_BYTES_MAX: u64 = 1024;

/// The marker of a data directory.
pub struct DamageMarker {
    data: PathBuf,
    path: PathBuf,
}

impl DamageMarker {
    /// The marker in the data directory `data`.
    #[must_use]
    pub fn in_dir(data: &Path) -> DamageMarker {
        DamageMarker {
            data: data.to_owned(),
            path: data.join("member/damaged"),
        }
    }

    /// Creates the marker durably.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn write(&self, disk: &dyn Disk, reason: &str) -> Result<(), StorageError> {
        let write = || {
            let file = disk.open(&self.path, OpenMode::Create)?;
            file.write_at(format!("{reason}\n").as_bytes(), 0)?;
            file.sync()?;
            disk.sync_dir(parent_dir(&self.path))
        };
        write().map_err(StorageError::io("write", &self.path))
    }

    /// # Errors
    /// If the marker exists.
    pub fn require_absent(&self, disk: &dyn Disk) -> Result<(), DataDirError> {
        let exists = disk
            .exists(&self.path)
            .map_err(StorageError::io("look for", &self.path))?;
        if !exists {
            return Ok(());
        }

        let reason = self.read(disk).map_err(StorageError::io("read", &self.path))?;
        Err(DataDirError::Unusable {
            path: self.data.clone(),
            what: format!(
                "it is damaged: {reason}; {DAMAGE_ADVICE}. If there is no better copy, remove {} to use it anyway",
                self.path.display()
            ),
        })
    }

    fn read(&self, disk: &dyn Disk) -> io::Result<String> {
        let file = disk.open(&self.path, OpenMode::Read)?;
        let mut bytes = vec![0; file.size()?.min(REASON_BYTES_MAX) as usize];
        file.read_at(&mut bytes, 0)?;
        Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
    }
}
