//! The queue of outgoing messages of a stream.
//!
//! The messages of one raft round are enqueued as a batch. Otherwise the first message would wake the stream's writer
//! and be sent alone, and the peer would sync its log for that one message.

use std::sync::Arc;
use std::vec;

use tokio::sync::{Semaphore, mpsc};

/// The sending half.
#[derive(Clone)]
pub(super) struct Sender<M> {
    batches: mpsc::UnboundedSender<Vec<M>>,
    /// One permit for each message that still fits in the queue.
    capacity: Arc<Semaphore>,
}

/// The receiving half.
pub(super) struct Receiver<M> {
    batches: mpsc::UnboundedReceiver<Vec<M>>,
    current_batch: vec::IntoIter<M>,
    capacity: Arc<Semaphore>,
}

/// Creates a queue that holds at most `length_max` messages.
pub(super) fn queue<M>(length_max: usize) -> (Sender<M>, Receiver<M>) {
    let capacity = Arc::new(Semaphore::new(length_max));
    let (batches, receiver) = mpsc::unbounded_channel();
    let receiver = Receiver {
        batches: receiver,
        current_batch: vec::IntoIter::default(),
        capacity: capacity.clone(),
    };
    (Sender { batches, capacity }, receiver)
}

impl<M> Sender<M> {
    /// Enqueues as many messages as fit. Returns the number dropped.
    pub(super) fn send(&self, mut messages: Vec<M>) -> usize {
        let offered = messages.len();
        let accepted = self.capacity.forget_permits(offered);
        messages.truncate(accepted);
        if accepted > 0 && self.batches.send(messages).is_ok() {
            offered - accepted
        } else {
            offered
        }
    }

    /// Whether the receiver is gone.
    pub(super) fn is_closed(&self) -> bool {
        self.batches.is_closed()
    }
}

impl<M> Receiver<M> {
    /// Waits for the next message; `None` when the senders are gone. Cancel safe.
    pub(super) async fn recv(&mut self) -> Option<M> {
        if self.current_batch.len() == 0 {
            self.current_batch = self.batches.recv().await?.into_iter();
        }
        self.try_recv()
    }

    /// Accepts no further items. Those in the queue can still be received.
    pub(super) fn close(&mut self) {
        self.batches.close();
    }

    /// The next message, if there is one.
    pub(super) fn try_recv(&mut self) -> Option<M> {
        if self.current_batch.len() == 0 {
            self.current_batch = self.batches.try_recv().ok()?.into_iter();
        }
        self.capacity.add_permits(1);
        self.current_batch.next()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn queue_capacity_counts_messages_not_batches() {
        let (sender, mut receiver) = queue(3);
        assert_eq!(sender.send(vec![]), 0);
        assert_eq!(receiver.try_recv(), None);
        assert_eq!(sender.send(vec![1, 2]), 0);
        assert_eq!(sender.send(vec![3, 4, 5]), 2);
        assert_eq!(sender.send(vec![6]), 1);
        assert_eq!(receiver.recv().await, Some(1));
        assert_eq!(sender.send(vec![7, 8]), 1);
        drop(sender);
        assert_eq!(receiver.recv().await, Some(2));
        assert_eq!(receiver.try_recv(), Some(3));
        assert_eq!(receiver.recv().await, Some(7));
        assert_eq!(receiver.recv().await, None);
    }

    #[test]
    fn send_without_receiver_drops_all_messages() {
        let (sender, _) = queue(3);
        assert!(sender.is_closed());
        assert_eq!(sender.send(vec![1, 2]), 2);
    }
}
