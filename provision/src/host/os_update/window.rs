//! The maintenance window. It is computed from the schedule and not from the start of the command, because a timer can
//! fire late: after the clock was set, or when its schedule has changed.

use std::time::Duration;

use provision_base::subprocess::Subprocess;

use super::OsUpdateError;
use crate::config::{Calendar, OsUpdates};

/// The time from `now` to the end of the window; zero outside a window.
pub(crate) fn remaining(settings: &OsUpdates, now: u64) -> Result<Duration, OsUpdateError> {
    let length = settings.window.as_duration().as_secs();
    // Windows may overlap, and systemd only looks forward, so a binary search finds the latest start.
    let (mut low, mut high) = (now.saturating_sub(length), now);
    let (mut base, mut end) = (low, now);
    while low < high {
        match next_start(&settings.on_calendar, base)? {
            Some(start) if base < start && start <= now => (low, end) = (start, start + length),
            _ => high = base,
        }
        base = low.midpoint(high);
    }
    Ok(Duration::from_secs(end - now))
}

/// The first time of the schedule after `base`, if there is one.
pub(crate) fn next_start(schedule: &Calendar, base: u64) -> Result<Option<u64>, OsUpdateError> {
    let output = Subprocess::new("systemd-analyze")
        .args(["calendar", &format!("--base-time=@{base}"), schedule.as_str()])
        .run()?
        .stdout_text();
    match parse_next_elapse(&output) {
        None if !output.contains("Next elapse: never") => Err(OsUpdateError::Calendar(output)),
        start => Ok(start),
    }
}

/// Reads the line `Next elapse: Sun 2027-01-17 02:00:00 UTC`, or in another time zone the line `(in UTC): ...`.
fn parse_next_elapse(output: &str) -> Option<u64> {
    output.lines().find_map(|line| {
        let (label, value) = line.trim().split_once(": ")?;
        match (label, value.split(' ').collect::<Vec<_>>().as_slice()) {
            ("Next elapse" | "(in UTC)", [_, day, time, "UTC"]) => {
                timespec::parse(&format!("{day}T{time}Z"), u64::MAX).ok()
            }
            _ => None,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sunday, 2027-01-17, 02:00 UTC.
    const START: u64 = 1_800_151_200;

    #[test]
    #[ignore = "needs systemd-analyze"]
    fn window_is_open_from_its_start_until_its_end() {
        prerequisites::require!("systemd-analyze");
        let check = |on_calendar: &str, now: u64, expected: u64| {
            let config = format!("[os_updates]\non_calendar = \"{on_calendar}\"\nwindow = \"2h\"");
            let spec = crate::config::parse(&config, None).expect("a valid configuration");
            let left = remaining(&spec.os_updates, now).expect("a window");
            assert_eq!(left.as_secs(), expected, "{on_calendar} at {now}");
        };
        check("Sun 02:00 UTC", START - 1, 0);
        check("Sun 02:00 UTC", START, 7200);
        check("Sun 02:00 UTC", START + 7199, 1);
        check("Sun 02:00 UTC", START + 7200, 0);
        check("minutely", START + 61, 7199);
        check("Sun 01,02:00 UTC", START, 7200);
        check("2020-01-01", START, 0);
    }

    #[test]
    fn next_elapse_is_read_in_utc() {
        let output = "Normalized form: Sun *-*-* 11:00:00\n    Next elapse: Sun 2027-01-17 11:00:00 JST\n       \
            (in UTC): Sun 2027-01-17 02:00:00 UTC\n";
        assert_eq!(parse_next_elapse(output), Some(START));
    }
}
