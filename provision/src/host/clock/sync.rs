//! Whether the clock is synchronised with a time source.

use std::path::Path;

use provision_base::subprocess::{Subprocess, SubprocessError};

use crate::clock;

/// In seconds, as in the alert `EtcdClockDrift`. chrony slews a larger error away, which can take days.
const OFFSET_MAX: f64 = 1.0;
/// chrony keeps its status for ever when its sources are gone. It also discards slow samples, often several in a row.
const POLLS_WITHOUT_UPDATE_MAX: f64 = 32.0;
/// chrony's shortest polling interval by default, in seconds.
const DEFAULT_POLL: f64 = 64.0;
/// In seconds. The time of the last update has no fractions.
const AGE_TOLERANCE: f64 = 2.0;
/// What chronyc prints on a host that has it installed, but runs another time service.
const NO_DAEMON: &str = "Cannot talk to daemon";

/// The state of the host's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClockSync {
    Synchronised,
    NotSynchronised,
    Unknown,
}

/// Queries chrony if it runs, and otherwise the kernel through systemd, which has to start a service for that.
pub(crate) fn clock_sync() -> ClockSync {
    // The kernel does not know chrony's offset, so its flag does not stand in for a report that has failed.
    match Subprocess::new("chronyc").args(["-n", "tracking"]).run_unchecked() {
        Err(SubprocessError::Missing { .. }) => {}
        Err(_) => return ClockSync::Unknown,
        Ok(tracking) if tracking.stdout_text().contains(NO_DAEMON) || tracking.stderr.contains(NO_DAEMON) => {}
        Ok(tracking) => {
            let sources = chronyc(&["-n", "-c", "sources"]).unwrap_or_default();
            return from_chrony(&tracking.stdout_text(), &sources, clock::unix_seconds()).unwrap_or(ClockSync::Unknown);
        }
    }

    let query = Subprocess::new("timedatectl").args(["show", "--property=NTPSynchronized", "--value"]);
    match query.run().map(|result| result.text()).as_deref() {
        Ok("yes") => return ClockSync::Synchronised,
        Ok("no") => return ClockSync::NotSynchronised,
        _ => {}
    }
    if Path::new("/run/systemd/timesync/synchronized").exists() {
        return ClockSync::Synchronised;
    }
    ClockSync::Unknown
}

/// How far the clock is ahead of its source in seconds; unknown without chrony.
pub(crate) fn clock_offset() -> Option<f64> {
    offset_from_chrony(&chrony_tracking()?)
}

fn chrony_tracking() -> Option<String> {
    chronyc(&["-n", "tracking"])
}

fn chronyc(arguments: &[&str]) -> Option<String> {
    Some(Subprocess::new("chronyc").args(arguments).run().ok()?.stdout_text())
}

/// The value in a line of `chronyc tracking`.
fn field<'a>(tracking: &'a str, name: &str) -> Option<&'a str> {
    let line = tracking.lines().find_map(|line| line.strip_prefix(name))?;
    Some(line.trim_start().strip_prefix(':')?.trim())
}

/// Parses the clock offset from a line of chronyc's output such as `System time     : 0.000012 seconds slow of NTP
/// time`.
fn offset_from_chrony(output: &str) -> Option<f64> {
    let mut words = field(output, "System time")?.split_whitespace();
    let seconds: f64 = words.next()?.parse().ok()?;
    match words.nth(1)? {
        "fast" => Some(seconds),
        "slow" => Some(-seconds),
        _ => None,
    }
}

