//! Examples and properties of the plan without a limit of space. `model_tests` has that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use proptest::prelude::*;

use super::input::{ListedBackup, Listing, Policy, Protection, Quality, Space};
use super::outcome::{KeepReason, Verdict};
use super::plan;
use crate::backup::stored::snapshot::Mark;
use crate::backup::stored::{BackupMeta, BackupName, UnixTime};
use crate::config::{Backup, Retention, StoragePrefix};
use crate::host::clock::doubt::ClockReading;

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
const WEEK: u64 = 7 * DAY;
static DEFAULTS: LazyLock<Backup> = LazyLock::new(|| crate::config::parse("", None).expect("valid").backup);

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

fn listing(backups: &BTreeMap<BackupName, Quality>) -> Listing {
    let listed = |quality| ListedBackup {
        quality,
        mark: None,
        bytes: 0,
    };
    Listing {
        backups: backups
            .iter()
            .map(|(name, quality)| (*name, listed(*quality)))
            .collect(),
        archives: Vec::new(),
    }
}

fn verdicts(
    listing: &Listing,
    retention: Retention,
    clock: ClockReading,
    protection: Protection,
) -> BTreeMap<BackupName, Verdict> {
    let policy = Policy {
        settings: &Backup {
            retention,
            ..DEFAULTS.clone()
        },
        is_archived: true,
        clock,
        incarnation: None,
        protection,
        moves: Some(Vec::new()),
    };
    let items = plan(listing, Space::Unknown, &policy).items;
    items
        .iter()
        .filter_map(|item| Some((item.backup()?, item.verdict)))
        .collect()
}

fn expired(backups: &BTreeMap<BackupName, Quality>, retention: Retention, now: UnixTime) -> BTreeSet<BackupName> {
    let mut verdicts = verdicts(&listing(backups), retention, now.0.into(), Protection::None);
    verdicts.retain(|_, verdict| *verdict == Verdict::Expired);
    verdicts.into_keys().collect()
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
    expired(&backups, retention, UnixTime(now))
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
        (24 * DAY, own, None),
        (WEEK, own, None),
        (WEEK - 1, own, Some(BeforeUpgrade)),
        (6 * DAY, own, Some(Weekly)),
        (DAY + 1, own, Some(Daily)),
        (2 * HOUR, own, Some(Hourly)),
        (HOUR, own, None),
        (4, own, None),
        (3, own, Some(LastManual)),
        (2, own, None),
        (1, own, Some(Newest)),
    ];
    let mut listing = listing(&rows.iter().map(|(age, quality, _)| (at(NOW - age), *quality)).collect());
    for (age, mark) in [
        (WEEK, Mark::BeforeUpgrade),
        (WEEK - 1, Mark::BeforeUpgrade),
        (HOUR, Mark::ArchiveBase),
        (4, Mark::Manual),
        (3, Mark::Manual),
    ] {
        listing.backups.get_mut(&at(NOW - age)).expect("a row").mark = Some(mark);
    }
    let (hourly, daily, weekly) = (2, 2, 2);
    let verdicts = |now, protection| {
        let clock = ClockReading { now, expected: NOW };
        Vec::from_iter(verdicts(&listing, Retention { hourly, daily, weekly }, clock, protection).into_values())
    };

    // A jump of the clock ends no period.
    for now in [NOW, NOW + 90 * DAY] {
        assert_eq!(
            verdicts(now, Protection::Until(NOW - 50 * DAY)),
            rows.map(|(_, _, reason)| reason.map_or(Verdict::Expired, Verdict::Stays))
        );
    }
    assert!(!verdicts(NOW, Protection::Unknown(String::new())).contains(&Verdict::Expired));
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
        let intact = expired(&backups, retention, UnixTime(NOW));
        for name in backups.keys() {
            let mut damaged = backups.clone();
            damaged.insert(*name, Quality::Unreadable);
            prop_assert!(expired(&damaged, retention, UnixTime(NOW)).is_subset(&intact), "{name}");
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
            expired(&backups, retention, UnixTime(NOW)),
            removed.iter().copied().map(at).collect()
        );
    }
    check(&[(5, true), (5, true), (9, true)], &[0, 1]);
    check(&[(40, true), (52, true), (2, true)], &[0]);
    check(&[(52, true), (60, false)], &[]);
    check(&[(52, true), (2, false), (2, false)], &[1]);
    check(&[(2, false), (52, true)], &[0]);
}
