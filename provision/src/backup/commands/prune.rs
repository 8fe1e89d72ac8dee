//! `provision backup prune`: removes the backups that the retention does not keep, or that take the server's
//! share of the disk.

use std::collections::BTreeSet;

use clap::Args;
use provision_base::text::pluralize;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use super::common::PHASE;
use crate::backup::catalog::LocalBackups;
use crate::backup::catalog::locations::BackupDirArguments;
use crate::backup::ownership::HostIdentity;
use crate::backup::pruning::{expired_in_dir, plan_for_bucket, plan_for_dir, prune_bucket, prune_dir};
use crate::backup::retention::{KeepReason, PrunePlan};
use crate::backup::stored::{BackupError, BackupInfo, BackupMeta, RemoteBackups, snapshot};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{Spec, StoragePrefix};
use crate::exit_code::Exit;
use crate::host::maintenance;
use crate::host::maintenance::lock::{LockAttempt, try_lock_maintenance};
use crate::host::maintenance::report::deferred;
use crate::host::records::state_file;
use crate::invocation::arguments::TestPaths;
use crate::output::{Output, StepStatus};
use crate::paths;

#[derive(Debug, Args)]
pub(crate) struct PruneArguments {
    #[command(flatten)]
    backup_dir: BackupDirArguments,
    /// Print what would be removed and why each other backup stays, and remove nothing
    #[arg(long, visible_alias = "dry-run")]
    plan: bool,
    /// Do not prune backup.remote
    #[arg(long)]
    local: bool,
    #[command(flatten)]
    test_paths: TestPaths,
}

/// The backups that were removed, or with `--plan` would be.
#[derive(Serialize, JsonSchema)]
pub(crate) struct PrunedBackups {
    /// The names of the local backups.
    removed: Vec<String>,
    /// The names of the backups in the bucket.
    removed_from_remote: Vec<String>,
    /// The number of local backups that stay.
    kept: usize,
    /// With `--plan`: the backups that stay, in the directory and in the bucket.
    #[serde(skip_serializing_if = "Option::is_none")]
    staying: Option<Vec<StayingBackup>>,
}

#[derive(Serialize, JsonSchema)]
struct StayingBackup {
    name: String,
    is_remote: bool,
    /// The first of the reasons for which it stays.
    reason: KeepReason,
}

pub(super) fn run(spec: &Spec, arguments: &PruneArguments, output: &Output) -> Result<Exit, CommandError> {
    let held = try_lock_maintenance(&arguments.test_paths.state_dir, !arguments.plan)?;
    if matches!(held, LockAttempt::Busy) {
        return Ok(deferred(PHASE, output));
    }
    let remote = spec.backup.remote.as_ref().filter(|_| !arguments.local);
    let space = arguments.backup_dir.backups(spec, &arguments.test_paths);
    let shares = space.shares()?;
    let next_backup = space.own()?.last().map_or(0, |newest| newest.size);
    let lacks_space = shares.missing_to_run(next_backup) > 0 || shares.missing_to_keep(0) > 0;

    // A bucket that responds may refuse backups because it is full.
    let responds = |remote| RemoteBackups::open(remote, output.bar(PHASE)).is_ok_and(|it| it.clusters().is_ok());
    if let Err(refusal) = refuse_if_last_backup_failed(&arguments.test_paths)
        && !lacks_space
        && !remote.is_some_and(responds)
    {
        return Err(refusal);
    }

    let (status, word) = if arguments.plan {
        (StepStatus::Pending, "would remove")
    } else {
        (StepStatus::Changed, "removed")
    };
    let show = |names: &[String], place: &str| {
        for name in names {
            output.log(status, PHASE, &format!("{word} {name}{place}"), json!({ "name": name }));
        }
    };

    let mut staying = Vec::new();
    let mut show_reasons = |plan: &PrunePlan, is_remote: bool, displaced: &[String]| {
        let place = if is_remote { " in the remote" } else { "" };
        for (name, reason) in plan.kept() {
            let name = name.to_string();
            if !displaced.contains(&name) {
                let text = format!("{name} stays{place}: {reason}");
                output.log(StepStatus::Ok, PHASE, &text, json!({ "name": name, "reason": reason }));
                staying.push(StayingBackup {
                    name,
                    is_remote,
                    reason,
                });
            }
        }
    };

    let count = space.own()?.len();
    let removed = if arguments.plan {
        let plan = plan_for_dir(space)?;
        let mut expired = plan.expired().names();
        show(&expired, "");
        let mut displaced = Vec::from_iter(space.in_servers_share()?.iter().map(|(backup, _)| backup.to_string()));
        displaced.retain(|name| !expired.contains(name));
        show(
            &displaced,
            " for lack of space, although backup.retention would keep it",
        );
        show_reasons(&plan, false, &displaced);
        expired.extend(displaced);
        expired
    } else {
        if lacks_space {
            space.remove_leftovers()?;
        }
        let mut removed = prune_dir(space, output)?;
        removed.extend(space.return_servers_share(output)?);
        removed
    };
    let removed_remotely = match remote.and(own_incarnation(space)?) {
        Some(id) if arguments.plan => {
            let plan = plan_for_bucket(space, id, output)?;
            show_reasons(&plan, true, &[]);
            plan.expired().names()
        }
        Some(id) => prune_bucket(space, id, output)?,
        None => Vec::new(),
    };
    show(&removed_remotely, " from the remote");

    let kept = count.saturating_sub(removed.len());
    // A count of zero would contradict the lines above it: those of the bucket, or of a backup that has made space.
    let text = if removed.is_empty() {
        format!("{} kept", pluralize(kept, "local backup"))
    } else {
        format!("{word} {}, {kept} kept", pluralize(removed.len(), "local backup"))
    };
    let facts = json!({ "removed": removed.len(), "kept": kept });
    output.log(StepStatus::Ok, PHASE, &text, facts);
    output.result(PrunedBackups {
        removed,
        removed_from_remote: removed_remotely,
        kept,
        staying: arguments.plan.then_some(staying),
    });
    Ok(Exit::Done)
}

/// The backups that a run with `spec` would remove now, by their paths or their names in the bucket.
pub(crate) fn expired_backups(spec: &Spec, output: &Output) -> Result<BTreeSet<String>, CommandError> {
    let dir = spec.backup.dir.as_path();
    if !state_file::may_exist(dir) {
        return Ok(BTreeSet::new());
    }

    let local = expired_in_dir(LocalBackups::configured(spec))?.names();
    let mut expired: BTreeSet<String> = local.iter().map(|name| dir.join(name).display().to_string()).collect();

    if let Some(id) = own_incarnation(LocalBackups::configured(spec))? {
        let remote = plan_for_bucket(LocalBackups::configured(spec), id, output)?
            .expired()
            .names();
        expired.extend(remote.iter().map(|name| format!("{name} in the bucket")));
    }
    Ok(expired)
}

/// The incarnation of this host's newest backup, unless the host has left it: a cloned machine has the backups of its
/// source.
fn own_incarnation(local: LocalBackups<'_>) -> Result<Option<StoragePrefix>, BackupError> {
    let spec = local.spec;
    let host = HostIdentity::query(spec, spec.data_dir.as_path(), local.state);
    let backups = local.own()?;

    // An unreadable backup may be the newest one.
    let all = snapshot::list(local.dir)?;
    let is_newest_enough = host.incarnation.is_none() && all.iter().all(|backup| backup.unreadable.is_none());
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
        .filter(|id| is_newest_enough || host.is_member_of(*id)))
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
