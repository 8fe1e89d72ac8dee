//! Decides why each backup stays, in the directory and in the bucket alike. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use schemars::JsonSchema;
use serde::Serialize;

use crate::backup::stored::{BackupMeta, BackupName, UnixTime};
use crate::config::{Retention, StoragePrefix};
use crate::host::clock::doubt::ClockReading;

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
const WEEK: u64 = 7 * DAY;
/// The offset that makes weeks start on a Monday, given that 1970 started on a Thursday.
const MONDAY_SHIFT: u64 = 3 * DAY;
/// How long the last backup of each incarnation stays, because its successor may have been created by mistake.
const LAST_BACKUP_MIN_RETENTION: Duration = Duration::from_secs(30 * DAY);
/// How long a backup from before an upgrade stays. The schedule keeps the newest backup of each period, so the first
/// backup of the new server would otherwise displace the last one of the old server.
const BEFORE_UPGRADE_MIN_RETENTION: Duration = Duration::from_secs(WEEK);

/// What is known about the content of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Quality {
    /// It is verified, and a quorum has confirmed its data.
    Trusted { store: StoragePrefix, revision: u64 },
    /// It is intact, but its member may have been cut off, or have had other data than the majority.
    Doubtful { store: StoragePrefix, revision: u64 },
    /// It is known to be incomplete or damaged.
    Invalid,
    /// Its metadata cannot be read. It may be the best backup, so it stays, and replaces no other.
    Unreadable,
    /// It is not this host's to remove.
    Foreign,
    /// A default archive has made it, and removes it too. It replaces no other.
    ArchiveBase,
}

/// The backups that a rollback protects. Until the operator has decided, any of them may have the writes that the cluster
/// lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Protection {
    None,
    /// Those up to this Unix time.
    Until(u64),
    /// All, because a record of a rollback cannot be read, for this reason.
    Unknown(String),
}

/// All that the decision depends on, besides the backups.
#[derive(Clone, Debug)]
pub(crate) struct Policy {
    pub(crate) retention: Retention,
    pub(crate) clock: ClockReading,
    /// The backups from which the log archive is replayed.
    pub(crate) archive_bases: BTreeSet<BackupName>,
    pub(crate) before_upgrade: BTreeSet<BackupName>,
    pub(crate) protection: Protection,
}

/// Why a backup stays. Scripts read the names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum KeepReason {
    OtherHost,
    Unreadable,
    FutureDated,
    Newest,
    Hourly,
    Daily,
    Weekly,
    /// It is incomplete or damaged, and goes with the backups before it.
    NotOldest,
    HigherRevision,
    LastOfIncarnation,
    BeforeUpgrade,
    ArchiveBase,
    Rollback,
    UnreadableRecord,
}

/// The reason for which each backup stays; `None` if it goes.
#[derive(Debug, Default)]
pub(crate) struct PrunePlan(BTreeMap<BackupName, Option<KeepReason>>);

/// Backups that have no reason to stay, oldest first. Only this module creates the value, and a removal needs it.
#[derive(Debug, Default)]
pub(crate) struct Expired(BTreeSet<BackupName>);

/// One of the [`Expired`] backups.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Removable(BackupName);

impl Removable {
    /// A base of a default archive, which the retention does not manage.
    pub(crate) fn archive_base(name: BackupName) -> Removable {
        Removable(name)
    }
}

impl fmt::Display for Removable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl fmt::Display for KeepReason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            KeepReason::OtherHost => "it is not known to be this host's",
            KeepReason::Unreadable => "its metadata cannot be read",
            KeepReason::FutureDated => "it is dated in the future",
            KeepReason::Newest => "it is the newest backup",
            KeepReason::Hourly => "it is the last backup of its hour",
            KeepReason::Daily => "it is the last backup of its day",
            KeepReason::Weekly => "it is the last backup of its week",
            KeepReason::NotOldest => "it is incomplete or damaged, and goes with the backups before it",
            KeepReason::HigherRevision => "the next backup that stays has not reached its revision",
            KeepReason::LastOfIncarnation => "it is the last backup of its incarnation, and less than 30 days old",
            KeepReason::BeforeUpgrade => "it is from before an upgrade, and less than a week old",
            KeepReason::ArchiveBase => "the log archive continues it",
            KeepReason::Rollback => "it may have writes that were rolled back",
            KeepReason::UnreadableRecord => "a record of a rollback cannot be read",
        })
    }
}

