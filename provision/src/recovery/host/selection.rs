//! Selects, fetches and verifies the snapshot of `provision restore`.

use std::path::{Path, PathBuf};

use clap::Args;
use serde::{Deserialize, Serialize};

use super::rebuild::Rebuild;
use crate::backup::catalog::locations::remote_of;
use crate::backup::reading::replay::{BackupSelection, Recovery, RestoreTarget};
use crate::backup::stored::snapshot::VerifiedBackup;
use crate::backup::{self, BackupError, BackupMeta};
use crate::clock::Deadline;
use crate::command::{CommandError, ErrorKind, Hint};
use crate::config::StoragePrefix;
use crate::host::ServerTool;
use crate::recovery::data::SelectedSnapshot;
use crate::recovery::data::reader::HostReader;
use crate::recovery::request::Goal;
use crate::survey::{Position, Survey};

#[derive(Debug, Default, Args, Serialize, Deserialize)]
pub(crate) struct SourceArguments {
    /// Name of the backup; defaults to the newest one, with the log archive that follows it
    #[arg(value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Restore this snapshot file, whatever its origin, instead of a backup
    #[arg(long, value_name = "FILE", conflicts_with_all = ["name", "remote"])]
    pub(crate) file: Option<PathBuf>,
    /// Restore from backup.remote
    #[arg(long)]
    pub(crate) remote: bool,
    /// Restore the state at the start of this second, using the log archive: "10 minutes ago", 10m, "2026-12-20
    /// 14:03:10 UTC", or "latest" for the end of the archive
    #[arg(long, value_name = "TIME", conflicts_with = "file")]
    pub(crate) at: Option<String>,
    /// Restore this cluster instead of this host's, as `provision backup list --remote` names it
    #[arg(long = "from-cluster", value_name = "ID", conflicts_with = "file")]
    pub(crate) cluster: Option<StoragePrefix>,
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
    pub(crate) fn require_same_on_all_hosts(&self) -> Result<(), CommandError> {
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

    /// Whether the operator asks for the newest stored data, and not for a certain state.
    pub(crate) fn is_latest(&self) -> bool {
        self.file.is_none() && self.name.is_none() && self.at.as_deref().is_none_or(|at| at == "latest")
    }

    pub(in crate::recovery) fn goal(&self) -> Goal {
        if self.is_latest() {
            Goal::RestoreLatest
        } else {
            Goal::RestoreNamed
        }
    }

    /// Adds to `survey` what was passed over, because it cannot be read.
    pub(super) fn select(
        &self,
        rebuild: &Rebuild<'_>,
        recovery: &Recovery<'_>,
        survey: &mut Survey,
    ) -> Result<SelectedSnapshot, CommandError> {
        if self.remote {
            remote_of(rebuild.spec)?;
        }
        let (dir, tool, deadline) = (recovery.repository.directory, &recovery.tool, rebuild.deadline);
        let is_local = !self.needs_bucket(dir);
        let selection = BackupSelection {
            backup: self.name.as_deref(),
            cluster: self.cluster,
            is_remote_only: self.remote,
        };

        let selected = match (&self.file, &self.at, &self.name) {
            _ if self.is_latest() => {
                let mut reader = HostReader::new(recovery.scratch(), recovery, &rebuild.member, selection, deadline)?;
                reader.add_stored(survey)?;
                reader.into_snapshot()?
            }
            (Some(file), ..) => from_file(file, tool, deadline)?,
            (_, Some(at), _) => at_time(recovery, RestoreTarget::parse("--at", at)?, selection, deadline)?,
            (.., Some(name)) if is_local && backup::list(dir)?.iter().any(|backup| backup.name == *name) => {
                let VerifiedBackup { meta, content } = backup::verify(dir, name, tool, deadline)?;
                from_backup(&meta, dir.join(name).join("snapshot.db"), content.keys)
            }
            _ => named_backup(recovery, selection, deadline)?,
        };

        if !selection.is_named() && self.file.is_none() {
            selected.require_keys(recovery)?;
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

fn from_file(file: &Path, tool: &ServerTool, deadline: Deadline) -> Result<SelectedSnapshot, CommandError> {
    let status = tool.current_status(file, deadline.remaining()).map_err(|error| {
        if error.is_corruption() {
            let cause = format!("{} is damaged: {}", file.display(), error.finding());
            CommandError::new(ErrorKind::VerificationFailed, cause)
        } else {
            BackupError::Tool(error).into()
        }
    })?;
    Ok(SelectedSnapshot {
        snapshot: file.to_owned(),
        description: file.display().to_string(),
        token_suffix: format!("{:08x}", status.hash),
        origin: None,
        position: Position::committed(0, 0, status.revision),
        keys: Some(status.pairs),
        base: None,
        scratch: None,
    })
}

fn from_backup(meta: &BackupMeta, snapshot: PathBuf, keys: u64) -> SelectedSnapshot {
    SelectedSnapshot {
        snapshot,
        description: meta.name.clone(),
        token_suffix: format!("{:08x}", meta.content_hash),
        origin: Some(meta.storage_prefix()),
        position: Position::committed(0, meta.log_index.unwrap_or_default().0, meta.revision),
        keys: Some(keys),
        base: Some(meta.clone()),
        scratch: None,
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
        origin: Some(origin),
        position: Position::committed(replayed.term, replayed.index, replayed.revision),
        keys: Some(replayed.keys),
        base: Some(restored.base),
        scratch: Some(restored.scratch),
    })
}

/// Fetches the backup that the operator has named.
fn named_backup(
    recovery: &Recovery<'_>,
    selection: BackupSelection<'_>,
    deadline: Deadline,
) -> Result<SelectedSnapshot, CommandError> {
    let lineage = recovery.lineage(selection, |_| false)?;
    let base = lineage.newest_backup().ok_or_else(|| recovery.no_backup_at_all())?;
    let location = match &recovery.repository.remote {
        Some(remote) if base.remote.is_some() => remote.display_url(),
        _ => recovery.repository.directory.display().to_string(),
    };

    let (scratch, snapshot, content) = recovery.fetch_backup(base, 0, deadline)?;
    Ok(SelectedSnapshot {
        description: format!(
            "{} of cluster {} from {location}",
            base.meta.name,
            base.meta.storage_prefix()
        ),
        scratch: Some(scratch),
        ..from_backup(&base.meta, snapshot, content.keys)
    })
}
