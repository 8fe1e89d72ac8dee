//! Whether this host's clock has jumped since a job's last run, and between which two times the true one may be.
//!
//! A jump does not say which of the two times is right: the host may have been off for months, or a wrong clock may have
//! been corrected. So nothing depends on the answer: what a job does in doubt must be right for both times.

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::boot_time::uptime;
use super::sync::{ClockSync, clock_sync};
use crate::host::records::state_file;

/// The file with a job's [`ClockRecord`], in a directory of that job.
pub(crate) const CLOCK_RECORD: &str = "clock.json";
/// Every certificate tolerates this error, which is that of a hardware clock in local time.
pub(crate) const TIME_ZONE_ERROR: u64 = 15 * 3600;
/// A time server may be wrong too, so a jump stays in doubt for this much uptime even if the clock is synchronised.
const DOUBT_MIN: u64 = 24 * 3600;

/// A reboot hides the time since a job's last run. The backup runs daily by default, and the renewal did up to 0.5.0.
const RUN_INTERVAL: u64 = 24 * 3600;

/// The time on the clock, and the time that the last run and the uptime since then suggest. They are equal unless the
/// clock is in doubt. In Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockReading {
    pub(crate) now: u64,
    pub(crate) expected: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClockRecord {
    expected: u64,
    /// The seconds since the boot at that time.
    uptime: u64,
    /// For how many seconds of uptime the clock has been in doubt. `None` if it is not.
    in_doubt_for: Option<u64>,
}

impl From<u64> for ClockReading {
    fn from(now: u64) -> ClockReading {
        ClockReading { now, expected: now }
    }
}

impl ClockReading {
    pub(crate) fn earliest(self) -> u64 {
        self.now.min(self.expected)
    }

    pub(crate) fn latest(self) -> u64 {
        self.now.max(self.expected)
    }

    /// By how many seconds the clock is ahead, if it is in doubt. Negative if it is behind.
    pub(crate) fn jump(self) -> Option<i64> {
        (self.now != self.expected).then(|| self.now.cast_signed() - self.expected.cast_signed())
    }
}

impl ClockRecord {
    /// The record in `dir`, brought up to the time `now`. Without a readable one, the time `assumed` is trusted.
    pub(crate) fn current(dir: &Path, now: u64, assumed: impl FnOnce() -> u64) -> ClockRecord {
        let recorded = state_file::read(&dir.join(CLOCK_RECORD)).ok().flatten();
        let record = recorded.unwrap_or_else(|| ClockRecord::confirmed(assumed()));
        record.advanced(now, uptime(), || clock_sync() == ClockSync::Synchronised)
    }

    pub(crate) fn confirmed(now: u64) -> ClockRecord {
        ClockRecord::trusting(now, uptime())
    }

    pub(crate) fn reading(self, now: u64) -> ClockReading {
        let expected = self.expected;
        ClockReading { now, expected }
    }

    pub(crate) fn to_bytes(self) -> Vec<u8> {
        serde_json::to_vec(&self).expect("numbers serialize")
    }

    fn trusting(now: u64, uptime: u64) -> ClockRecord {
        ClockRecord {
            expected: now,
            uptime,
            in_doubt_for: None,
        }
    }

    fn advanced(self, now: u64, uptime: u64, is_synchronised: impl FnOnce() -> bool) -> ClockRecord {
        // After a reboot, more time than this has passed.
        let elapsed = uptime.checked_sub(self.uptime).unwrap_or(uptime);
        let expected = self.expected + elapsed;
        let in_doubt_for = self.in_doubt_for.map_or(0, |earlier| earlier + elapsed);

        let hidden = if uptime < self.uptime { RUN_INTERVAL } else { 0 };
        let plausible = expected.saturating_sub(TIME_ZONE_ERROR)..=expected + hidden + TIME_ZONE_ERROR;
        if plausible.contains(&now) || (in_doubt_for >= DOUBT_MIN && is_synchronised()) {
            return ClockRecord::trusting(now, uptime);
        }
        ClockRecord {
            expected,
            uptime,
            in_doubt_for: Some(in_doubt_for),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400;
    const START: u64 = 1000 * DAY;

    /// Each run has the clock and the uptime in days. Returns the jump in days after the last.
    fn jump_after(runs: &[(u64, u64)], is_synchronised: bool) -> i64 {
        let run = |record: ClockRecord, (now, uptime): &(u64, u64)| {
            record.advanced(now * DAY, uptime * DAY, || is_synchronised)
        };
        let record = runs.iter().fold(ClockRecord::trusting(START, 5 * DAY), run);
        runs.last().expect("a run").0.cast_signed() - (record.expected / DAY).cast_signed()
    }

    #[test]
    fn clock_that_follows_the_uptime_is_trusted() {
        assert_eq!(jump_after(&[(1001, 6), (1100, 105), (1101, 1)], false), 0);
    }

    #[test]
    fn reboot_at_any_time_between_two_runs_causes_no_doubt() {
        for hours_since_run in 0..=24 {
            for (hours_off, uptime) in [(0, 60), (0, DAY), (12, 60)] {
                let now = START + (hours_since_run + hours_off) * 3600 + uptime;
                let record = ClockRecord::trusting(START, 5 * DAY).advanced(now, uptime, || false);
                assert_eq!(record.reading(now).jump(), None, "{hours_since_run} {hours_off}");
            }
        }
        assert_eq!(jump_after(&[(1003, 1)], false), 2);
        assert_eq!(jump_after(&[(1000, 1)], false), -1);
    }

    #[test]
    fn jump_stays_in_doubt_until_it_is_undone_or_confirmed() {
        assert_eq!(jump_after(&[(1071, 6), (1080, 15)], false), 70);
        assert_eq!(jump_after(&[(901, 6), (902, 7)], false), -100);
        assert_eq!(jump_after(&[(1071, 6), (1002, 7)], false), 0);
        assert_eq!(jump_after(&[(1071, 6)], true), 70);
        assert_eq!(jump_after(&[(1071, 6), (1072, 7)], true), 0);
    }
}
