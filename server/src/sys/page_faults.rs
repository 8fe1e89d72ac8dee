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
/// How long a page fault counts as recent. At most once in this time does a read block a shared thread.
const RECENT: Duration = Duration::from_secs(10);

thread_local! {
    static SEEN_FAULTS: Cell<Option<i64>> = const { Cell::new(None) };
}

#[derive(Default)]
pub(crate) struct PageFaults {
    last: ArcSwapOption<Instant>,
}

impl PageFaults {
    pub(crate) fn are_recent(&self, now: Instant) -> bool {
        self.last.load().as_deref().is_some_and(|last| now < *last + RECENT)
    }

    /// Records that this thread has finished a read which began at `started`.
    pub(crate) fn finish_read(&self, started: Instant) {
        let now = clock::monotonic();
        if now - started < SLOW_READ && SEEN_FAULTS.get().is_some() {
            return;
        }
        let faults = getrusage(UsageWho::RUSAGE_THREAD).ok().map(|it| it.major_page_faults());
        if SEEN_FAULTS.replace(faults).is_some_and(|before| Some(before) != faults) {
            self.last.store(Some(Arc::new(now)));
        }
    }
}
