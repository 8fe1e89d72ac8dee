//! Finds and removes expired backups.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use super::super::BackupError;
use super::super::name::BackupName;
use super::super::retention::{self, Expired, Quality, Removable};
use super::meta::BackupInfo;
use super::{SUMS, part_path};
use crate::backup::{Author, UnixTime};
use crate::config::Retention;
use crate::host::clock_doubt::ClockReading;
use crate::host::{file_error, remove_if_present, sync_parent};

/// How long the last backup of each cluster stays, because this host's present cluster may have been created by mistake.
const LAST_BACKUP_MIN_RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);

/// Those of a host's backups that `retention` does not keep.
pub(crate) fn expired(existing: &[BackupInfo], retention: Retention, clock: ClockReading) -> Expired {
    let (now, earliest) = (UnixTime(clock.now), UnixTime(clock.earliest()));
    let qualities = existing
        .iter()
        .filter_map(|backup| Some((BackupName::parse(&backup.name)?, Quality::of(backup.verified_meta()))))
        .collect();

    let verified = existing.iter().filter_map(BackupInfo::verified_meta);
    let last_per_cluster: BTreeMap<_, _> = verified.map(|meta| (meta.storage_prefix(), meta)).collect();
    let recent: BTreeSet<String> = last_per_cluster
        .values()
        .filter(|meta| earliest.since(meta.started()) < LAST_BACKUP_MIN_RETENTION)
        .map(|meta| meta.name.clone())
        .collect();
    retention::expired(&qualities, retention, now).except(&recent)
}

/// Removes a backup. Renames it first, so that a partly removed backup is not taken for a complete one.
pub(crate) fn remove(dir: &Path, backup: &Removable, author: &Author) -> Result<(), BackupError> {
    let name = backup.to_string();
    let (path, part) = (dir.join(&name), part_path(dir, &name, author));
    // On a full disk, the rename may need the block of this file. A backup without it does not count as verified.
    remove_if_present(&path.join(SUMS))?;
    std::fs::rename(&path, &part).map_err(file_error("remove", path.display()))?;
    sync_parent(&path)?;
    std::fs::remove_dir_all(&part).map_err(file_error("remove", part.display()))?;
    Ok(())
}
