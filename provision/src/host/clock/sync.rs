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
/// In seconds. The current time has no fractions.
const AGE_TOLERANCE: f64 = 2.0;
const TRACKING: [&str; 3] = ["-n", "-c", "tracking"];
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
    match Subprocess::new("chronyc").args(TRACKING).run_unchecked() {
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
    Some(Tracking::parse(&chronyc(&TRACKING)?)?.offset)
}

fn chronyc(arguments: &[&str]) -> Option<String> {
    Some(Subprocess::new("chronyc").args(arguments).run().ok()?.stdout_text())
}

/// The report of `chronyc -c tracking`. Its numbers are in seconds.
struct Tracking {
    /// The Unix time of the last update.
    updated: f64,
    /// How far the clock is ahead.
    offset: f64,
    update_interval: f64,
    has_source: bool,
}

impl Tracking {
    /// The columns are the lines of the plain report in chronyc(1), with the reference's name as the second.
    fn parse(report: &str) -> Option<Tracking> {
        let columns = Vec::from_iter(report.trim_end().split(','));
        let number = |index: usize| columns.get(index)?.parse::<f64>().ok();
        Some(Tracking {
            updated: number(3)?,
            // chrony reports the correction that the clock needs.
            offset: -number(4)?,
            update_interval: number(12)?,
            has_source: *columns.get(13)? != "Not synchronised",
        })
    }
}

/// `None` if `tracking` lacks a value. The leap status alone describes chrony's own estimate, not the host's clock.
fn from_chrony(tracking: &str, sources: &str, now: u64) -> Option<ClockSync> {
    let tracking = Tracking::parse(tracking)?;

    // The update interval is only that between the last two updates, which is short after a burst.
    let interval = tracking
        .update_interval
        .max(longest_poll(sources).unwrap_or(DEFAULT_POLL));
    let is_recent = now as f64 - tracking.updated <= POLLS_WITHOUT_UPDATE_MAX * interval + AGE_TOLERANCE;
    Some(
        if tracking.has_source && tracking.offset.abs() <= OFFSET_MAX && is_recent {
            ClockSync::Synchronised
        } else {
            ClockSync::NotSynchronised
        },
    )
}

/// In seconds. The fifth column of `chronyc -c sources` has its logarithm to base 2.
fn longest_poll(sources: &str) -> Option<f64> {
    let exponents = sources
        .lines()
        .filter_map(|line| line.split(',').nth(4)?.parse::<i8>().ok());
    exponents.max().map(|exponent| f64::from(exponent).exp2())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chrony_offset_is_positive_when_clock_is_ahead() {
        let offset = |report: &str| Tracking::parse(report).map(|tracking| tracking.offset);
        assert_eq!(offset(&tracking("-0.250000000", "Normal")), Some(0.25));
        assert_eq!(offset(&tracking("1.500000000", "Normal")), Some(-1.5));
        assert_eq!(offset("506 Cannot talk to daemon\n"), None);
    }

    const UPDATED: u64 = 1_800_000_000;

    fn tracking(correction: &str, leap: &str) -> String {
        format!(
            "C0000201,192.0.2.1,3,{UPDATED}.200448744,{correction},0.01,0.02,-3.950,0.0,0.002,0.03,0.04,0.3,{leap}\n"
        )
    }

    #[test]
    fn chrony_needs_a_small_offset_and_a_recent_update() {
        use ClockSync::{NotSynchronised, Synchronised};

        for (correction, leap, poll, age, expected) in [
            ("-0.001", "Normal", 6, 600, Synchronised),
            ("-0.001", "Insert second", 10, 20_000, Synchronised),
            ("-0.001", "Not synchronised", 6, 0, NotSynchronised),
            ("-7200.0", "Normal", 6, 0, NotSynchronised),
            ("1.5", "Normal", 6, 0, NotSynchronised),
            ("-0.001", "Normal", 6, 3600, NotSynchronised),
            ("-0.001", "Normal", -2, 30, NotSynchronised),
        ] {
            let sources = format!("^,*,192.0.2.1,2,{poll},377,1,0.0,0.0,0.0\n");
            let state = from_chrony(&tracking(correction, leap), &sources, UPDATED + age);
            assert_eq!(state, Some(expected), "{correction} {leap} {poll} {age}");
        }
    }

    #[test]
    fn incomplete_report_of_chrony_decides_nothing() {
        let complete = tracking("-0.001", "Normal");
        assert_eq!(from_chrony(&complete, "", UPDATED), Some(ClockSync::Synchronised));
        for (end, _) in complete.match_indices(',') {
            assert_eq!(from_chrony(&complete[..end], "", UPDATED), None, "{end}");
        }
        assert_eq!(from_chrony("", "", UPDATED), None);
    }
}
