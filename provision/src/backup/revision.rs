//! The revision at which a restored or recovered cluster continues. It must be above every revision that a client has
//! seen, or that client's watch would miss changes.

use std::time::Duration;

/// The step if the time cannot be used: a week at 1,500 writes a second.
pub(crate) const BUMP_MIN: u64 = 1_000_000_000;

/// `known` is the highest revision in any data or backup that is at hand, and `now` the Unix time.
///
/// An earlier restore may have left no trace, so the revision is the time in microseconds. No cluster
/// writes faster than that number grows, and it fits into the 53 bits of a JSON number until the year 2255.
pub(crate) fn next_revision(known: u64, now: Duration) -> u64 {
    let time = u64::try_from(now.as_micros()).unwrap_or(0);
    // Never go beyond the time needlessly: the next restore relies on it.
    if time > known.max(BUMP_MIN) {
        time
    } else {
        known.saturating_add(BUMP_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_rises_without_a_trace_or_with_a_clock_that_is_behind() {
        let now = Duration::from_secs(1_800_000_000);
        let first = next_revision(7, now);
        assert!(next_revision(7, now + Duration::from_secs(1)) > first + 500_000);
        let [second, third] = [1, 2].map(|later| next_revision(first, now + Duration::from_secs(later)));
        assert!(first < second && second < third);
        assert!(next_revision(first, Duration::ZERO) > first + 500_000);
    }
}
