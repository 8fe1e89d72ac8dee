//! Selects, fetches and verifies the snapshot of `provision restore`.

use std::path::{Path, PathBuf};

use clap::Args;

use super::common::remote_of;
use super::point_in_time::{BackupSelection, Recovery, RestoreTarget};
use crate::backup::{self, ScratchDir, catalog};
use crate::backup::{BackupError, BackupMeta};
use crate::clock::Deadline;
use crate::command::{CommandError, Hint};
use crate::config::{Spec, StoragePrefix};
use crate::host::ServerTool;

#[derive(Debug, Args)]
pub(super) struct SourceArguments {
    /// Name of the backup; defaults to the newest verified one
    #[arg(value_name = "NAME")]
    name: Option<String>,
    /// Restore this snapshot file, whatever its origin, instead of a backup
    #[arg(long, value_name = "FILE", conflicts_with_all = ["name", "remote"])]
    file: Option<PathBuf>,
    /// Restore from backup.remote
    #[arg(long)]
    remote: bool,
    /// Restore the state at the start of this second, using the log archive: "10 minutes ago", 10m, "2026-12-20
    /// 14:03:10 UTC", or "latest" for the end of the archive
    #[arg(long, value_name = "TIME", conflicts_with = "file")]
    at: Option<String>,
    /// Restore this cluster instead of this host's, as `provision backup list --remote` names it
    #[arg(long = "from-cluster", alias = "cluster", value_name = "ID", conflicts_with = "file")]
    cluster: Option<StoragePrefix>,
}

/// A verified snapshot.
pub(super) struct SelectedSnapshot {
    pub(super) snapshot: PathBuf,
    pub(super) description: String,
    /// Part of the new cluster's token: the same on all hosts that restore the same backup.
    pub(super) token_suffix: String,
    pub(super) revision: u64,
    /// Unknown with the server of an earlier release.
    pub(super) keys: Option<u64>,
    /// The backup that the snapshot is, or was built from; `None` for `--file`.
    pub(super) base: Option<BackupMeta>,
    /// The scratch directory that holds the snapshot, if it was fetched.
    _scratch: Option<ScratchDir>,
}

impl SourceArguments {
    /// Whether the restore fails if the bucket does.
    pub(super) fn needs_bucket(&self, dir: &Path) -> bool {
        self.remote
            || self.at.is_some()
            || self.cluster.is_some()
            || self.name.as_ref().is_some_and(|name| !dir.join(name).exists())
    }

    /// Refuses a choice that each host would make differently: their members would not form one cluster.
    pub(super) fn require_same_on_all_hosts(&self) -> Result<(), CommandError> {
        match self.at.as_deref() {
            None if self.name.is_some() || self.file.is_some() => Ok(()),
            None | Some("latest") => Err(
                CommandError::usage("each host has another newest backup").hint(Hint::text(
                    "with --initial-cluster, give all of them the same name of a backup, --file or --at TIME",
                )),
            ),
            Some(at) => refuse_relative(at),
        }
    }

    pub(super) fn select(
        &self,
        spec: &Spec,
        recovery: &Recovery<'_>,
        tool: &ServerTool,
        deadline: Deadline,
    ) -> Result<SelectedSnapshot, CommandError> {
        if self.remote {
            remote_of(spec)?;
        }
        let dir = recovery.repository.directory;
        let is_local = !self.needs_bucket(dir);
        let selection = BackupSelection {
            backup: self.name.as_deref(),
            cluster: self.cluster,
            is_remote_only: self.remote,
        };
        let mut selected = match (&self.file, &self.at, &self.name) {
            (Some(file), ..) => from_file(file, tool, deadline)?,
            (_, Some(at), _) => at_time(recovery, RestoreTarget::parse("--at", at)?, selection, deadline)?,
            (.., Some(name)) if is_local && backup::list(dir)?.iter().any(|backup| backup.name == *name) => {
                from_backup(
                    &backup::verify(dir, name, tool, deadline)?,
                    dir.join(name).join("snapshot.db"),
                )
            }
            _ => newest(recovery, selection, is_local, deadline)?,
        };
        let is_implicit = !selection.is_named() && self.file.is_none();
        if selected.keys.is_none() {
            selected.keys = match tool.count_keys(&selected.snapshot, deadline.remaining()) {
                Err(error) if is_implicit => {
                    let why = format!("the keys in {} cannot be counted ({error})", selected.description);
                    return Err(recovery.ambiguous(&why));
                }
                count => count.ok(),
            };
        }
        let is_empty = selected.keys == Some(0) || selected.revision <= 1;
        if is_empty && is_implicit {
            return Err(recovery.ambiguous(&format!("there are no keys in {}", selected.description)));
        }
        Ok(selected)
    }
}

