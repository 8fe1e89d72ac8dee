//! Follows the size of the database, to tell when space was last reclaimed and how much.
//!
//! Defrag passes do not tell that: an ordinary commit also drops the free pages at the end of the file, and one deletion
//! can take several passes, of which the last gains almost nothing.

/// A smaller decrease is not recorded, because the size fluctuates with every commit.
const BYTES_MIN: u64 = 1 << 20;
/// Nor is a decrease of less than `size / SIZE_DIVISOR` bytes.
const SIZE_DIVISOR: u64 = 64;
/// Decreases that follow each other within this time, without growth between them, count as one.
const MERGE_SECONDS: u64 = 60;

/// A decrease of the database's size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reclaim {
    /// When it ended.
    pub(crate) unix_seconds: u64,
    pub(crate) bytes: u64,
    /// Whether a Defragment call caused it.
    pub(crate) is_requested: bool,
}

#[derive(Default)]
pub(crate) struct ReclaimTracker {
    /// The largest size since the last decrease.
    peak: u64,
    /// The last decrease, while the next one may continue it, and the size after it.
    open: Option<(Reclaim, u64)>,
}

impl ReclaimTracker {
    /// Takes the present size, and returns the decrease that it completes or extends.
    pub(crate) fn observe(&mut self, size: u64, unix_seconds: u64, is_requested: bool) -> Option<Reclaim> {
        let is_significant = |bytes: u64| bytes >= BYTES_MIN.max(size / SIZE_DIVISOR);
        self.peak = self.peak.max(size);
        if !is_significant(self.peak - size) {
            return None;
        }

        let is_continued = |(last, size_after): &(Reclaim, u64)| {
            last.is_requested == is_requested
                && unix_seconds.saturating_sub(last.unix_seconds) <= MERGE_SECONDS
                && !is_significant(self.peak - size_after)
        };
        let size_before = match self.open.filter(is_continued) {
            Some((last, size_after)) => (size_after + last.bytes).max(self.peak),
            None => self.peak,
        };
        let reclaim = Reclaim {
            unix_seconds,
            bytes: size_before - size,
            is_requested,
        };
        (self.peak, self.open) = (size, Some((reclaim, size)));
        Some(reclaim)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each observation is a time, a size in MiB, and whether it ends a Defragment call.
    #[track_caller]
    fn check(observations: &[(u64, u64, bool)], expected: Option<(u64, u64, bool)>) {
        let mut tracker = ReclaimTracker::default();
        let mut last = None;
        for &(time, mebibytes, is_requested) in observations {
            last = tracker.observe(mebibytes << 20, time, is_requested).or(last);
        }
        let found = last.map(|last| (last.unix_seconds, last.bytes >> 20, last.is_requested));
        assert_eq!(found, expected);
    }

    #[test]
    fn growth_and_fluctuation_are_not_recorded() {
        check(
            &[(1, 500, false), (2, 1000, false), (3, 990, false), (4, 999, true)],
            None,
        );
    }

    #[test]
    fn steps_of_one_decrease_add_up() {
        let steps = [(1, 120, false), (2, 20, false), (9, 2, false), (500, 2, false)];
        check(&steps, Some((9, 118, false)));
    }

    #[test]
    fn pause_growth_or_request_begins_a_new_record() {
        let (large, small) = ((1, 120, false), (2, 20, false));
        check(&[large, small, (100, 2, false)], Some((100, 18, false)));
        check(&[large, small, (3, 50, false), (4, 20, false)], Some((4, 30, false)));
        check(&[large, small, (3, 2, true)], Some((3, 18, true)));
    }
}
