//! Owns the database file: commits batches of changes while new ones are applied.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};

use storage::{Batch, Committed, Fault, Store};

use crate::chronicle::Chronicle;
use crate::clock;
use crate::inputs::{ApplyInput, Done, Job};
use crate::metrics::Metrics;

pub struct CommitThread {
    /// The database file.
    pub store: Store,
    pub jobs: Receiver<Job>,
    /// Receives the result of each job.
    pub outcomes: Sender<Result<Done, Fault>>,
    /// Is woken when there is a result.
    pub apply: Sender<ApplyInput>,
    pub metrics: Arc<Metrics>,
    /// The times of the changes.
    pub(crate) chronicle: Arc<Chronicle>,
}

impl CommitThread {
    /// Runs until the channel of jobs is closed.
    pub fn run(mut self) {
        while let Ok(job) = self.jobs.recv() {
            // Write these first: after a crash, only the entries missing from the database are applied again.
            self.chronicle.write();
            let started = clock::monotonic();
            let (outcome, vacuum) = match job {
                Job::Commit(batch) => (self.commit(batch), None),
                Job::CommitForCopy(batch) => {
                    let committed = self.commit(batch);
                    (committed.inspect(|_| self.store.tell_free_pages()), None)
                }
                Job::Vacuum(mut vacuum, pages) => {
                    (self.store.vacuum(&mut vacuum, pages), Some(vacuum))
                }
                Job::Replace(path) => (self.store.replace(&path), None),
            };
            let took = clock::monotonic() - started;
            let metric = &self.metrics.disk.backend_commit_duration;
            metric.observe(took.as_secs_f64());
            let outcome = outcome.map(|committed| Done {
                committed,
                vacuum,
                took,
            });
            let failed = outcome.is_err();
            // If the receiver is gone, the member is stopping, and the log has what is lost here.
            let _ = self.outcomes.send(outcome);
            let _ = self.apply.send(ApplyInput::Wake);
            if failed {
                return;
            }
        }
    }

    fn commit(&mut self, batch: Batch) -> Result<Committed, Fault> {
        let started = clock::monotonic();
        let mut prepared = started;
        let committed = self
            .store
            .commit_telling(batch, || prepared = clock::monotonic());
        let disk = &self.metrics.disk;
        let spill = (prepared - started).as_secs_f64();
        disk.backend_commit_spill_duration.observe(spill);
        let write = (clock::monotonic() - prepared).as_secs_f64();
        disk.backend_commit_write_duration.observe(write);
        committed
    }
}
