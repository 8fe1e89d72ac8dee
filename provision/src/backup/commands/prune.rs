//! `provision backup prune`: shows or executes the plans for the directory and for the bucket.

use std::collections::BTreeSet;

use clap::Args;
use provision_base::text::pluralize;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use super::common::PHASE;
use crate::backup::catalog::LocalBackups;
use crate::backup::catalog::ahead::Records;
use crate::backup::catalog::locations::BackupDirArguments;
use crate::backup::ownership::HostIdentity;
use crate::backup::pruning::{Demand, plan_for_bucket, plan_for_dir, prune_bucket, prune_dir};
use crate::backup::retention::{Item, KeepReason, Protection, Scope, Space, Subject, Verdict};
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
    /// Print what would be removed and why the rest stays, and remove nothing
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
    /// The parts of the log archive that go, and with `--plan` also those that stay.
    archive: Vec<ArchivePart>,
}

#[derive(Serialize, JsonSchema)]
struct ArchivePart {
    /// The times at which its first and its last segment end, in RFC 3339 format and UTC.
    from: String,
    until: String,
    bytes: u64,
    is_remote: bool,
    /// `expired` or `displaced` if it goes, and otherwise why it stays.
    reason: Verdict,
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
    let plan = plan_for_dir(space, Demand::default())?;
    let next_backup = space.own()?.last().map_or(0, |newest| newest.size);
    let lacks_space = plan.is_short || space.shares()?.missing_to_run(next_backup) > 0;

    // A bucket that responds may refuse backups because it is full.
    let responds = |remote| RemoteBackups::open(remote, output.bar(PHASE)).is_ok_and(|it| it.clusters().is_ok());
    if let Err(refusal) = refuse_if_last_backup_failed(&arguments.test_paths)
        && !lacks_space
        && !remote.is_some_and(responds)
    {
        return Err(refusal);
    }

    if plan
        .items
        .iter()
        .any(|item| item.verdict == Verdict::Stays(KeepReason::UnreadableRecord))
        && let Protection::Unknown(why) = Records::protection(space.dir, || space.host().incarnation)
    {
        let text = format!("no backup is removed, because a record of a rollback cannot be read: {why}");
        output.log(StepStatus::Warning, PHASE, &text, json!({}));
    }

    // A run has only the items that it has removed.
    let count = space.own()?.len();
    let in_dir = if arguments.plan {
        show(&plan.items, ["", ""], output);
        plan.items
    } else {
        space.remove_leftovers()?;
        prune_dir(space, Demand::default(), Scope::All, output)?.removed
    };
    let in_bucket = match remote.and(own_incarnation(space)?) {
        Some(id) if arguments.plan => {
            let items = plan_for_bucket(space, id, Space::Unknown, output)?.items;
            show(&items, [" from the remote", " in the remote"], output);
            items
        }
        Some(id) => prune_bucket(space, id, Space::Unknown, output)?,
        None => Vec::new(),
    };

    let mut result = PrunedBackups {
        removed: removed_backups(&in_dir),
        removed_from_remote: removed_backups(&in_bucket),
        kept: 0,
        staying: arguments.plan.then(Vec::new),
        archive: Vec::new(),
    };
    result.kept = count.saturating_sub(result.removed.len());
    for (items, is_remote) in [(in_dir, false), (in_bucket, true)] {
        items.iter().for_each(|item| result.add(item, is_remote));
    }

    // A count of zero would contradict the lines above it: those of the bucket, or of the archive.
    let (removed, kept) = (result.removed.len(), result.kept);
    let text = match (removed, arguments.plan) {
        (0, _) => format!("{} kept", pluralize(kept, "local backup")),
        (_, true) => format!("would remove {}, {kept} kept", pluralize(removed, "local backup")),
        (_, false) => format!("removed {}, {kept} kept", pluralize(removed, "local backup")),
    };
    output.log(
        StepStatus::Ok,
        PHASE,
        &text,
        json!({ "removed": removed, "kept": kept }),
    );
    output.result(result);
    Ok(Exit::Done)
}

impl PrunedBackups {
    fn add(&mut self, item: &Item, is_remote: bool) {
        match (&item.subject, item.verdict, &mut self.staying) {
            (Subject::Part(part), reason, _) => {
                let ([from, until], bytes) = (part.times().map(|time| time.to_string()), item.bytes);
                self.archive.push(ArchivePart {
                    from,
                    until,
                    bytes,
                    is_remote,
                    reason,
                });
            }
            (Subject::Backup { name, .. }, Verdict::Stays(reason), Some(staying)) => {
                let name = name.to_string();
                staying.push(StayingBackup {
                    name,
                    is_remote,
                    reason,
                });
            }
            (Subject::Backup { .. }, ..) => {}
        }
    }
}

/// Prints the verdicts of a plan.
fn show(items: &[Item], [from_place, in_place]: [&str; 2], output: &Output) {
    for item in items {
        let (status, text) = match item.verdict {
            Verdict::Stays(reason) => (StepStatus::Ok, format!("{} stays{in_place}: {reason}", item.subject)),
            _ => (
                StepStatus::Pending,
                format!("would remove {}{from_place}{}", item.subject, item.cause()),
            ),
        };
        output.log(status, PHASE, &text, item.facts());
    }
}

fn removed_backups(items: &[Item]) -> Vec<String> {
    let removed = items.iter().filter(|item| !item.stays());
    removed.filter_map(|item| Some(item.backup()?.to_string())).collect()
}

/// The backups that a run with `spec` would remove now, by their paths or their names in the bucket.
pub(crate) fn expired_backups(spec: &Spec, output: &Output) -> Result<BTreeSet<String>, CommandError> {
    let dir = spec.backup.dir.as_path();
    if !state_file::may_exist(dir) {
        return Ok(BTreeSet::new());
    }

    let local = removed_backups(&plan_for_dir(LocalBackups::configured(spec), Demand::default())?.items);
    let mut expired: BTreeSet<String> = local.iter().map(|name| dir.join(name).display().to_string()).collect();

    if let Some(id) = own_incarnation(LocalBackups::configured(spec))? {
        let plan = plan_for_bucket(LocalBackups::configured(spec), id, Space::Unknown, output)?;
        let remote = removed_backups(&plan.items);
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
