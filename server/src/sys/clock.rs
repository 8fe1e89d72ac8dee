//! The system's clocks. Network timers use tokio's clock, and the core receives the time from its caller.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// The wall-clock time, which an operator may set back. Use it for logs and ids, never for timeouts.
#[expect(clippy::disallowed_methods, reason = "this module wraps the clocks")]
pub(crate) fn wall() -> SystemTime {
    SystemTime::now()
}

/// The monotonic time, which never decreases. Use it for measurements and timeouts.
#[expect(clippy::disallowed_methods, reason = "this module wraps the clocks")]
pub fn monotonic() -> Instant {
    Instant::now()
}

/// The wall-clock time as an RFC 3339 string in UTC, with nanoseconds.
pub(crate) fn rfc3339() -> String {
    let now = time::OffsetDateTime::from(wall());
    now.format(&time::format_description::well_known::Rfc3339)
        .unwrap_or_default()
}

/// The wall-clock time since the Unix epoch; zero if the clock is set before the epoch.
pub fn since_unix_epoch() -> Duration {
    wall().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Reads another clock, and pairs the reading with the monotonic time of the same moment.
pub(crate) fn with_monotonic<T>(read: impl Fn() -> T) -> (T, Instant) {
    /// If a reading takes longer than this, the thread was paused in between, so the reading is repeated.
    const READING_MAX: Duration = Duration::from_millis(50);
    loop {
        let (before, reading) = (monotonic(), read());
        if monotonic() - before <= READING_MAX {
            return (reading, before);
        }
    }
}
