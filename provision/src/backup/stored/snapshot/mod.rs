//! Snapshots of the database, each in its own directory.
//!
//! ```text
//! holdfast-20260131T020000Z-r123/
//!     snapshot.db      the database and the SHA-256 of it (32 bytes), as etcd streams it
//!     meta.json        metadata of the snapshot
//!     provision.toml   the host's configuration at that time
//!     SHA256SUMS       of these three files, for sha256sum -c
//! ```
//!
//! A backup is created as `NAME.HOST.part`, opened and hashed by the server's own tool, synced, and only then renamed. A
//! directory without `.part` was therefore once a complete and verified backup. If the directory contains a file
//! `DAMAGED`, a later check failed, and the backup no longer counts as verified.

mod meta;
mod prune;
mod verify;

use std::fs::{File, OpenOptions};
use std::io::ErrorKind;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use super::author::Author;
use super::error::BackupError;
use super::name::BackupName;
use crate::clock;
use crate::host::records::state::Sha256Hex;
use crate::host::records::state_file;
use crate::host::{HostError, Ownership, file_error, replace_file};
#[cfg(test)]
pub(crate) use meta::example_meta;
pub(crate) use meta::{BackupInfo, BackupMeta, META_SCHEMA, StoredSnapshot};
pub(crate) use prune::remove;
pub(crate) use verify::{VerifiedBackup, hash_file, verify, verify_checksum, verify_if_modified};
pub(crate) use verify::{digest_snapshot, verify_snapshot};

pub(crate) const SNAPSHOT: &str = "snapshot.db";
pub(crate) const META: &str = "meta.json";
pub(crate) const CONFIG: &str = "provision.toml";
pub(crate) const SUMS: &str = "SHA256SUMS";
/// Name of the marker file in a damaged backup. It contains the reason why verification failed.
pub(crate) const DAMAGED: &str = "DAMAGED";
/// Suffix of a backup that is being created or removed.
pub(crate) const PART: &str = ".part";

/// Why a backup was made outside the schedule. An empty file in the backup says so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
    BeforeUpgrade,
    /// `provision backup create` has made it, but not for the timer.
    Manual,
    /// The archiver has made it, in order to continue from it.
    ArchiveBase,
}

impl Mark {
    fn file_name(self) -> &'static str {
        match self {
            Mark::BeforeUpgrade => "BEFORE-UPGRADE",
            Mark::Manual => "MANUAL",
            Mark::ArchiveBase => "ARCHIVE-BASE",
        }
    }

    pub(crate) fn of(backup: &Path) -> Option<Mark> {
        let is_set = |mark: &Mark| state_file::may_exist(&backup.join(mark.file_name()));
        [Mark::BeforeUpgrade, Mark::Manual, Mark::ArchiveBase]
            .into_iter()
            .find(is_set)
    }

    pub(crate) fn set(self, backup: &Path) -> Result<(), BackupError> {
        let marker = backup.join(self.file_name());
        Ok(replace_file(&marker, b"", Ownership::from_parent_dir(&marker, 0o600)?)?)
    }
}

/// The backups in `dir`, the newest last.
pub(crate) fn list(dir: &Path) -> Result<Vec<BackupInfo>, BackupError> {
    let mut names: Vec<BackupName> = file_names(dir)?
        .iter()
        .filter_map(|name| BackupName::parse(name))
        .filter(|name| !dir.join(name.to_string()).is_file())
        .collect();
    let now = clock::unix_seconds();
    names.sort_by_key(|name| name.sort_key(now));
    Ok(names.into_iter().map(|name| info(dir, name)).collect())
}

/// The directory in which `author` creates or removes the backup `name`.
pub(crate) fn part_path(dir: &Path, name: &str, author: &Author) -> PathBuf {
    dir.join(format!("{name}.{}{PART}", author.id))
}

fn info(dir: &Path, name: BackupName) -> BackupInfo {
    let path = dir.join(name.to_string());
    let meta = state_file::read::<BackupMeta>(&path.join(META));
    let (size, sums) = (file_size(&path.join(SNAPSHOT)), file_size(&path.join(SUMS)));
    let is_denied = File::open(path.join(META)).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);

    // Only a removal that was interrupted leaves a backup without its checksums.
    let unreadable = match (&meta, &size, &sums) {
        (Err(error), ..) | (_, Err(error), _) | (.., Err(error)) => Some(error.to_string()),
        (Ok(None), _, Ok(Some(_))) => Some(format!("{} is missing", path.join(META).display())),
        _ => None,
    };
    let (meta, size) = (meta.ok().flatten(), size.ok().flatten().unwrap_or(0));
    let verified = meta.as_ref().is_some_and(|meta| meta.size == size)
        && matches!(sums, Ok(Some(_)))
        && !state_file::may_exist(&path.join(DAMAGED));
    BackupInfo {
        name: name.to_string(),
        time: timespec::format_utc(name.unix_seconds),
        size,
        revision: meta.as_ref().map_or(name.revision, |meta| meta.revision),
        verified,
        is_denied,
        meta,
        unreadable,
    }
}

/// `None` if the file does not exist.
fn file_size(path: &Path) -> Result<Option<u64>, HostError> {
    match std::fs::metadata(path) {
        Ok(metadata) if metadata.is_file() => Ok(Some(metadata.len())),
        Ok(_) => Err(file_error("read", path.display())(ErrorKind::IsADirectory.into())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(file_error("examine", path.display())(error)),
    }
}

pub(crate) fn file_names(dir: &Path) -> Result<Vec<String>, BackupError> {
    let missing = || file_error("read", dir.display())(nix::errno::Errno::ENOENT.into());
    Ok(state_file::list(dir)?.ok_or_else(missing)?)
}

/// Removes a directory with its content; does nothing if it does not exist.
pub(crate) fn remove_tree(path: &Path) -> Result<(), BackupError> {
    match std::fs::remove_dir_all(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => Ok(removed.map_err(file_error("remove", path.display()))?),
    }
}

pub(crate) fn new_file(path: &Path) -> Result<File, BackupError> {
    let made = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    Ok(made.map_err(file_error("create", path.display()))?)
}

pub(crate) fn write_private(path: &Path, text: &str) -> Result<(), BackupError> {
    let ownership = Ownership { ids: None, mode: 0o600 };
    Ok(replace_file(path, text.as_bytes(), ownership)?)
}

/// Formats checksums like `sha256sum`.
pub(crate) fn sums_text(sums: &[(&str, &Sha256Hex)]) -> String {
    sums.iter()
        .map(|(name, sum)| format!("{}  {name}\n", sum.as_str()))
        .collect()
}
