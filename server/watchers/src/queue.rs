//! The queue of deliveries for one stream.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use mvcc::Revision;

use crate::event::Encoded;
use crate::limits::Limits;

/// Bytes that a stream may queue once [`Limits::unsent_bytes`] is reached.
const SHORT_BYTES_MAX: usize = 16 << 10;

/// An item in a stream's queue.
#[derive(Debug)]
pub enum Delivery {
    /// Events of one revision for some of its watchers.
    Events {
        /// The revision of the events.
        revision: Revision,
        /// The events, the same for all of them.
        encoded: Encoded,
        /// The watchers.
        ids: Arc<[i64]>,
        /// Whether a response that is too large may be split.
        fragment: bool,
    },
    /// Everything up to this revision has been delivered before.
    Mark(Revision, Mark),
    /// Deliveries from this revision on are missing; there are no more until the stream joins again.
    Lost(Revision),
    /// The member is stopping.
    Stop,
}

/// The reason for a mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mark {
    /// The client has requested its progress.
    Asked,
    /// Idle watchers are due for a progress notification.
    Tick,
}

/// The queue between the delivering thread and a stream.
#[derive(Debug)]
pub(crate) struct Queue {
    waiting: Mutex<Waiting>,
    deliveries_max: usize,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct Waiting {
    deliveries: VecDeque<Delivery>,
    bytes: usize,
    /// The revision of the last events. Further events of it always fit: a loss starts with a whole revision, or
    /// some watchers would receive it twice.
    begun: Revision,
    /// A delivery was dropped. All further ones are dropped too, until [`Queue::resume`].
    is_suspended: bool,
    /// The revision of that delivery, until the stream has been notified.
    lost: Option<Revision>,
    /// The waker of the reader that found the queue empty.
    reader: Option<Waker>,
}

impl Waiting {
    fn next(&mut self) -> Option<Delivery> {
        match self.deliveries.pop_front() {
            Some(delivery) => {
                self.bytes -= bytes_of(&delivery);
                Some(delivery)
            }
            None => self.lost.take().map(Delivery::Lost),
        }
    }

    fn lose(&mut self, revision: Revision) {
        if !std::mem::replace(&mut self.is_suspended, true) {
            self.lost = Some(revision);
        }
    }
}

impl Queue {
    pub(crate) fn new(limits: &Limits) -> Queue {
        Queue {
            waiting: Mutex::default(),
            deliveries_max: limits.queued,
            bytes_max: limits.queued_bytes,
        }
    }

    /// The next delivery. A loss is reported once, after everything queued before it.
    pub(crate) fn poll_next(&self, context: &Context<'_>) -> Poll<Delivery> {
        let mut waiting = self.lock();
        if let Some(delivery) = waiting.next() {
            return Poll::Ready(delivery);
        }
        match &mut waiting.reader {
            Some(reader) => reader.clone_from(context.waker()),
            reader => *reader = Some(context.waker().clone()),
        }
        Poll::Pending
    }

    /// The next delivery, if one is queued.
    pub(crate) fn try_next(&self) -> Option<Delivery> {
        self.lock().next()
    }

    /// Accepts deliveries again. The stream's watchers must have left before, so that none was lost since.
    pub(crate) fn resume(&self) {
        self.lock().is_suspended = false;
    }

    /// Adds a delivery, unless the queue is full or has lost one before. Returns the reader to wake.
    #[must_use]
    pub(crate) fn push(&self, revision: Revision, delivery: Delivery) -> Option<Waker> {
        let mut waiting = self.lock();
        if waiting.is_suspended {
            return None;
        }
        let bytes = bytes_of(&delivery);
        let is_event = matches!(delivery, Delivery::Events { .. });
        let goes_on = is_event && waiting.begun == revision;
        let is_full = !goes_on
            && (waiting.deliveries.len() >= self.deliveries_max
                || waiting.bytes > 0 && waiting.bytes + bytes > self.bytes_max);
        if is_full && matches!(delivery, Delivery::Mark(..)) {
            // Dropped: the client requests its progress again, and the timer ticks again.
        } else if is_full {
            waiting.lose(revision);
        } else {
            waiting.bytes += bytes;
            waiting.deliveries.push_back(delivery);
            if is_event {
                waiting.begun = revision;
            }
        }
        waiting.reader.take()
    }

    /// Whether events of this size fit the low-memory limit, or belong to a partly queued revision.
    pub(crate) fn stays_short(&self, revision: Revision, bytes: usize) -> bool {
        let waiting = self.lock();
        waiting.begun == revision || waiting.bytes + bytes <= SHORT_BYTES_MAX
    }

    /// Drops everything from `revision` on. Returns the reader to wake.
    #[must_use]
    pub(crate) fn lose(&self, revision: Revision) -> Option<Waker> {
        let mut waiting = self.lock();
        waiting.lose(revision);
        waiting.reader.take()
    }

    /// Adds [`Delivery::Stop`], which is never dropped. Returns the reader to wake.
    #[must_use]
    pub(crate) fn stop(&self) -> Option<Waker> {
        let mut waiting = self.lock();
        waiting.deliveries.push_back(Delivery::Stop);
        waiting.reader.take()
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        // The queue is consistent between any two calls.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn bytes_of(delivery: &Delivery) -> usize {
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
            encoded: Encoded::default(),
            ids: Arc::from([1]),
            fragment: false,
        }
    }

    /// [WA-16]
    #[test]
    fn a_revision_is_taken_whole_or_not_at_all() {
        let limits = Limits {
            queued: 10,
            ..Limits::default()
        };
        let (queue, full) = (Queue::new(&limits), 10);
        for revision in 1..=full {
            assert!(queue.push(Revision(revision), events(revision)).is_none());
        }
        // Another group wants the last one, too.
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
