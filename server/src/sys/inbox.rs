//! A multi-producer, single-consumer queue that is drained in batches.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use futures_util::task::AtomicWaker;

/// The queue; items keep their order.
#[derive(Debug)]
pub(crate) struct Inbox<T> {
    items: Mutex<Vec<T>>,
    consumer: AtomicWaker,
}

impl<T> Default for Inbox<T> {
    fn default() -> Inbox<T> {
        Inbox {
            items: Mutex::default(),
            consumer: AtomicWaker::new(),
        }
    }
}

impl<T> Inbox<T> {
    fn items(&self) -> MutexGuard<'_, Vec<T>> {
        // A panic cannot leave the queue inconsistent.
        self.items.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn has_items(&self) -> bool {
        !self.items().is_empty()
    }

    /// Adds an item, and wakes the consumer if the queue was empty.
    pub(crate) fn send(&self, item: T) {
        if self.add(item) {
            self.wake();
        }
    }

    /// Adds an item without waking the consumer. Returns true if the queue was empty; the caller must then wake the
    /// consumer once the caller has added all its items.
    #[must_use]
    pub(crate) fn add(&self, item: T) -> bool {
        let mut items = self.items();
        let is_first = items.is_empty();
        items.push(item);
        is_first
    }

    /// Wakes the consumer.
    pub(crate) fn wake(&self) {
        self.consumer.wake();
    }

    /// Moves all items into the empty vector `into`, and registers the waker for further items.
    pub(crate) fn take(&self, into: &mut Vec<T>, consumer: &Waker) {
        self.consumer.register(consumer);
        std::mem::swap(&mut *self.items(), into);
    }
}
