//! Gathers what [`retention::plan`] needs to know about the directory and the bucket, and removes the expired backups.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::json;

use crate::backup::catalog::ahead::Records;
use crate::backup::catalog::{BackupRepository, Listings, LocalBackups};
use crate::backup::making::before_upgrade;
use crate::backup::ownership::{HostIdentity, Owner, Place};
use crate::backup::retention::{self, Expired, Policy, Protection, PrunePlan, Quality};
use crate::backup::stored::store::StoreError;
use crate::backup::stored::{
    BackupError, BackupInfo, BackupMeta, BackupName, Incarnation, RemoteBackups, UnixTime, snapshot,
};
use crate::command::Failure;
use crate::config::{Retention, Spec, StoragePrefix};
use crate::host::clock::doubt::{CLOCK_RECORD, ClockReading, ClockRecord};
use crate::host::disk::backup_place::is_archived;
use crate::host::maintenance::runs::write_state_file;
use crate::host::records::state_file;
use crate::output::{Output, StepStatus};
use crate::paths;
use crate::progress::ProgressLine;

const PHASE: &str = "backup";

/// Why each backup in the directory stays under the configured retention.
pub(crate) fn plan_for_dir(local: LocalBackups<'_>) -> Result<PrunePlan, BackupError> {
    let (backups, mut policy) = observe_dir(local, local.spec.backup.retention)?;
    let is_marked = |name: &&BackupName| before_upgrade::is_marked(&local.dir.join(name.to_string()));
    policy.before_upgrade = backups.keys().filter(is_marked).copied().collect();
    Ok(retention::plan(&backups, &policy))
}

/// The backups that the configured retention removes.
pub(crate) fn expired_in_dir(local: LocalBackups<'_>) -> Result<Expired, BackupError> {
    Ok(plan_for_dir(local)?.expired())
}

/// The host's own backups that may go under `retention`. For lack of space, that includes those from before an upgrade.
pub(crate) fn removable_in_dir(local: LocalBackups<'_>, retention: Retention) -> Result<Expired, BackupError> {
    let (backups, policy) = observe_dir(local, retention)?;
    Ok(retention::plan(&backups, &policy).expired())
}

fn observe_dir(
    local: LocalBackups<'_>,
    retention: Retention,
) -> Result<(BTreeMap<BackupName, Quality>, Policy), BackupError> {
    let LocalBackups { spec, dir, .. } = local;
    let own = local.own()?;
    let mut backups = qualities(&own);
    for name in qualities(&local.bases_among(&own)).into_keys() {
        backups.insert(name, Quality::ArchiveBase);
    }
    for (name, quality) in qualities(&snapshot::list(dir)?) {
        let is_unreadable = quality == Quality::Unreadable;
        backups
            .entry(name)
            .or_insert(if is_unreadable { quality } else { Quality::Foreign });
    }

    let mut policy = Policy::new(retention, read_clock(local).1);
    policy.protection = protection(spec, dir);

    // An archive in a bucket has its base backups there.
    if is_archived(spec, dir) && spec.backup.remote.is_none() {
        let repository =
            BackupRepository::open(&spec.backup, dir, ProgressLine::new(PHASE, false))?.seen_by(&local.host());
        let metas = own.iter().filter_map(BackupInfo::verified_meta);
        for id in BTreeSet::from_iter(metas.map(BackupMeta::storage_prefix)) {
            let needed = needed_by_archive(spec, &repository.incarnation(id)?);
            policy.archive_bases.extend(needed);
        }
    }
    Ok((backups, policy))
}

pub(crate) fn qualities(backups: &[BackupInfo]) -> BTreeMap<BackupName, Quality> {
    let entry = |backup: &BackupInfo| {
        let quality = match backup.unreadable {
            Some(_) => Quality::Unreadable,
            None => Quality::of(backup.verified_meta()),
        };
        Some((BackupName::parse(&backup.name)?, quality))
    };
    backups.iter().filter_map(entry).collect()
}

/// A clock that has jumped ahead must not end the periods for which some backups are protected.
fn read_clock(local: LocalBackups<'_>) -> (ClockRecord, ClockReading) {
    let now = UnixTime::now().0;

    // Without a record, as after an upgrade, the backup before the newest one shows the clock at the last run. An
    // unreadable record may have noted a jump before that one.
    let last_run = || {
        let own = local.own().unwrap_or_default();
        let mut names = own.iter().filter_map(|backup| BackupName::parse(&backup.name));
        let trusted = if state_file::may_exist(&local.state.join(CLOCK_RECORD)) {
            names.min()
        } else {
            names.nth_back(1)
        };
        trusted.map_or(now, |name| name.unix_seconds.min(now))
    };
    let record = ClockRecord::current(local.state, now, last_run);
    (record, record.reading(now))
}

