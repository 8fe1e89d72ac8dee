//! Removes expired backups and the leftovers of interrupted runs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::super::BackupError;
use super::super::name::BackupName;
use super::super::retention::obsolete;
use super::meta::BackupInfo;
use super::{PART, file_names, list};
use crate::clock;
use crate::config::Retention;
use crate::host::{file_error, sync_parent};

/// Minimum retention of each cluster's last backup, in seconds.
const LAST_BACKUP_MIN_RETENTION: u64 = 30 * 24 * 3600;

/// Removes the backups that `retention` does not keep, oldest first. Always keeps the last verified backup, and the
/// backups in `needed`, which the log archive depends on. With `dry_run`, removes nothing and only returns the names.
pub(crate) fn prune(
    dir: &Path,
    retention: Retention,
    needed: &BTreeSet<String>,
    dry_run: bool,
) -> Result<Vec<String>, BackupError> {
    let existing = list(dir)?;
    let backups = existing
        .iter()
        .filter_map(|backup| Some((BackupName::parse(&backup.name)?, backup.verified_meta())))
        .collect();
    // Keep the last backup of each cluster, because this host's present cluster may have been created by mistake.
    let mut last_per_cluster = BTreeMap::new();
    for meta in existing.iter().filter_map(BackupInfo::verified_meta) {
        last_per_cluster.insert(meta.storage_prefix(), meta.name.as_str());
    }
    let now = clock::unix_seconds();
    let mut removed = Vec::new();
    for name in obsolete(&backups, retention, now) {
        let is_last = last_per_cluster.values().any(|last| *last == name.to_string());
        let is_recent = now.saturating_sub(name.unix_seconds) < LAST_BACKUP_MIN_RETENTION;
        if is_last && is_recent || needed.contains(&name.to_string()) {
            continue;
        }
        if !dry_run {
            remove(dir, &name.to_string())?;
        }
        removed.push(name.to_string());
    }
    Ok(removed)
}

/// Removes a backup. Renames it first, so that a partly removed backup is not taken for a complete one.
fn remove(dir: &Path, name: &str) -> Result<(), BackupError> {
    let (path, part) = (dir.join(name), dir.join(format!("{name}{PART}")));
    std::fs::rename(&path, &part).map_err(file_error("remove", path.display()))?;
    sync_parent(&path)?;
    std::fs::remove_dir_all(&part).map_err(file_error("remove", part.display()))?;
    Ok(())
}

/// Removes the leftovers of interrupted runs. The caller holds the lock, so no other run is using them.
pub(super) fn remove_leftovers(dir: &Path) -> Result<(), BackupError> {
    for name in file_names(dir)? {
        let ours = name.strip_suffix(PART).and_then(BackupName::parse);
        if ours.is_some() {
            let path = dir.join(name);
            std::fs::remove_dir_all(&path).map_err(file_error("remove", path.display()))?;
        }
    }
    Ok(())
}
