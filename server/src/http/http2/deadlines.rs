//! The deadlines that clients set for their calls with `grpc-timeout`.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use tokio::time::Instant;
use transport::{Connection, StreamId};

/// The heap is not pruned while it has fewer entries than this.
const PRUNE_THRESHOLD: usize = 256;

/// The call deadlines of one connection. The deadlines of finished calls are removed lazily.
#[derive(Default)]
pub(super) struct Deadlines {
    heap: BinaryHeap<Reverse<(Instant, StreamId)>>,
    /// Number of entries that remained after the last pruning.
    len_after_prune: usize,
}

impl Deadlines {
    pub(super) fn add(&mut self, stream: StreamId, deadline: Instant, connection: &Connection) {
        if self.heap.len() >= PRUNE_THRESHOLD.max(2 * self.len_after_prune) {
            self.heap.retain(|Reverse((_, stream))| connection.is_open(*stream));
            self.len_after_prune = self.heap.len();
        }
        self.heap.push(Reverse((deadline, stream)));
    }

    /// The earliest deadline of a call in progress.
    pub(super) fn next(&mut self, connection: &Connection) -> Option<Instant> {
        loop {
            let Reverse((deadline, stream)) = *self.heap.peek()?;
            if connection.is_open(stream) {
                return Some(deadline);
            }
            self.heap.pop();
        }
    }

    /// Removes an expired deadline of a call that is still in progress, and returns the call's stream.
    pub(super) fn pop_expired(&mut self, now: Instant, connection: &Connection) -> Option<StreamId> {
        self.next(connection).filter(|deadline| *deadline <= now)?;
        self.heap.pop().map(|Reverse((_, stream))| stream)
    }
}