/// Returns the names of the removed backups.
pub(crate) fn prune_dir(local: LocalBackups<'_>, output: &Output) -> Result<Vec<String>, BackupError> {
    // On a full disk, the earlier record stays as good as it was.
    let _ = write_state_file(&local.state.join(CLOCK_RECORD), &read_clock(local).0.to_bytes());

    if let Protection::Unknown(why) = protection(local.spec, local.dir) {
        let text = format!("no backup is removed, because a record of a rollback cannot be read: {why}");
        output.log(StepStatus::Warning, PHASE, &text, json!({}));
    }

    let (expired, author) = (expired_in_dir(local)?, local.author());
    for backup in expired.backups() {
        snapshot::remove(local.dir, &backup, &author)?;
        let name = backup.to_string();
        output.log(
            StepStatus::Changed,
            PHASE,
            &format!("removed {name}"),
            json!({ "name": name }),
        );
    }
    Ok(expired.names())
}

/// Why each backup of the incarnation `id` stays in the bucket.
pub(crate) fn plan_for_bucket(
    local: LocalBackups<'_>,
    id: StoragePrefix,
    output: &Output,
) -> Result<PrunePlan, BackupError> {
    let LocalBackups { spec, dir, state } = local;
    let mut host = HostIdentity::query(spec, spec.data_dir.as_path(), state);
    host.running = Some(id);
    let repository = BackupRepository::open(&spec.backup, dir, output.bar(PHASE))?
        .seen_by(&host)
        .listing_once(&Listings::default());
    let Some(remote) = &repository.remote else {
        return Ok(PrunePlan::default());
    };

    let mut backups = BTreeMap::new();
    let listed = remote.list(Some(id))?;
    let metas = Vec::from_iter(listed.iter().flat_map(|backup| &backup.meta));
    let owners = host.owners(&metas, Place::Shared);
    for backup in &listed {
        // The members of a cluster share one retention in the bucket. An upload without metadata has been abandoned.
        let is_own = matches!(owners.whose(backup.meta.as_ref()), Owner::ThisHost | Owner::Peer);
        let quality = if backup.is_complete && backup.meta.is_none() {
            let why = backup.unreadable.as_deref().unwrap_or("it has no metadata");
            let text = format!("{} stays in the remote, because it cannot be read: {why}", backup.name);
            output.log(StepStatus::Warning, PHASE, &text, json!({ "name": backup.name }));
            Quality::Unreadable
        } else if backup.meta.is_some() && !is_own {
            Quality::Foreign
        } else if backup.verified {
            Quality::of(backup.meta.as_ref())
        } else {
            Quality::Invalid
        };
        backups.extend(BackupName::parse(&backup.name).map(|name| (name, quality)));
    }

    let mut policy = Policy::new(spec.backup.retention, UnixTime::now().0.into());
    policy.protection = protection(spec, dir);
    if spec.backup.archive.enabled {
        let mut incarnation = repository.incarnation(id)?;
        incarnation.bases.retain(|base| base.remote.is_some());
        policy.archive_bases = needed_by_archive(spec, &incarnation);

        // A backup that the incarnation leaves out may be the base of the archive.
        let is_seen = |name: &BackupName| incarnation.bases.iter().any(|base| base.meta.name == name.to_string());
        for (name, quality) in &mut backups {
            if !matches!(quality, Quality::Invalid | Quality::Foreign) && !is_seen(name) {
                *quality = Quality::Unreadable;
            }
        }
    }

    let plan = retention::plan(&backups, &policy);
    if !plan.expired().names().is_empty()
        && let Some(text) = remote.versioning_warning()
    {
        output.log(StepStatus::Warning, PHASE, text, json!({}));
    }
    Ok(plan)
}

/// Prunes the backups of the incarnation `id`, and returns their names.
pub(crate) fn prune_bucket(
    local: LocalBackups<'_>,
    id: StoragePrefix,
    output: &Output,
) -> Result<Vec<String>, BackupError> {
    let Some(remote) = &local.spec.backup.remote else {
        return Ok(Vec::new());
    };
    let expired = plan_for_bucket(local, id, output)?.expired();

    // A bucket may refuse deletes by design. The listing has shown that the credentials are valid.
    match RemoteBackups::open(remote, output.bar(PHASE))?.remove_expired(id, &expired) {
        Err(error @ BackupError::Remote(StoreError::Refused { status: 400..500, .. })) => {
            let text = format!("old backups stay in the remote: {}", error.with_advice());
            output.log(StepStatus::Warning, PHASE, &text, json!({}));
            Ok(Vec::new())
        }
        removed => removed.map(|()| expired.names()),
    }
}

fn needed_by_archive(spec: &Spec, incarnation: &Incarnation) -> BTreeSet<BackupName> {
    let needed = incarnation.needed_backups(incarnation.retained_since(&spec.backup.archive, UnixTime::now()));
    needed.iter().filter_map(|name| BackupName::parse(name)).collect()
}

fn protection(spec: &Spec, dir: &Path) -> Protection {
    let own = || HostIdentity::query(spec, spec.data_dir.as_path(), paths::MAINTENANCE_DIR.as_ref()).incarnation;
    Records::protection(dir, own)
}
