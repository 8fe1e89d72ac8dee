//! Keeps a data directory usable by its member when another user, usually root, runs a tool that writes to it.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use storage::disk::real::RealDisk;
use storage::disk::{Disk, File, OpenMode, parent_dir};

const GROUP_BITS: u32 = 0o070;

/// The machine's file system, except that a new entry below `roots` gets the owner of its directory, and a replaced
/// file keeps its owner and mode. An operation that cannot ensure this fails without effect.
pub(super) struct OwnerPreservingDisk {
    pub(super) roots: Vec<PathBuf>,
}

impl OwnerPreservingDisk {
    fn inherit_owner(&self, path: &Path) -> io::Result<()> {
        let dir = parent_dir(path);
        if self.roots.iter().any(|root| dir.starts_with(root)) {
            copy_owner(&open_entry(path)?, &fs::metadata(dir)?)?;
        }
        Ok(())
    }
}

/// Opens a file or directory, but no symbolic link: the directory's owner could direct one at any file.
fn open_entry(path: &Path) -> io::Result<fs::File> {
    fs::File::options()
        .read(true)
        .custom_flags(nix::libc::O_NOFOLLOW)
        .open(path)
}

fn copy_owner(file: &fs::File, model: &Metadata) -> io::Result<()> {
    let owner = model.uid();
    match fchown(file, Some(owner), Some(model.gid())) {
        Ok(()) => file.sync_all(),
        // Nobody loses access if only the group differs, or if the owner is root, as on the volume of a container.
        Err(_) if owner == 0 || owner == file.metadata()?.uid() => Ok(()),
        Err(error) => Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            format!(
                "it must belong to user {owner}: {error}; nothing was changed; run this as that user, or with sudo"
            ),
        )),
    }
}

impl Disk for OwnerPreservingDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let file = RealDisk.open(path, mode)?;
        if matches!(mode, OpenMode::Create) {
            self.inherit_owner(path).inspect_err(|_| drop(fs::remove_file(path)))?;
        }
        Ok(file)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        RealDisk.create_dir(path)?;
        self.inherit_owner(path).inspect_err(|_| drop(fs::remove_dir(path)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        if let Ok(old) = fs::metadata(to) {
            let new = open_entry(from)?;
            copy_owner(&new, &old)?;
            // Another group must not get the permissions of the old one.
            let withheld = if new.metadata()?.gid() == old.gid() {
                0
            } else {
                GROUP_BITS
            };
            new.set_permissions(Permissions::from_mode(old.mode() & 0o777 & !withheld))?;
            new.sync_all()?;
        }
        RealDisk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove_dir(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        RealDisk.sync_dir(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        RealDisk.exists(path)
    }
}
