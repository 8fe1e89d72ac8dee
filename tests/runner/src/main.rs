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
mod terminal;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

use crate::estimates::Estimates;
use crate::results::Results;
use crate::run::Run;
use crate::selection::Selection;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[derive(Parser)]
struct Options {
    #[command(flatten)]
    selection: Selection,
    /// The output of `cargo test --no-run --message-format=json`; without it, there are no Rust tests
    #[arg(long)]
    artifacts: Option<PathBuf>,
    /// The number of CPUs to keep busy [default: all]
    #[arg(long, env = "TEST_CPUS")]
    cpus: Option<NonZeroUsize>,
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
    #[arg(long, conflicts_with_all = ["tiers", "setups_only", "update_table"])]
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

    let estimates = Estimates::load()?;
    let catalog = catalog::load(options.artifacts.as_deref(), &estimates)?;
    if options.update_table {
        estimates.update(&catalog)?;
        return Ok(ExitCode::SUCCESS);
    }

    let mut jobs = options.selection.jobs(&catalog)?;
    if options.setups_only {
        jobs = selection::setups_of(&catalog, &jobs);
    }
    if options.list {
        jobs.iter().for_each(|job| println!("{}", job.name));
        return Ok(ExitCode::SUCCESS);
    }
    selection::sort_longest_first(&mut jobs, &catalog);

    let tier = options.selection.highest_tier();
    let run = Run {
        catalog: &catalog,
        tier,
        cpus: options.cpus.map_or_else(std::thread::available_parallelism, Ok)?,
    };
    let summary = run.execute(jobs, Results::create(tier)?).await?;
    report::summary(&summary);
    Ok(ExitCode::from(u8::from(summary.has_failed())))
}
