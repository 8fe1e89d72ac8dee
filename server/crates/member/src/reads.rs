//! Batches linearizable reads (ReadIndex). A read must see every write acknowledged to any client before it started.
//!
//! All reads that wait at the same time share one request to the leader. A read does not join a request that is already
//! in flight, because that request may return an index from before the read started. The only member of a cluster needs
//! no request.

use std::time::Duration;

use consensus::{Index, Node, ReadContext, ReadReady};

/// How long a request waits for its response before it is repeated; etcd's value.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The waiting reads. `R` is the handle that notifies a reader of its index.
pub struct ReadBatcher<R> {
    /// Generates the context that identifies a ReadIndex request. Contexts are unique within the cluster.
    next_context: Box<dyn FnMut() -> u64 + Send>,
    /// Reads that wait for the next ReadIndex request.
    waiting: Vec<R>,
    in_flight: Option<InFlightRequest<R>>,
}

struct InFlightRequest<R> {
    context: ReadContext,
    waiting: Vec<R>,
    retry_at: Duration,
}

impl<R> ReadBatcher<R> {
    /// `next_context` returns a number that is unique in the cluster, even across restarts.
    pub fn new(next_context: Box<dyn FnMut() -> u64 + Send>) -> ReadBatcher<R> {
        ReadBatcher {
            next_context,
            waiting: Vec::new(),
            in_flight: None,
        }
    }

    /// Adds a read to the next request.
    pub fn enqueue(&mut self, reader: R) {
        self.waiting.push(reader);
    }

    /// Sends a request for all waiting reads, unless one is in flight. Times are relative to an arbitrary epoch.
    pub fn send_request(&mut self, node: &mut Node, now: Duration) {
        if self.in_flight.is_some() || self.waiting.is_empty() {
            return;
        }
        let context = ReadContext((self.next_context)());
        // If there is no leader, or the leader has not committed an entry yet, the reads keep waiting.
        if node.read_index(context).is_ok() {
            self.in_flight = Some(InFlightRequest {
                context,
                waiting: std::mem::take(&mut self.waiting),
                retry_at: now + RETRY_INTERVAL,
            });
        }
    }

    /// Returns the readers whose ReadIndex request was answered, and the log index that must be applied before they
    /// read.
    pub fn take_confirmed(&mut self, ready: &[ReadReady]) -> Option<(Vec<R>, Index)> {
        // At most one request is in flight, so any other response belongs to an abandoned request and is ignored.
        ready.iter().find_map(|ready| {
            let in_flight = self.in_flight.take_if(|in_flight| in_flight.context == ready.context)?;
            Some((in_flight.waiting, ready.index))
        })
    }

    /// Abandons the request in flight if it has waited too long for a response. [`ReadBatcher::send_request`] then
    /// sends a new request.
    pub fn tick(&mut self, now: Duration) {
        if self.in_flight.as_ref().is_some_and(|it| it.retry_at <= now) {
            self.abandon_request();
        }
    }

    /// Abandons the request in flight. Call this after a leader change, because the request will then get no response.
    pub fn abandon_request(&mut self) {
        if let Some(in_flight) = self.in_flight.take() {
            self.waiting.extend(in_flight.waiting);
        }
    }

    /// Drops the waiting readers for which `keep` is false.
    pub fn retain(&mut self, keep: impl FnMut(&R) -> bool) {
        self.waiting.retain(keep);
    }
}
