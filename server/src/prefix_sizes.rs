//! Measures space usage by key prefix, for the metrics.
//!
//! This scans the whole database, so it runs only when the metrics are scraped, with pauses that keep its CPU share
//! small. A scrape returns the result of the previous scan.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::clock;
use crate::metrics::prefix_metrics;
use crate::this_member::Member;
use crate::usage::Folders;

/// Path segments per prefix: `/registry/pods/` has two.
const NAMES: usize = 2;
/// Only this many of the largest prefixes are reported.
const SHOWN_MAX: usize = 20;
/// The minimum time between two scans.
const PAUSE_MIN: Duration = Duration::from_secs(60);
/// The pause after a scan, as a multiple of the scan's duration.
const PAUSE_FACTOR: u32 = 1_000;

/// The result of the last scan, and when the next is due.
#[derive(Debug, Default)]
pub(crate) struct PrefixSizes(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    metrics: String,
    next: Next,
}

#[derive(Debug, Default, Clone, Copy)]
enum Next {
    #[default]
    Now,
    Counting,
    At(Instant),
}

impl PrefixSizes {
    /// The metrics of the last scan. Starts the next one if it is due.
    pub(crate) fn metrics(self: &Arc<PrefixSizes>, member: &Arc<Member>) -> String {
        let mut counts = self.lock();
        let is_due = match counts.next {
            Next::Now => true,
            Next::At(due) => clock::monotonic() >= due,
            Next::Counting => false,
        };
        if is_due {
            counts.next = Next::Counting;
            let (sizes, member) = (self.clone(), member.clone());
            tokio::task::spawn_blocking(move || sizes.count(&member));
        }
        counts.metrics.clone()
    }

    fn count(&self, member: &Member) {
        let started = clock::monotonic();
        let minute_ago = member.minute_ago();
        match Folders::of(&member.state().view, b"", minute_ago, |_| ()) {
            Ok(folders) => {
                let mut sizes = folders.with_names(NAMES);
                sizes.truncate(SHOWN_MAX);
                self.lock().metrics = prefix_metrics(&sizes);
            }
            Err(fault) => drop(member.cannot_read(fault)),
        }
        let ended = clock::monotonic();
        let pause = ((ended - started) * PAUSE_FACTOR).max(PAUSE_MIN);
        self.lock().next = Next::At(ended + pause);
    }

    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
