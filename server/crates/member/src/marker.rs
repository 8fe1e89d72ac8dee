//! Files in `member/` with one line of text, for facts that a start could not find again. etcd ignores them.

use std::io;
use std::path::{Path, PathBuf};

use storage::disk::{Disk, OpenMode, parent_dir};
use storage::{DAMAGE_ADVICE, StorageError};

use crate::data_dir::DataDirError;

const TEXT_BYTES_MAX: u64 = 1024;

/// One such file.
pub struct Marker {
    path: PathBuf,
}

impl Marker {
    /// Describes damage, such as a changed value, which looks like any other. The member does not start while it exists.
    #[must_use]
    pub fn damaged(data: &Path) -> Marker {
        Marker {
            path: data.join("member/damaged"),
        }
    }

    /// Describes how the member's committed entries conflict with its leader's. The member does not serve while it exists.
    #[must_use]
    pub fn diverged(data: &Path) -> Marker {
        Marker {
            path: data.join("member/diverged"),
        }
    }

    /// Says when space of the database was last reclaimed, and how much.
    #[must_use]
    pub fn last_reclaim(data: &Path) -> Marker {
        Marker {
            path: data.join("member/last-reclaim"),
        }
    }

    /// Names some keys of etcd's v2 API that the operator has agreed to drop. Other members accept this consent.
    #[must_use]
    pub fn v2_consent(data: &Path) -> Marker {
        Marker {
            path: data.join("member/v2-consent"),
        }
    }

    /// Begins with the index up to which v2 keys in the log need no consent; see [`crate::SkippedV2Keys`].
    pub(crate) fn v2_skipped(data: &Path) -> Marker {
        Marker {
            path: data.join("member/v2-skipped"),
        }
    }

    /// The file's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Writes the marker durably.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn write(&self, disk: &dyn Disk, text: &str) -> Result<(), StorageError> {
        // Only the first line counts, so an earlier text is overwritten in place.
        let file = match disk.open(&self.path, OpenMode::Create) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => disk.open(&self.path, OpenMode::Write),
            created => created,
        };
        let file = file.map_err(StorageError::io("create", &self.path))?;
        file.write_at(format!("{text}\n").as_bytes(), 0)
            .map_err(StorageError::io("write", &self.path))?;
        file.sync()
            .and_then(|()| disk.sync_dir(parent_dir(&self.path)))
            .map_err(StorageError::io("sync", &self.path))
    }

    /// Removes the marker durably, if it exists.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn remove(&self, disk: &dyn Disk) -> Result<(), StorageError> {
        let remove = || -> io::Result<()> {
            if disk.exists(&self.path)? {
                disk.remove(&self.path)?;
                disk.sync_dir(parent_dir(&self.path))?;
            }
            Ok(())
        };
        remove().map_err(StorageError::io("remove", &self.path))
    }

    /// The marker's line, if the marker exists.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn read(&self, disk: &dyn Disk) -> Result<Option<String>, StorageError> {
        if !disk
            .exists(&self.path)
            .map_err(StorageError::io("look for", &self.path))?
        {
            return Ok(None);
        }
        let read = || -> io::Result<String> {
            let file = disk.open(&self.path, OpenMode::Read)?;
            let mut bytes = vec![0; file.size()?.min(TEXT_BYTES_MAX) as usize];
            file.read_at(&mut bytes, 0)?;
            Ok(String::from_utf8_lossy(&bytes)
                .lines()
                .next()
                .unwrap_or_default()
                .to_owned())
        };
        read().map(Some).map_err(StorageError::io("read", &self.path))
    }
}

/// # Errors
/// If the data directory `data` has [`Marker::damaged`].
pub fn require_undamaged(disk: &dyn Disk, data: &Path) -> Result<(), DataDirError> {
    let marker = Marker::damaged(data);
    let Some(reason) = marker.read(disk)? else {
        return Ok(());
    };
    Err(DataDirError::Unusable {
        path: data.to_owned(),
        what: format!(
            "it is damaged: {reason}; {DAMAGE_ADVICE}. If there is no better copy, remove {} to use it anyway",
            marker.path.display()
        ),
    })
}
