//! Runs the Rust tests and the jobs of `tests/jobs.toml` from one queue, each in its own process, and records their
//! wall and CPU time. The Makefile calls it in the root of the checkout.
//!
//! cargo-nextest schedules only Rust tests, records no CPU time, and would have to be compiled or downloaded before the
//! first `make test`.

#![expect(clippy::print_stdout, reason = "the report is this program's output")]

mod catalog;
mod concurrency;
mod durations;
mod process;
mod queue;
mod report;
mod results;
mod rust_tests;

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};

use crate::catalog::{Job, Tier};
use crate::concurrency::{ConcurrencyLimit, SAMPLE_INTERVAL};
use crate::process::Process;
use crate::queue::Queue;
use crate::results::{Outcome, Record, Results};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[derive(Parser)]
struct Options {
    tier: Tier,
    /// Run only the jobs whose name contains one of these texts, even if they have passed before
    filters: Vec<String>,
    /// The output of `cargo test --no-run --message-format=json`
    #[arg(long)]
    artifacts: PathBuf,
    /// Run all Rust tests up to the tier, and no other jobs
    #[arg(long)]
    rust_only: bool,
    /// The number of CPUs to keep busy [default: all]
    #[arg(long, env = "TEST_CPUS")]
    cpus: Option<NonZeroUsize>,
    /// Print the names of the jobs instead of running them
    #[arg(long)]
    list: bool,
    /// Copy the times of the last runs to tests/durations.tsv instead of running anything
    #[arg(long)]
    update_durations: bool,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    run(&Options::parse()).await.unwrap_or_else(|error| {
        eprintln!("test-runner: {error}");
        ExitCode::from(2)
    })
}

async fn run(options: &Options) -> Result<ExitCode> {
    let catalog = catalog::load(&options.artifacts)?;
    if options.update_durations {
        durations::update(&catalog, &results::latest()?)?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut jobs = select(catalog, options)?;
    if options.list {
        jobs.iter().for_each(|job| println!("{}", job.name));
        return Ok(ExitCode::SUCCESS);
    }

    let mut results = Results::open(options.tier)?;
    let mut reusable = results.reusable()?;
    reusable.retain(|name, _| !options.rust_only && !options.matches_filter(name));
    let reused: Vec<Record> = jobs.iter().filter_map(|job| reusable.get(&job.name).cloned()).collect();
    jobs.retain(|job| !reusable.contains_key(&job.name));

    let started = process::now();
    let records = execute(&jobs, options, &mut results).await?;
    report::summary(options.tier, &records, &reused, started.elapsed());
    let has_failed = records.iter().any(|record| record.outcome.is_failure());
    Ok(ExitCode::from(u8::from(has_failed)))
}

impl Options {
    fn matches_filter(&self, name: &str) -> bool {
        self.filters.iter().any(|filter| name.contains(filter))
    }

    fn is_in_tier(&self, job: &Job) -> bool {
        match self.tier {
            _ if self.rust_only => job.is_rust_test && job.tier <= self.tier,
            Tier::Quick | Tier::All => job.tier <= self.tier,
            Tier::Release => job.tier == Tier::Release,
        }
    }
}

/// The requested jobs and the jobs that they need.
fn select(mut catalog: Vec<Job>, options: &Options) -> Result<Vec<Job>> {
    let mut selected = BTreeSet::new();
    // A job comes after the jobs that it needs.
    for job in catalog.iter().rev() {
        let is_named = options.filters.is_empty() || options.matches_filter(&job.name);
        if (is_named && options.is_in_tier(job)) || selected.contains(&job.name) {
            selected.insert(job.name.clone());
            selected.extend(job.needs.iter().cloned());
        }
    }
    for filter in &options.filters {
        if !selected.iter().any(|name| name.contains(filter)) {
            let target = options.tier.make_target();
            let hint = match catalog.iter().find(|job| job.name.contains(filter)) {
                Some(job) => format!("try `make {}`", job.tier.make_target()),
                None => "LIST=yes prints the names".to_owned(),
            };
            return Err(format!("no test of `make {target}` matches {filter:?}; {hint}").into());
        }
    }
    if selected.is_empty() {
        return Err("there are no tests to run".into());
    }
    catalog.retain(|job| selected.contains(&job.name));
    Ok(catalog)
}

/// Returns a record for every job. After SIGINT, SIGTERM or SIGHUP, it ends the running jobs and starts no others.
async fn execute(jobs: &[Job], options: &Options, results: &mut Results) -> Result<Vec<Record>> {
    let cpus = match options.cpus {
        Some(cpus) => cpus,
        None => std::thread::available_parallelism()?,
    };
    println!("Running {} tests on {cpus} CPUs", jobs.len());
    let mut child_exit = signal(SignalKind::child())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut queue = Queue::new(jobs, cpus.get());
    let mut concurrency = ConcurrencyLimit::new(cpus.get())?;
    let mut running: Vec<Process> = Vec::new();
    let mut records = Vec::new();
    let mut is_interrupted = false;
    loop {
        let limit = concurrency.update(running.len())?;
        while !is_interrupted
            && running.len() < limit
            && let Some(job) = queue.start_next()
        {
            running.push(Process::spawn(job, options.tier)?);
            report::started(job);
        }
        if running.is_empty() {
            records.extend(queue.waiting().map(Record::not_run));
            return Ok(records);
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
            report::finished(&record, records.len() + 1, jobs.len());
            records.push(record);
        }
    }
}
