//! Reads the records that a compaction examines. Some reads go to disk, so they run on this thread while `apply_thread`
//! keeps applying entries.

use std::sync::mpsc::{Receiver, Sender};

use mvcc::{CompactionStep, MvccError, ScanResult};

use crate::threads::inputs::ApplyInput;

pub(crate) struct CompactionThread {
    /// Maximum number of keys or records that one step examines.
    pub limit: usize,
    /// The steps to read, one at a time.
    pub steps: Receiver<CompactionStep>,
    /// The channel on which this thread sends the result of each step.
    pub results: Sender<Result<ScanResult, MvccError>>,
    /// The input channel of `apply_thread`, used to wake that thread when a step has a result.
    pub apply: Sender<ApplyInput>,
}

impl CompactionThread {
    /// Runs until the channel of steps is closed.
    pub(crate) fn run(self) {
        while let Ok(step) = self.steps.recv() {
            // If the receiver is gone, `apply_thread` no longer needs the result, so a send error is ignored.
            let _ = self.results.send(step.read(self.limit));
            let _ = self.apply.send(ApplyInput::Wake);
        }
    }
}
