//! Gives the files that a build writes under sudo to the user who ran sudo.
//!
//! The output directory may hold other people's files, such as the disks of other VMs, so nothing here is recursive.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{PermissionsExt, lchown};
use std::path::{Path, PathBuf};

use crate::support::error::{ImageError, file_error};

/// Changes the owner of `path`, which this run has written. Does nothing without sudo, or if the file is missing.
pub(crate) fn chown_to_caller(path: &Path) -> Result<(), ImageError> {
    let id = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u32>().ok());
    let (Some(user), Some(group)) = (id("SUDO_UID"), id("SUDO_GID")) else {
        return Ok(());
    };
    if !nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    match lchown(path, Some(user), Some(group)) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(file_error("set the owner of", path)(error)),
        _ => Ok(()),
    }
}

/// Creates `dir` and its missing parents for the caller. Existing directories keep their owners.
pub(crate) fn create_dir_for_caller(dir: &Path) -> Result<(), ImageError> {
    let mut path = PathBuf::new();
    for component in dir.components() {
        path.push(component);
        match fs::create_dir(&path) {
            Ok(()) => chown_to_caller(&path)?,
            Err(_) if path.is_dir() => {}
            Err(error) => return Err(file_error("create", &path)(error)),
        }
    }
    Ok(())
}

/// Like [`create_dir_for_caller`], but only the caller can enter a new `dir`.
pub(crate) fn create_private_dir(dir: &Path) -> Result<(), ImageError> {
    if dir.is_dir() {
        return Ok(());
    }
    create_dir_for_caller(dir)?;
    fs::set_permissions(dir, PermissionsExt::from_mode(0o700)).map_err(file_error("set the mode of", dir))
}
