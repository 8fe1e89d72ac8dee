//! `provision backup prune`: removes the backups that the retention does not keep.

use std::collections::BTreeSet;
use std::path::Path;

use clap::Args;
use provision_base::text::pluralize;
use serde_json::json;

use super::common::PHASE;
use crate::backup::ahead::Records;
use crate::backup::catalog::{BackupRepository, HostIdentity};
use crate::backup::locations::BackupDirArguments;
use crate::backup::store::StoreError;
use crate::backup::{self, BackupError, BackupInfo, BackupMeta, BackupName, RemoteBackups};
use crate::command::{CommandError, Failure, Hint, shell_command};
use crate::config::{Spec, StoragePrefix};
use crate::exit_code::Exit;
use crate::host::arguments::TestPaths;
use crate::host::maintenance;
use crate::host::maintenance::lock::{LockAttempt, try_lock_maintenance};
use crate::host::maintenance::report::deferred;
use crate::output::{Output, StepStatus};
use crate::{clock, paths};

#[derive(Debug, Args)]
pub(crate) struct PruneArguments {
    #[command(flatten)]
    backup_dir: BackupDirArguments,
    /// Print what would be removed, and remove nothing
    #[arg(long, visible_alias = "dry-run")]
    plan: bool,
    /// Do not prune backup.remote
    #[arg(long)]
    local: bool,
    #[command(flatten)]
    test_paths: TestPaths,
}

pub(super) fn run(spec: &Spec, arguments: &PruneArguments, output: &Output) -> Result<Exit, CommandError> {
    let held = try_lock_maintenance(&arguments.test_paths.state_dir, !arguments.plan)?;
    if matches!(held, LockAttempt::Busy) {
        return Ok(deferred(PHASE, output));
    }
    let remote = spec.backup.remote.as_ref().filter(|_| !arguments.local);
    // A bucket that responds may refuse backups because it is full.
    let responds = |remote| RemoteBackups::open(remote, output.bar(PHASE)).is_ok_and(|it| it.clusters().is_ok());
    if let Err(refusal) = refuse_if_last_backup_failed(&arguments.test_paths)
        && !remote.is_some_and(responds)
    {
        return Err(refusal);
    }
    let dir = arguments.backup_dir.dir(spec);
    let needed = needed_backups(spec, dir, None, output)?;
    let removed = backup::prune(dir, spec.backup.retention, &needed, arguments.plan)?;
    let removed_remotely = match own_incarnation(spec, dir, &arguments.test_paths.state_dir)? {
        Some(id) if remote.is_some() => prune_remote(spec, dir, id, arguments.plan, output)?,
        _ => Vec::new(),
    };
    let (status, word) = if arguments.plan {
        (StepStatus::Pending, "would remove")
    } else {
        (StepStatus::Changed, "removed")
    };
    let local_names = removed.iter().map(|name| (name, ""));
    let remote_names = removed_remotely.iter().map(|name| (name, " from the remote"));
    for (name, location) in local_names.chain(remote_names) {
        let text = format!("{word} {name}{location}");
        output.log(status, PHASE, &text, json!({ "name": name }));
    }
    let kept = backup::list(dir)?.len();
    let kept = if arguments.plan { kept - removed.len() } else { kept };
    let text = format!("{word} {}, {kept} kept", pluralize(removed.len(), "backup"));
    let facts = json!({ "removed": removed.len(), "kept": kept });
    output.log(StepStatus::Ok, PHASE, &text, facts);
    output.result(json!({ "removed": removed, "removed_from_remote": removed_remotely, "kept": kept }));
    Ok(Exit::Done)
}

/// The backups that a run with `spec` would remove now, by their paths or their names in the bucket.
pub(crate) fn expired_backups(spec: &Spec, output: &Output) -> Result<BTreeSet<String>, CommandError> {
    let dir = spec.backup.dir.as_path();
    if !dir.exists() {
        return Ok(BTreeSet::new());
    }

    let needed = needed_backups(spec, dir, None, output)?;
    let local = backup::prune(dir, spec.backup.retention, &needed, true)?;
    let mut expired: BTreeSet<String> = local.iter().map(|name| dir.join(name).display().to_string()).collect();

    if let Some(id) = own_incarnation(spec, dir, paths::MAINTENANCE_DIR.as_ref())? {
        let remote = prune_remote(spec, dir, id, true, output)?;
        expired.extend(remote.iter().map(|name| format!("{name} in the bucket")));
    }
    Ok(expired)
}

/// The incarnation of this host's newest backup, unless the host has left it: a cloned machine has the backups of its
/// source.
fn own_incarnation(spec: &Spec, dir: &Path, state_dir: &Path) -> Result<Option<StoragePrefix>, BackupError> {
    let host = HostIdentity::query(spec, spec.data_dir.as_path(), state_dir);
    let backups = backup::list(dir)?;
    Ok(backups
        .iter()
        .rev()
        .find_map(BackupInfo::verified_meta)
        .filter(|meta| {
            meta.cluster_name
                .as_ref()
                .is_none_or(|name| name == spec.token.as_str())
        })
        .map(BackupMeta::storage_prefix)
        .filter(|id| host.incarnation.is_none() || host.is_member_of(*id)))
}

