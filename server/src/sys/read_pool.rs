//! Runs reads whose cost grows with the amount of data. They use a bounded number of separate threads, so that they do
//! not block connections or runtimes.

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

use tokio::sync::oneshot;

use super::page_faults::PageFaults;

/// Enough to keep an SSD busy, and to leave threads for the reads that find their pages in memory.
const DISK_READ_THREADS: usize = 64;

/// Identifies a client connection. All connections without an address count as one client.
type ClientAddr = Option<SocketAddr>;
type Job = Box<dyn FnOnce() + Send>;

/// Separate pools, so that a paginated range request never queues behind a scan of the whole store.
pub(crate) struct ReadPools {
    /// The pool for short reads, with one thread per core.
    pub(crate) short: ReadPool,
    /// The pool for long reads, with one thread per two cores: raft and other clients need the remaining cores.
    pub(crate) long: ReadPool,
    /// Takes all short reads, including those of single keys, while reads wait for the disk.
    pub(crate) disk: ReadPool,
    pub(crate) page_faults: PageFaults,
}

impl Default for ReadPools {
    fn default() -> ReadPools {
        let cores = thread::available_parallelism().map_or(1, NonZeroUsize::get);
        ReadPools {
            short: ReadPool::new(cores),
            long: ReadPool::new(cores.div_ceil(2)),
            disk: ReadPool::new(DISK_READ_THREADS),
            page_faults: PageFaults::default(),
        }
    }
}

/// A pool that serves its clients round-robin. Its queue is bounded by the number of concurrent calls.
pub(crate) struct ReadPool(Arc<Mutex<Queue>>);

struct Queue {
    /// The clients that have jobs, in round-robin order.
    round_robin: VecDeque<ClientAddr>,
    jobs: HashMap<ClientAddr, VecDeque<Job>>,
    /// How many more workers may start.
    spare_workers: usize,
}

impl ReadPool {
    fn new(threads: usize) -> ReadPool {
        ReadPool(Arc::new(Mutex::new(Queue {
            round_robin: VecDeque::new(),
            jobs: HashMap::new(),
            spare_workers: threads,
        })))
    }

    /// Queues `work`. The work is skipped if the returned receiver is dropped before the work starts. If the work
    /// panics, the receiver gets an error.
    pub(crate) fn submit<T: Send + 'static>(
        &self,
        client: ClientAddr,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (sender, result) = oneshot::channel();
        let job = Box::new(move || {
            if !sender.is_closed() {
                // The call may have been canceled meanwhile, so a send error is ignored.
                let _ = sender.send(work());
            }
        });
        if lock(&self.0).push(client, job) {
            let queue = self.0.clone();
            tokio::task::spawn_blocking(move || {
                while let Some(job) = next_job(&queue) {
                    // The panic hook has already logged any panic, so the result is ignored.
                    let _ = catch_unwind(AssertUnwindSafe(job));
                }
            });
        }
        result
    }
}

impl Queue {
    /// Queues a job for `client`. Returns whether the caller must start a worker.
    fn push(&mut self, client: ClientAddr, job: Job) -> bool {
        let jobs = self.jobs.entry(client).or_default();
        if jobs.is_empty() {
            self.round_robin.push_back(client);
        }
        jobs.push_back(job);
        let needs_worker = self.spare_workers > 0;
        self.spare_workers -= usize::from(needs_worker);
        needs_worker
    }
}

/// Returns the next job for a worker. If the result is `None`, the worker must exit.
fn next_job(queue: &Mutex<Queue>) -> Option<Job> {
    let mut queue = lock(queue);
    let Some(client) = queue.round_robin.pop_front() else {
        queue.spare_workers += 1;
        return None;
    };
    let jobs = queue.jobs.get_mut(&client).expect("a client in `round_robin` has jobs");
    let job = jobs.pop_front();
    if jobs.is_empty() {
        queue.jobs.remove(&client);
    } else {
        queue.round_robin.push_back(client);
    }
    job
}

fn lock(queue: &Mutex<Queue>) -> MutexGuard<'_, Queue> {
    // No job runs under the lock, so a panicking job cannot leave the queue inconsistent.
    queue.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn clients_still_take_turns_after_a_job_is_canceled_or_panics() {
        let pool = ReadPool::new(1);
        let (release, released) = mpsc::channel::<()>();
        let blocker = pool.submit(None, move || released.recv().expect("panics"));
        let order = Arc::new(Mutex::new(String::new()));
        let submit = |port, name| {
            let order = order.clone();
            let client = SocketAddr::from(([127, 0, 0, 1], port));
            pool.submit(Some(client), move || order.lock().unwrap().push(name))
        };
        let [a, b, c, x] = [(1, 'a'), (1, 'b'), (1, 'c'), (2, 'x')].map(|(port, name)| submit(port, name));
        drop((b, release));
        assert!(blocker.await.is_err());
        for result in [a, c, x] {
            result.await.unwrap();
        }
        assert_eq!(*order.lock().unwrap(), "axc");
    }
}
