//! Batches the raft inputs from one socket read, so that `raft_thread` receives them together.
//!
//! Without batching, the first call would wake `raft_thread`, and the other calls would have to wait for the next log
//! sync or the next ReadIndex round.

use std::cell::{Cell, RefCell};

use consensus::Index;
use futures_util::future::{FutureExt as _, Shared};
use tokio::sync::oneshot;

use crate::threads::inputs::{Proposal, ReadIndexSender};

/// The index that several linearizable reads wait for.
type SharedIndex = Shared<oneshot::Receiver<Index>>;

#[derive(Default)]
struct PendingBatch {
    proposals: Vec<Proposal>,
    reads: Option<(ReadIndexSender, SharedIndex)>,
}

thread_local! {
    static BATCH: RefCell<Option<PendingBatch>> = const { RefCell::new(None) };
    /// The size of the previous batch, as a capacity hint.
    static LAST_BATCH_LEN: Cell<usize> = const { Cell::new(0) };
}

/// A guard that enables batching on the current thread until the guard is finished or dropped, including by a panic.
pub(crate) struct BatchGuard;

impl BatchGuard {
    pub(crate) fn start() -> BatchGuard {
        BATCH.set(Some(PendingBatch {
            proposals: Vec::with_capacity(LAST_BATCH_LEN.get()),
            reads: None,
        }));
        BatchGuard
    }

    /// Ends the batch. Returns the proposals, and one ReadIndex request for all reads. No read can join the batch
    /// afterwards, so the read index is fresh enough for every read in the batch.
    pub(crate) fn finish(self) -> (Vec<Proposal>, Option<ReadIndexSender>) {
        let PendingBatch { proposals, reads } = BATCH.take().unwrap_or_default();
        LAST_BATCH_LEN.set(proposals.len());
        (proposals, reads.map(|(reader, _)| reader))
    }
}

impl Drop for BatchGuard {
    fn drop(&mut self) {
        BATCH.set(None);
    }
}

/// Adds a proposal to the current batch. If no batch is active, returns the proposal.
pub(crate) fn try_defer(proposal: Proposal) -> Option<Proposal> {
    BATCH.with_borrow_mut(|batch| match batch {
        None => Some(proposal),
        Some(batch) => {
            batch.proposals.push(proposal);
            None
        }
    })
}

/// Adds a read to the current batch, if there is one.
pub(crate) fn join_reads() -> Option<SharedIndex> {
    BATCH.with_borrow_mut(|batch| {
        let (_, index) = batch.as_mut()?.reads.get_or_insert_with(|| {
            let (reader, index) = oneshot::channel();
            (reader, index.shared())
        });
        Some(index.clone())
    })
}
