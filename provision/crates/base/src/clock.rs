//! All access to the clock goes through this module. The provisioner does not simulate time, so the time comes directly
//! from the host.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Interval of polling loops.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The monotonic time, for measuring durations and timeouts.
#[expect(clippy::disallowed_methods, reason = "the provisioner measures and limits real time")]
pub fn now() -> Instant {
    Instant::now()
}

/// The current Unix time in seconds, or zero if the clock is set before 1970.
pub fn unix_seconds() -> u64 {
    unix_time().as_secs()
}

/// The time since the Unix epoch, for comparison with another host's clock; zero if the clock is set before 1970.
#[expect(
    clippy::disallowed_methods,
    reason = "backups carry the date, and clocks of members are compared with this one"
)]
pub fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The deadline of an operation with several parts.
#[derive(Clone, Copy, Debug)]
pub struct Deadline(Instant);

impl Deadline {
    /// The deadline that is `limit` from now.
    #[must_use]
    pub fn within(limit: Duration) -> Deadline {
        Deadline(now() + limit)
    }

    /// The remaining time; zero after the deadline.
    pub fn remaining(self) -> Duration {
        self.0.saturating_duration_since(now())
    }
}

/// Calls `poll` until it returns a value or `limit` has passed.
pub fn wait_for<T>(limit: Duration, mut poll: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = now() + limit;
    loop {
        if let Some(seen) = poll() {
            return Some(seen);
        }
        if now() >= deadline {
            return None;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
