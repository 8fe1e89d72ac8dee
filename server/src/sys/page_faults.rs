//! Tells whether reads have recently waited for the disk.
//!
//! The database is mapped into memory, so a read cannot know beforehand whether its pages are in the page cache. Asking
//! the kernel would take several system calls for each read. Instead, a read that was slow checks afterwards whether its
//! thread has had a major page fault.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use nix::sys::resource::{UsageWho, getrusage};

use super::clock;

/// No disk is faster than this.
const SLOW_READ: Duration = Duration::from_micros(50);
/// A page fault counts as recent for this many times as long as its read took, so that shared threads wait for the disk
/// for about 1 % of the time. A read on another thread costs ten times the CPU, so a single short fault must not move all
/// reads there for long.
const RECENT_FACTOR: u32 = 100;
const RECENT_MAX: Duration = Duration::from_secs(10);

thread_local! {
    static SEEN_FAULTS: Cell<Option<i64>> = const { Cell::new(None) };
}

#[derive(Default)]
pub(crate) struct PageFaults {
    recent_until: ArcSwapOption<Instant>,
}

impl PageFaults {
    pub(crate) fn are_recent(&self, now: Instant) -> bool {
        self.recent_until.load().as_deref().is_some_and(|until| now < *until)
    }

    /// Records that this thread has finished a read which began at `started`.
    pub(crate) fn finish_read(&self, started: Instant) {
        let now = clock::monotonic();
        if now - started < SLOW_READ && SEEN_FAULTS.get().is_some() {
            return;
        }
        let faults = getrusage(UsageWho::RUSAGE_THREAD).ok().map(|it| it.major_page_faults());
        if SEEN_FAULTS.replace(faults).is_some_and(|before| Some(before) != faults) {
            self.record_fault(now, now - started);
        }
    }

    fn record_fault(&self, now: Instant, waited: Duration) {
        let until = now + (waited * RECENT_FACTOR).min(RECENT_MAX);
        if !self.are_recent(until) {
            self.recent_until.store(Some(Arc::new(until)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_is_recent_in_proportion_to_its_wait() {
        let check = |waits_ms: &[u64], recent_ms: u64| {
            let (faults, now) = (PageFaults::default(), clock::monotonic());
            for waited in waits_ms {
                faults.record_fault(now, Duration::from_millis(*waited));
            }
            let is_recent = |ms| faults.are_recent(now + Duration::from_millis(ms));
            assert!(is_recent(recent_ms - 1) && !is_recent(recent_ms), "{waits_ms:?}");
        };
        check(&[1], 100);
        check(&[20, 1], 2_000);
        check(&[1, 20], 2_000);
        check(&[500], 10_000);
    }
}
