//! How far the log on this member's disk has the committed entries. Entries can be applied before that, but the
//! database file and readers of the log's files must wait.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use consensus::Index;

#[derive(Default)]
pub(crate) struct DurableIndex {
    state: Mutex<State>,
    reached: Condvar,
}

#[derive(Default)]
struct State {
    index: Index,
    /// The index that `commit_thread` waits for.
    awaited: Option<Index>,
    is_closed: bool,
}

impl DurableIndex {
    pub(crate) fn get(&self) -> Index {
        self.lock().index
    }

    /// A lower index than before has no effect.
    pub(crate) fn advance(&self, index: Index) {
        let mut state = self.lock();
        state.index = state.index.max(index);
        if state.awaited.take_if(|awaited| *awaited <= index).is_some() {
            self.reached.notify_all();
        }
    }

    /// Reports that the log is no longer written.
    pub(crate) fn close(&self) {
        self.lock().is_closed = true;
        self.reached.notify_all();
    }

    /// Blocks until the log is durable up to `index`; false if it never will be. For one thread at a time.
    pub(crate) fn wait_for(&self, index: Index) -> bool {
        let mut state = self.lock();
        while state.index < index && !state.is_closed {
            state.awaited = Some(index);
            state = self.reached.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        state.index >= index
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Each update is a single step.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
