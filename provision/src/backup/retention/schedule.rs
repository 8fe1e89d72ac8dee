//! Why each backup stays, apart from the log archive and the space.

use std::collections::BTreeMap;
use std::time::Duration;

use super::input::{ListedBackup, Policy, Quality};
use super::outcome::KeepReason;
use crate::backup::stored::snapshot::Mark;
use crate::backup::stored::{BackupName, UnixTime};
use crate::config::{Retention, StoragePrefix};

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
const WEEK: u64 = 7 * DAY;
/// The offset that makes weeks start on a Monday, given that 1970 started on a Thursday.
const MONDAY_SHIFT: u64 = 3 * DAY;
/// How long the last backup of each incarnation stays, because its successor may have been created by mistake.
const LAST_BACKUP_MIN_RETENTION: Duration = Duration::from_secs(30 * DAY);
/// How long a backup from before an upgrade stays, and the last one made by hand. The schedule keeps the newest backup of
/// each period, so the first backup after a change would otherwise displace the last one before it.
const BEFORE_CHANGE_MIN_RETENTION: Duration = Duration::from_secs(WEEK);

/// The first reason for which each backup stays under `retention`, if it has one.
pub(super) fn reasons(
    listed: &BTreeMap<BackupName, ListedBackup>,
    retention: Retention,
    policy: &Policy<'_>,
) -> BTreeMap<BackupName, Option<KeepReason>> {
    let now = policy.clock.now;
    let backups = &BTreeMap::from_iter(listed.iter().map(|(name, backup)| (*name, backup.quality)));

    // 1. The schedule. A doubtful backup competes only with its like.
    let trusted = schedule(listed, Quality::is_trusted, retention, now);
    let doubtful = schedule(
        listed,
        |quality| matches!(quality, Quality::Doubtful { .. }),
        retention,
        now,
    );
    let oldest_unreadable = backups.keys().find(|name| backups[*name] == Quality::Unreadable);
    let oldest_kept = trusted
        .keys()
        .next()
        .map(|oldest| oldest.min(oldest_unreadable.unwrap_or(oldest)));
    let by_schedule = |name: &BackupName, quality: Quality| {
        let follows_kept = Some(name) >= oldest_kept;
        match quality {
            Quality::Foreign => Some(KeepReason::OtherHost),
            Quality::Unreadable => Some(KeepReason::Unreadable),
            // The clock has been changed, and it is unknown which of the two times is correct.
            _ if name.unix_seconds > now => Some(KeepReason::FutureDated),
            Quality::Trusted { .. } => trusted.get(name).copied(),
            Quality::Doubtful { .. } if follows_kept => doubtful.get(name).copied(),
            Quality::Invalid if follows_kept => Some(KeepReason::NotOldest),
            Quality::Doubtful { .. } | Quality::Invalid => None,
        }
    };

    // 2. A later backup need not be a better one: its member may have been cut off, or have started empty, or a clock was
    // wrong. So no backup is removed unless the next one that stays has reached its revision.
    let mut reasons = BTreeMap::new();
    let mut next_kept = None;
    for (name, quality) in backups.iter().rev() {
        let mut reason = by_schedule(name, *quality);
        if let Some((_, revision)) = quality.content() {
            if next_kept < Some(revision) {
                reason.get_or_insert(KeepReason::HigherRevision);
            }
            if reason.is_some() {
                next_kept = Some(revision);
            }
        } else if *quality == Quality::Unreadable {
            next_kept = next_kept.min(Some(name.revision));
        }
        reasons.insert(*name, reason);
    }

    // 3. The protections. A clock that has jumped ahead ends none of their periods.
    let mut by_age = Vec::from_iter(backups);
    by_age.sort_by_key(|(name, _)| name.sort_key(now));
    let last_of_store: BTreeMap<StoragePrefix, &BackupName> = by_age
        .into_iter()
        .filter_map(|(name, quality)| Some((quality.content()?.0, name)))
        .collect();
    let is_manual = |name: &&BackupName| listed[*name].mark == Some(Mark::Manual) && backups[*name].content().is_some();
    let last_manual = listed.keys().filter(is_manual).max_by_key(|name| name.sort_key(now));
    let by_protection = |name: &BackupName| {
        let age = UnixTime(policy.clock.earliest()).since(UnixTime(name.unix_seconds));
        if age < LAST_BACKUP_MIN_RETENTION && last_of_store.values().any(|last| *last == name) {
            Some(KeepReason::LastOfIncarnation)
        } else if let Some(reason) = policy.protection.reason(UnixTime(name.unix_seconds)) {
            Some(reason)
        } else if age >= BEFORE_CHANGE_MIN_RETENTION {
            None
        } else if listed[name].mark == Some(Mark::BeforeUpgrade) {
            Some(KeepReason::BeforeUpgrade)
        } else {
            (last_manual == Some(name)).then_some(KeepReason::LastManual)
        }
    };
    for (name, reason) in &mut reasons {
        *reason = reason.or_else(|| by_protection(name));
    }

    reasons
}

/// Those of the eligible backups that the retention keeps.
///
/// For each of hours, days and weeks, the newest backup of each of the last N periods *that have one* is kept. So a
/// host that was off for a month does not lose its old backups when it makes a new one. The newest backup is always kept.
///
/// A backup that is dated in the future uses no slot; otherwise the backup just made would be removed as the oldest. Nor does one
/// that the archiver has made, so that a burst of writes ends no period.
fn schedule(
    backups: &BTreeMap<BackupName, ListedBackup>,
    is_eligible: fn(Quality) -> bool,
    retention: Retention,
    now: u64,
) -> BTreeMap<BackupName, KeepReason> {
    let eligible = backups
        .iter()
        .filter(|(name, backup)| name.unix_seconds <= now && is_eligible(backup.quality));
    let mut newest_first = Vec::from_iter(eligible.rev().map(|(name, _)| *name));

    let Retention { hourly, daily, weekly } = retention;
    let mut kept = BTreeMap::from_iter(newest_first.first().map(|name| (*name, KeepReason::Newest)));
    newest_first.retain(|name| backups[name].mark != Some(Mark::ArchiveBase));
    for (reason, count, length, shift) in [
        (KeepReason::Hourly, hourly, HOUR, 0),
        (KeepReason::Daily, daily, DAY, 0),
        (KeepReason::Weekly, weekly, WEEK, MONDAY_SHIFT),
    ] {
        let mut last_of_periods = newest_first.clone();
        last_of_periods.dedup_by_key(|name| (name.unix_seconds + shift) / length);
        for name in last_of_periods.into_iter().take(count as usize) {
            kept.entry(name).or_insert(reason);
        }
    }
    kept
}
