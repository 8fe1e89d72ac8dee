//! Keeps back what the calls of one read from a socket ask of `raft_thread`, so that it gets all of that at once.
//!
//! Otherwise the first call would wake the thread, and the others would wait for the next sync of the log, or for the next
//! answer of a quorum.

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
    /// How many proposals there were last time: there will probably be as many.
    static EXPECTED: Cell<usize> = const { Cell::new(0) };
}

/// Gathers on this thread until it ends, even by a panic.
pub(crate) struct Gathering;

impl Gathering {
    pub(crate) fn begin() -> Gathering {
        GATHERED.set(Some(Gathered {
            proposals: Vec::with_capacity(EXPECTED.get()),
            reads: None,
        }));
        Gathering
    }

    /// The proposals, and one reader for all reads. No read can join it any more, so its index is not too old for any.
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

/// Keeps a proposal for later, or returns it if nothing is being gathered.
pub(crate) fn keep(proposal: Proposal) -> Option<Proposal> {
    GATHERED.with_borrow_mut(|gathered| match gathered {
        None => Some(proposal),
        Some(gathered) => {
            gathered.proposals.push(proposal);
            None
        }
    })
}

/// Adds a read to those that are being gathered, if any are.
pub(crate) fn join_reads() -> Option<SharedIndex> {
    GATHERED.with_borrow_mut(|gathered| {
        let (_, index) = gathered.as_mut()?.reads.get_or_insert_with(|| {
            let (reader, index) = oneshot::channel();
            (reader, index.shared())
        });
        Some(index.clone())
    })
}
