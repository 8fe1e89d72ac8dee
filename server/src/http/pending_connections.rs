//! Limits the connections that have not completed their handshake, because anyone can open one without authenticating.
//!
//! Such a connection takes only a slot until it has sent something. It then waits for the memory of a handshake, which is
//! shared between addresses. So a wave of clients is served in turn, and a flood delays only its own address.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::timeout;

use super::connections::ConnectionSlots;
use super::listener::Connection;
use crate::sys::memory_budget::{MemoryBudget, Owner, Reservation};

/// Timeout for the first bytes of a connection, for its TLS handshake, and for the rest of a partial HTTP/1 request head.
pub(super) const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(10);
/// A handshake takes about 30 KiB, and more if the client sends large messages.
const HANDSHAKE_BYTES: usize = 64 << 10;

/// The pending connections of a listener. If they take half of its slots, the oldest one is closed, so that new clients are
/// served even if many connections stay silent.
#[derive(Clone)]
pub(super) struct PendingConnections {
    max: usize,
    queue: Arc<Mutex<PendingQueue>>,
    memory: MemoryBudget,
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
    memory: Option<Reservation>,
}

impl PendingConnections {
    pub(super) fn new(slots: &ConnectionSlots) -> PendingConnections {
        PendingConnections {
            max: (slots.total() / 2).max(1),
            memory: slots.handshake_memory.clone(),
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
            memory: None,
        }
    }

    fn lock(&self) -> MutexGuard<'_, PendingQueue> {
        // The state is consistent between any two calls, so a poisoned lock is safe to use.
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PendingConnection {
    /// Waits until the handshake may begin. Returns false if the connection must be closed instead.
    pub(super) async fn admit(&mut self, stream: &Connection, from: Option<SocketAddr>) -> bool {
        let admitted = async {
            // A new socket may be reported as readable without data.
            if let Connection::Left(stream) = stream {
                timeout(FIRST_BYTES_TIMEOUT, stream.peek(&mut [0])).await.ok()?.ok()?;
            }
            Some(
                self.owner
                    .memory
                    .reserve(&Owner::new(None, from), HANDSHAKE_BYTES)
                    .await,
            )
        };
        self.memory = tokio::select! {
            memory = admitted => memory,
            () = self.evicted() => None,
        };
        self.memory.is_some()
    }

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
