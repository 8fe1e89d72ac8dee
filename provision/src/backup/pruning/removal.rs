//! Executes the plans.

use std::fs::File;
use std::time::Duration;

use serde_json::json;

use super::observe::{Demand, plan_for_bucket, plan_for_dir, read_clock};
use crate::backup::catalog::LocalBackups;
use crate::backup::retention::{Item, NextBackup, Plan, Scope, Space, Subject, Verdict};
use crate::backup::stored::archive::{self, ArchiveStore, Segment};
use crate::backup::stored::store::StoreError;
use crate::backup::stored::{BackupError, BackupInfo, RemoteBackups, snapshot};
use crate::client::for_each_concurrently;
use crate::clock;
use crate::command::Failure;
use crate::config::StoragePrefix;
use crate::desired::space::FileSystem;
use crate::host::clock::doubt::CLOCK_RECORD;
use crate::host::file_error;
use crate::host::maintenance::runs::write_state_file;
use crate::output::{Output, StepStatus};

const PHASE: &str = "backup";
/// ZFS frees blocks a few transaction groups later, each of which takes up to five seconds.
const FREEING_TIMEOUT: Duration = Duration::from_secs(20);
/// A removal has freed nothing if less than this part of its size has come back. Compression may leave that little.
const FREED_DIVISOR: u64 = 20;
/// The writes of other programs hide what a smaller part of the archive frees.
const MEASURABLE_PART: u64 = 16 << 20;

/// The result of [`prune_dir`].
pub(crate) struct Pruned {
    pub(crate) removed: Vec<Item>,
    /// The plan for what is left.
    pub(crate) plan: Plan,
}

/// Executes the plan for the directory. The caller holds the maintenance lock, because a drill or a restore may be reading.
///
/// No size says what a removal frees, so the plan is made again until it removes nothing.
pub(crate) fn prune_dir(
    local: LocalBackups<'_>,
    demand: Demand,
    scope: Scope,
    output: &Output,
) -> Result<Pruned, BackupError> {
    // On a full disk, the earlier record stays as good as it was.
    let _ = write_state_file(&local.state.join(CLOCK_RECORD), &read_clock(local).0.to_bytes());

    let mut removed = Vec::new();
    loop {
        let plan = plan_for_dir(local, demand)?;
        if plan.removals(scope).next().is_none() {
            local.record_displacement(&removed, output);
            return Ok(Pruned { removed, plan });
        }
        if plan.removals(scope).any(|item| item.verdict == Verdict::Displaced) {
            verify_newest(local)?;
        }

        for item in plan.removals(scope) {
            let has_made_space = remove_from_dir(local, item)?;
            report(item, "", output);
            removed.push(item.clone());
            if !has_made_space && item.backup().is_some() {
                local.record_futile_removal(item.bytes, output)?;
                break;
            }
        }
    }
}

/// Makes the space for the `next` backup, or refuses it. Returns what has given way.
pub(crate) fn make_space(local: LocalBackups<'_>, next: NextBackup, output: &Output) -> Result<Vec<Item>, BackupError> {
    let demand = Demand {
        next_backup: Some(next),
        ..Demand::default()
    };
    let Pruned { removed, plan } = prune_dir(local, demand, Scope::OnlyIfShort, output)?;
    match (plan.missing, local.futile_removal()?) {
        (1.., Some(futile)) => Err(BackupError::SpaceNotFreed {
            dir: local.dir.display().to_string(),
            marker: futile.path.display().to_string(),
        }),
        (missing, _) => local.require(&local.shares()?, missing).map(|()| removed),
    }
}

