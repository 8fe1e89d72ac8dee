//! Storage errors.

use std::io;
use std::path::{Path, PathBuf};

/// What to do about damaged data. A restore creates a new cluster, so it is wrong while other members are healthy. A
/// container has no `provision`, so the steps that work there are named too.
pub const DAMAGE_ADVICE: &str = "replace this member: `provision recover` on a managed host; elsewhere, as in a container, \
    run `etcdctl member remove` and `etcdctl member add` on a healthy member, move this data directory aside, and start \
    with --initial-cluster-state=existing. Restore a backup if no other member has the data";

/// An error message up to [`DAMAGE_ADVICE`], for use within another one.
pub fn without_advice(message: &str) -> &str {
    message
        .split_once(DAMAGE_ADVICE)
        .map_or(message, |(before, _)| before.trim_end_matches([';', ':', ' ']))
}

/// The disk failed or holds invalid bytes. The caller must stop: a failed sync is never retried, and no attempt is made
/// to reconstruct damaged data.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// A system call failed.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// The failed operation, such as "sync" or "open".
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The file holds bytes that no correct writer produces.
    #[error("{} is damaged: {what}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The position and the problem, such as "page 17: key 3 is not greater than key 2".
        what: String,
    },
    /// Another process holds the file's lock.
    #[error("{} is in use by another process; stop the server that runs on this data directory", path.display())]
    Locked {
        /// The file.
        path: PathBuf,
    },
}

impl StorageError {
    /// Adds the operation and the file to an operating system error, for `map_err`.
    pub fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StorageError {
        let path = path.to_owned();
        move |source| StorageError::Io { action, path, source }
    }

    /// Whether the data is invalid, as opposed to a disk that fails.
    pub fn is_damage(&self) -> bool {
        matches!(self, StorageError::Damaged { .. })
    }

    /// Whether another start can succeed once the cause is gone. A failed sync never counts: the kernel may have dropped
    /// the pages, and would still show them to the next process.
    pub fn is_transient(&self) -> bool {
        use io::ErrorKind::{OutOfMemory, PermissionDenied, QuotaExceeded, ReadOnlyFilesystem, StorageFull};
        /// `ENFILE` and `EMFILE`.
        const NO_DESCRIPTOR: [Option<i32>; 2] = [Some(23), Some(24)];

        match self {
            StorageError::Locked { .. } => true,
            StorageError::Damaged { .. } => false,
            StorageError::Io { action, source, .. } => {
                // The sync of a directory opens it first.
                let has_not_opened =
                    source.kind() == PermissionDenied || NO_DESCRIPTOR.contains(&source.raw_os_error());
                let is_curable = matches!(
                    source.kind(),
                    StorageFull | QuotaExceeded | OutOfMemory | ReadOnlyFilesystem
                );
                has_not_opened || (*action != "sync" && is_curable)
            }
        }
    }

    /// Creates the error for damage in the file at `path`.
    pub fn damaged(path: &Path, what: impl Into<String>) -> StorageError {
        StorageError::Damaged {
            path: path.to_owned(),
            what: what.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_or_read_only_disk_is_transient_unless_a_sync_has_failed() {
        let is_transient =
            |action, kind: io::ErrorKind| StorageError::io(action, Path::new("db"))(kind.into()).is_transient();
        assert!(is_transient("write", io::ErrorKind::StorageFull));
        assert!(is_transient("open", io::ErrorKind::PermissionDenied));
        assert!(!is_transient("sync", io::ErrorKind::StorageFull));
        assert!(is_transient("open", io::ErrorKind::ReadOnlyFilesystem));
        assert!(!is_transient("sync", io::ErrorKind::ReadOnlyFilesystem));
        assert!(!is_transient("write", io::ErrorKind::Other));
    }
}
