//! The WAL and the raft snapshots on disk: the order of writes, and the syncs that must precede an acknowledgement.

use std::path::PathBuf;
use std::sync::Arc;

use consensus::{HardState, Index, NodeId, SnapshotReceived};
use storage::disk::Disk;
use storage::raft_snapshot::{self, RaftSnapshot, SaveStep};
use storage::{StorageError, wal};

use crate::write_queue::LogWrite;

/// The location and retention of WAL segments and raft snapshots.
#[derive(Clone)]
pub struct RetentionOptions {
    /// The disk.
    pub disk: Arc<dyn Disk>,
    /// Directory of the raft snapshots.
    pub snapshot_dir: PathBuf,
    /// The number of log segments to keep; 0 keeps all.
    pub segments_max: usize,
    /// The number of entries before a raft snapshot that stay in memory, for members that lag slightly.
    pub entries_kept: u64,
    /// The number of raft snapshots to keep; 0 keeps all.
    pub snapshots_max: usize,
}

/// What a new raft snapshot has made unnecessary.
pub struct SavedSnapshot {
    /// The entries before this index are no longer needed in memory.
    pub needed_from: Index,
    /// The log segments that the snapshot replaces.
    pub removed: Vec<wal::RemovedSegment>,
}

/// The log of a member and its raft snapshots.
pub struct Journal {
    log: wal::Log,
    files: RetentionOptions,
    /// The last snapshot of this member's own state since the start.
    saved: wal::Index,
}

impl Journal {
    /// Creates a journal that appends to an open log.
    #[must_use]
    pub fn new(log: wal::Log, files: RetentionOptions) -> Journal {
        Journal {
            log,
            files,
            saved: wal::Index(0),
        }
    }

    /// The retention options.
    #[must_use]
    pub fn files(&self) -> &RetentionOptions {
        &self.files
    }

    /// Bytes written to the log since the start.
    #[must_use]
    pub fn bytes_written(&self) -> u64 {
        self.log.bytes_written()
    }

    /// Writes records, which are durable only after [`Journal::sync`]. `on_step` is called for each step of saving a
    /// snapshot.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn write(&mut self, write: &LogWrite, on_step: impl FnMut(SaveStep)) -> Result<(), StorageError> {
        if let Some(received) = &write.snapshot {
            self.save_received(received, write.hard_state, on_step)?;
        }

        // Raft's safety depends on these rules, so a violation must not reach the disk.
        if let Some(first) = write.entries.first() {
            assert!(
                first.index > self.log.hard_state().commit,
                "committed entries are never overwritten"
            );
        }
        if let Some(state) = write.hard_state {
            let stored = self.log.hard_state();
            assert!(state.term >= stored.term, "the term never decreases");
            let may_vote = state.term > stored.term || stored.vote == NodeId(0);
            assert!(may_vote || state.vote == stored.vote, "a member votes once in a term");
        }

        self.log.append(&write.entries, write.hard_state.as_ref())
    }

    /// Makes everything written durable.
    ///
    /// # Errors
    /// When the disk fails. Nothing may be acknowledged afterwards.
    pub fn sync(&mut self) -> Result<(), StorageError> {
        self.log.sync()
    }

    /// Saves the raft snapshot for a state received from the leader. The received database was already stored before
    /// the snapshot message reached consensus. If the member crashes before the commit index is written, the snapshot
    /// has no effect.
    fn save_received(
        &mut self,
        received: &SnapshotReceived,
        hard_state: Option<HardState>,
        on_step: impl FnMut(SaveStep),
    ) -> Result<(), StorageError> {
        let mark = &received.mark;
        let snapshot = RaftSnapshot {
            index: mark.index,
            term: mark.term,
            conf_state: mark.conf_state.clone(),
            data: received.data.clone(),
        };
        self.save(&snapshot, on_step)?;

        // The WAL's snapshot record takes effect once the commit index has reached it. So write that commit index
        // before any entry after the snapshot, capped at the snapshot's index so that it does not commit those entries.
        if let Some(state) = hard_state {
            let commit = state.commit.min(mark.index);
            let state = HardState { commit, ..state };
            self.log.append(&[], Some(&state))?;
        }

        self.log.release_to(snapshot.index);
        Ok(())
    }

    /// Saves the raft snapshot for a state that is committed to the database, and removes the log segments that the
    /// snapshot replaces.
    ///
    /// The writes of the snapshot's batch must come first, so that the log has the snapshot's last entry.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn save_snapshot(
        &mut self,
        snapshot: &RaftSnapshot,
        on_step: impl FnMut(SaveStep),
    ) -> Result<SavedSnapshot, StorageError> {
        assert!(
            snapshot.index <= self.log.last_index(),
            "the database is ahead of the log"
        );

        // A start ignores snapshots beyond the log's commit index, and would then need the segments that are purged
        // below. After a crash, that commit index can be behind the database until a leader is known.
        let mut state = self.log.hard_state();
        state.commit = state.commit.max(snapshot.index);
        self.log.append(&[], Some(&state))?;

        self.save(snapshot, on_step)?;
        self.saved = snapshot.index;

        // The segments may be removed only now that the snapshot is durable.
        self.log.release_to(snapshot.index);
        Ok(SavedSnapshot {
            needed_from: Index(snapshot.index.0.saturating_sub(self.files.entries_kept)),
            removed: self.log.purge(self.files.segments_max)?,
        })
    }

    /// Writes the snapshot file, and the matching snapshot record in the WAL.
    fn save(&mut self, snapshot: &RaftSnapshot, on_step: impl FnMut(SaveStep)) -> Result<(), StorageError> {
        snapshot.save_with_progress(&*self.files.disk, &self.files.snapshot_dir, on_step)?;
        self.log.save_snapshot(&snapshot.mark())
    }

    /// Removes the raft snapshots beyond the number to keep.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn purge_snapshots(&self) -> Result<(), StorageError> {
        let files = &self.files;
        if files.snapshots_max == 0 {
            return Ok(());
        }

        // The newest files may be snapshots from a leader that a crash has left without effect.
        let names = raft_snapshot::list(&*files.disk, &files.snapshot_dir)?;
        let needed = names.iter().skip_while(|name| name.index < self.saved).count();
        raft_snapshot::purge(&*files.disk, &files.snapshot_dir, files.snapshots_max.max(needed)).map(drop)
    }
}

#[cfg(test)]
mod tests;
