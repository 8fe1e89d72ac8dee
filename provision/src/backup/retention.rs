//! Decides which backups to remove. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::name::BackupName;
use crate::backup::{BackupMeta, UnixTime};
use crate::config::Retention;

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
const WEEK: u64 = 7 * DAY;
/// The offset that makes weeks start on a Monday, given that 1970 started on a Thursday.
const MONDAY_SHIFT: u64 = 3 * DAY;

/// What is known about the content of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Quality {
    /// It is verified, and a quorum has confirmed its data.
    Trusted { revision: u64 },
    /// It is intact, but its member may have been cut off, or have had other data than the majority.
    Doubtful { revision: u64 },
    /// It is incomplete or damaged.
    Invalid,
}

/// Whether a backup can fill a slot of a schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Slot {
    Eligible,
    /// It stays only while a backup that is older does.
    Ineligible,
}

/// Backups that the retention does not keep, oldest first. Only this module creates the value, and a removal needs it.
#[derive(Debug, Default)]
pub(crate) struct Expired(BTreeSet<BackupName>);

/// One of the [`Expired`] backups.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Removable(BackupName);

impl fmt::Display for Removable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl Quality {
    pub(super) fn of(verified: Option<&BackupMeta>) -> Quality {
        match verified {
            Some(meta) if meta.doubt().is_none() => Quality::Trusted {
                revision: meta.revision,
            },
            Some(meta) => Quality::Doubtful {
                revision: meta.revision,
            },
            None => Quality::Invalid,
        }
    }

    fn revision(self) -> Option<u64> {
        match self {
            Quality::Trusted { revision } | Quality::Doubtful { revision } => Some(revision),
            Quality::Invalid => None,
        }
    }
}

impl Expired {
    pub(super) fn except(mut self, needed: &BTreeSet<String>) -> Expired {
        self.0.retain(|name| !needed.contains(&name.to_string()));
        self
    }

    pub(super) fn backups(&self) -> impl Iterator<Item = Removable> {
        self.0.iter().copied().map(Removable)
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.0.iter().map(ToString::to_string).collect()
    }
}

/// The schedule goes by time, but a later backup need not be a better one: its member may have been cut off, or have
/// started empty, or a clock was wrong.
pub(super) fn expired(backups: &BTreeMap<BackupName, Quality>, retention: Retention, now: UnixTime) -> Expired {
    // A doubtful backup competes only with its like.
    let (mut all, mut doubtful) = (BTreeMap::new(), BTreeMap::new());
    for (name, quality) in backups {
        let is_trusted = matches!(quality, Quality::Trusted { .. });
        all.insert(*name, if is_trusted { Slot::Eligible } else { Slot::Ineligible });
        if let Quality::Doubtful { .. } = quality {
            doubtful.insert(*name, Slot::Eligible);
        }
    }
    let mut expired = &off_schedule(&all, retention, now) | &off_schedule(&doubtful, retention, now);

    // No backup is removed unless the next one that stays has reached its revision.
    let mut next_kept = None;
    for (name, quality) in backups.iter().rev() {
        let Some(revision) = quality.revision() else { continue };
        if next_kept < Some(revision) {
            expired.remove(name);
        }
        if !expired.contains(name) {
            next_kept = Some(revision);
        }
    }

    assert_best_backups_stay(backups, &expired, now);
    Expired(expired)
}

/// These hold for any set of backups, so a failure is a bug, and ends the run before anything is removed.
fn assert_best_backups_stay(backups: &BTreeMap<BackupName, Quality>, expired: &BTreeSet<BackupName>, now: UnixTime) {
    let kept = backups.iter().filter(|(name, _)| !expired.contains(name));
    let highest = backups.values().filter_map(|quality| quality.revision()).max();
    assert_eq!(
        kept.filter_map(|(_, quality)| quality.revision()).max(),
        highest,
        "the highest revision is removed"
    );

    let newest_trusted = backups
        .iter()
        .rfind(|(_, quality)| matches!(quality, Quality::Trusted { .. }));
    assert!(
        newest_trusted.is_none_or(|(name, _)| !expired.contains(name)),
        "the newest trusted backup is removed"
    );
    assert!(
        expired.iter().all(|name| name.unix_seconds <= now.0),
        "a future-dated backup is removed"
    );
}

/// The backups that `retention` does not keep.
///
/// For each of hours, days and weeks, the newest backup of each of the last N periods *that have one* is kept. So a
/// host that was off for a month does not lose its old backups when it makes a new one. The newest eligible backup is
/// always kept.
///
/// Backups dated after `now` are ignored: the clock has been changed, and it is unknown which of the two times is
/// correct. Such backups are kept and use no slot; otherwise the backup just made would be removed as the oldest.
fn off_schedule(backups: &BTreeMap<BackupName, Slot>, retention: Retention, now: UnixTime) -> BTreeSet<BackupName> {
    let past = || backups.iter().filter(|(name, _)| name.unix_seconds <= now.0);
    let eligible: BTreeSet<BackupName> = past()
        .filter(|(_, slot)| **slot == Slot::Eligible)
        .map(|(name, _)| *name)
        .collect();

    let mut kept = BTreeSet::from_iter(eligible.last().copied());
    keep_newest_per_period(&eligible, retention.hourly, |time| time / HOUR, &mut kept);
    keep_newest_per_period(&eligible, retention.daily, |time| time / DAY, &mut kept);
    keep_newest_per_period(
        &eligible,
        retention.weekly,
        |time| (time + MONDAY_SHIFT) / WEEK,
        &mut kept,
    );

    let is_off_schedule = |(name, slot): &(&BackupName, &Slot)| match slot {
        Slot::Eligible => !kept.contains(name),
        Slot::Ineligible => kept.first().is_some_and(|oldest| *name < oldest),
    };
    past().filter(is_off_schedule).map(|(name, _)| *name).collect()
}

fn keep_newest_per_period(
    backups: &BTreeSet<BackupName>,
    count: u32,
    period: impl Fn(u64) -> u64,
    kept: &mut BTreeSet<BackupName>,
) {
    let mut left = count;
    let mut last_period = None;
    for name in backups.iter().rev() {
        if left == 0 {
            return;
        }
        if last_period != Some(period(name.unix_seconds)) {
            last_period = Some(period(name.unix_seconds));
            kept.insert(*name);
            left -= 1;
        }
    }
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

    /// Each backup has whether it is valid.
    fn to_prune(backups: &BTreeMap<BackupName, bool>, retention: Retention, now: u64) -> BTreeSet<BackupName> {
        let quality = |is_valid| {
            if is_valid {
                Quality::Trusted { revision: 1 }
            } else {
                Quality::Invalid
            }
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

    proptest! {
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
                    ..crate::backup::snapshot::tests::meta("c", "")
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
