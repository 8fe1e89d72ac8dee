//! Atomic replacement of files: after a power failure a file has either the old or the new content.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use crate::host::{HostError, file_error};

/// The owner, group and mode of a new file. Without ids, the file gets the user and group of this process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ownership {
    pub(crate) ids: Option<(u32, u32)>,
    pub(crate) mode: u32,
}

impl Ownership {
    /// This mode, with the user and group of this process.
    pub(crate) fn current_user(mode: u32) -> Ownership {
        Ownership { ids: None, mode }
    }

    /// Returns an ownership with the same owner as the parent directory of `path`. That owner, such as the user that
    /// the timers run as, must be able to replace files that root wrote in the directory.
    ///
    /// # Errors
    /// When the owner of the directory cannot be read.
    pub(crate) fn from_parent_dir(path: &Path, mode: u32) -> Result<Ownership, HostError> {
        let dir = parent_dir(path);
        let owner = std::fs::metadata(dir).map_err(file_error("access", dir.display()))?;
        let ids = nix::unistd::geteuid().is_root().then_some((owner.uid(), owner.gid()));
        Ok(Ownership { ids, mode })
    }
}

/// Writes a temporary file, syncs it, renames it, and syncs the directory.
///
/// # Errors
/// When any of these steps fails. The old file then stays unchanged.
pub(crate) fn replace_file(path: &Path, content: &[u8], ownership: Ownership) -> Result<(), HostError> {
    let temporary = temporary_path(path);
    let shown = path.display();
    // An interrupted run may have left the temporary file behind, so remove it first.
    remove_if_present(&temporary)?;
    let written = write_new(&temporary, content, ownership);
    if let Err(error) = written.and_then(|()| std::fs::rename(&temporary, path)) {
        // A failed cleanup is ignored in favour of the original error. The next run removes any leftover file.
        let _ = std::fs::remove_file(&temporary);
        return Err(file_error("write", shown)(error));
    }
    sync_parent(path)
}

/// Removes a file; a missing file is not an error. Does not sync the directory.
pub(crate) fn remove_if_present(path: &Path) -> Result<(), HostError> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(file_error("remove", path.display())),
    }
}

fn write_new(path: &Path, content: &[u8], ownership: Ownership) -> std::io::Result<()> {
    // Other users must not be able to read the file before its owner and mode are set.
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(content)?;
    if let Some((user, group)) = ownership.ids {
        std::os::unix::fs::fchown(&file, Some(user), Some(group))?;
    }
    file.set_permissions(PermissionsExt::from_mode(ownership.mode))?;
    file.sync_all()
}

fn temporary_path(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.with_file_name(format!(".{name}.provision-new"))
}

/// The directory that contains `path`. [`Path::parent`] returns an empty path for a bare name, which cannot be opened.
pub(crate) fn parent_dir(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => path,
    }
}

/// Makes the directory entry of `path` durable.
pub(crate) fn sync_parent(path: &Path) -> Result<(), HostError> {
    let parent = parent_dir(path);
    File::open(parent)
        .and_then(|dir| dir.sync_all())
        .map_err(file_error("sync the directory", parent.display()))
}

/// Sets owner and mode of the entry at `path`, without following a link.
pub(in crate::host) fn set_ownership(path: &Path, ownership: Ownership) -> Result<(), HostError> {
    let shown = path.display();
    let metadata = std::fs::symlink_metadata(path).map_err(file_error("access", &shown))?;
    if let Some((user, group)) = ownership.ids
        && (metadata.uid(), metadata.gid()) != (user, group)
    {
        std::os::unix::fs::lchown(path, Some(user), Some(group)).map_err(file_error("set the owner of", &shown))?;
    }
    std::fs::set_permissions(path, PermissionsExt::from_mode(ownership.mode))
        .map_err(file_error("set the mode of", &shown))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replace_sets_content_and_mode_and_removes_temp_file() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("x.conf");
        let ownership = Ownership::current_user;
        replace_file(&path, b"old", ownership(0o644)).expect("first");
        std::fs::write(temporary_path(&path), b"cut off").expect("leftover");
        replace_file(&path, b"new", ownership(0o640)).expect("second");
        assert_eq!(std::fs::read(&path).expect("content"), b"new");
        let mode = std::fs::metadata(&path).expect("metadata").mode();
        assert_eq!(mode & 0o7777, 0o640);
        assert_eq!(std::fs::read_dir(dir.path()).expect("directory").count(), 1);
    }

    #[test]
    fn bare_file_name_is_in_the_working_directory() {
        let bare = Path::new("holdfast.prom");
        Ownership::from_parent_dir(bare, 0o644).expect("an owner");
        sync_parent(bare).expect("synced");
        for (path, parent) in [("a", "."), ("a/", "."), ("a/b", "a"), ("/a", "/"), ("/", "/")] {
            assert_eq!(parent_dir(Path::new(path)), Path::new(parent), "{path}");
        }
    }

    #[test]
    fn files_written_by_root_get_the_directory_owner() {
        const OWNER: u32 = 12_345;
        let dir = tempfile::tempdir().expect("temporary directory");
        let root = nix::unistd::geteuid().is_root();
        let own = std::fs::metadata(dir.path()).expect("metadata").uid();
        if root {
            std::os::unix::fs::chown(dir.path(), Some(OWNER), Some(OWNER)).expect("chown");
        }
        let path = dir.path().join("history.json");
        let ownership = Ownership::from_parent_dir(&path, 0o640).expect("a directory");
        replace_file(&path, b"1", ownership).expect("written");
        let lock = dir.path().join("lock");
        drop(crate::host::files::lock::try_lock(&lock).expect("lock"));
        for file in [path, lock] {
            let owner = std::fs::metadata(file).expect("metadata").uid();
            assert_eq!(owner, if root { OWNER } else { own });
        }
    }

    #[test]
    fn a_write_that_fails_names_the_file() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("missing/x.conf");
        let result = replace_file(&path, b"x", Ownership::current_user(0o644));
        let error = result.expect_err("no directory").to_string();
        assert!(error.contains("missing/x.conf"), "{error}");
    }
}
