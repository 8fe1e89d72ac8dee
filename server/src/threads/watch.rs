//! The `watch` thread: delivers the changes that `apply_thread` publishes.
//!
//! ```text
//! apply_thread ──changes──> watch thread ──deliveries──> a queue per stream ──> its task ──> client
//! ```
//!
//! `apply_thread` hands over the changes of each revision and continues, or delivers a few itself. [`watchers`], which
//! the simulation also runs, decides which watcher gets which events.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering, fence};
use std::sync::{Arc, OnceLock};
use std::task::{Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use mvcc::{Revision, RevisionEvents, View};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use watchers::{DeliveryStats, Limits, WatcherStream, Watchers};

use crate::sys::clock;
use crate::telemetry::metrics::Metrics;

/// `apply_thread` delivers at most this many changes itself.
const INLINE_CHANGES_MAX: usize = 4;
/// A delivery to many watchers is cheaper in the thread, which merges those of several writes. One that takes long has
/// read the disk. For each multiple of these limits, the next [`HANDOVERS_PER_EXCESS`] deliveries are left to the thread.
const INLINE_EVENTS_MAX: usize = 32;
const INLINE_TIME_MAX: Duration = Duration::from_micros(200);
const HANDOVERS_PER_EXCESS: u32 = 100;

/// The watchers of the member, and the thread that delivers to them.
pub(crate) struct WatchHub {
    watchers: Arc<Watchers>,
    /// Set when [`WatchHub::run`] has begun.
    thread: OnceLock<Thread>,
    is_stopped: AtomicBool,
    /// How many more deliveries are left to the thread, however small they are.
    handovers_due: AtomicU32,
    /// Limits concurrent history reads to one per CPU: after a restart, thousands of streams read history at once.
    history_reads: Arc<Semaphore>,
    metrics: Arc<Metrics>,
}

/// Wakes a parked thread.
struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

impl WatchHub {
    /// Creates a hub that delivers the changes after `revision`.
    pub(crate) fn new(revision: Revision, limits: Limits, metrics: Arc<Metrics>) -> WatchHub {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        WatchHub {
            watchers: Arc::new(Watchers::new(revision, limits)),
            thread: OnceLock::new(),
            is_stopped: AtomicBool::new(false),
            handovers_due: AtomicU32::new(0),
            history_reads: Arc::new(Semaphore::new(cores)),
            metrics,
        }
    }

    /// Passes on the changes that were applied; never waits for a watcher. The caller delivers a few changes itself,
    /// unless a recent delivery was large or slow.
    pub(crate) fn publish(&self, view: View, changes: Vec<RevisionEvents>) {
        let is_small = changes.iter().map(|changed| changed.events.len()).sum::<usize>() <= INLINE_CHANGES_MAX;
        let handed_over = (self.handovers_due).try_update(Ordering::Relaxed, Ordering::Relaxed, |it| it.checked_sub(1));
        if !is_small || handed_over.is_ok() {
            return self.watchers.publish(view, changes);
        }
        let started = clock::monotonic();
        if let Some(stats) = self.watchers.publish_and_deliver(view, changes) {
            let took = clock::monotonic() - started;
            let excess = (took.as_nanos() / INLINE_TIME_MAX.as_nanos()).max((stats.events / INLINE_EVENTS_MAX) as u128);
            let handovers = u32::try_from(excess)
                .unwrap_or(u32::MAX)
                .saturating_mul(HANDOVERS_PER_EXCESS);
            self.report(stats);
            self.handovers_due.store(handovers, Ordering::Relaxed);
        }
    }

    fn report(&self, stats: DeliveryStats) {
        self.metrics.watch.events.inc_by(stats.events as u64);
        if let Some(fault) = stats.fault {
            tracing::error!(%fault, "cannot read the previous key-value pair of a watch event");
        }
    }

    /// Skips revisions whose changes were not published to this hub. Every stream reads those revisions from history
    /// instead.
    pub(crate) fn skip_to(&self, from: Revision, revision: Revision) {
        self.watchers.skip_to(from, revision);
    }

    /// The body of the `watch` thread: runs until [`WatchHub::stop`].
    pub(crate) fn run(&self) {
        self.thread.get_or_init(thread::current);
        // Pairs with the fence in `stop`: either `stop` sees this thread, or this thread sees the stop flag.
        fence(Ordering::SeqCst);
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        while !self.is_stopped.load(Ordering::Acquire) {
            let Some(batch) = self.watchers.take(&waker) else {
                // `park` returns immediately if the waker has fired in the meantime, so no wakeup is lost.
                thread::park();
                continue;
            };
            self.report(self.watchers.deliver(batch));
        }
        self.watchers.stop();
    }

    /// Ends all streams and the thread.
    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Release);
        fence(Ordering::SeqCst);
        // A thread that has not started needs no wakeup: it checks the flag first.
        if let Some(thread) = self.thread.get() {
            thread.unpark();
        }
    }

    /// Opens a client's stream.
    pub(crate) fn open(&self) -> WatcherStream {
        WatcherStream::open(self.watchers.clone())
    }

    /// Waits for a permit to read history.
    pub(crate) async fn history_permit(&self) -> OwnedSemaphorePermit {
        let permit = self.history_reads.clone().acquire_owned().await;
        permit.expect("the semaphore is never closed")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stop_racing_with_start_ends_the_thread() {
        let metrics = Arc::new(Metrics::new());
        for _ in 0..2_000 {
            let watches = WatchHub::new(Revision(1), Limits::default(), metrics.clone());
            thread::scope(|scope| {
                scope.spawn(|| watches.run());
                watches.stop();
            });
        }
    }
}
