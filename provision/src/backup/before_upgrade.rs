//! The data from before an upgrade of the server: a marked backup, or a snapshot file if the server was stopped.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::retention::Expired;
use super::snapshot::write_private;
use super::{Author, BackupError, BackupName, LocalBackups, ScratchDir, UnixTime};
use crate::config::{ByteSize, Spec};
use crate::host::server_tool::ExportWith;
use crate::host::{ServerTool, chown_like, file_error, remove_if_present, sync_parent, tree_bytes};
use crate::output::Output;

/// The file that marks a backup. Releases up to 0.4.0 ignore it.
const MARKER: &str = "BEFORE-UPGRADE";
/// How long the retention spares a marked backup. It keeps the newest backup of each period, so the first backup of the
/// new server would otherwise displace the last one of the old server.
const MARKED_MIN_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
const EXPORT_PREFIX: &str = "before-upgrade-from-";

pub(super) fn mark(backup: &Path) -> Result<(), BackupError> {
    let marker = backup.join(MARKER);
    write_private(&marker, "")?;
    Ok(chown_like(&marker, backup)?)
}

pub(super) fn except_marked(expired: Expired, dir: &Path, now: UnixTime) -> Expired {
    let is_recent = |name: BackupName| now.since(UnixTime(name.unix_seconds)) < MARKED_MIN_RETENTION;
    let is_spared =
        |name: &String| BackupName::parse(name).is_some_and(is_recent) && dir.join(name).join(MARKER).exists();
    let spared = expired.names().into_iter().filter(is_spared).collect();
    expired.except(&spared)
}

/// The path of the snapshot file from before an upgrade from `version`.
pub(crate) fn export_path(spec: &Spec, version: &str) -> PathBuf {
    let local = LocalBackups::configured(spec);
    local
        .dir
        .join(format!("{EXPORT_PREFIX}{version}{}", own_suffix(&local.author())))
}

fn own_suffix(author: &Author) -> String {
    format!("-on-{}.db", author.id)
}

/// Saves the data of the stopped member at `path`, in place of the file of an earlier upgrade. The result is no regular
/// backup, because only a running member reports the metadata. The caller holds the maintenance lock.
pub(crate) fn export(spec: &Spec, tool: &ServerTool, path: &Path, output: &Output) -> Result<(), BackupError> {
    let (dir, data) = (spec.backup.dir.as_path(), spec.data_dir.as_path());
    let wal = spec.wal_dir.as_ref().map(|wal| wal.as_path());
    let timeout = spec.backup.timeout.as_duration();

    // The tool makes a copy of the data, and a snapshot of that copy.
    let member_bytes = tree_bytes(&data.join("member"))? + wal.map_or(Ok(0), tree_bytes)?;
    let size = ByteSize::from_bytes(member_bytes + tree_bytes(&data.join("member/snap"))?);
    let local = LocalBackups::configured(spec);
    local.remove_leftovers()?;
    local.check_headroom(size, output)?;
    let scratch = ScratchDir::create(local.scratch(), size)?;
    let snapshot = scratch.path().join("snapshot.db");
    tool.export(data, wal, ExportWith::Nothing, &snapshot, timeout)?;
    tool.check_snapshot(&snapshot, timeout)?;
    std::fs::rename(&snapshot, path).map_err(file_error("rename to", path.display()))?;
    sync_parent(path)?;

    for entry in std::fs::read_dir(dir).map_err(file_error("read", dir.display()))? {
        let entry = entry.map_err(file_error("read", dir.display()))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with(EXPORT_PREFIX) && name.ends_with(&own_suffix(&local.author())) && entry.path() != path {
            remove_if_present(&entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::retention::{self, Quality};
    use crate::config::Retention;

    #[test]
    fn marked_backup_outlasts_the_retention_for_a_week() {
        let dir = tempfile::tempdir().expect("a directory");
        let names = [1, 2, 3].map(|unix_seconds| BackupName {
            unix_seconds,
            revision: 1,
        });
        let marked = dir.path().join(names[0].to_string());
        std::fs::create_dir(&marked).expect("a backup");
        mark(&marked).expect("marked");

        let backups = names.map(|name| (name, Quality::Trusted { revision: 1 })).into();
        let retention = Retention {
            hourly: 1,
            daily: 0,
            weekly: 0,
        };
        let removed = |now| {
            let expired = retention::expired(&backups, retention, UnixTime(now));
            except_marked(expired, dir.path(), UnixTime(now)).names()
        };
        let week = MARKED_MIN_RETENTION.as_secs();
        assert_eq!(removed(week), [names[1].to_string()]);
        assert_eq!(removed(week + 1), [names[0].to_string(), names[1].to_string()]);
    }
}
