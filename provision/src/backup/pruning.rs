//! Removes the backups that neither the retention, nor the log archive, nor an undecided rollback needs.
//!
//! For each place, one function finds them, and another removes what that one has found.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::json;

use super::ahead::Records;
use super::catalog::{BackupRepository, HostIdentity, Incarnation};
use super::retention::Expired;
use super::store::StoreError;
use super::{
    BackupError, BackupInfo, BackupMeta, BackupName, LocalBackups, RemoteBackups, UnixTime, before_upgrade, snapshot,
};
use crate::command::Failure;
use crate::config::{Retention, Spec, StoragePrefix};
use crate::host::clock_doubt::{CLOCK_RECORD, ClockReading, ClockRecord};
use crate::host::maintenance::runs::write_state_file;
use crate::output::{Output, StepStatus};
use crate::paths;
use crate::progress::ProgressLine;

const PHASE: &str = "backup";

/// The backups that the configured retention removes.
pub(super) fn expired_in_dir(local: LocalBackups<'_>) -> Result<Expired, BackupError> {
    let expired = removable_in_dir(local, local.spec.backup.retention)?;
    let earliest = UnixTime(read_clock(local).1.earliest());
    Ok(before_upgrade::except_marked(expired, local.dir, earliest))
}

/// A clock that has jumped ahead must not end the periods for which some backups are protected.
fn read_clock(local: LocalBackups<'_>) -> (ClockRecord, ClockReading) {
    let now = UnixTime::now().0;

    // Without a record, as after an upgrade, the backup before the newest one shows the clock at the last run.
    let last_run = || {
        let own = local.own().unwrap_or_default();
        let previous = own
            .iter()
            .filter_map(|backup| BackupName::parse(&backup.name))
            .nth_back(1);
        previous.map_or(now, |name| name.unix_seconds.min(now))
    };
    let record = ClockRecord::current(local.state, now, last_run);
    (record, record.reading(now))
}

/// The host's own backups that may go under `retention`. For lack of space, that includes those from before an upgrade.
pub(super) fn removable_in_dir(local: LocalBackups<'_>, retention: Retention) -> Result<Expired, BackupError> {
    let LocalBackups { spec, dir, .. } = local;
    let own = local.own()?;
    let mut expired = snapshot::expired(&own, retention, read_clock(local).1);

    // An archive in a bucket has its base backups there.
    if spec.backup.archive.enabled && spec.backup.remote.is_none() {
        let repository = BackupRepository::open(&spec.backup, dir, ProgressLine::new(PHASE, false))?;
        let metas = own.iter().filter_map(BackupInfo::verified_meta);
        for id in BTreeSet::from_iter(metas.map(BackupMeta::storage_prefix)) {
            expired = expired.except(&needed_by_archive(spec, &repository.incarnation(id)?));
        }
    }
    Ok(except_before_rollback(expired, spec, dir))
}

/// Returns the names of the removed backups.
pub(super) fn prune_dir(local: LocalBackups<'_>, output: &Output) -> Result<Vec<String>, BackupError> {
    // On a full disk, the earlier record stays as good as it was.
    let _ = write_state_file(&local.state.join(CLOCK_RECORD), &read_clock(local).0.to_bytes());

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

pub(super) fn expired_in_bucket(
    spec: &Spec,
    dir: &Path,
    id: StoragePrefix,
    output: &Output,
) -> Result<Expired, BackupError> {
    let repository = BackupRepository::open(&spec.backup, dir, output.bar(PHASE))?;
    let Some(remote) = &repository.remote else {
        return Ok(Expired::default());
    };

    let mut needed = BTreeSet::new();
    if spec.backup.archive.enabled {
        let mut incarnation = repository.incarnation(id)?;
        incarnation.bases.retain(|base| base.remote.is_some());
        needed = needed_by_archive(spec, &incarnation);
    }

    for backup in remote.list(Some(id))? {
        if backup.is_complete
            && let Some(why) = backup.unreadable
        {
            let text = format!("{} stays in the remote, because it cannot be read: {why}", backup.name);
            output.log(StepStatus::Warning, PHASE, &text, json!({ "name": backup.name }));
        }
    }

    let expired = except_before_rollback(remote.expired(id, spec.backup.retention)?.except(&needed), spec, dir);
    if !expired.names().is_empty()
        && let Some(text) = remote.versioning_warning()
    {
        output.log(StepStatus::Warning, PHASE, text, json!({}));
    }
    Ok(expired)
}

/// Prunes the backups of the incarnation `id`, and returns their names.
pub(super) fn prune_bucket(
    spec: &Spec,
    dir: &Path,
    id: StoragePrefix,
    output: &Output,
) -> Result<Vec<String>, BackupError> {
    let Some(remote) = &spec.backup.remote else {
        return Ok(Vec::new());
    };
    let expired = expired_in_bucket(spec, dir, id, output)?;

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

fn needed_by_archive(spec: &Spec, incarnation: &Incarnation) -> BTreeSet<String> {
    incarnation.needed_backups(incarnation.retained_since(&spec.backup.archive, UnixTime::now()))
}

/// Until the operator has decided about a rollback, any earlier backup may have the writes that the cluster lacks.
fn except_before_rollback(expired: Expired, spec: &Spec, dir: &Path) -> Expired {
    let own = || HostIdentity::query(spec, spec.data_dir.as_path(), paths::MAINTENANCE_DIR.as_ref()).incarnation;
    let until = Records::protected_until(dir, own);
    let is_protected = |name: &String| BackupName::parse(name).is_some_and(|name| Some(name.unix_seconds) <= until);
    let protected = expired.names().into_iter().filter(is_protected).collect();
    expired.except(&protected)
}