impl Quality {
    pub(crate) fn of(verified: Option<&BackupMeta>) -> Quality {
        let Some(meta) = verified else {
            return Quality::Invalid;
        };
        let (store, revision) = (meta.storage_prefix(), meta.revision);
        if meta.doubt().is_none() {
            Quality::Trusted { store, revision }
        } else {
            Quality::Doubtful { store, revision }
        }
    }

    /// The store and the revision of a verified backup.
    fn content(self) -> Option<(StoragePrefix, u64)> {
        match self {
            Quality::Trusted { store, revision } | Quality::Doubtful { store, revision } => Some((store, revision)),
            Quality::Invalid | Quality::Unreadable | Quality::Foreign | Quality::ArchiveBase => None,
        }
    }

    fn is_trusted(self) -> bool {
        matches!(self, Quality::Trusted { .. })
    }
}

impl Policy {
    /// The schedule alone.
    pub(crate) fn new(retention: Retention, clock: ClockReading) -> Policy {
        Policy {
            retention,
            clock,
            archive_bases: BTreeSet::new(),
            before_upgrade: BTreeSet::new(),
            protection: Protection::None,
        }
    }
}

impl PrunePlan {
    pub(crate) fn kept(&self) -> impl Iterator<Item = (BackupName, KeepReason)> {
        self.0.iter().filter_map(|(name, reason)| Some((*name, (*reason)?)))
    }

    pub(crate) fn expired(&self) -> Expired {
        let expired = self.0.iter().filter(|(_, reason)| reason.is_none());
        Expired(expired.map(|(name, _)| *name).collect())
    }
}

impl Expired {
    pub(crate) fn backups(&self) -> impl Iterator<Item = Removable> {
        self.0.iter().copied().map(Removable)
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.0.iter().map(ToString::to_string).collect()
    }
}

/// Finds the first reason for which each backup stays.
pub(crate) fn plan(backups: &BTreeMap<BackupName, Quality>, policy: &Policy) -> PrunePlan {
    let now = policy.clock.now;

    // 1. The schedule. A doubtful backup competes only with its like.
    let trusted = schedule(backups, Quality::is_trusted, policy);
    let doubtful = schedule(backups, |quality| matches!(quality, Quality::Doubtful { .. }), policy);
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
            Quality::ArchiveBase => Some(KeepReason::ArchiveBase),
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
    let by_protection = |name: &BackupName| {
        let age = UnixTime(policy.clock.earliest()).since(UnixTime(name.unix_seconds));
        if age < LAST_BACKUP_MIN_RETENTION && last_of_store.values().any(|last| *last == name) {
            Some(KeepReason::LastOfIncarnation)
        } else if age < BEFORE_UPGRADE_MIN_RETENTION && policy.before_upgrade.contains(name) {
            Some(KeepReason::BeforeUpgrade)
        } else if policy.archive_bases.contains(name) {
            Some(KeepReason::ArchiveBase)
        } else {
            match policy.protection {
                Protection::Until(time) if name.unix_seconds <= time => Some(KeepReason::Rollback),
                Protection::Unknown(_) => Some(KeepReason::UnreadableRecord),
                Protection::Until(_) | Protection::None => None,
            }
        }
    };
    for (name, reason) in &mut reasons {
        *reason = reason.or_else(|| by_protection(name));
    }

    let plan = PrunePlan(reasons);
    assert_best_backups_stay(backups, &plan.expired().0, now);
    plan
}

