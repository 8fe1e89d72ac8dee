//! Maps a wall-clock second to a position in the log.
//!
//! The leader writes the time into each entry. Those times ascend while one leader's clock runs without a step: a
//! *period*. Between two periods lies an election, a restart, a step of the clock, or entries without a time.
//!
//! ```text
//! seconds    100 ─────── 140      143 ─────── 200         3800 ─── 3810
//!            period, term 2       period, term 3          period after a step
//!                          election             skipped by the clock
//!                    205 ──────────── 260 ··· now
//!                    period after the step back
//! ```
//!
//! A second has a position if exactly one period contains it. The seconds of an election or a restart belong to the
//! position between the two periods, unless another period overlaps them: then one of the clocks was wrong. Seconds that
//! a clock skipped or showed twice have no position.

use std::ops::{Range, RangeInclusive};

/// Clocks of different members may differ by this many seconds without being wrong.
const SKEW: u64 = 1;
/// The low bits of a [`ClockId`], which count steps.
const STEP_BITS: u32 = 16;

/// Identifies a clock while it runs without a step: the leader's term, and the number of steps that it has seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClockId(pub u64);

impl ClockId {
    /// The clock of a member that applied an entry, as opposed to the leader's.
    pub const LOCAL: ClockId = ClockId(0);

    /// The clock of the leader of `term` after a number of steps.
    #[must_use]
    pub fn for_leader(term: u64, steps: u32) -> ClockId {
        ClockId(term << STEP_BITS | u64::from(steps) & ((1 << STEP_BITS) - 1))
    }

    fn term(self) -> u64 {
        self.0 >> STEP_BITS
    }
}

/// The timestamp of one or more entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClockReading {
    /// The clock that was read.
    pub clock: ClockId,
    /// Unix time.
    pub second: u64,
}

impl ClockReading {
    /// Whether this reading is in the same period as the one before it.
    #[must_use]
    pub fn continues(self, before: ClockReading) -> bool {
        self.clock == before.clock && self.second >= before.second
    }
}

/// Why a second has no position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocateError {
    /// It is before the first reading, or there is none.
    Before,
    /// It is after the last reading, and the log may be incomplete there.
    After,
    /// Entries of that time are missing, or have no time.
    Gap,
    /// The clock skipped it, or showed it twice.
    ClockStep,
}

#[derive(Clone, Debug)]
struct ClockPeriod {
    first: u64,
    last: ClockReading,
    /// The numbers of its readings.
    readings: Range<usize>,
    /// Why the seconds between the previous period and this one have no position.
    separation: Option<LocateError>,
}

/// The seconds in `(after, until]`, and their position in the log.
struct TimeInterval {
    after: u64,
    until: u64,
    position: Result<Range<usize>, LocateError>,
    /// Whether a clock showed these seconds, so that no other interval may contain them.
    is_exclusive: bool,
}

impl TimeInterval {
    fn contains(&self, second: u64) -> bool {
        self.after < second && second <= self.until
    }
}

/// The readings of a log, in the order of its entries. They are numbered from 0.
#[derive(Clone, Debug, Default)]
pub struct Timeline {
    periods: Vec<ClockPeriod>,
    is_interrupted: bool,
}

impl Timeline {
    /// Adds the next reading.
    pub fn push(&mut self, reading: ClockReading) {
        let is_interrupted = std::mem::take(&mut self.is_interrupted);
        let number = self.reading_count();
        let separation = match self.periods.last_mut() {
            None => Some(LocateError::Before),
            Some(_) if is_interrupted => Some(LocateError::Gap),
            Some(period) if reading.continues(period.last) => {
                period.last = reading;
                period.readings.end += 1;
                return;
            }
            Some(period) if reading.clock.term() == period.last.clock.term() => {
                Some(LocateError::ClockStep)
            }
            Some(_) => None,
        };
        self.periods.push(ClockPeriod {
            first: reading.second,
            last: reading,
            readings: number..number + 1,
            separation,
        });
    }

    /// Records that the following entries are missing or have no time.
    pub fn interrupt(&mut self) {
        self.is_interrupted = true;
    }

    /// The number of readings.
    #[must_use]
    pub fn reading_count(&self) -> usize {
        self.periods.last().map_or(0, |period| period.readings.end)
    }

    /// Whether every reading is at or after `second`, and no clock contradicts that.
    #[must_use]
    pub fn begins_after(&self, second: u64) -> bool {
        let ascends = |pair: &[ClockPeriod]| pair[1].first + SKEW >= pair[0].last.second;
        !self.periods.is_empty()
            && self.periods.iter().all(|period| period.first >= second)
            && self.periods.windows(2).all(ascends)
    }

