//! Sharded counters that many threads update concurrently.
//!
//! Updating a shared counter bounces its cache line between CPUs: with a dozen counters per call, that took a fifth of
//! a read's time on two CPUs. So each thread has its own shard, and a reader sums them.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{LazyLock, OnceLock};
use std::thread;

use prometheus_client::metrics::counter::{self, Atomic};

/// A counter of events.
pub type Counter = counter::Counter<u64, Cells<AtomicU64>>;

/// More shards than CPUs, because idle threads also have one.
static COUNT: LazyLock<usize> = LazyLock::new(|| {
    let processors = thread::available_parallelism().map_or(1, usize::from);
    (4 * processors).min(64)
});

thread_local! {
    /// The shard of this thread. With many threads, some share one.
    static OWN: usize = {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        NEXT.fetch_add(1, Ordering::Relaxed) % *COUNT
    };
}

/// Per-thread shards of `T`, allocated on first use.
#[derive(Debug)]
pub struct Cells<T>(OnceLock<Box<[Apart<T>]>>);

/// Padded to avoid false sharing. CPUs prefetch cache lines in pairs.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Apart<T>(T);

impl<T> Default for Cells<T> {
    fn default() -> Cells<T> {
        Cells(OnceLock::new())
    }
}

impl<T: Default> Cells<T> {
    /// The shard of the current thread.
    pub(super) fn own(&self) -> &T {
        let cells = self
            .0
            .get_or_init(|| (0..*COUNT).map(|_| Apart::default()).collect());
        // The thread-local is gone while a thread exits.
        &cells[OWN.try_with(|own| *own).unwrap_or(0)].0
    }

    /// All shards; empty before the first update.
    pub(super) fn all(&self) -> impl Iterator<Item = &T> {
        self.0.get().into_iter().flatten().map(|cell| &cell.0)
    }
}

impl Atomic<u64> for Cells<AtomicU64> {
    fn inc(&self) -> u64 {
        self.inc_by(1)
    }

    /// Returns the previous value of this thread's shard.
    fn inc_by(&self, more: u64) -> u64 {
        self.own().fetch_add(more, Ordering::Relaxed)
    }

    fn get(&self) -> u64 {
        let cells = self.all().map(|cell| cell.load(Ordering::Relaxed));
        cells.fold(0, u64::wrapping_add)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_lost_between_threads() {
        let counter = Counter::default();
        assert_eq!(counter.get(), 0);
        thread::scope(|scope| {
            for _ in 0..100 {
                scope.spawn(|| {
                    for more in 0..100 {
                        counter.inc();
                        counter.inc_by(more);
                    }
                });
            }
        });
        assert_eq!(counter.get(), 100 * (100 + 99 * 50));
    }
}
