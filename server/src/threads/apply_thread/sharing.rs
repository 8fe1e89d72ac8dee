//! The loop of the `apply` thread, and how `raft` borrows its state while it sleeps.
//!
//! Waking `apply` costs more than applying a few writes. So `raft` applies them itself if it has nothing else to do.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use consensus::{Entry, EntryKind};
use mvcc::KeyRange;
use state_machine::{Command, Operation, Request, StateMachineError};

use super::Applier;
use crate::sys::clock;
use crate::telemetry::trace::CommittedEntries;
use crate::threads::inputs::ApplyInput;

/// The limits of a batch that `raft` applies. A larger one is better applied beside the next write of the log.
const SMALL_BATCH_ENTRIES: usize = 8;
const SMALL_BATCH_BYTES: usize = 64 << 10;
/// A batch that takes longer has read the disk. `apply` then gets all batches for this many times as long.
const SLOW_BATCH: Duration = Duration::from_millis(2);
const PAUSE_FACTOR: u32 = 100;
/// `apply` is not woken for work that is due only this much earlier than it wakes anyway.
const WAKE_TOLERANCE: Duration = Duration::from_millis(1);

pub(crate) struct ApplyThread {
    shared: Arc<Mutex<Option<Box<Shared>>>>,
    inbox: Receiver<ApplyInput>,
}

/// The mutex has it only while the thread sleeps.
struct Shared {
    applier: Applier,
    /// When the thread wakes without an input; `None` before it first sleeps.
    wakes_at: Option<Instant>,
    /// The failure of a batch that `raft` has applied. The thread ends with it.
    failure: Option<StateMachineError>,
}

/// Lets `raft` apply entries.
pub(crate) struct InlineApply {
    shared: Arc<Mutex<Option<Box<Shared>>>>,
    wake: Sender<ApplyInput>,
}

/// The right to apply the next entries. The thread waits until it is dropped.
pub(crate) struct ApplyTurn<'a> {
    shared: MutexGuard<'a, Option<Box<Shared>>>,
    wake: &'a Sender<ApplyInput>,
}

impl ApplyThread {
    pub(crate) fn new(applier: Applier, inbox: Receiver<ApplyInput>) -> ApplyThread {
        let shared = Shared {
            applier,
            wakes_at: None,
            failure: None,
        };
        ApplyThread {
            shared: Arc::new(Mutex::new(Some(Box::new(shared)))),
            inbox,
        }
    }

    /// `wake` is the sender of the thread's inbox.
    pub(crate) fn inline(&self, wake: Sender<ApplyInput>) -> InlineApply {
        InlineApply {
            shared: self.shared.clone(),
            wake,
        }
    }

    /// Runs until the thread receives [`ApplyInput::Stop`].
    pub(crate) fn run(self) -> Result<(), StateMachineError> {
        let lock = || self.shared.lock().expect("`raft` has not panicked");
        // The state is taken out while the thread works. So a failure or a panic drops it, which closes its channels.
        let mut shared = lock().take().expect("the thread runs once");
        shared.applier.prepare()?;
        loop {
            let wait = shared.applier.next_wait();
            shared.wakes_at = Some(clock::monotonic() + wait);
            *lock() = Some(shared);
            let received = self.inbox.recv_timeout(wait);
            shared = lock().take().expect("only this thread takes it");

            if let Some(failure) = shared.failure {
                return Err(failure);
            }
            let keeps_running = match received {
                Ok(input) => shared.applier.process_inputs(input, || self.inbox.try_recv().ok())?,
                Err(RecvTimeoutError::Timeout) => true,
                Err(RecvTimeoutError::Disconnected) => false,
            };
            if !keeps_running {
                return shared.applier.stop();
            }
            shared.applier.run_background_work()?;
        }
    }
}

