//! Starts the jobs that the queue chooses, waits for them, and records their results.

use std::num::NonZeroUsize;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};

use crate::catalog::{Job, Kind, Tier};
use crate::concurrency::{ConcurrencyLimit, SAMPLE_INTERVAL};
use crate::process::{self, Process};
use crate::queue::Queue;
use crate::results::{Outcome, Record, Results};
use crate::{Result, report};

pub(crate) struct Run<'a> {
    pub(crate) catalog: &'a [Job],
    pub(crate) tier: Tier,
    pub(crate) cpus: NonZeroUsize,
}

#[derive(Default)]
pub(crate) struct Summary<'a> {
    pub(crate) setups: Vec<Record>,
    pub(crate) tests: Vec<Record>,
    /// The jobs that did not start because of an interruption or a failed setup.
    pub(crate) blocked: Vec<&'a Job>,
    pub(crate) elapsed: Duration,
}

impl Summary<'_> {
    pub(crate) fn records(&self) -> impl Iterator<Item = &Record> {
        self.setups.iter().chain(&self.tests)
    }

    pub(crate) fn has_failed(&self) -> bool {
        !self.blocked.is_empty() || self.records().any(|record| record.outcome.is_failure())
    }
}

impl<'a> Run<'a> {
    /// After SIGINT, SIGTERM or SIGHUP, it ends the running jobs and starts no others.
    pub(crate) async fn execute(&self, jobs: Vec<&'a Job>, mut results: Results) -> Result<Summary<'a>> {
        let test_count = jobs.iter().filter(|job| job.kind != Kind::Setup).count();
        report::run_started(test_count, self.cpus.get());
        let mut child_exit = signal(SignalKind::child())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut hangup = signal(SignalKind::hangup())?;
        let mut queue = Queue::new(self.catalog, jobs, self.cpus.get());
        let mut concurrency = ConcurrencyLimit::new(self.cpus.get())?;
        let mut running: Vec<Process> = Vec::new();
        let mut summary = Summary::default();
        let mut is_interrupted = false;
        let started = process::now();
        loop {
            let limit = concurrency.update(running.len())?;
            while !is_interrupted
                && running.len() < limit
                && let Some(job) = queue.start_next()
            {
                running.push(Process::spawn(job, self.tier)?);
                report::started(job);
            }
            if running.is_empty() {
                break;
            }
            tokio::select! {
                _ = child_exit.recv() => {}
                () = tokio::time::sleep(SAMPLE_INTERVAL) => {}
                _ = interrupt.recv() => is_interrupted = true,
                _ = terminate.recv() => is_interrupted = true,
                _ = hangup.recv() => is_interrupted = true,
            }
            for mut process in std::mem::take(&mut running) {
                if is_interrupted {
                    process.stop(Outcome::NotRun);
                }
                let Some(record) = process.poll()? else {
                    running.push(process);
                    continue;
                };
                queue.finish(&record.name, record.outcome);
                results.append(&record)?;
                if process.job.kind == Kind::Setup {
                    report::finished(&record, "setup");
                    summary.setups.push(record);
                } else {
                    report::test_finished(process.job, &record, summary.tests.len() + 1, test_count);
                    summary.tests.push(record);
                }
            }
        }
        summary.blocked = queue.unstarted();
        summary.elapsed = started.elapsed();
        Ok(summary)
    }
}
