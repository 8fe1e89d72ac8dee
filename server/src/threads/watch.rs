//! The `watch` thread: delivers the changes that `apply_thread` publishes.
//!
//! ```text
//! apply_thread ──changes──> watch thread ──deliveries──> a queue per stream ──> its task ──> client
//! ```
//!
//! `apply_thread` hands over the changes of each revision and continues. [`watchers`], which the simulation also runs,
//! decides which watcher gets which events.

use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, OnceLock};
use std::task::{Wake, Waker};
use std::thread::{self, Thread};

use mvcc::{Revision, RevisionEvents, View};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use watchers::{Limits, WatcherStream, Watchers};

use crate::telemetry::metrics::Metrics;

/// The watchers of the member, and the thread that delivers to them.
pub(crate) struct WatchHub {
    watchers: Arc<Watchers>,
    /// Set when [`WatchHub::run`] has begun.
    thread: OnceLock<Thread>,
    is_stopped: AtomicBool,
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
            history_reads: Arc::new(Semaphore::new(cores)),
            metrics,
        }
    }

    /// Queues the changes that were applied; never waits for a watcher.
    pub(crate) fn publish(&self, view: View, changes: Vec<RevisionEvents>) {
        self.watchers.publish(view, changes);
    }

    /// Skips revisions whose changes were not published to this hub. Every stream reads those revisions from history
    /// instead.
    pub(crate) fn skip_to(&self, from: Revision, revision: Revision) {
        self.watchers.skip_to(from, revision);
    }

    /// Lets idle streams notice a change of permissions.
    pub(crate) fn wake_streams(&self) {
        self.watchers.wake_streams();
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
            let stats = self.watchers.deliver(batch);
            self.metrics.watch.events.inc_by(stats.events as u64);
            if let Some(fault) = stats.fault {
                tracing::error!(%fault, "cannot read the previous key-value pair of a watch event");
            }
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
