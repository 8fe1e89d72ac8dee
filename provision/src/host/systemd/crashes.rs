//! How often a service has ended by a failure after it had started, from systemd's counter and its journal.

use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use provision_base::subprocess::Subprocess;
use serde_json::Value;

use super::{property, show};
use crate::host::{HostError, file_error};

/// The IDs of systemd's messages "Started" and "Scheduled restart job".
const STARTED: &str = "39f53479d3a045ac8e11786248231fbf";
const RESTART_SCHEDULED: &str = "5eb03494b6584870a536b337290809b3";
/// More than a unit logs in an hour of restarts.
const MESSAGES_MAX: &str = "--lines=2000";

#[derive(Clone, Copy)]
enum Event {
    Started,
    /// At this time since the boot.
    RestartScheduled(Duration),
}

/// The monotonic clock is not affected by a change of the date.
fn time_since_boot() -> Result<Duration, HostError> {
    let now = clock_gettime(ClockId::CLOCK_MONOTONIC).map_err(|errno| file_error("read", "the clock")(errno.into()))?;
    Ok(now.into())
}

/// The crashes within `window`, but since the last manual start or `systemctl reset-failed`.
pub(crate) fn recent_crashes(name: &str, window: Duration) -> Result<usize, HostError> {
    let properties = "--property=NRestarts,ExecMainStartTimestampMonotonic";
    let shown = show(name, properties)?;
    let number = |key| {
        let value = property(&shown, key).parse::<usize>();
        value.map_err(|_| not_shown("systemd", format!("{key} of {name}")))
    };

    let since = time_since_boot()?.saturating_sub(window);
    let started = Duration::from_micros(number("ExecMainStartTimestampMonotonic")? as u64);
    let restarts = number("NRestarts")?;
    if restarts == 0 || started < since {
        return Ok(0);
    }

    let events = events(name)?;
    if events.is_empty() {
        return Err(not_shown("the journal", format!("the {restarts} restarts of {name}")));
    }
    Ok(count_crashes(&events, restarts, since))
}

fn not_shown(origin: &str, what: String) -> HostError {
    HostError::NotShown {
        origin: origin.to_owned(),
        what,
    }
}

fn events(name: &str) -> Result<Vec<Event>, HostError> {
    let journal = Subprocess::new("journalctl")
        .args(["--boot", "--quiet", "--output=json", MESSAGES_MAX, "_PID=1"])
        .arg(format!("UNIT={name}"))
        .args([STARTED, RESTART_SCHEDULED].map(|id| format!("MESSAGE_ID={id}")));
    let output = journal.run()?.stdout_text();

    let event = |line: &str| {
        let message: Value = line.parse().ok()?;
        if message["MESSAGE_ID"] == STARTED {
            return Some(Event::Started);
        }
        let time = message["__MONOTONIC_TIMESTAMP"].as_str()?.parse().ok()?;
        Some(Event::RestartScheduled(Duration::from_micros(time)))
    };
    let events: Option<Vec<Event>> = output.lines().map(event).collect();
    events.ok_or_else(|| not_shown("the journal", format!("the times of the restarts of {name}")))
}

/// Attempts that never started do not count: a server that runs now has overcome their cause, such as a taken port.
fn count_crashes(events: &[Event], restarts: usize, since: Duration) -> usize {
    let scheduled = events.windows(2).rev().filter_map(|pair| match pair {
        [before, Event::RestartScheduled(time)] => Some(matches!(before, Event::Started) && *time >= since),
        _ => None,
    });
    scheduled.take(restarts).filter(|is_crash| *is_crash).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_failures_of_a_started_service_count() {
        // Each letter takes a second: "s" is a start, and "r" a scheduled restart.
        let count = |history: &str, restarts, since| {
            let event = |(second, letter)| match letter {
                's' => Event::Started,
                _ => Event::RestartScheduled(Duration::from_secs(second)),
            };
            let events = Vec::from_iter((0..).zip(history.chars()).map(event));
            count_crashes(&events, restarts, Duration::from_secs(since))
        };
        assert_eq!(count("srsrsrs", 3, 0), 3);
        assert_eq!(count("srsrsrs", 3, 2), 2, "the first is too old");
        assert_eq!(count("srsrsrs", 1, 0), 1, "the counter was reset");
        assert_eq!(count("srrrrrs", 5, 0), 1, "four attempts did not start");
    }
}
