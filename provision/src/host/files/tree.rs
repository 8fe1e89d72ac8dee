//! Operations on whole directories: change of owner, exchange, size.

use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use serde::{Deserialize, Serialize};

use crate::desired::DirKind;
use crate::host::{HostError, file_error, sync_parent};

/// The recursion limit, which exceeds the depth of any member's data directory.
const DEPTH_MAX: usize = 16;

/// Changes the owner of a directory and its contents to the owner of `like`.
pub(crate) fn chown_like(path: &Path, like: &Path) -> Result<(), HostError> {
    let owner = std::fs::metadata(like).map_err(file_error("access", like.display()))?;
    chown_tree(path, owner.uid(), owner.gid())
}

/// Follows no link.
pub(crate) fn chown_tree(path: &Path, user: u32, group: u32) -> Result<(), HostError> {
    chown_recursive(path, user, group, DEPTH_MAX)
}

/// A data directory, and its original owner.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SavedOwnership {
    path: PathBuf,
    ids: (u32, u32),
    /// Parent directories that other users cannot enter, with their modes.
    closed: Vec<(PathBuf, u32)>,
}

impl SavedOwnership {
    pub(crate) fn capture(path: &Path) -> Result<SavedOwnership, HostError> {
        let metadata = |path: &Path| std::fs::metadata(path).map_err(file_error("access", path.display()));
        let own = metadata(path)?;
        let mut closed = Vec::new();
        for above in path.ancestors().skip(1) {
            let mode = metadata(above)?.mode() & 0o7777;
            if mode & 0o001 == 0 {
                closed.push((above.to_owned(), mode));
            }
        }
        Ok(SavedOwnership {
            path: path.to_owned(),
            ids: (own.uid(), own.gid()),
            closed,
        })
    }

    pub(crate) fn user(&self) -> u32 {
        self.ids.0
    }

    /// Lets a new owner traverse the parent directories, but not list them.
    pub(crate) fn open_parents(&self) -> Result<(), HostError> {
        self.add_parent_mode_bits(0o011)
    }

    /// Restores the original owner and modes. Release 0.5.0 has given all entries to `service_user`, not only ours.
    pub(crate) fn restore(&self, service_user: Option<u32>) -> Result<(), HostError> {
        let (user, group) = self.ids;
        let is_taken = |path: &Path| {
            path.symlink_metadata()
                .is_ok_and(|found| Some(found.uid()) == service_user)
        };
        for entry in entries(&self.path, DEPTH_MAX)? {
            if is_taken(&entry) || DirKind::Data.owns(&entry) || DirKind::Wal.owns(&entry) {
                chown_tree(&entry, user, group)?;
            }
        }
        std::os::unix::fs::lchown(&self.path, Some(user), Some(group))
            .map_err(file_error("set the owner of", self.path.display()))?;
        self.add_parent_mode_bits(0)
    }

    fn add_parent_mode_bits(&self, more: u32) -> Result<(), HostError> {
        for (path, mode) in &self.closed {
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode | more))
                .map_err(file_error("set the mode of", path.display()))?;
        }
        Ok(())
    }
}

fn chown_recursive(path: &Path, user: u32, group: u32, depth: usize) -> Result<(), HostError> {
    let metadata = std::fs::symlink_metadata(path).map_err(file_error("access", path.display()))?;
    if metadata.is_dir() {
        for entry in entries(path, depth)? {
            chown_recursive(&entry, user, group, depth - 1)?;
        }
    }
    if (metadata.uid(), metadata.gid()) == (user, group) {
        return Ok(());
    }
    std::os::unix::fs::lchown(path, Some(user), Some(group)).map_err(file_error("set the owner of", path.display()))
}

fn entries(dir: &Path, depth: usize) -> Result<Vec<PathBuf>, HostError> {
    if depth == 0 {
        let deep = io::Error::other("it is nested too deeply to be a member's data directory");
        return Err(file_error("read", dir.display())(deep));
    }
    let mut paths: Vec<PathBuf> = std::fs::read_dir(dir)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
        .map_err(file_error("read", dir.display()))?;
    paths.sort();
    Ok(paths)
}

/// Exchanges `new` and `old` atomically; if `old` does not exist, renames `new` to `old`.
///
/// # Errors
/// When the file system returns an error. In that case neither path has moved.
pub(crate) fn exchange(new: &Path, old: &Path) -> Result<(), HostError> {
    let done = match old.try_exists() {
        Ok(true) => renameat2(AT_FDCWD, new, AT_FDCWD, old, RenameFlags::RENAME_EXCHANGE).map_err(io::Error::from),
        Ok(false) => std::fs::rename(new, old),
        Err(error) => Err(error),
    };
    done.map_err(file_error("replace", old.display()))?;
    sync_parent(old)?;
    sync_parent(new)
}

/// The total size of all files in a directory.
pub(crate) fn tree_bytes(path: &Path) -> Result<u64, HostError> {
    fn below(path: &Path, depth: usize) -> Result<u64, HostError> {
        let mut bytes = 0;
        for entry in entries(path, depth)? {
            let metadata = std::fs::symlink_metadata(&entry).map_err(file_error("access", entry.display()))?;
            bytes += if metadata.is_dir() {
                below(&entry, depth - 1)?
            } else {
                metadata.len()
            };
        }
        Ok(bytes)
    }
    below(path, DEPTH_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dir_is_swapped_with_target_or_renamed_if_target_is_missing() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let at = |name: &str| dir.path().join(name);
        std::fs::create_dir_all(at("old/snap")).expect("directory");
        std::fs::write(at("old/snap/db"), "old").expect("file");
        std::fs::create_dir_all(at("new/snap")).expect("directory");
        assert_eq!(tree_bytes(&at("old")).expect("size"), 3);
        std::fs::write(at("new/snap/db"), "newer").expect("file");
        let read = |name: &str| std::fs::read_to_string(at(name)).expect("file");

        exchange(&at("new"), &at("old")).expect("exchanged");
        assert_eq!((&*read("old/snap/db"), &*read("new/snap/db")), ("newer", "old"));
        exchange(&at("new"), &at("elsewhere")).expect("moved");
        assert_eq!(read("elsewhere/snap/db"), "old");
        assert!(!at("new").exists());
        assert!(exchange(&at("missing"), &at("old")).is_err());
        assert_eq!(read("old/snap/db"), "newer");
    }
}
