//! Limits the number of connections that have not completed their handshake. Each such connection costs a file
//! descriptor and some memory, and anyone can open one without authenticating.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

/// Maximum number of pending connections. A normal client completes its handshake within milliseconds.
const PENDING_MAX: usize = 1024;

/// The pending connections of a listener. Above the limit, the oldest one is closed, so that new clients are served
/// even if many connections stay silent.
#[derive(Clone)]
pub(super) struct PendingConnections {
    max: usize,
    queue: Arc<Mutex<PendingQueue>>,
}

#[derive(Default)]
struct PendingQueue {
    next_number: u64,
    by_arrival: BTreeMap<u64, Arc<Notify>>,
}

/// A pending connection, which counts against the limit until this value is dropped.
pub(super) struct PendingConnection {
    owner: PendingConnections,
    number: u64,
    evicted: Arc<Notify>,
}

impl PendingConnections {
    /// Allows pending connections to use at most half of `slots`.
    pub(super) fn new(slots: usize) -> PendingConnections {
        PendingConnections {
            max: PENDING_MAX.min(slots / 2).max(1),
            queue: Arc::default(),
        }
    }

    /// Adds a connection. If that exceeds the limit, the oldest pending connection is closed.
    pub(super) fn register(&self) -> PendingConnection {
        let evicted = Arc::new(Notify::new());
        let mut queue = self.lock();
        let number = queue.next_number;
        queue.next_number += 1;
        queue.by_arrival.insert(number, evicted.clone());
        if queue.by_arrival.len() > self.max
            && let Some((_, oldest)) = queue.by_arrival.pop_first()
        {
            oldest.notify_one();
        }
        PendingConnection {
            owner: self.clone(),
            number,
            evicted,
        }
    }

    fn lock(&self) -> MutexGuard<'_, PendingQueue> {
        // The state is consistent between any two calls, so a poisoned lock is safe to use.
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PendingConnection {
    /// Waits until the connection must be closed.
    pub(super) async fn evicted(&self) {
        self.evicted.notified().await;
    }
}

impl Drop for PendingConnection {
    fn drop(&mut self) {
        self.owner.lock().by_arrival.remove(&self.number);
    }
}