    /// The position of the log when `second` began: before the first of the returned readings that is at or after
    /// `second`. They ascend. If there are none, it is the end of the log.
    ///
    /// `complete_until` is a second before which no further entry was committed, or 0.
    pub fn locate(&self, second: u64, complete_until: u64) -> Result<Range<usize>, LocateError> {
        self.resolve(&self.intervals(complete_until), second)
    }

    /// The seconds for which [`Timeline::locate`] succeeds, ascending.
    #[must_use]
    pub fn spans(&self, complete_until: u64) -> Vec<RangeInclusive<u64>> {
        let intervals = self.intervals(complete_until);
        let bounds = intervals
            .iter()
            .flat_map(|interval| [interval.after, interval.until]);
        let mut bounds: Vec<u64> = bounds.collect();
        bounds.sort_unstable();
        bounds.dedup();
        let known = bounds.windows(2);
        let known = known.filter(|pair| self.resolve(&intervals, pair[1]).is_ok());
        merge(known.map(|pair| pair[0] + 1..=pair[1]))
    }

    fn resolve(
        &self,
        intervals: &[TimeInterval],
        second: u64,
    ) -> Result<Range<usize>, LocateError> {
        let matching = || {
            intervals
                .iter()
                .filter(|interval| interval.contains(second))
        };
        let mut exclusive = matching().filter(|interval| interval.is_exclusive);
        match (exclusive.next(), exclusive.next()) {
            (Some(only), None) => only.position.clone(),
            (Some(_), Some(_)) => Err(LocateError::ClockStep),
            (None, _) => match matching().next() {
                Some(interval) => interval.position.clone(),
                None if self.periods.iter().all(|period| period.first >= second) => {
                    Err(if self.begins_after(second) || self.periods.is_empty() {
                        LocateError::Before
                    } else {
                        LocateError::ClockStep
                    })
                }
                None => Err(LocateError::After),
            },
        }
    }

    fn intervals(&self, complete_until: u64) -> Vec<TimeInterval> {
        let mut intervals = Vec::new();
        let mut previous = None;
        for period in &self.periods {
            if let Some(after) = previous {
                let position = self.check_gap(after, period.first, period.separation);
                intervals.push(TimeInterval {
                    after,
                    until: period.first,
                    is_exclusive: position.is_ok(),
                    position: position.map(|()| period.readings.clone()),
                });
            }
            intervals.push(TimeInterval {
                after: period.first,
                until: period.last.second,
                position: Ok(period.readings.clone()),
                is_exclusive: true,
            });
            previous = Some(period.last.second);
        }
        if let Some(after) = previous {
            let separation = self.is_interrupted.then_some(LocateError::Gap);
            let position = self.check_gap(after, complete_until, separation);
            intervals.push(TimeInterval {
                after,
                until: complete_until,
                position: position.map(|()| self.reading_count()..self.reading_count()),
                is_exclusive: true,
            });
        }
        intervals.retain(|interval| interval.after < interval.until);
        intervals
    }

    /// Checks that nothing was committed between two consecutive readings.
    fn check_gap(
        &self,
        after: u64,
        until: u64,
        separation: Option<LocateError>,
    ) -> Result<(), LocateError> {
        let overlaps =
            |period: &ClockPeriod| period.last.second > after + SKEW && period.first + SKEW < until;
        match separation {
            Some(why) => Err(why),
            None if self.periods.iter().any(overlaps) => Err(LocateError::ClockStep),
            None => Ok(()),
        }
    }
}

/// Merges spans into a minimal ascending list.
pub fn merge(spans: impl IntoIterator<Item = RangeInclusive<u64>>) -> Vec<RangeInclusive<u64>> {
    let mut spans: Vec<_> = spans.into_iter().filter(|span| !span.is_empty()).collect();
    spans.sort_unstable_by_key(|span| *span.start());
    let mut merged: Vec<RangeInclusive<u64>> = Vec::new();
    for span in spans {
        match merged.last_mut() {
            Some(last) if *span.start() <= last.end().saturating_add(1) => {
                *last = *last.start()..=*span.end().max(last.end());
            }
            _ => merged.push(span),
        }
    }
    merged
}

