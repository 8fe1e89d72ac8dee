//! Maps a wall-clock time, in Unix seconds, to a position in the log.
//!
//! The leader writes a timestamp into each entry. A *period* is a run of entries whose timestamps come from one
//! leader's clock without a clock step (a jump forwards or backwards), so timestamps never decrease within a period.
//! Periods are separated by an election, a restart, a clock step, or entries without a timestamp.
//!
//! ```text
//! seconds    100 ─────── 140      143 ─────── 200         3800 ─── 3810
//!            period, term 2       period, term 3          period after a step
//!                          election             skipped by the clock
//!                    205 ──────────── 260 ··· now
//!                    period after the step back
//! ```
//!
//! A time maps to a log position if exactly one period contains it. A time during an election or a restart maps to the
//! position between the two adjacent periods. If another period overlaps that gap, one of the clocks was wrong, and the
//! time has no position. A time that a clock skipped or repeated has no position either, nor has a time that it
//! showed between a jump forwards and the step that took the jump back, such as 3800 above.

use std::ops::{Range, RangeInclusive};

/// Tolerated clock skew between members, in seconds.
const SKEW: u64 = 1;
/// Number of low bits in a [`ClockId`] that count clock steps.
const STEP_BITS: u32 = 16;

/// Identifies a leader's clock between two clock steps: the leader's term, and the number of clock steps that the
/// leader has seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClockId(pub u64);

impl ClockId {
    /// The local clock of the member that applied an entry, as opposed to the leader's clock.
    pub const LOCAL: ClockId = ClockId(0);

    /// The clock of the leader of `term` after `steps` clock steps.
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
    /// Unix time in seconds.
    pub second: u64,
}

impl ClockReading {
    /// Whether this reading is in the same period as the previous reading, `before`.
    #[must_use]
    pub fn continues(self, before: ClockReading) -> bool {
        self.clock == before.clock && self.second >= before.second
    }
}

/// Why a time cannot be mapped to a log position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocateError {
    /// The time is before the first reading, or there are no readings.
    Before,
    /// The time is after the last reading, and later entries may be missing from the log.
    After,
    /// The entries from the requested time are missing or have no timestamp.
    Gap,
    /// The clock skipped or repeated the requested time.
    ClockStep,
}

#[derive(Clone, Debug)]
struct ClockPeriod {
    first: u64,
    last: ClockReading,
    /// The indexes of this period's readings.
    readings: Range<usize>,
    /// Why times between the previous period and this period have no log position. `None` if the periods are separated
    /// by an election or a restart, because such times do have a position.
    separation: Option<LocateError>,
}

/// The time interval `(after, until]` in Unix seconds, and the log position that it maps to.
struct TimeInterval {
    after: u64,
    until: u64,
    position: Result<Range<usize>, LocateError>,
    /// Whether the interval conflicts with others: a time that lies in two exclusive intervals is ambiguous.
    is_exclusive: bool,
}

impl TimeInterval {
    fn contains(&self, second: u64) -> bool {
        self.after < second && second <= self.until
    }
}