/// Refuses a relative time. Each host would resolve it to a different timestamp, and members restored to different
/// times do not form one cluster.
fn refuse_relative(at: &str) -> Result<(), CommandError> {
    let now = crate::clock::unix_seconds();
    match (timespec::parse(at, now), timespec::parse(at, now + 1)) {
        (Ok(second), Ok(later)) if second != later => Err(CommandError::usage(format!(
            "--at {at} resolves to a different time on each host"
        ))
        .hint(Hint::text(format!(
            "with --initial-cluster, use on all of them: --at {}",
            timespec::format_utc(second)
        )))),
        _ => Ok(()),
    }
}

fn from_file(file: &Path, tool: &ServerTool, deadline: Deadline) -> Result<SelectedSnapshot, BackupError> {
    let status = tool.snapshot_status(file, deadline.remaining())?;
    Ok(SelectedSnapshot {
        snapshot: file.to_owned(),
        description: file.display().to_string(),
        token_suffix: format!("{:08x}", status.hash),
        revision: status.revision,
        keys: None,
        base: None,
        _scratch: None,
    })
}

fn from_backup(meta: &BackupMeta, snapshot: PathBuf) -> SelectedSnapshot {
    SelectedSnapshot {
        snapshot,
        description: meta.name.clone(),
        token_suffix: format!("{:08x}", meta.content_hash),
        revision: meta.revision,
        keys: meta.keys,
        base: Some(meta.clone()),
        _scratch: None,
    }
}

/// Replays the log archive onto the last backup before the target time.
fn at_time(
    recovery: &Recovery<'_>,
    target: RestoreTarget,
    selection: BackupSelection<'_>,
    deadline: Deadline,
) -> Result<SelectedSnapshot, CommandError> {
    let restored = recovery.restore(target, selection, deadline)?;
    let (origin, replayed) = (restored.base.storage_prefix(), restored.replayed);
    let entries = match replayed.entries {
        1 => "1 entry".to_owned(),
        count => format!("{count} entries"),
    };
    let log = match (target, replayed.last) {
        (RestoreTarget::Second(second), _) => {
            format!(" and {entries} of the log, up to {}", timespec::format_utc(second))
        }
        (RestoreTarget::Latest, Some(last)) => format!(
            " and {entries} of the log, the last from {}",
            timespec::format_utc(last)
        ),
        (RestoreTarget::Latest, None) => format!(" and {entries} of the log"),
    };
    Ok(SelectedSnapshot {
        snapshot: restored.snapshot,
        description: format!("{} of cluster {origin}{log}", restored.base.name),
        // The last log index is the same on all hosts, whichever base backups they use.
        token_suffix: format!("{:x}", replayed.index),
        revision: replayed.revision,
        keys: None,
        base: Some(restored.base),
        _scratch: Some(restored.scratch),
    })
}

/// The newest backup of the chosen cluster; with `is_local`, the newest on this host.
fn newest(
    recovery: &Recovery<'_>,
    selection: BackupSelection<'_>,
    is_local: bool,
    deadline: Deadline,
) -> Result<SelectedSnapshot, CommandError> {
    let mut lineage = recovery.lineage(selection, |_| false)?;
    lineage.retain_bases(|base| base.remote.is_none() || !is_local);
    let repository = &recovery.repository;
    let remote = repository.remote.as_ref().map(backup::RemoteBackups::display_url);
    let local = repository.directory.display().to_string();
    let Some(base) = lineage.newest_backup() else {
        let location = match remote {
            Some(_) if is_local => format!("{local} (--remote restores from the bucket)"),
            Some(remote) => remote,
            None => local,
        };
        if is_local || repository.incarnations()?.iter().all(|it| lineage.get(it.id).is_some()) {
            return Err(BackupError::NoBackup(location).into());
        }
        let text = format!("{location} has no verified backup of this host's cluster");
        return Err(recovery.no_backup_error(text, &lineage));
    };
    if !selection.is_named() {
        recovery.check_newest(&lineage, &base.meta, false)?;
    }
    let (scratch, snapshot) = recovery.fetch_backup(base, 0, deadline)?;
    let mut selected = SelectedSnapshot {
        _scratch: Some(scratch),
        ..from_backup(&base.meta, snapshot)
    };
    if !is_local {
        let location = remote.filter(|_| base.remote.is_some()).unwrap_or(local);
        selected.description += &format!(" of cluster {} from {location}", base.meta.storage_prefix());
    }
    Ok(selected)
}

/// Records what the new cluster replaces, so that a second restore finds the same backups: this host's previous
/// incarnations, and the restored one unless it is the source of a clone on a host that had data of its own.
pub(super) fn record_lineage(
    spec: &Spec,
    recovery: &Recovery<'_>,
    selected: &SelectedSnapshot,
    state: &Path,
) -> Result<(), BackupError> {
    let own = recovery.repository.lineage(&recovery.host)?;
    let source = selected
        .base
        .as_ref()
        .filter(|base| !own.has_data() || base.cluster_name.as_deref() == Some(spec.token.as_str()));
    own.incarnations
        .into_iter()
        .map(|it| it.id)
        .chain(source.map(BackupMeta::storage_prefix))
        .try_for_each(|id| catalog::record_incarnation(state, id))
}
