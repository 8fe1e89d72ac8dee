//! The indexes and times by which backups and the log archive are ordered. They come from file names, so their arithmetic
//! saturates.

use std::fmt;
use std::ops::{Add, RangeInclusive, Sub};
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::clock;

/// The position of an entry in the Raft log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub(crate) struct LogIndex(pub(crate) u64);

/// Seconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub(crate) struct UnixTime(pub(crate) u64);

pub(crate) type TimeRange = RangeInclusive<UnixTime>;

impl LogIndex {
    pub(crate) fn next(self) -> LogIndex {
        LogIndex(self.0.saturating_add(1))
    }
}

impl fmt::Display for LogIndex {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl UnixTime {
    pub(crate) const MIN: UnixTime = UnixTime(0);
    pub(crate) const MAX: UnixTime = UnixTime(u64::MAX);

    pub(crate) fn now() -> UnixTime {
        UnixTime(clock::unix_seconds())
    }

    pub(crate) fn next(self) -> UnixTime {
        self + Duration::from_secs(1)
    }

    /// Zero if `earlier` is later.
    pub(crate) fn since(self, earlier: UnixTime) -> Duration {
        Duration::from_secs(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for UnixTime {
    type Output = UnixTime;

    fn add(self, duration: Duration) -> UnixTime {
        UnixTime(self.0.saturating_add(duration.as_secs()))
    }
}

impl Sub<Duration> for UnixTime {
    type Output = UnixTime;

    fn sub(self, duration: Duration) -> UnixTime {
        UnixTime(self.0.saturating_sub(duration.as_secs()))
    }
}

impl fmt::Display for UnixTime {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&timespec::format_utc(self.0))
    }
}

/// The crate `timespec`, which the server shares, works with plain seconds.
pub(crate) fn to_seconds(ranges: &[TimeRange]) -> Vec<RangeInclusive<u64>> {
    ranges.iter().map(|range| range.start().0..=range.end().0).collect()
}

pub(crate) fn from_seconds(ranges: &[RangeInclusive<u64>]) -> Vec<TimeRange> {
    ranges
        .iter()
        .map(|range| UnixTime(*range.start())..=UnixTime(*range.end()))
        .collect()
}

/// Sorts the ranges, and joins those that touch.
pub(crate) fn merge(ranges: impl Iterator<Item = TimeRange>) -> Vec<TimeRange> {
    from_seconds(&timespec::timeline::merge(to_seconds(&Vec::from_iter(ranges))))
}