/// The clock readings of a log, in entry order and indexed from 0.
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
            Some(period) if reading.clock.term() == period.last.clock.term() => Some(LocateError::ClockStep),
            Some(_) => None,
        };
        self.periods.push(ClockPeriod {
            first: reading.second,
            last: reading,
            readings: number..number + 1,
            separation,
        });
    }

    /// Records that the next entries are missing or have no timestamp.
    pub fn interrupt(&mut self) {
        self.is_interrupted = true;
    }

    /// The number of readings.
    #[must_use]
    pub fn reading_count(&self) -> usize {
        self.periods.last().map_or(0, |period| period.readings.end)
    }

    /// Whether the whole timeline is at or after the Unix time `second`, and the clock never went back by more than the
    /// tolerated skew.
    #[must_use]
    pub fn begins_after(&self, second: u64) -> bool {
        let ascends = |pair: &[ClockPeriod]| pair[1].first + SKEW >= pair[0].last.second;
        !self.periods.is_empty()
            && self.periods.iter().all(|period| period.first >= second)
            && self.periods.windows(2).all(ascends)
    }

    /// Finds the log position at the start of the Unix time `second`.
    ///
    /// Returns a range of reading indexes whose timestamps are in ascending order. The position is just before the
    /// first reading in that range with a timestamp at or after `second`. An empty range means the end of the log.
    ///
    /// `complete_until` is a Unix time up to which the log is known to contain every committed entry, or 0 if unknown.
    pub fn locate(&self, second: u64, complete_until: u64) -> Result<Range<usize>, LocateError> {
        self.resolve(&self.intervals(complete_until), second)
    }

    /// The time ranges, in Unix seconds and ascending order, for which [`Timeline::locate`] succeeds.
    #[must_use]
    pub fn spans(&self, complete_until: u64) -> Vec<RangeInclusive<u64>> {
        let intervals = self.intervals(complete_until);
        let mut bounds: Vec<u64> = intervals
            .iter()
            .flat_map(|interval| [interval.after, interval.until])
            .collect();
        bounds.sort_unstable();
        bounds.dedup();
        let known = bounds
            .windows(2)
            .filter(|pair| self.resolve(&intervals, pair[1]).is_ok());
        merge(known.map(|pair| pair[0] + 1..=pair[1]))
    }

    fn resolve(&self, intervals: &[TimeInterval], second: u64) -> Result<Range<usize>, LocateError> {
        let matching = || intervals.iter().filter(|it| it.contains(second));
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
        for (period, was_ahead) in self.periods.iter().zip(self.periods_ahead()) {
            let trust = if was_ahead { Err(LocateError::ClockStep) } else { Ok(()) };
            if let Some(after) = previous {
                let position = self.check_gap(after, period.first, period.separation).and(trust);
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
                position: trust.map(|()| period.readings.clone()),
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

    /// Whether each period lies between a jump forwards and a step back that undoes it.
    fn periods_ahead(&self) -> Vec<bool> {
        let periods = &self.periods;
        let mut ahead = vec![false; periods.len()];
        for back in 1..periods.len() {
            let resumed = periods[back].first;
            let step = periods[back - 1].last.second.saturating_sub(resumed);
            if step <= SKEW {
                continue;
            }
            let is_undone = |&jump: &usize| {
                let (before, after) = (periods[jump - 1].last.second, periods[jump].first);
                let returns_into_gap = before <= resumed + SKEW && resumed + SKEW < after;
                // Each reading is rounded down, so the sizes of two equal steps may differ.
                let has_equal_size = periods[jump].separation == Some(LocateError::ClockStep)
                    && after > before + SKEW
                    && (after - before).abs_diff(step) <= 2 * SKEW;
                returns_into_gap || has_equal_size
            };
            if let Some(jump) = (1..back).rfind(is_undone) {
                ahead[jump..back].fill(true);
            }
        }
        ahead
    }

    /// Checks that the gap `(after, until]` after a period maps to a single log position: no entries are missing, the
    /// clock did not step, and no other period overlaps the gap.
    fn check_gap(&self, after: u64, until: u64, separation: Option<LocateError>) -> Result<(), LocateError> {
        let overlaps = |period: &ClockPeriod| period.last.second > after + SKEW && period.first + SKEW < until;
        match separation {
            Some(why) => Err(why),
            None if self.periods.iter().any(overlaps) => Err(LocateError::ClockStep),
            None => Ok(()),
        }
    }
}

/// Merges overlapping and adjacent time ranges, and returns them in ascending order.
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

/// Describes the restorable times nearest to the Unix time `second`. `spans` must be in ascending order and must not
/// contain `second`.
#[must_use]
pub fn describe_nearest(spans: &[RangeInclusive<u64>], second: u64) -> String {
    let before = spans.iter().map(|it| *it.end()).rfind(|end| *end < second);
    let after = spans.iter().map(|it| *it.start()).find(|it| *it > second);
    match (before.map(crate::format_utc), after.map(crate::format_utc)) {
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

    /// Builds a timeline from `(term, clock steps, Unix time)` tuples. Term 0 stands for entries without a timestamp.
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
    fn times_during_elections_and_idle_periods_have_a_log_position() {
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
    fn times_around_entries_without_timestamp_have_no_log_position() {
        let readings = [(2, 0, 100), (2, 0, 110), (0, 0, 0), (4, 0, 150)];
        check(&readings, 160, &[(101, 110), (151, 160)]);
        check(&readings[..3], 160, &[(101, 110)]);
        assert_eq!(timeline(&readings).locate(120, 160), Err(LocateError::Gap));
    }

    #[test]
    fn times_skipped_or_repeated_by_clock_step_have_no_log_position() {
        let before = [(2, 0, 500), (2, 0, 600)];
        let with = |more: &[(u64, u32, u64)]| [&before, more].concat();
        let ahead_and_back = with(&[(2, 1, 1_100), (2, 1, 1_110), (2, 2, 610), (2, 2, 620)]);
        check(&ahead_and_back, 630, &[(501, 600), (611, 630)]);
        let behind_and_back = with(&[(2, 1, 100), (2, 1, 110), (2, 2, 610)]);
        check(&behind_and_back, 630, &[(101, 110), (501, 600), (611, 630)]);
        check(&with(&[(2, 1, 595), (2, 1, 620)]), 630, &[(501, 595), (601, 630)]);
        check(&with(&[(2, 1, 595)]), 598, &[(501, 595), (599, 600)]);
    }

    #[test]
    fn times_skipped_by_restart_with_wrong_clock_have_no_log_position() {
        let before = [(2, 0, 500), (2, 0, 600)];
        let with = |more: &[(u64, u32, u64)]| [&before, more].concat();
        let ahead = with(&[(3, 0, 1_100), (3, 0, 1_110), (4, 0, 620)]);
        check(&ahead, 630, &[(501, 600), (621, 630)]);
        let behind = with(&[(3, 0, 100), (3, 0, 110), (4, 0, 620)]);
        check(&behind, 630, &[(101, 110), (501, 600), (621, 630)]);
    }

    #[test]
    fn earlier_times_have_no_log_position_if_first_clock_was_ahead() {
        assert!(timeline(&[(2, 0, 100), (3, 0, 110)]).begins_after(50));
        let corrected = timeline(&[(2, 0, 1_100), (2, 1, 110)]);
        assert!(!corrected.begins_after(105));
        assert_eq!(corrected.locate(105, 120), Err(LocateError::ClockStep));
    }

    #[test]
    fn one_second_skew_between_leaders_makes_at_most_one_second_ambiguous() {
        let readings = [(2, 0, 90), (2, 0, 100), (3, 0, 99), (4, 0, 150)];
        check(&readings, 160, &[(91, 99), (101, 160)]);
    }

    #[test]
    fn times_of_a_jump_that_was_taken_back_have_no_log_position() {
        let six_seconds_ahead = [
            (2, 0, 500),
            (2, 0, 600),
            (2, 1, 606),
            (2, 1, 650),
            (3, 0, 652),
            (3, 0, 700),
        ];
        check(&six_seconds_ahead, 0, &[(501, 600), (607, 700)]);
        let corrected = [&six_seconds_ahead[..], &[(3, 1, 694), (3, 1, 720)]].concat();
        check(&corrected, 0, &[(501, 600), (701, 720)]);
    }
}