/// These hold for any set of backups, so a failure is a bug, and ends the run before anything is removed.
fn assert_best_backups_stay(backups: &BTreeMap<BackupName, Quality>, expired: &BTreeSet<BackupName>, now: u64) {
    let revision = |(_, quality): (&BackupName, &Quality)| Some(quality.content()?.1);
    let kept = backups.iter().filter(|(name, _)| !expired.contains(name));
    assert_eq!(
        kept.filter_map(revision).max(),
        backups.iter().filter_map(revision).max(),
        "the highest revision is removed"
    );

    let newest_trusted = backups.iter().rfind(|(_, quality)| quality.is_trusted());
    assert!(
        newest_trusted.is_none_or(|(name, _)| !expired.contains(name)),
        "the newest trusted backup is removed"
    );
    assert!(
        expired.iter().all(|name| name.unix_seconds <= now),
        "a future-dated backup is removed"
    );
}

/// Those of the eligible backups that the retention keeps.
///
/// For each of hours, days and weeks, the newest backup of each of the last N periods *that have one* is kept. So a
/// host that was off for a month does not lose its old backups when it makes a new one. The newest backup is always kept.
///
/// A backup that is dated in the future uses no slot; otherwise the backup just made would be removed as the oldest.
fn schedule(
    backups: &BTreeMap<BackupName, Quality>,
    is_eligible: fn(Quality) -> bool,
    policy: &Policy,
) -> BTreeMap<BackupName, KeepReason> {
    let eligible = backups
        .iter()
        .filter(|(name, quality)| name.unix_seconds <= policy.clock.now && is_eligible(**quality));
    let newest_first = Vec::from_iter(eligible.rev().map(|(name, _)| *name));

    let Retention { hourly, daily, weekly } = policy.retention;
    let mut kept = BTreeMap::from_iter(newest_first.first().map(|name| (*name, KeepReason::Newest)));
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

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Later than all backups in the tests.
    const NOW: u64 = 1000 * DAY;

    fn at(unix_seconds: u64) -> BackupName {
        BackupName {
            unix_seconds,
            revision: 1,
        }
    }

    fn trusted(store: u64, revision: u64) -> Quality {
        let store = StoragePrefix {
            cluster: "c".parse().expect("an ID"),
            incarnation: Some(store),
        };
        Quality::Trusted { store, revision }
    }

    fn expired(backups: &BTreeMap<BackupName, Quality>, retention: Retention, now: UnixTime) -> Expired {
        plan(backups, &Policy::new(retention, now.0.into())).expired()
    }

    /// Each backup has whether it is valid.
    fn to_prune(backups: &BTreeMap<BackupName, bool>, retention: Retention, now: u64) -> BTreeSet<BackupName> {
        let quality = |is_valid| {
            if is_valid { trusted(1, 1) } else { Quality::Invalid }
        };
        let backups = backups
            .iter()
            .map(|(name, is_valid)| (*name, quality(*is_valid)))
            .collect();
        expired(&backups, retention, UnixTime(now)).0
    }

    fn left(backups: &BTreeMap<BackupName, bool>, retention: Retention) -> BTreeMap<BackupName, bool> {
        let pruned = to_prune(backups, retention, NOW);
        let mut left = backups.clone();
        left.retain(|name, _| !pruned.contains(name));
        left
    }

    #[track_caller]
    fn check(backups: &[u64], retention: (u32, u32, u32), kept: &[u64]) {
        let valid: Vec<_> = backups.iter().map(|time| (*time, true)).collect();
        check_some(&valid, retention, kept);
    }

    #[track_caller]
    fn check_some(backups: &[(u64, bool)], retention: (u32, u32, u32), kept: &[u64]) {
        let (hourly, daily, weekly) = retention;
        let backups = backups.iter().map(|(time, is_valid)| (at(*time), *is_valid));
        let retention = Retention { hourly, daily, weekly };
        let left: Vec<u64> = left(&backups.collect(), retention)
            .keys()
            .map(|name| name.unix_seconds)
            .collect();
        assert_eq!(left, kept);
    }

    #[test]
    fn invalid_backups_use_no_retention_slot() {
        // The newest backup is damaged, so the previous backup is kept.
        check_some(&[(1, true), (2, false)], (1, 0, 0), &[1, 2]);
        // An invalid backup that is older than all kept backups is removed.
        check_some(&[(1, false), (2, true), (DAY, true)], (1, 0, 0), &[DAY]);
        check_some(&[(1, false), (2, true)], (1, 0, 0), &[2]);
        // If no backup is valid, nothing is removed.
        check_some(&[(1, false), (2, false)], (1, 0, 0), &[1, 2]);
    }

    #[test]
    fn newest_backup_of_each_period_is_kept() {
        let day = |day: u64, hour: u64| day * DAY + hour * HOUR;
        let two_days = [day(0, 1), day(0, 2), day(1, 1), day(1, 2)];
        check(&two_days, (0, 2, 0), &[day(0, 2), day(1, 2)]);
        check(&two_days, (2, 0, 0), &[day(1, 1), day(1, 2)]);
        // Day 3 is a Sunday, day 4 a Monday.
        let two_weeks = [day(2, 0), day(3, 0), day(4, 0), day(5, 0)];
        check(&two_weeks, (0, 0, 2), &[day(3, 0), day(5, 0)]);
        check(&[], (1, 1, 1), &[]);
    }

    #[test]
    fn clock_rollback_keeps_new_and_future_dated_backups() {
        let daily = |daily| Retention {
            hourly: 0,
            daily,
            weekly: 0,
        };
        let backups = [5, 6, 10, 11].map(|day| (at(day * DAY), true)).into();
        let pruned = |retention, now| -> Vec<u64> {
            let pruned = to_prune(&backups, retention, now);
            pruned.iter().map(|name| name.unix_seconds / DAY).collect()
        };
        // The backup of day 6 was made just now.
        assert_eq!(pruned(daily(1), 6 * DAY), [5]);
        assert!(pruned(daily(2), 6 * DAY).is_empty());
        assert!(pruned(daily(1), 4 * DAY).is_empty());
        // The clock is right again.
        assert_eq!(pruned(daily(1), 11 * DAY), [5, 6, 10]);
    }

    #[test]
    fn long_downtime_does_not_expire_old_backups() {
        check(&[0, DAY, 90 * DAY], (0, 3, 0), &[0, DAY, 90 * DAY]);
    }

    #[test]
    fn each_backup_has_its_reason() {
        use KeepReason::*;

        let own = trusted(2, 1);
        let rows = [
            (50 * DAY, trusted(0, 1), Some(Rollback)),
            (40 * DAY, trusted(0, 1), None),
            (39 * DAY, trusted(1, 9), Some(HigherRevision)),
            (29 * DAY, trusted(1, 1), Some(LastOfIncarnation)),
            (28 * DAY, Quality::Invalid, None),
            (27 * DAY, Quality::Unreadable, Some(Unreadable)),
            (26 * DAY, Quality::Invalid, Some(NotOldest)),
            (25 * DAY, Quality::Foreign, Some(OtherHost)),
            (24 * DAY, own, Some(ArchiveBase)),
            (WEEK, own, None),
            (WEEK - 1, own, Some(BeforeUpgrade)),
            (6 * DAY, own, Some(Weekly)),
            (DAY + 1, own, Some(Daily)),
            (2 * HOUR, own, Some(Hourly)),
            (2, own, None),
            (1, own, Some(Newest)),
        ];
        let backups = rows.iter().map(|(age, quality, _)| (at(NOW - age), *quality)).collect();
        let (hourly, daily, weekly) = (2, 2, 2);
        let mut policy = Policy {
            archive_bases: [at(NOW - 24 * DAY)].into(),
            before_upgrade: [at(NOW - WEEK), at(NOW - WEEK + 1)].into(),
            protection: Protection::Until(NOW - 50 * DAY),
            ..Policy::new(Retention { hourly, daily, weekly }, NOW.into())
        };
        let reasons = Vec::from_iter(plan(&backups, &policy).0.into_values());
        assert_eq!(reasons, rows.map(|(_, _, reason)| reason));

        // A jump of the clock ends no period.
        let kept = |policy: &Policy| plan(&backups, policy).kept().count();
        let before = kept(&policy);
        policy.clock.now += 90 * DAY;
        assert_eq!(kept(&policy), before);

        policy.protection = Protection::Unknown(String::new());
        assert_eq!(kept(&policy), rows.len());
    }

    proptest! {
        #[test]
        fn unreadable_metadata_expires_no_further_backup(
            drawn in proptest::collection::btree_map(NOW - 60 * DAY..NOW + DAY, (0..4, 0..3u64, 0..9u64), 1..20),
            hourly in 0..4u32, daily in 0..4u32, weekly in 0..4u32,
        ) {
            let backup = |(unix_seconds, (kind, store, revision))| {
                let quality = match (kind, trusted(store, revision)) {
                    (0, _) => Quality::Invalid,
                    (1, Quality::Trusted { store, revision }) => Quality::Doubtful { store, revision },
                    (_, trusted) => trusted,
                };
                (BackupName { unix_seconds, revision }, quality)
            };
            let backups: BTreeMap<_, _> = drawn.into_iter().map(backup).collect();
            let retention = Retention { hourly, daily, weekly };
            let intact = expired(&backups, retention, UnixTime(NOW)).0;
            for name in backups.keys() {
                let mut damaged = backups.clone();
                damaged.insert(*name, Quality::Unreadable);
                prop_assert!(expired(&damaged, retention, UnixTime(NOW)).0.is_subset(&intact), "{name}");
            }
        }

        #[test]
        fn pruning_keeps_newest_valid_and_is_idempotent(
            backups in proptest::collection::btree_map(0..100 * DAY, proptest::bool::ANY, 0..60),
            hourly in 0..30u32, daily in 0..10u32, weekly in 0..6u32,
        ) {
            let retention = Retention { hourly, daily, weekly };
            let backups = backups.into_iter().map(|(time, is_valid)| (at(time), is_valid)).collect();
            let left = left(&backups, retention);
            let newest = |backups: &BTreeMap<BackupName, bool>| {
                backups.iter().rfind(|(_, is_valid)| **is_valid).map(|(name, _)| *name)
            };
            prop_assert_eq!(newest(&left), newest(&backups));
            let bound = usize::try_from((hourly + daily + weekly).max(1)).expect("small");
            prop_assert!(left.values().filter(|is_valid| **is_valid).count() <= bound);
            prop_assert_eq!(to_prune(&left, retention, NOW), BTreeSet::new());
        }
    }

    #[test]
    fn backup_is_removed_only_for_one_that_is_further_ahead() {
        /// The backups are `(revision, has a quorum)`, one a second. The retention keeps one backup.
        #[track_caller]
        fn check(backups: &[(u64, bool)], removed: &[u64]) {
            let metas: Vec<BackupMeta> = backups
                .iter()
                .map(|&(revision, has_quorum)| BackupMeta {
                    revision,
                    has_quorum: Some(has_quorum),
                    ..crate::backup::example_meta("c", "")
                })
                .collect();
            let backups = (0..).map(at).zip(metas.iter().map(Some).map(Quality::of)).collect();
            let retention = Retention {
                hourly: 1,
                daily: 0,
                weekly: 0,
            };
            assert_eq!(
                expired(&backups, retention, UnixTime(NOW)).0,
                removed.iter().copied().map(at).collect()
            );
        }
        check(&[(5, true), (5, true), (9, true)], &[0, 1]);
        check(&[(40, true), (52, true), (2, true)], &[0]);
        check(&[(52, true), (60, false)], &[]);
        check(&[(52, true), (2, false), (2, false)], &[1]);
        check(&[(2, false), (52, true)], &[0]);
    }
}