/// Prunes the backups of the incarnation `id` in the bucket, and returns their names.
pub(super) fn prune_remote(
    spec: &Spec,
    dir: &Path,
    id: StoragePrefix,
    dry_run: bool,
    output: &Output,
) -> Result<Vec<String>, BackupError> {
    let Some(remote) = &spec.backup.remote else {
        return Ok(Vec::new());
    };
    let remote = RemoteBackups::open(remote, output.bar(PHASE))?;
    let needed = needed_backups(spec, dir, Some(id), output)?;
    // List the backups first, so that a refused delete cannot be due to invalid credentials.
    for backup in remote.list(Some(id))? {
        if backup.is_complete
            && let Some(why) = backup.unreadable
        {
            let text = format!("{} stays in the remote, because it cannot be read: {why}", backup.name);
            output.log(StepStatus::Warning, PHASE, &text, json!({ "name": backup.name }));
        }
    }
    match remote.prune(id, spec.backup.retention, &needed, dry_run) {
        // A bucket may refuse deletes by design, so a refusal is only a warning.
        Err(error @ BackupError::Remote(StoreError::Refused { status: 400..500, .. })) => {
            let text = format!("old backups stay in the remote: {}", error.with_advice());
            output.log(StepStatus::Warning, PHASE, &text, json!({}));
            Ok(Vec::new())
        }
        Ok(removed)
            if !removed.is_empty()
                && let Some(text) = remote.versioning_warning() =>
        {
            output.log(StepStatus::Warning, PHASE, text, json!({}));
            Ok(removed)
        }
        removed => removed,
    }
}

/// Refuses to prune while backups are failing, because no new backups would replace the removed ones.
fn refuse_if_last_backup_failed(test_paths: &TestPaths) -> Result<(), CommandError> {
    let runs = maintenance::last_runs(&test_paths.state_file(paths::BACKUP_RUNS))?;
    match runs.and_then(|runs| runs.result) {
        Some(code) if code != Exit::Done.code() => Err(CommandError::refused(format!(
            "the last backup failed (exit code {code}), so nothing is removed"
        ))
        .hint(Hint::run(
            "first make a new one",
            shell_command!["provision", "backup", "create"],
        ))),
        _ => Ok(()),
    }
}

/// Removes the backups that the retention policy does not keep, and returns how many were removed.
pub(super) fn remove_old(dir: &Path, spec: &Spec, output: &Output) -> Result<usize, BackupError> {
    let needed = needed_backups(spec, dir, None, output)?;
    let removed = backup::prune(dir, spec.backup.retention, &needed, false)?;
    for name in &removed {
        let text = format!("removed {name}");
        output.log(StepStatus::Changed, PHASE, &text, json!({ "name": name }));
    }
    Ok(removed.len())
}

/// The backups that stay whatever the retention says: those of [`needed_by_archive`], and all from before an undecided
/// rollback.
fn needed_backups(
    spec: &Spec,
    dir: &Path,
    in_remote: Option<StoragePrefix>,
    output: &Output,
) -> Result<BTreeSet<String>, BackupError> {
    let mut needed = needed_by_archive(spec, dir, in_remote, output)?;
    let own = || HostIdentity::query(spec, spec.data_dir.as_path(), paths::MAINTENANCE_DIR.as_ref()).incarnation;
    let Some(until) = Records::protected_until(dir, own) else {
        return Ok(needed);
    };

    let names: Vec<String> = match spec.backup.remote.as_ref().zip(in_remote) {
        Some((remote, id)) => {
            let backups = RemoteBackups::open(remote, output.bar(PHASE))?.list(Some(id))?;
            backups.into_iter().map(|backup| backup.name).collect()
        }
        None => backup::list(dir)?.into_iter().map(|backup| backup.name).collect(),
    };
    let is_protected = |name: &String| BackupName::parse(name).is_some_and(|name| name.unix_seconds <= until);
    needed.extend(names.into_iter().filter(is_protected));
    Ok(needed)
}

/// The base backups that the log archive needs for its retention period. If `in_remote` names a cluster, these are that
/// cluster's remote backups; otherwise they are local backups.
fn needed_by_archive(
    spec: &Spec,
    dir: &Path,
    in_remote: Option<StoragePrefix>,
    output: &Output,
) -> Result<BTreeSet<String>, BackupError> {
    let mut needed = BTreeSet::new();
    if !spec.backup.archive.enabled || in_remote.is_some() != spec.backup.remote.is_some() {
        return Ok(needed);
    }
    let repository = BackupRepository::open(&spec.backup, dir, output.bar(PHASE))?;
    let ids = match in_remote {
        Some(id) => BTreeSet::from([id]),
        None => repository.ids()?,
    };
    for id in ids {
        let mut incarnation = repository.incarnation(id)?;
        incarnation
            .bases
            .retain(|base| base.remote.is_some() == in_remote.is_some());
        let since = incarnation.retained_since(&spec.backup.archive, clock::unix_seconds());
        needed.extend(incarnation.needed_backups(since));
    }
    Ok(needed)
}