/// Returns false if the item was displaced, and its space has not come back. A snapshot of the file system keeps the blocks,
/// and freed blocks first refill the reserve of root, whose size may be unknown.
fn remove_from_dir(local: LocalBackups<'_>, item: &Item) -> Result<bool, BackupError> {
    let dir = local.dir;
    let is_reserve_known = FileSystem::of(dir)?.reserved.is_some() || local.measured_reserve()?.is_some();
    let usable = || {
        FileSystem::of(dir).map(|found| {
            if is_reserve_known {
                found.free()
            } else {
                found.available.bytes()
            }
        })
    };
    let before = usable()?;
    match &item.subject {
        Subject::Backup { name, .. } => snapshot::remove(dir, *name, &local.author())?,
        Subject::Part(part) => {
            let storage = ArchiveStore::local(dir, &part.store.to_string());
            part.segments.iter().try_for_each(|segment| storage.remove(*segment))?;
        }
    }

    // Other programs write meanwhile, so the first measurement does not wait for the sync.
    let freed = || usable().map_or(0, |now| now.saturating_sub(before));
    let has_come_back = || freed() > item.bytes / FREED_DIVISOR;
    if has_come_back() {
        return Ok(true);
    }
    let opened = File::open(dir).map_err(file_error("open", dir.display()))?;
    nix::unistd::syncfs(&opened).map_err(|errno| file_error("sync", dir.display())(errno.into()))?;

    let is_measured = item.verdict == Verdict::Displaced && (item.backup().is_some() || item.bytes >= MEASURABLE_PART);
    Ok(!is_measured || clock::wait_for(FREEING_TIMEOUT, || has_come_back().then_some(())).is_some())
}

/// The newest backup may soon be the only one, and its disk may have damaged it since it was made.
fn verify_newest(local: LocalBackups<'_>) -> Result<(), BackupError> {
    match local.own()?.iter().rev().find_map(BackupInfo::verified_meta) {
        Some(meta) => snapshot::verify_checksum(&local.dir.join(&meta.name), meta),
        None => Ok(()),
    }
}

/// Executes the plan for the incarnation `id` in the bucket. Returns what it has removed.
pub(crate) fn prune_bucket(
    local: LocalBackups<'_>,
    id: StoragePrefix,
    space: Space,
    output: &Output,
) -> Result<Vec<Item>, BackupError> {
    let Some(remote) = &local.spec.backup.remote else {
        return Ok(Vec::new());
    };
    let plan = plan_for_bucket(local, id, space, output)?;
    let removals = Vec::from_iter(plan.removals(Scope::All).cloned());
    let names = Vec::from_iter(removals.iter().filter_map(|item| Some(item.backup()?.to_string())));
    let segments = Vec::from_iter(removals.iter().flat_map(Item::segments).copied());

    let removed = RemoteBackups::open(remote, output.bar(PHASE))?
        .remove(id, &names)
        .and_then(|()| remove_segments(&archive::open(&local.spec.backup, local.dir, id)?, &segments));
    match removed {
        // A bucket may refuse deletes by design. The listing has shown that the credentials are valid.
        Err(error @ BackupError::Remote(StoreError::Refused { status: 400..500, .. })) => {
            let text = format!("old backups stay in the remote: {}", error.with_advice());
            output.log(StepStatus::Warning, PHASE, &text, json!({}));
            Ok(Vec::new())
        }
        Err(error) => Err(error),
        Ok(()) => {
            removals
                .iter()
                .for_each(|item| report(item, " from the remote", output));
            Ok(removals)
        }
    }
}

/// The segments that a plan removes from the bucket. The archiver removes them a few at a time, between its uploads.
#[derive(Default)]
pub(crate) struct ObsoleteSegments(Vec<Segment>);

impl ObsoleteSegments {
    pub(crate) fn of(plan: &Plan) -> ObsoleteSegments {
        ObsoleteSegments(
            plan.removals(Scope::Archive)
                .flat_map(Item::segments)
                .copied()
                .collect(),
        )
    }

    /// Removes up to `count` of the oldest. After a failure, the rest is left to the next plan.
    pub(crate) fn remove(&mut self, count: usize, storage: &ArchiveStore<'_>) -> Result<(), BackupError> {
        let oldest = Vec::from_iter(self.0.drain(..count.min(self.0.len())));
        remove_segments(storage, &oldest).inspect_err(|_| self.0.clear())
    }
}

fn remove_segments(storage: &ArchiveStore<'_>, segments: &[Segment]) -> Result<(), BackupError> {
    for_each_concurrently(segments, |segment| storage.remove(*segment), |()| {})
}

fn report(item: &Item, place: &str, output: &Output) {
    let is_unexpected = item.verdict == Verdict::Displaced && !item.is_of_archive();
    let status = if is_unexpected {
        StepStatus::Warning
    } else {
        StepStatus::Changed
    };
    let text = format!("removed {}{place}{}", item.subject, item.cause());
    output.log(status, PHASE, &text, item.facts());
}
