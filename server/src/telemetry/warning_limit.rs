//! Rate-limits repeated warnings, so that they do not bury the first one: a token bucket for each place in the code.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tracing::callsite::Identifier;
use tracing::{Level, Metadata};

/// Enough for one warning about each peer, several times over.
const BURST: u32 = 30;
const REFILL_INTERVAL: Duration = Duration::from_secs(5);
/// Each warning of these modules is about another setting or request.
const UNLIMITED: [&str; 2] = ["holdfast_server::config", "holdfast_server::telemetry::slow_request"];

#[derive(Default)]
pub(super) struct WarningLimit(Mutex<HashMap<Identifier, Bucket>>);

struct Bucket {
    /// When all tokens are back.
    full_at: Instant,
    suppressed: u64,
}

impl WarningLimit {
    /// `None` if an event must be dropped; otherwise the number of those that were dropped since the last one.
    pub(super) fn admit(&self, event: &Metadata<'_>, now: Instant) -> Option<u64> {
        if *event.level() != Level::WARN || UNLIMITED.iter().any(|it| event.target().starts_with(it)) {
            return Some(0);
        }
        // A panic cannot leave a bucket inconsistent, so a poisoned lock can be used.
        let mut buckets = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        buckets
            .entry(event.callsite())
            .or_insert(Bucket {
                full_at: now,
                suppressed: 0,
            })
            .take(now)
    }
}

impl Bucket {
    fn take(&mut self, now: Instant) -> Option<u64> {
        let full_at = self.full_at.max(now) + REFILL_INTERVAL;
        if full_at > now + BURST * REFILL_INTERVAL {
            self.suppressed += 1;
            return None;
        }
        self.full_at = full_at;
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_beyond_the_burst_are_counted_and_reported_with_the_next_one() {
        let now = crate::sys::clock::monotonic();
        let mut bucket = Bucket {
            full_at: now,
            suppressed: 0,
        };
        assert_eq!((0..100).filter_map(|_| bucket.take(now)).count(), 30);
        assert_eq!(bucket.take(now + REFILL_INTERVAL), Some(70));
        assert_eq!(bucket.take(now + REFILL_INTERVAL), None);
    }
}
