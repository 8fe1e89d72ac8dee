//! Batches the raft inputs from one socket read, so that `raft_thread` receives them together.
//!
//! Otherwise the first call would wake the thread, and the others would wait for the next log sync or the next
//! ReadIndex round.

use std::cell::{Cell, RefCell};

use consensus::Index;
use futures_util::future::{FutureExt as _, Shared};
use tokio::sync::oneshot;

use crate::inputs::{Proposal, Reader};

/// The index that several linearizable reads wait for.
type SharedIndex = Shared<oneshot::Receiver<Index>>;

#[derive(Default)]
struct Gathered {
    proposals: Vec<Proposal>,
    reads: Option<(Reader, SharedIndex)>,
}

thread_local! {
    static GATHERED: RefCell<Option<Gathered>> = const { RefCell::new(None) };
    /// The size of the previous batch, as a capacity hint.
    static EXPECTED: Cell<usize> = const { Cell::new(0) };
}

/// Enables batching on this thread until it is finished or dropped, including by a panic.
pub(crate) struct Gathering;

impl Gathering {
    pub(crate) fn begin() -> Gathering {
        GATHERED.set(Some(Gathered {
            proposals: Vec::with_capacity(EXPECTED.get()),
            reads: None,
        }));
        Gathering
    }

    /// Returns the proposals, and one ReadIndex request for all reads. No later read can join, so the index is fresh
    /// enough for each of them.
    pub(crate) fn end(self) -> (Vec<Proposal>, Option<Reader>) {
        let Gathered { proposals, reads } = GATHERED.take().unwrap_or_default();
        EXPECTED.set(proposals.len());
        (proposals, reads.map(|(reader, _)| reader))
    }
}

impl Drop for Gathering {
    fn drop(&mut self) {
        GATHERED.set(None);
    }
}

/// Adds a proposal to the current batch, or returns it if there is none.
pub(crate) fn keep(proposal: Proposal) -> Option<Proposal> {
    GATHERED.with_borrow_mut(|gathered| match gathered {
        None => Some(proposal),
        Some(gathered) => {
            gathered.proposals.push(proposal);
            None
        }
    })
}

/// Adds a read to the current batch, if there is one.
pub(crate) fn join_reads() -> Option<SharedIndex> {
    GATHERED.with_borrow_mut(|gathered| {
        let (_, index) = gathered.as_mut()?.reads.get_or_insert_with(|| {
            let (reader, index) = oneshot::channel();
            (reader, index.shared())
        });
        Some(index.clone())
    })
}
