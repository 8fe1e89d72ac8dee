//! Reads the log on disk for followers that need entries which have left the memory.

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use consensus::LogRead;
use member::LogReader;

use crate::threads::inputs::RaftInput;
use crate::threads::raft_queue::RaftSender;

/// The files are closed after this time without a read.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until `raft_thread` has ended. It has at most one read in progress for each follower.
pub(crate) fn run(mut reader: LogReader, reads: &Receiver<LogRead>, raft: &RaftSender) {
    loop {
        match reads.recv_timeout(IDLE_TIMEOUT) {
            Ok(read) => {
                let entries = reader.read(read).unwrap_or_else(|error| {
                    tracing::info!(to = %read.to, %error, "cannot send a member entries from disk; it gets a snapshot");
                    Vec::new()
                });
                raft.send(RaftInput::StoredEntries(read, entries));
            }
            Err(RecvTimeoutError::Timeout) => reader.close(),
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}
