//! Measures space usage by key prefix, for the metrics.
//!
//! This scans the whole database, so it runs only when the metrics are scraped, with pauses that keep its CPU share
//! small. A scrape returns the result of the previous scan.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::handle::local_member::LocalMember;
use crate::sys::clock;
use crate::telemetry::metrics::prefix_metrics;
use crate::telemetry::usage::{ScanOptions, UsageByPrefix, leading_directories};

/// Path segments per prefix: `/registry/pods/` has two.
const PREFIX_DEPTH: usize = 2;
/// Only this many of the largest prefixes are reported.
const PREFIXES_MAX: usize = 20;
/// The minimum time between two scans.
const PAUSE_MIN: Duration = Duration::from_secs(60);
/// The pause after a scan, as a multiple of the scan's duration.
const PAUSE_FACTOR: u32 = 1_000;

/// The result of the last scan, and when the next is due.
#[derive(Debug, Default)]
pub(crate) struct PrefixMetricsCache(Mutex<ScanState>);

#[derive(Debug, Default)]
struct ScanState {
    metrics: String,
    next: NextScan,
}

#[derive(Debug, Default, Clone, Copy)]
enum NextScan {
    #[default]
    Now,
    Running,
    At(Instant),
}

impl PrefixMetricsCache {
    /// Returns the metrics of the last scan. Also starts the next scan if one is due.
    pub(crate) fn metrics(self: &Arc<PrefixMetricsCache>, member: &Arc<LocalMember>) -> String {
        let mut state = self.lock();
        let is_due = match state.next {
            NextScan::Now => true,
            NextScan::At(due) => clock::monotonic() >= due,
            NextScan::Running => false,
        };
        if is_due {
            state.next = NextScan::Running;
            let (sizes, member) = (self.clone(), member.clone());
            tokio::task::spawn_blocking(move || sizes.scan(&member));
        }
        state.metrics.clone()
    }

    fn scan(&self, member: &LocalMember) {
        let started = clock::monotonic();
        let options = ScanOptions {
            minute_ago: member.revision_a_minute_ago(),
            ..ScanOptions::default()
        };
        let view = member.state().view.clone();
        match UsageByPrefix::scan(&view, &options, |key| leading_directories(key, PREFIX_DEPTH), drop) {
            Ok(usage) => {
                let mut sizes = usage.largest_first();
                sizes.truncate(PREFIXES_MAX);
                self.lock().metrics = prefix_metrics(&sizes);
            }
            Err(fault) => drop(member.handle_read_error(fault)),
        }
        let ended = clock::monotonic();
        let pause = ((ended - started) * PAUSE_FACTOR).max(PAUSE_MIN);
        self.lock().next = NextScan::At(ended + pause);
    }

    fn lock(&self) -> MutexGuard<'_, ScanState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