/// Whether `raft` may apply these entries.
pub(crate) fn is_small_batch(entries: &[Entry]) -> bool {
    entries.len() <= SMALL_BATCH_ENTRIES
        && entries.iter().map(|entry| entry.data.len()).sum::<usize>() <= SMALL_BATCH_BYTES
        && entries.iter().all(writes_single_keys)
}

/// Whether the work of an entry is bounded by its size. A range may have millions of keys, and the log would wait for them.
fn writes_single_keys(entry: &Entry) -> bool {
    if entry.kind != EntryKind::Normal {
        return false;
    }

    let is_single = |keys: &KeyRange| matches!(keys, KeyRange::Single(_));
    let is_bounded = |operation: &Operation| match operation {
        Operation::Put(_) => true,
        Operation::Range(range) => is_single(&range.query.keys),
        Operation::DeleteRange(delete) => is_single(&delete.keys),
        Operation::Txn(_) => false,
    };
    match Command::decode(&entry.data).map(|command| command.request) {
        Ok(Request::Put(_)) => true,
        Ok(Request::Txn(txn)) => {
            txn.compares.iter().all(|compare| is_single(&compare.keys))
                && txn.success.iter().chain(&txn.failure).all(is_bounded)
        }
        _ => false,
    }
}

impl InlineApply {
    /// Succeeds if the thread sleeps, and has applied everything before `entries`.
    pub(crate) fn try_take_turn(&self, entries: &[Entry]) -> Option<ApplyTurn<'_>> {
        let mut shared = self.shared.try_lock().ok()?;
        let Shared {
            applier,
            wakes_at,
            failure,
        } = shared.as_deref_mut()?;
        let is_next = applier.apply_loop.applied().index + 1 == entries.first()?.index.0;
        let is_ready = is_next && wakes_at.is_some() && failure.is_none() && !applier.apply_loop.is_full();
        is_ready.then_some(ApplyTurn {
            shared,
            wake: &self.wake,
        })
    }
}

impl ApplyTurn<'_> {
    /// Returns the time before which no further turn should be taken.
    pub(crate) fn apply(mut self, committed: CommittedEntries) -> Instant {
        let shared = self.shared.as_mut().expect("checked with the turn");
        let started = clock::monotonic();
        match shared.applier.process_inputs(ApplyInput::Entries(committed), || None) {
            Ok(_) => shared.applier.start_job(),
            Err(failure) => shared.failure = Some(failure),
        }

        let now = clock::monotonic();
        let due = now + shared.applier.next_wait();
        let must_wake = shared.failure.is_some() || Some(due + WAKE_TOLERANCE) < shared.wakes_at;
        if must_wake {
            shared.wakes_at = Some(now);
            drop(self.shared);
            // The thread has the receiver as long as it has its state.
            let _ = self.wake.send(ApplyInput::Wake);
        }

        let took = now - started;
        if took > SLOW_BATCH {
            now + took * PAUSE_FACTOR
        } else {
            now
        }
    }
}

#[cfg(test)]
mod tests {
    use consensus::{Index, Term};
    use proto::etcdserverpb::{DeleteRangeRequest, RequestHeader, RequestOp, TxnRequest, request_op};

    use super::*;
    use crate::threads::encoded_request::EncodedRequest;

    #[test]
    fn transaction_with_a_range_of_keys_is_left_to_the_apply_thread() {
        for (range_end, expected) in [("", true), ("z", false)] {
            let delete = DeleteRangeRequest {
                key: "a".into(),
                range_end: range_end.into(),
                ..Default::default()
            };
            let request = Some(request_op::Request::RequestDeleteRange(delete));
            let txn = TxnRequest {
                failure: vec![RequestOp { request }],
                ..Default::default()
            };
            let entry = Entry {
                kind: EntryKind::Normal,
                term: Term(1),
                index: Index(1),
                data: EncodedRequest::from(&txn).with_header(&RequestHeader::default()).into(),
            };
            assert_eq!(is_small_batch(&[entry]), expected);
        }
    }
}