/// Describes the restorable times nearest to `second`, which is outside the ascending `spans`.
#[must_use]
pub fn describe_nearest(spans: &[RangeInclusive<u64>], second: u64) -> String {
    let before = spans
        .iter()
        .map(RangeInclusive::end)
        .rfind(|end| **end < second);
    let after = spans
        .iter()
        .map(RangeInclusive::start)
        .find(|start| **start > second);
    match (
        before.map(|it| crate::format_utc(*it)),
        after.map(|it| crate::format_utc(*it)),
    ) {
        (Some(before), Some(after)) => {
            format!("the nearest restorable times are {before} and {after}")
        }
        (Some(only), None) | (None, Some(only)) => format!("the nearest restorable time is {only}"),
        (None, None) => "no time is restorable".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `readings` are term, steps and second; term 0 stands for entries without a time.
    fn timeline(readings: &[(u64, u32, u64)]) -> Timeline {
        let mut timeline = Timeline::default();
        for &(term, steps, second) in readings {
            if term == 0 {
                timeline.interrupt();
            } else {
                let clock = ClockId::for_leader(term, steps);
                timeline.push(ClockReading { clock, second });
            }
        }
        timeline
    }

    #[track_caller]
    fn check(readings: &[(u64, u32, u64)], until: u64, expected: &[(u64, u64)]) {
        let timeline = timeline(readings);
        let spans = timeline.spans(until);
        let found: Vec<_> = spans.iter().map(|it| (*it.start(), *it.end())).collect();
        assert_eq!(found, expected);
        for second in 0..1_200 {
            let is_listed = spans.iter().any(|span| span.contains(&second));
            assert_eq!(timeline.locate(second, until).is_ok(), is_listed);
        }
    }

    #[test]
    fn elections_and_idle_time_leave_no_gap() {
        let readings = [(2, 0, 100), (2, 0, 140), (3, 0, 150), (3, 0, 200)];
        check(&readings, 300, &[(101, 300)]);
        check(&readings, 0, &[(101, 200)]);
        let timeline = timeline(&readings);
        assert_eq!(timeline.locate(100, 300), Err(LocateError::Before));
        assert_eq!(timeline.locate(140, 300), Ok(0..2));
        assert_eq!(timeline.locate(141, 300), Ok(2..4));
        assert_eq!(timeline.locate(201, 300), Ok(4..4));
        assert_eq!(timeline.locate(301, 300), Err(LocateError::After));
    }

    #[test]
    fn entries_without_a_time_leave_a_gap() {
        let readings = [(2, 0, 100), (2, 0, 110), (0, 0, 0), (4, 0, 150)];
        check(&readings, 160, &[(101, 110), (151, 160)]);
        check(&readings[..3], 160, &[(101, 110)]);
        assert_eq!(timeline(&readings).locate(120, 160), Err(LocateError::Gap));
    }

    #[test]
    fn skipped_and_repeated_seconds_are_unknown() {
        let before = [(2, 0, 500), (2, 0, 600)];
        let with = |more: &[(u64, u32, u64)]| [&before, more].concat();
        let ahead_and_back = with(&[(2, 1, 1_100), (2, 1, 1_110), (2, 2, 610), (2, 2, 620)]);
        check(
            &ahead_and_back,
            630,
            &[(501, 600), (611, 630), (1_101, 1_110)],
        );
        let behind_and_back = with(&[(2, 1, 100), (2, 1, 110), (2, 2, 610)]);
        check(&behind_and_back, 630, &[(101, 110), (501, 600), (611, 630)]);
        check(
            &with(&[(2, 1, 595), (2, 1, 620)]),
            630,
            &[(501, 595), (601, 630)],
        );
        check(&with(&[(2, 1, 595)]), 598, &[(501, 595), (599, 600)]);
    }

    #[test]
    fn restart_with_wrong_clock_leaves_a_gap() {
        let before = [(2, 0, 500), (2, 0, 600)];
        let with = |more: &[(u64, u32, u64)]| [&before, more].concat();
        let ahead = with(&[(3, 0, 1_100), (3, 0, 1_110), (4, 0, 620)]);
        check(&ahead, 630, &[(501, 600), (621, 630), (1_101, 1_110)]);
        let behind = with(&[(3, 0, 100), (3, 0, 110), (4, 0, 620)]);
        check(&behind, 630, &[(101, 110), (501, 600), (621, 630)]);
    }

    #[test]
    fn fast_initial_clock_makes_earlier_times_unknown() {
        assert!(timeline(&[(2, 0, 100), (3, 0, 110)]).begins_after(50));
        let corrected = timeline(&[(2, 0, 1_100), (2, 1, 110)]);
        assert!(!corrected.begins_after(105));
        assert_eq!(corrected.locate(105, 120), Err(LocateError::ClockStep));
    }

    #[test]
    fn one_second_leader_skew_loses_at_most_one_second() {
        let readings = [(2, 0, 90), (2, 0, 100), (3, 0, 99), (4, 0, 150)];
        check(&readings, 160, &[(91, 99), (101, 160)]);
    }
}
