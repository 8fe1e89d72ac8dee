//! The input queue of `raft_thread`.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::mpsc::TryRecvError;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use crate::threads::inputs::RaftInput;

/// The sending end of the queue.
pub(crate) struct RaftSender(Arc<Queue>);

/// The thread's end of the queue.
pub(crate) struct RaftReceiver {
    queue: Arc<Queue>,
    /// Inputs that were taken from the shared queue, but not returned to the caller yet.
    taken: VecDeque<RaftInput>,
}

/// Controls a [`RaftReceiver`] that another thread may be using.
pub(crate) struct ReceiverHandle(Arc<Queue>);

/// Why an input was not queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EnqueueError {
    /// The queue is full.
    Full,
    /// The thread has ended.
    Stopped,
}

struct Queue {
    state: Mutex<QueueState>,
    length_max: usize,
}

#[derive(Default)]
struct QueueState {
    inputs: VecDeque<RaftInput>,
    /// Set during [`RaftReceiver::wait`].
    waker: Option<Waker>,
    senders: usize,
    is_closed: bool,
}

/// Creates a queue that holds up to `length_max` inputs.
pub(crate) fn raft_queue(length_max: usize) -> (RaftSender, RaftReceiver) {
    let state = QueueState {
        senders: 1,
        ..QueueState::default()
    };
    let queue = Arc::new(Queue {
        state: Mutex::new(state),
        length_max,
    });
    let receiver = RaftReceiver {
        queue: queue.clone(),
        taken: VecDeque::new(),
    };
    (RaftSender(queue), receiver)
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, QueueState> {
        // A panic cannot leave the queue inconsistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn close(&self) {
        let mut state = self.lock();
        state.is_closed = true;
        // Dropping the inputs closes their reply channels, which notifies the callers.
        let left = std::mem::take(&mut state.inputs);
        interrupt(state);
        drop(left);
    }
}

fn add(mut state: MutexGuard<'_, QueueState>, inputs: impl IntoIterator<Item = RaftInput>) {
    state.inputs.extend(inputs);
    if !state.inputs.is_empty() {
        interrupt(state);
    }
}

fn interrupt(mut state: MutexGuard<'_, QueueState>) {
    let waker = state.waker.take();
    drop(state);
    if let Some(waker) = waker {
        waker.wake();
    }
}

impl ReceiverHandle {
    /// Makes [`RaftReceiver::wait`] check its condition again.
    pub(crate) fn interrupt(&self) {
        interrupt(self.0.lock());
    }

    pub(crate) fn close(&self) {
        self.0.close();
    }
}

impl RaftSender {
    /// Queues an input, unless the queue is full or closed.
    pub(crate) fn try_send(&self, input: RaftInput) -> Result<(), EnqueueError> {
        let state = self.0.lock();
        if state.is_closed {
            return Err(EnqueueError::Stopped);
        }
        if state.inputs.len() >= self.0.length_max {
            return Err(EnqueueError::Full);
        }
        add(state, [input]);
        Ok(())
    }

    /// Queues an input even if the queue is full. This is meant for the few inputs that must not be lost. If
    /// `raft_thread` has exited, the input is dropped.
    pub(crate) fn send(&self, input: RaftInput) {
        let state = self.0.lock();
        if !state.is_closed {
            add(state, [input]);
        }
    }

    /// Queues as many inputs as fit, in one batch, and drops the rest.
    pub(crate) fn send_lossy(&self, inputs: impl Iterator<Item = RaftInput>) {
        let state = self.0.lock();
        if !state.is_closed {
            let capacity = self.0.length_max.saturating_sub(state.inputs.len());
            add(state, inputs.take(capacity));
        }
    }
}

impl Clone for RaftSender {
    fn clone(&self) -> RaftSender {
        self.0.lock().senders += 1;
        RaftSender(self.0.clone())
    }
}

impl Drop for RaftSender {
    fn drop(&mut self) {
        self.0.lock().senders -= 1;
    }
}

impl RaftReceiver {
    pub(crate) fn handle(&self) -> ReceiverHandle {
        ReceiverHandle(self.queue.clone())
    }

    pub(crate) fn has_input(&self) -> bool {
        !self.taken.is_empty() || !self.queue.lock().inputs.is_empty()
    }

    /// Waits until an input is queued, or `is_interrupted` holds; see [`ReceiverHandle::interrupt`].
    pub(crate) async fn wait(&mut self, is_interrupted: impl Fn() -> bool) {
        poll_fn(|context| {
            let mut state = self.queue.lock();
            if !state.inputs.is_empty() || is_interrupted() {
                return Poll::Ready(());
            }
            state.waker = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// The next input.
    ///
    /// # Errors
    /// If there is none; `Disconnected` if all senders are dropped too.
    pub(crate) fn try_recv(&mut self) -> Result<RaftInput, TryRecvError> {
        if self.taken.is_empty() {
            let mut state = self.queue.lock();
            if state.inputs.is_empty() && state.senders == 0 {
                return Err(TryRecvError::Disconnected);
            }
            std::mem::swap(&mut state.inputs, &mut self.taken);
        }
        self.taken.pop_front().ok_or(TryRecvError::Empty)
    }
}

impl Drop for RaftReceiver {
    fn drop(&mut self) {
        self.queue.close();
    }
}

#[cfg(test)]
mod tests {
    use consensus::NodeId;

    use super::*;

    fn numbered(number: u64) -> RaftInput {
        RaftInput::Unreachable(NodeId(number))
    }

    #[test]
    fn inputs_come_in_order_until_the_queue_is_full() {
        let (sender, mut receiver) = raft_queue(2);
        assert!(receiver.try_recv().is_err());
        for number in 0..3 {
            let taken = sender.try_send(numbered(number));
            assert_eq!(taken.is_ok(), number < 2);
        }
        sender.send(numbered(2));
        for number in 0..3 {
            let input = receiver.try_recv().expect("an input");
            assert!(matches!(input, RaftInput::Unreachable(NodeId(n)) if n == number));
        }
        assert!(matches!(receiver.try_recv(), Err(TryRecvError::Empty)));
        drop(receiver);
        assert_eq!(sender.try_send(numbered(4)), Err(EnqueueError::Stopped));
    }

    #[test]
    fn send_lossy_drops_inputs_beyond_capacity() {
        let (sender, mut receiver) = raft_queue(3);
        sender.send_lossy((0..2).map(numbered));
        sender.send_lossy((2..9).map(numbered));
        sender.send(numbered(3));
        sender.send_lossy((4..9).map(numbered));
        for number in 0..4 {
            let input = receiver.try_recv().expect("an input");
            assert!(matches!(input, RaftInput::Unreachable(NodeId(n)) if n == number));
        }
        assert!(receiver.try_recv().is_err());
    }

    #[test]
    fn queued_inputs_outlive_the_last_sender() {
        let (sender, mut receiver) = raft_queue(1);
        sender.clone().send(numbered(0));
        drop(sender);
        assert!(receiver.try_recv().is_ok());
        assert!(matches!(receiver.try_recv(), Err(TryRecvError::Disconnected)));
    }
}
