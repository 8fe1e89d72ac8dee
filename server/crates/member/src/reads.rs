//! Batches linearizable reads (ReadIndex). A read must see every write acknowledged to any client before it started.
//!
//! All reads that wait at the same time share one request to the leader. A read does not join a request that is already
//! in flight, because that request may return an index from before the read started. The only member of a cluster needs
//! no request.

use std::time::Duration;

use consensus::{Index, Node, NodeId, ReadContext, ReadReady};

/// How long a request waits for its response before it is repeated; etcd's value.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The waiting reads. `R` is the handle that notifies a reader of its index.
pub struct ReadBatcher<R> {
    /// Generates the context that identifies a ReadIndex request. Contexts are unique within the cluster.
    next_context: Box<dyn FnMut() -> u64 + Send>,
    /// Reads that wait for the next ReadIndex request.
    waiting: Vec<R>,
    in_flight: Option<InFlightRequest<R>>,
    /// When the unanswered request counts as slow. It is also set if the request cannot be sent.
    slow_at: Option<Duration>,
    delays: ReadIndexDelays,
}

/// Counts of ReadIndex requests that had to be repeated.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReadIndexDelays {
    /// Requests without a response after the retry interval.
    pub slow: u64,
    /// Requests that were still unanswered when a new leader became known. etcd fails the reads of such a request.
    pub interrupted: u64,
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
            slow_at: None,
            delays: ReadIndexDelays::default(),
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

        self.slow_at.get_or_insert(now + RETRY_INTERVAL);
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
            self.slow_at = None;
            Some((in_flight.waiting, ready.index))
        })
    }

    /// Abandons the request in flight if it has waited too long for a response. [`ReadBatcher::send_request`] then
    /// sends a new request.
    pub fn tick(&mut self, now: Duration) {
        if self.slow_at.take_if(|deadline| *deadline <= now).is_some() {
            self.delays.slow += 1;
        }

        let is_retry_due = self.in_flight.as_ref().is_some_and(|request| request.retry_at <= now);
        if is_retry_due {
            self.abandon_request();
        }
    }

    /// Abandons the request in flight, which gets no response after a change of the leader.
    pub fn leader_changed(&mut self, leader: Option<NodeId>) {
        self.abandon_request();
        if leader.is_some() && !self.waiting.is_empty() {
            self.delays.interrupted += 1;
        }
    }

    /// The delays since the last call.
    pub fn take_delays(&mut self) -> ReadIndexDelays {
        std::mem::take(&mut self.delays)
    }

    fn abandon_request(&mut self) {
        if let Some(in_flight) = self.in_flight.take() {
            self.waiting.extend(in_flight.waiting);
        }
    }

    /// Drops the waiting readers for which `keep` is false.
    pub fn retain(&mut self, keep: impl FnMut(&R) -> bool) {
        self.waiting.retain(keep);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_leader_with_waiting_reads_counts_as_an_interruption() {
        let mut reads = ReadBatcher::new(Box::new(|| 1));
        reads.leader_changed(Some(NodeId(1)));
        reads.enqueue(());
        reads.enqueue(());
        reads.leader_changed(None);
        assert_eq!(reads.take_delays(), ReadIndexDelays::default());
        reads.leader_changed(Some(NodeId(2)));
        assert_eq!(reads.take_delays().interrupted, 1);
        assert_eq!(reads.take_delays().interrupted, 0);
    }
}
