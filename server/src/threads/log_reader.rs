//! Reads the log on disk for entries that have left the memory.

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use consensus::LogRead;
use member::LogReader;
use storage::wal::TailError;

use crate::telemetry::metrics::Metrics;
use crate::threads::inputs::RaftInput;
use crate::threads::raft_queue::RaftSender;

/// The files are closed after this time without a read.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until `raft_thread` has ended. It has at most two reads in progress for each member.
pub(crate) fn run(mut reader: LogReader, reads: &Receiver<LogRead>, raft: &RaftSender, metrics: &Metrics) {
    loop {
        match reads.recv_timeout(IDLE_TIMEOUT) {
            Ok(read) => {
                let entries = reader.read(read).unwrap_or_else(|error| {
                    report_if_damage(&error, metrics);
                    if read.is_for_checksum {
                        tracing::info!(follower = %read.to, %error, "cannot read an entry to compare it with the other log");
                    } else {
                        tracing::info!(to = %read.to, %error, "cannot send a member entries from disk; it gets a snapshot");
                    }
                    Vec::new()
                });
                raft.send(RaftInput::StoredEntries(read, entries));
            }
            Err(RecvTimeoutError::Timeout) => reader.close(),
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// Raises the alert if a read of this member's log has failed because of damage.
///
/// The member keeps running, because its database is intact. For the same reason this is not the scrub's kind of
/// damage, which stops backups, and which the next scrub would clear.
pub(crate) fn report_if_damage(error: &TailError, metrics: &Metrics) {
    let is_damage = matches!(error, TailError::Storage(cause) if cause.is_damage());
    if is_damage && metrics.disk.wal_damage.set(1) == 0 {
        tracing::error!(
            %error,
            advice = "take a backup, check the disk, and replace this member",
            "the write-ahead log is damaged; this member keeps running, but may not start again"
        );
    }
}
