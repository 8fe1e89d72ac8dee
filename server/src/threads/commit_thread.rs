//! Owns the database file: commits batches of changes while new ones are applied.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};

use member::CheckpointFile;
use storage::{Batch, CheckpointId, Committed, StorageError, Store};

use crate::revision_log::RevisionLog;
use crate::sys::clock;
use crate::telemetry::metrics::Metrics;
use crate::threads::inputs::{ApplyInput, CommitJob, JobResult};
use crate::threads::views::ConsensusState;

pub(crate) struct CommitThread {
    /// The database file.
    pub store: Store,
    pub checkpoint_file: CheckpointFile,
    pub jobs: Receiver<CommitJob>,
    /// The channel on which this thread sends the result of each job.
    pub outcomes: Sender<Result<JobResult, StorageError>>,
    /// The input channel of `apply_thread`, used to wake that thread when a job has a result.
    pub apply: Sender<ApplyInput>,
    /// Tells how far the log is durable.
    pub consensus: Arc<ConsensusState>,
    pub metrics: Arc<Metrics>,
    /// Records the time of each revision.
    pub(crate) revision_log: Arc<RevisionLog>,
}

impl CommitThread {
    /// Runs until the channel of jobs is closed.
    pub(crate) fn run(mut self) {
        while let Ok(job) = self.jobs.recv() {
            if let CommitJob::Commit { log_index, .. } = &job
                && !self.consensus.durable.wait_for(*log_index)
            {
                // Writing the log has failed, which stops the member.
                return;
            }
            // A replacement reads the whole new database, which takes long on a healthy disk too.
            let is_timed = !matches!(job, CommitJob::Replace(_));
            self.consensus
                .database
                .set_writing_since(is_timed.then(clock::monotonic));
            // Flush the revision log before the commit. After a crash, only the entries missing from the database are
            // applied again, so the records of committed entries would not be recreated.
            self.revision_log.flush();
            let started = clock::monotonic();
            let (outcome, defrag) = match job {
                CommitJob::Commit {
                    batch,
                    is_for_copy,
                    checkpoint,
                    ..
                } => {
                    let committed = self.commit(batch, checkpoint);
                    if is_for_copy && committed.is_ok() {
                        self.store.record_free_pages();
                    }
                    (committed, None)
                }
                CommitJob::Defrag(mut defrag, pages) => (self.store.defrag_step(&mut defrag, pages), Some(defrag)),
                CommitJob::Replace(path) => (self.store.replace(&path), None),
            };
            self.consensus.database.set_writing_since(None);
            let took = clock::monotonic() - started;
            let metric = &self.metrics.disk.backend_commit_duration;
            metric.observe(took.as_secs_f64());
            let outcome = outcome.map(|committed| JobResult {
                committed,
                defrag,
                took,
            });
            let failed = outcome.is_err();
            // If the receiver is gone, the member is stopping. A send error is ignored, because any lost changes are
            // still in the raft log.
            let _ = self.outcomes.send(outcome);
            let _ = self.apply.send(ApplyInput::Wake);
            if failed {
                return;
            }
        }
    }

    fn commit(&mut self, batch: Batch, checkpoint: Option<CheckpointId>) -> Result<Committed, StorageError> {
        if let Some(id) = checkpoint {
            self.store.set_checkpoint(id);
        }
        let started = clock::monotonic();
        let mut prepared = started;
        let committed = self.store.commit_with_progress(batch, || prepared = clock::monotonic());
        let disk = &self.metrics.disk;
        let spill = (prepared - started).as_secs_f64();
        disk.backend_commit_spill_duration.observe(spill);
        let write = (clock::monotonic() - prepared).as_secs_f64();
        disk.backend_commit_write_duration.observe(write);
        if checkpoint.is_some()
            && committed.is_ok()
            && let Err(error) = self.checkpoint_file.activate()
        {
            tracing::warn!(%error, "cannot replace the index checkpoint; the next start may take longer");
        }
        committed
    }
}
