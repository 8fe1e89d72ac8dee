//! The names of backup directories: `holdfast-20260131T020000Z-r123`, with the time in UTC and the member's revision
//! just before the snapshot. Names sort by time.

use std::fmt;
use std::ops::Range;

use time::{Date, Month, UtcDateTime};

/// The parts of a backup's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BackupName {
    pub(crate) unix_seconds: u64,
    pub(crate) revision: u64,
}

const PREFIX: &str = "holdfast-";
/// How many seconds the timestamp in a name may be ahead of the clock. This happens when the clock is adjusted, or when
/// a timestamp is incremented to keep two backups within the same second apart.
const CLOCK_SKEW_MAX: u64 = 60;

impl fmt::Display for BackupName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = format_compact(self.unix_seconds);
        write!(formatter, "{PREFIX}{time}-r{}", self.revision)
    }
}

/// Formats a Unix time for use in file names: `20260131T020000Z`.
pub(crate) fn format_compact(unix_seconds: u64) -> String {
    let time = i64::try_from(unix_seconds).map(UtcDateTime::from_unix_timestamp);
    let Ok(Ok(time)) = time else {
        return format!("@{unix_seconds}");
    };
    let ((year, month, day), (hour, minute, second)) = (time.to_calendar_date(), time.as_hms());
    format!("{year}{:02}{day:02}T{hour:02}{minute:02}{second:02}Z", u8::from(month))
}

/// The inverse of [`format_compact`]. It accepts no other form of a time.
pub(crate) fn parse_compact(text: &str) -> Option<u64> {
    let (date, clock) = text.strip_suffix('Z')?.split_once('T')?;
    if (date.len(), clock.len()) != (8, 6) || !date.bytes().chain(clock.bytes()).all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let field = |range: Range<usize>| text[range].parse::<u8>().ok();
    let month = Month::try_from(field(4..6)?).ok()?;
    let date = Date::from_calendar_date(text[..4].parse().ok()?, month, field(6..8)?).ok()?;
    let time = date.with_hms(field(9..11)?, field(11..13)?, field(13..15)?).ok()?;
    u64::try_from(time.as_utc().unix_timestamp()).ok()
}

impl BackupName {
    /// A key that sorts backups oldest first, except that backups dated in the future come before all others. Such
    /// backups were made while the clock was wrong, and would otherwise count as the newest until the clock reaches
    /// their date.
    pub(crate) fn sort_key(self, now: u64) -> impl Ord {
        (self.unix_seconds <= now + CLOCK_SKEW_MAX, self)
    }

    /// Parses a name in exactly the format that [`BackupName`] writes. Any other name is not one of our backups.
    pub(crate) fn parse(name: &str) -> Option<BackupName> {
        let (time, revision) = name.strip_prefix(PREFIX)?.split_once("-r")?;
        let parsed = BackupName {
            unix_seconds: parse_compact(time)?,
            revision: revision.parse().ok()?,
        };
        (parsed.to_string() == name).then_some(parsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn name_contains_time_and_revision() {
        let name = BackupName {
            unix_seconds: 1_769_824_800,
            revision: 123,
        };
        assert_eq!(name.to_string(), "holdfast-20260131T020000Z-r123");
    }

    #[test]
    fn future_dated_backups_sort_first() {
        let at = |unix_seconds| BackupName {
            unix_seconds,
            revision: 1,
        };
        let mut names = [at(9_000), at(1_001), at(500), at(8_000)];
        names.sort_by_key(|name| name.sort_key(1_000));
        assert_eq!(names, [at(8_000), at(9_000), at(500), at(1_001)]);
    }

    #[test]
    fn names_in_other_formats_are_rejected() {
        for name in [
            "holdfast-20260131T020000Z-r123.part",
            "holdfast-20260131T020000Z-r123.db",
            "holdfast-20260131T020000Z",
            "holdfast-20260231T020000Z-r123",
            "holdfast-20260131T026000Z-r123",
            "holdfast-20260131T020000Z-r+12",
            "holdfast-2-20260131T020000Z-r123",
            "holdfast-é0260131T020000Z-r123",
            "notes",
        ] {
            assert_eq!(BackupName::parse(name), None, "{name}");
        }
    }

    proptest! {
        #[test]
        fn name_round_trips(
            unix_seconds in 0..253_402_300_800u64, revision: u64,
        ) {
            let name = BackupName { unix_seconds, revision };
            prop_assert_eq!(BackupName::parse(&name.to_string()), Some(name));
        }

        #[test]
        fn compact_time_is_rfc_3339_without_separators(second in 0..253_000_000_000u64) {
            prop_assert_eq!(format_compact(second), timespec::format_utc(second).replace(['-', ':'], ""));
        }
    }
}
