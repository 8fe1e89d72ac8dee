//! Limits the number of connections, separately for clients, members and monitoring.

use std::sync::Arc;

use nix::sys::resource::{Resource, getrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::sys::memory;
use crate::sys::memory_budget::MemoryBudget;

/// File descriptors that the member reserves for its log, snapshots and database, and for connections to other members.
const RESERVED_FILES: u64 = 150;
/// Upper limit for the number of connections. Each connection costs tens of kilobytes, and no legitimate use needs more
/// connections than this.
const CONNECTIONS_MAX: u64 = 65_536;
/// The peer listeners and the metrics listeners each get this fraction (1/n) of the slots.
const SHARE_DIVISOR: u64 = 16;
/// Minimum slots for peers. A member needs about ten connections, and more while it forwards calls to the leader.
const PEER_CONNECTIONS_MIN: u64 = 128;
/// Minimum slots for metrics: enough for a supervisor, a load balancer and some scrapers.
const METRICS_CONNECTIONS_MIN: u64 = 16;

/// The file descriptor limit is too low to accept any client.
#[derive(Debug, thiserror::Error)]
#[error(
    "file descriptor limit of the process is too low: {limit}, of which the server itself needs \
     {RESERVED_FILES}; raise it with LimitNOFILE= in the systemd unit or with ulimit -n"
)]
pub(crate) struct FileLimitError {
    limit: u64,
}

/// The connection slots for each kind of listener. They are separate so that clients cannot lock out members or
/// monitoring.
#[derive(Debug)]
pub(crate) struct ConnectionBudget {
    /// For the client listeners.
    pub clients: ConnectionSlots,
    /// For the peer listeners.
    pub peers: ConnectionSlots,
    /// For the metrics listeners.
    pub metrics: ConnectionSlots,
}

impl ConnectionBudget {
    /// Divides the file descriptor limit of the process, minus the reserved descriptors, among the listeners.
    ///
    /// # Errors
    /// Fails if the file descriptor limit is too low to allow any connection.
    pub(crate) fn from_rlimit() -> Result<ConnectionBudget, FileLimitError> {
        let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
        let available = limit.saturating_sub(RESERVED_FILES);
        if available == 0 {
            return Err(FileLimitError { limit });
        }
        let share = available.min(CONNECTIONS_MAX) / SHARE_DIVISOR;
        let slots = |count: u64| ConnectionSlots::new(count as usize);
        Ok(ConnectionBudget {
            clients: slots((available - 2 * share).min(CONNECTIONS_MAX)),
            peers: slots(share.max(PEER_CONNECTIONS_MIN)),
            metrics: slots(share.max(METRICS_CONNECTIONS_MIN)),
        })
    }
}

/// A pool of slots that limits the total number of connections of all listeners that share the pool.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionSlots {
    free: Arc<Semaphore>,
    total: usize,
    pub(super) handshake_memory: MemoryBudget,
}

impl ConnectionSlots {
    pub(crate) fn new(slots: usize) -> ConnectionSlots {
        ConnectionSlots {
            handshake_memory: MemoryBudget::new("handshakes", memory::handshake_bytes(), 0),
            free: Arc::new(Semaphore::new(slots)),
            total: slots,
        }
    }

    /// The total number of slots, free or taken.
    pub(super) fn total(&self) -> usize {
        self.total
    }

    /// Whether more than half of the slots are taken.
    pub(crate) fn are_scarce(&self) -> bool {
        self.free.available_permits() < self.total / 2
    }

    /// Takes a slot, which is released when the permit is dropped; `None` if none is free.
    pub(super) fn try_acquire(&self) -> Option<OwnedSemaphorePermit> {
        self.free.clone().try_acquire_owned().ok()
    }
}
