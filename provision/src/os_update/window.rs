//! The maintenance window. It is computed from the schedule and not from the start of the command, because a timer can
//! fire late: after the clock was set, or when its schedule has changed.

use std::time::Duration;

use super::OsUpdateError;
use crate::host::ChildCommand;
use crate::spec::OsUpdates;

/// The time from `now` to the end of the window; zero outside a window.
pub(crate) fn remaining(settings: &OsUpdates, now: u64) -> Result<Duration, OsUpdateError> {
    let length = settings.window.as_duration().as_secs();
    let output = ChildCommand::new("systemd-analyze")
        .arg("calendar")
        .arg(format!("--base-time=@{}", now.saturating_sub(length)))
        .arg(settings.on_calendar.as_str())
        .run_checked()?
        .stdout;
    if output.contains("Next elapse: never") {
        return Ok(Duration::ZERO);
    }
    match parse_next_elapse(&output) {
        Some(start) if start <= now => {
            Ok(Duration::from_secs((start + length).saturating_sub(now)))
        }
        Some(_) => Ok(Duration::ZERO),
        None => Err(OsUpdateError::Calendar(output)),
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
    fn window_is_open_from_its_start_until_its_end() {
        prerequisites::require!("systemd-analyze");
        let check = |on_calendar: &str, now: u64, expected: u64| {
            let config = format!("[os_updates]\non_calendar = \"{on_calendar}\"\nwindow = \"2h\"");
            let spec = crate::spec::parse(&config, None).expect("a valid configuration");
            let left = remaining(&spec.os_updates, now).expect("a window");
            assert_eq!(left.as_secs(), expected, "{on_calendar} at {now}");
        };
        check("Sun 02:00 UTC", START - 1, 0);
        check("Sun 02:00 UTC", START, 7200);
        check("Sun 02:00 UTC", START + 7199, 1);
        check("Sun 02:00 UTC", START + 7200, 0);
        check("2020-01-01", START, 0);
    }

    #[test]
    fn next_elapse_is_read_in_utc() {
        let output = "Normalized form: Sun *-*-* 11:00:00\n    Next elapse: Sun 2027-01-17 11:00:00 JST\n       \
            (in UTC): Sun 2027-01-17 02:00:00 UTC\n";
        assert_eq!(parse_next_elapse(output), Some(START));
    }
}
