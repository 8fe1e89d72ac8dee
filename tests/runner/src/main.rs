//! Runs the Rust tests and the jobs of `tests/jobs.toml` from one queue, each in its own process, and records their
//! wall and CPU time. The Makefile calls it in the root of the checkout.
//!
//! cargo-nextest schedules only Rust tests, records no CPU time, and would have to be compiled or downloaded before the
//! first `make test`.

#![expect(clippy::print_stdout, reason = "the report is this program's output")]

mod catalog;
mod commands;
mod concurrency;
mod estimates;
mod process;
mod queue;
mod report;
mod results;
mod run;
mod rust_tests;
mod selection;
mod sources;
mod terminal;

use std::num::{NonZeroU16, NonZeroUsize};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use jiff::Timestamp;

use crate::catalog::{Job, Kind, Tier};
use crate::estimates::Estimates;
use crate::results::{Cost, History, Results};
use crate::run::Run;
use crate::selection::Selection;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[derive(Parser)]
struct Options {
    #[command(flatten)]
    selection: Selection,
    /// The output of `cargo test --no-run --message-format=json`
    #[arg(long)]
    artifacts: PathBuf,
    /// The number of CPUs to keep busy [default: all]
    #[arg(long, env = "TEST_CPUS")]
    cpus: Option<NonZeroUsize>,
    /// Start no job that is expected to end later than this
    #[arg(long)]
    minutes: Option<NonZeroU16>,
    /// The time from which the minutes count, such as 2026-01-31T12:00:00Z [default: now]
    #[arg(long, requires = "minutes")]
    since: Option<Timestamp>,
    /// Run only the setups that the selected jobs need
    #[arg(long)]
    setups_only: bool,
    /// Print the names of the jobs in their order, instead of running them
    #[arg(long)]
    list: bool,
    /// Copy the times of the last runs to tests/estimates.tsv, instead of running anything
    #[arg(long)]
    update_table: bool,
    /// Run the job with this name in the terminal, instead of a tier
    #[arg(long, conflicts_with_all = ["tier", "minutes", "setups_only", "update_table"])]
    job: Option<String>,
    /// Leave out the setups of that job
    #[arg(long, requires = "job")]
    no_setups: bool,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    run(&Options::parse()).await.unwrap_or_else(|error| {
        eprintln!("test-runner: {error}");
        ExitCode::from(2)
    })
}

async fn run(options: &Options) -> Result<ExitCode> {
    if let Some(name) = &options.job {
        return terminal::run(name, options);
    }

    let tier = options.selection.tier;
    let (estimates, history) = (Estimates::load()?, History::read(tier)?);
    let mut catalog = catalog::load(&options.artifacts, &estimates)?;
    if options.update_table {
        estimates.update(&catalog)?;
        return Ok(ExitCode::SUCCESS);
    }
    sources::assign_hashes(&mut catalog, tier)?;
    shorten_repeated_setups(&mut catalog, &history);

    let mut jobs = options.selection.jobs(&catalog)?;
    if options.setups_only {
        jobs = selection::setups_of(&catalog, &jobs);
    }
    if tier == Tier::Release {
        selection::sort_by_latest_result(&mut jobs, &history);
    } else if !options.list {
        selection::sort_longest_first(&mut jobs, &catalog);
    }
    if options.list {
        jobs.iter().for_each(|job| println!("{}", job.name));
        return Ok(ExitCode::SUCCESS);
    }

    let results = Results::open(tier)?;
    let requested = jobs.len();
    if !options.selection.repeats_passed_jobs() && !options.setups_only {
        remove_passed(&mut jobs, tier)?;
    }
    let passed_earlier = requested - jobs.len();
    let run = Run {
        catalog: &catalog,
        tier,
        cpus: options.cpus.map_or_else(std::thread::available_parallelism, Ok)?,
        time_limit: options.time_limit(),
    };
    let summary = run.execute(jobs, results).await?;
    report::summary(tier, &summary, passed_earlier);
    if summary.tests.is_empty() && !summary.postponed.is_empty() && !summary.has_failed() {
        return Err("no test fits into the time that is left; raise MINUTES".into());
    }
    Ok(ExitCode::from(u8::from(summary.has_failed())))
}

impl Options {
    /// The time that is left now.
    fn time_limit(&self) -> Option<Duration> {
        let limit = Duration::from_secs(60 * u64::from(self.minutes?.get()));
        let used = self.since.map(|since| Timestamp::now().duration_since(since));
        Some(limit.saturating_sub(used.and_then(|used| used.try_into().ok()).unwrap_or_default()))
    }
}

/// A setup that has passed on these sources still runs, because someone may have removed its files, but it is quick.
fn shorten_repeated_setups(catalog: &mut [Job], history: &History) {
    for job in catalog {
        if job.kind == Kind::Setup && history.has_passed(job) && job.estimate.wall > Cost::REPEATED_SETUP.wall {
            job.estimate = Cost::REPEATED_SETUP;
        }
    }
}

/// On the same sources, `make test-all` continues `make test`, and `make test-release` continues itself.
fn remove_passed(jobs: &mut Vec<&Job>, tier: Tier) -> Result<()> {
    let history = match tier {
        Tier::Quick => return Ok(()),
        Tier::All => History::read(Tier::Quick)?,
        Tier::Release => History::read(Tier::Release)?,
    };
    jobs.retain(|job| !history.has_passed(job));
    Ok(())
}
