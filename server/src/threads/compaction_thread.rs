//! Reads the records that a compaction examines. Some reads go to disk, so they run on this thread while `apply_thread`
//! keeps applying entries.

use std::sync::mpsc::{Receiver, Sender};

use mvcc::{CompactionStep, MvccError, ScanResult};

use crate::threads::inputs::ApplyInput;

pub(crate) struct CompactionThread {
    /// Keys or records that one step examines.
    pub limit: usize,
    /// The steps to read, one at a time.
    pub steps: Receiver<CompactionStep>,
    /// Receives the result of each step.
    pub results: Sender<Result<ScanResult, MvccError>>,
    /// Is woken when there is a result.
    pub apply: Sender<ApplyInput>,
}

impl CompactionThread {
    /// Runs until the channel of steps is closed.
    pub(crate) fn run(self) {
        while let Ok(step) = self.steps.recv() {
            // If the receiver is gone, it no longer needs the result.
            let _ = self.results.send(step.read(self.limit));
            let _ = self.apply.send(ApplyInput::Wake);
        }
    }
}
