//! Removes expired backups and the leftovers of interrupted runs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use super::super::BackupError;
use super::super::name::BackupName;
use super::super::retention::{self, Expired, Quality};
use super::meta::BackupInfo;
use super::{PART, SUMS, file_names, list};
use crate::backup::UnixTime;
use crate::config::Retention;
use crate::host::{file_error, remove_if_present, sync_parent};

/// How long the last backup of each cluster stays, because this host's present cluster may have been created by mistake.
const LAST_BACKUP_MIN_RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);

/// The backups in `dir` that `retention` does not keep.
pub(crate) fn expired(dir: &Path, retention: Retention) -> Result<Expired, BackupError> {
    let (existing, now) = (list(dir)?, UnixTime::now());
    let qualities = existing
        .iter()
        .filter_map(|backup| Some((BackupName::parse(&backup.name)?, Quality::of(backup.verified_meta()))))
        .collect();

    let verified = existing.iter().filter_map(BackupInfo::verified_meta);
    let last_per_cluster: BTreeMap<_, _> = verified.map(|meta| (meta.storage_prefix(), meta)).collect();
    let recent: BTreeSet<String> = last_per_cluster
        .values()
        .filter(|meta| now.since(meta.started()) < LAST_BACKUP_MIN_RETENTION)
        .map(|meta| meta.name.clone())
        .collect();
    Ok(retention::expired(&qualities, retention, now).except(&recent))
}

pub(crate) fn remove_expired(dir: &Path, expired: &Expired) -> Result<(), BackupError> {
    expired.names().iter().try_for_each(|name| remove(dir, name))
}

/// Removes a backup. Renames it first, so that a partly removed backup is not taken for a complete one.
fn remove(dir: &Path, name: &str) -> Result<(), BackupError> {
    let (path, part) = (dir.join(name), dir.join(format!("{name}{PART}")));
    // On a full disk, the rename may need the block of this file. A backup without it does not count as verified.
    remove_if_present(&path.join(SUMS))?;
    std::fs::rename(&path, &part).map_err(file_error("remove", path.display()))?;
    sync_parent(&path)?;
    std::fs::remove_dir_all(&part).map_err(file_error("remove", part.display()))?;
    Ok(())
}

/// Removes the leftovers of interrupted runs. The caller holds the lock, so no other run is using them.
pub(crate) fn remove_leftovers(dir: &Path) -> Result<(), BackupError> {
    for name in file_names(dir)? {
        let ours = name.strip_suffix(PART).and_then(BackupName::parse);
        if ours.is_some() {
            let path = dir.join(name);
            std::fs::remove_dir_all(&path).map_err(file_error("remove", path.display()))?;
        }
    }
    Ok(())
}
