//! The queue of deliveries for one stream.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use mvcc::Revision;

use crate::event::EncodedEvents;
use crate::limits::Limits;

/// Bytes that a stream may queue once [`Limits::unsent_bytes`] is reached.
const LOW_MEMORY_QUEUE_BYTES: usize = 16 << 10;

/// An item in a stream's queue.
#[derive(Debug)]
pub enum Delivery {
    /// The events of one revision for some of the stream's watchers.
    Events {
        /// The revision of the events.
        revision: Revision,
        /// The encoded events, which are the same for all watchers in `ids`.
        encoded: EncodedEvents,
        /// IDs of the watchers that receive the events.
        ids: Arc<[i64]>,
        /// Whether a response that is too large may be split.
        fragment: bool,
    },
    /// A progress mark. All events up to the mark's revision precede the mark in the queue.
    Mark(Revision, ProgressMark),
    /// Deliveries from this revision on were dropped. The queue receives no further deliveries until the stream
    /// subscribes again.
    Lost(Revision),
    /// The member is stopping.
    Stop,
}

/// The reason for a mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProgressMark {
    /// The client has sent a progress request.
    Requested,
    /// Idle watchers are due for a progress notification.
    Periodic,
    /// The revision has moved, and the stream [follows it](crate::WatcherStream::follow_progress).
    Followed,
}

/// The queue between the delivering thread and a stream.
#[derive(Debug)]
pub(crate) struct DeliveryQueue {
    state: Mutex<QueueState>,
    deliveries_max: usize,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct QueueState {
    deliveries: VecDeque<Delivery>,
    bytes: usize,
    /// The revision of the most recently queued events. Further events of this revision are always accepted: dropping
    /// must start at a revision boundary, or some watchers would receive the revision twice.
    current_revision: Revision,
    /// Whether a delivery was dropped. If so, all further deliveries are dropped too, until [`DeliveryQueue::resume`]
    /// is called.
    is_suspended: bool,
    /// The revision of the first dropped delivery. Cleared once the stream has been notified.
    lost: Option<Revision>,
    /// The waker of the reader that found the queue empty.
    reader: Option<Waker>,
}

impl QueueState {
    fn next(&mut self) -> Option<Delivery> {
        match self.deliveries.pop_front() {
            Some(delivery) => {
                self.bytes -= delivery_bytes(&delivery);
                Some(delivery)
            }
            None => self.lost.take().map(Delivery::Lost),
        }
    }

    fn mark_lost(&mut self, revision: Revision) {
        if !std::mem::replace(&mut self.is_suspended, true) {
            self.lost = Some(revision);
        }
    }
}

impl DeliveryQueue {
    pub(crate) fn new(limits: &Limits) -> DeliveryQueue {
        DeliveryQueue {
            state: Mutex::default(),
            deliveries_max: limits.queued_deliveries,
            bytes_max: limits.queued_bytes,
        }
    }

    /// Polls for the next delivery. Dropped deliveries are reported once, after all deliveries that were queued before
    /// them.
    pub(crate) fn poll_next(&self, context: &Context<'_>) -> Poll<Delivery> {
        let mut state = self.lock();
        if let Some(delivery) = state.next() {
            return Poll::Ready(delivery);
        }
        match &mut state.reader {
            Some(reader) => reader.clone_from(context.waker()),
            reader => *reader = Some(context.waker().clone()),
        }
        Poll::Pending
    }

    /// The next delivery, if one is queued.
    pub(crate) fn try_next(&self) -> Option<Delivery> {
        self.lock().next()
    }

    /// Accepts deliveries again. The stream's watchers must have been unsubscribed first, so that no delivery for them
    /// is dropped unnoticed.
    pub(crate) fn resume(&self) {
        self.lock().is_suspended = false;
    }

    /// Adds a delivery, unless the queue is full or is suspended because it dropped an earlier delivery. Returns the
    /// waker of the reader, which the caller must wake.
    #[must_use]
    pub(crate) fn push(&self, revision: Revision, delivery: Delivery) -> Option<Waker> {
        let mut state = self.lock();
        if state.is_suspended {
            return None;
        }
        let bytes = delivery_bytes(&delivery);
        let is_event = matches!(delivery, Delivery::Events { .. });
        let is_same_revision = is_event && state.current_revision == revision;
        let is_full = !is_same_revision
            && (state.deliveries.len() >= self.deliveries_max
                || state.bytes > 0 && state.bytes + bytes > self.bytes_max);
        if is_full && matches!(delivery, Delivery::Mark(..)) {
            // A progress mark may be dropped: the client requests progress again, and the periodic timer fires again.
        } else if is_full {
            state.mark_lost(revision);
        } else {
            state.bytes += bytes;
            state.deliveries.push_back(delivery);
            if is_event {
                state.current_revision = revision;
            }
        }
        state.reader.take()
    }

    /// Whether events of size `bytes` may be queued while memory is low: either they fit the low-memory limit, or part
    /// of their revision is already queued.
    pub(crate) fn fits_low_memory_limit(&self, revision: Revision, bytes: usize) -> bool {
        let state = self.lock();
        state.current_revision == revision || state.bytes + bytes <= LOW_MEMORY_QUEUE_BYTES
    }

    /// Drops all deliveries from `revision` on. Returns the waker of the reader, which the caller must wake.
    #[must_use]
    pub(crate) fn mark_lost(&self, revision: Revision) -> Option<Waker> {
        let mut state = self.lock();
        state.mark_lost(revision);
        state.reader.take()
    }

    /// Adds [`Delivery::Stop`], which is never dropped. Returns the waker of the reader, which the caller must wake.
    #[must_use]
    pub(crate) fn stop(&self) -> Option<Waker> {
        let mut state = self.lock();
        state.deliveries.push_back(Delivery::Stop);
        state.reader.take()
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        // The queue is consistent between any two calls, so a poisoned lock is safe to use.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn delivery_bytes(delivery: &Delivery) -> usize {
    match delivery {
        Delivery::Events { encoded, .. } => encoded.bytes,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn events(revision: i64) -> Delivery {
        Delivery::Events {
            revision: Revision(revision),
            encoded: EncodedEvents::default(),
            ids: Arc::from([1]),
            fragment: false,
        }
    }

    /// [WA-16]
    #[test]
    fn full_queue_keeps_or_drops_all_events_of_a_revision_together() {
        let limits = Limits {
            queued_deliveries: 10,
            ..Limits::default()
        };
        let (queue, full) = (DeliveryQueue::new(&limits), 10);
        for revision in 1..=full {
            assert!(queue.push(Revision(revision), events(revision)).is_none());
        }
        // The last revision is pushed twice, as if a second group of watchers also matched it.
        for revision in [full, full + 1, full + 1] {
            assert!(queue.push(Revision(revision), events(revision)).is_none());
        }
        let mut taken = 0;
        let lost = loop {
            match queue.try_next() {
                Some(Delivery::Events { .. }) => taken += 1,
                Some(Delivery::Lost(from)) => break from,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!((taken, lost), (11, Revision(11)));
    }
}
