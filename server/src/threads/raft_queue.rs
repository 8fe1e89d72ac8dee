//! The input queue of `raft_thread`.
//!
//! For group commit, the thread can sleep until enough proposals for one log sync are queued. Proposals below that
//! number do not wake the thread, since a wakeup costs more than proposing them.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

use crate::sys::clock;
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
    arrived: Condvar,
    length_max: usize,
}

#[derive(Default)]
struct QueueState {
    inputs: VecDeque<RaftInput>,
    /// How many proposals are in `inputs`.
    proposals: usize,
    /// Whether `inputs` holds anything other than proposals.
    has_others: bool,
    /// The thread sleeps until this many proposals are queued.
    wake_threshold: Option<usize>,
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
        arrived: Condvar::new(),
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

    fn add(&self, mut state: MutexGuard<'_, QueueState>, inputs: impl IntoIterator<Item = RaftInput>) {
        for input in inputs {
            match &input {
                RaftInput::Propose(_) => state.proposals += 1,
                RaftInput::ProposeAll(proposals) => state.proposals += proposals.len(),
                _ => state.has_others = true,
            }
            state.inputs.push_back(input);
        }
        if state
            .wake_threshold
            .is_some_and(|wake_threshold| state.should_wake(wake_threshold))
        {
            state.wake_threshold = None;
            drop(state);
            self.arrived.notify_one();
        } else if !state.inputs.is_empty() {
            interrupt(state);
        }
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

impl QueueState {
    fn should_wake(&self, proposals: usize) -> bool {
        self.has_others || self.proposals >= proposals || self.senders == 0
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
        self.0.add(state, [input]);
        Ok(())
    }

    /// Queues an input even if the queue is full. This is meant for the few inputs that must not be lost. If
    /// `raft_thread` has exited, the input is dropped.
    pub(crate) fn send(&self, input: RaftInput) {
        let state = self.0.lock();
        if !state.is_closed {
            self.0.add(state, [input]);
        }
    }

    /// Queues as many inputs as fit, in one batch, and drops the rest.
    pub(crate) fn send_lossy(&self, inputs: impl Iterator<Item = RaftInput>) {
        let state = self.0.lock();
        if !state.is_closed {
            let capacity = self.0.length_max.saturating_sub(state.inputs.len());
            self.0.add(state, inputs.take(capacity));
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
        let mut state = self.0.lock();
        state.senders -= 1;
        if state.senders == 0 {
            self.0.arrived.notify_one();
        }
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

    /// The next input, if there is one.
    pub(crate) fn try_recv(&mut self) -> Option<RaftInput> {
        self.recv(0, Duration::ZERO).ok()
    }

    /// Returns the next input. If none is buffered, waits until `proposals` proposals or any other input are queued;
    /// after `wait`, returns whatever has arrived.
    ///
    /// # Errors
    /// If nothing has arrived, or all senders are dropped.
    pub(crate) fn recv(&mut self, proposals: usize, wait: Duration) -> Result<RaftInput, RecvTimeoutError> {
        if let Some(input) = self.taken.pop_front() {
            return Ok(input);
        }
        let mut state = self.queue.lock();
        if !state.should_wake(proposals) {
            let until = clock::monotonic() + wait;
            let mut left = wait;
            while !state.should_wake(proposals) && !left.is_zero() {
                state.wake_threshold = Some(proposals);
                let waited = self.queue.arrived.wait_timeout(state, left);
                (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
                left = until.saturating_duration_since(clock::monotonic());
            }
            state.wake_threshold = None;
        }
        std::mem::swap(&mut state.inputs, &mut self.taken);
        (state.proposals, state.has_others) = (0, false);
        let is_last = state.senders == 0;
        drop(state);
        self.taken.pop_front().ok_or(if is_last {
            RecvTimeoutError::Disconnected
        } else {
            RecvTimeoutError::Timeout
        })
    }
}

impl Drop for RaftReceiver {
    fn drop(&mut self) {
        self.queue.close();
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use consensus::NodeId;

    use super::*;

    const LONG: Duration = Duration::from_secs(20);

    fn numbered(number: u64) -> RaftInput {
        RaftInput::Unreachable(NodeId(number))
    }

    fn proposals(count: usize) -> RaftInput {
        let proposal = |number: usize| member::Proposal {
            id: state_machine::RequestId(number as u64),
            content: member::ProposalContent::Request(bytes::Bytes::new()),
            required_leader_term: None,
            trace: None,
        };
        RaftInput::ProposeAll((0..count).map(proposal).collect())
    }

    #[test]
    fn inputs_come_in_order_until_the_queue_is_full() {
        let (sender, mut receiver) = raft_queue(2);
        assert!(receiver.try_recv().is_none());
        for number in 0..3 {
            let taken = sender.try_send(numbered(number));
            assert_eq!(taken.is_ok(), number < 2);
        }
        sender.send(numbered(2));
        for number in 0..3 {
            let input = receiver.recv(1, LONG).expect("an input");
            assert!(matches!(input, RaftInput::Unreachable(NodeId(n)) if n == number));
        }
        let empty = receiver.recv(1, Duration::from_millis(1));
        assert!(matches!(empty, Err(RecvTimeoutError::Timeout)));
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
        assert!(receiver.try_recv().is_none());
    }

    /// A missed wakeup would make these waits run into the long timeout.
    #[test]
    fn recv_wakes_on_enough_proposals_or_other_input() {
        let (sender, mut receiver) = raft_queue(100);
        let ends = |last: RaftInput, receiver: &mut RaftReceiver| {
            let started = clock::monotonic();
            thread::scope(|scope| {
                scope.spawn(|| {
                    sender.send(proposals(3));
                    sender.send(last);
                });
                assert!(receiver.recv(5, LONG).is_ok());
            });
            while receiver.try_recv().is_some() {}
            assert!(started.elapsed() < LONG / 2);
        };
        ends(proposals(2), &mut receiver);
        ends(numbered(1), &mut receiver);
        // On timeout, an incomplete batch is returned.
        sender.send(proposals(1));
        assert!(receiver.recv(5, Duration::from_millis(1)).is_ok());
        let other = sender.clone();
        thread::scope(|scope| {
            scope.spawn(|| drop((sender, other)));
            let ended = receiver.recv(1, LONG);
            assert!(matches!(ended, Err(RecvTimeoutError::Disconnected)));
        });
    }
}
