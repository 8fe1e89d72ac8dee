//! Whether the clock is synchronised with a time source.

use std::path::Path;

use provision_base::subprocess::Subprocess;

/// The state of the host's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClockSync {
    Synchronised,
    NotSynchronised,
    Unknown,
}

/// Queries chrony if it runs, and otherwise the kernel through systemd, which has to start a service for that.
pub(crate) fn clock_sync() -> ClockSync {
    if let Some(output) = chrony_tracking() {
        return from_chrony(&output);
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
    let query = Subprocess::new("chronyc").args(["-n", "tracking"]);
    Some(query.run().ok()?.stdout_text())
}

/// Parses the clock offset from a line of chronyc's output such as `System time     : 0.000012 seconds slow of NTP
/// time`.
fn offset_from_chrony(output: &str) -> Option<f64> {
    let line = output.lines().find_map(|line| line.strip_prefix("System time"))?;
    let mut words = line.trim_start().strip_prefix(':')?.split_whitespace();
    let seconds: f64 = words.next()?.parse().ok()?;
    match words.nth(1)? {
        "fast" => Some(seconds),
        "slow" => Some(-seconds),
        _ => None,
    }
}

fn from_chrony(output: &str) -> ClockSync {
    match output.lines().find_map(|line| line.strip_prefix("Leap status")) {
        Some(status) if status.contains("Not synchronised") => ClockSync::NotSynchronised,
        Some(_) => ClockSync::Synchronised,
        None => ClockSync::Unknown,
    }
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

    #[test]
    fn chrony_leap_status_gives_sync_state() {
        assert_eq!(from_chrony("Leap status     : Normal\n"), ClockSync::Synchronised);
        let text = "Stratum : 0\nLeap status     : Not synchronised\n";
        assert_eq!(from_chrony(text), ClockSync::NotSynchronised);
        assert_eq!(from_chrony("506 Cannot talk to daemon\n"), ClockSync::Unknown);
    }
}