/// `None` if `tracking` lacks a value. The leap status alone describes chrony's own estimate, not the host's clock.
fn from_chrony(tracking: &str, sources: &str, now: u64) -> Option<ClockSync> {
    if field(tracking, "Leap status")? == "Not synchronised" || offset_from_chrony(tracking)?.abs() > OFFSET_MAX {
        return Some(ClockSync::NotSynchronised);
    }

    // The update interval is only that between the last two updates, which is short after a burst.
    let update_interval: f64 = field(tracking, "Update interval")?.split(' ').next()?.parse().ok()?;
    let interval = update_interval.max(longest_poll(sources).unwrap_or(DEFAULT_POLL));
    let age = now.saturating_sub(parse_time(field(tracking, "Ref time (UTC)")?)?);
    Some(if age as f64 <= POLLS_WITHOUT_UPDATE_MAX * interval + AGE_TOLERANCE {
        ClockSync::Synchronised
    } else {
        ClockSync::NotSynchronised
    })
}

/// In seconds. The fifth column of `chronyc -c sources` has its logarithm to base 2.
fn longest_poll(sources: &str) -> Option<f64> {
    let exponents = sources
        .lines()
        .filter_map(|line| line.split(',').nth(4)?.parse::<i8>().ok());
    exponents.max().map(|exponent| f64::from(exponent).exp2())
}

/// Parses a time such as `Fri Jan 15 08:00:00 2027`.
fn parse_time(text: &str) -> Option<u64> {
    const MONTHS: [&str; 12] = [
        "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec",
    ];
    let [_, month, day, time, year] = <[&str; 5]>::try_from(Vec::from_iter(text.split_whitespace())).ok()?;
    let month = MONTHS.iter().position(|name| *name == month)? + 1;
    timespec::parse(&format!("{year}-{month:02}-{day:0>2}T{time}Z"), u64::from(u32::MAX)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chrony_offset_is_positive_when_clock_is_ahead() {
        let text = |line: &str| format!("Stratum         : 3\nSystem time     : {line}\n");
        let offset = |line: &str| offset_from_chrony(&text(line));
        assert_eq!(offset("0.250000000 seconds fast of NTP time"), Some(0.25));
        assert_eq!(offset("1.500000000 seconds slow of NTP time"), Some(-1.5));
        assert_eq!(offset("1.5 seconds"), None);
        assert_eq!(offset_from_chrony("506 Cannot talk to daemon\n"), None);
    }

    const UPDATED: u64 = 1_800_000_000;

    fn tracking(offset: &str, leap: &str) -> String {
        format!(
            "Ref time (UTC)  : Fri Jan 15 08:00:00 2027\nSystem time     : {offset} of NTP time\n\
             Update interval : 0.3 seconds\nLeap status     : {leap}\n"
        )
    }

    #[test]
    fn chrony_needs_a_small_offset_and_a_recent_update() {
        use ClockSync::{NotSynchronised, Synchronised};

        for (offset, leap, poll, age, expected) in [
            ("0.001 seconds fast", "Normal", 6, 600, Synchronised),
            ("0.001 seconds fast", "Insert second", 10, 20_000, Synchronised),
            ("0.001 seconds fast", "Not synchronised", 6, 0, NotSynchronised),
            ("7200.0 seconds fast", "Normal", 6, 0, NotSynchronised),
            ("1.5 seconds slow", "Normal", 6, 0, NotSynchronised),
            ("0.001 seconds fast", "Normal", 6, 3600, NotSynchronised),
            ("0.001 seconds fast", "Normal", -2, 30, NotSynchronised),
        ] {
            let sources = format!("^,*,192.0.2.1,2,{poll},377,1,0.0,0.0,0.0\n");
            let state = from_chrony(&tracking(offset, leap), &sources, UPDATED + age);
            assert_eq!(state, Some(expected), "{offset} {leap} {poll} {age}");
        }
    }

    #[test]
    fn incomplete_report_of_chrony_decides_nothing() {
        let complete = tracking("0.001 seconds fast", "Normal");
        assert_eq!(from_chrony(&complete, "", UPDATED), Some(ClockSync::Synchronised));
        for line in complete.lines() {
            assert_eq!(from_chrony(&complete.replace(line, ""), "", UPDATED), None, "{line}");
        }
        assert_eq!(from_chrony("", "", UPDATED), None);
    }
}
