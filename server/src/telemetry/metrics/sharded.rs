//! Sharded counters that many threads update concurrently.
//!
//! Updating a shared counter bounces its cache line between CPUs: with a dozen counters per call, that took a fifth of
//! a read's time on two CPUs. So each thread has its own shard, and a reader sums them.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{LazyLock, OnceLock};
use std::thread;

use prometheus_client::metrics::counter::{self, Atomic};

/// A counter of events.
pub(crate) type Counter = counter::Counter<u64, Sharded<AtomicU64>>;

/// The number of shards. There are more shards than CPUs, because idle threads also occupy a shard.
static SHARD_COUNT: LazyLock<usize> = LazyLock::new(|| {
    let cpus = thread::available_parallelism().map_or(1, usize::from);
    (4 * cpus).min(64)
});

thread_local! {
    /// The index of this thread's shard. If there are many threads, some threads share a shard.
    static SHARD_INDEX: usize = {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        NEXT.fetch_add(1, Ordering::Relaxed) % *SHARD_COUNT
    };
}

/// Per-thread shards of `T`, allocated on first use.
#[derive(Debug)]
pub(crate) struct Sharded<T>(OnceLock<Box<[CachePadded<T>]>>);

/// A value that is padded to avoid false sharing. The padding covers two cache lines, because CPUs prefetch cache lines
/// in pairs.
#[derive(Debug, Default)]
#[repr(align(128))]
struct CachePadded<T>(T);

impl<T> Default for Sharded<T> {
    fn default() -> Sharded<T> {
        Sharded(OnceLock::new())
    }
}

impl<T: Default> Sharded<T> {
    /// The shard of the current thread.
    pub(super) fn local(&self) -> &T {
        let cells = self
            .0
            .get_or_init(|| (0..*SHARD_COUNT).map(|_| CachePadded::default()).collect());
        // The thread-local is unavailable while a thread exits, so shard 0 is used then.
        &cells[SHARD_INDEX.try_with(|own| *own).unwrap_or(0)].0
    }

    /// All shards; empty before the first update.
    pub(super) fn shards(&self) -> impl Iterator<Item = &T> {
        self.0.get().into_iter().flatten().map(|cell| &cell.0)
    }
}

impl Atomic<u64> for Sharded<AtomicU64> {
    fn inc(&self) -> u64 {
        self.inc_by(1)
    }

    /// Adds `amount`. Returns the previous value of this thread's shard, not of the whole counter.
    fn inc_by(&self, amount: u64) -> u64 {
        self.local().fetch_add(amount, Ordering::Relaxed)
    }

    fn get(&self) -> u64 {
        self.shards()
            .map(|cell| cell.load(Ordering::Relaxed))
            .fold(0, u64::wrapping_add)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_increments_are_not_lost() {
        let counter = Counter::default();
        assert_eq!(counter.get(), 0);
        thread::scope(|scope| {
            for _ in 0..100 {
                scope.spawn(|| {
                    for amount in 0..100 {
                        counter.inc();
                        counter.inc_by(amount);
                    }
                });
            }
        });
        assert_eq!(counter.get(), 100 * (100 + 99 * 50));
    }
}
