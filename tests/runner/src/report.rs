//! The progress lines and the summary of a run.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use crate::catalog::{Job, Tier};
use crate::results::{DIRECTORY, Outcome, Record, log_path};

/// A job that passes in less time gets no progress line.
const REPORTED_SECONDS_MIN: f64 = 1.0;
/// Enough for a panic with its backtrace, followed by the logs of three members.
const LOG_LINES: usize = 300;
const SLOWEST_COUNT: usize = 10;

pub(crate) fn started(job: &Job) {
    if !job.is_rust_test {
        println!("Started {}: {}", job.name, log_path(&job.name).display());
    }
}

pub(crate) fn finished(record: &Record, number: usize, total: usize) {
    if record.outcome.is_failure() || record.cost.wall >= REPORTED_SECONDS_MIN {
        println!("{number:4}/{total} {}", row(record));
    }
    if matches!(record.outcome, Outcome::Failed | Outcome::TimedOut) {
        let path = log_path(&record.name);
        let log = fs::read(&path).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let omitted = log.lines().count().saturating_sub(LOG_LINES);
        for line in log.lines().skip(omitted) {
            println!("    {line}");
        }
        println!("    The whole log is in {}", path.display());
    }
}

pub(crate) fn summary(tier: Tier, records: &[Record], reused: &[Record], elapsed: Duration) {
    let with_outcome = |wanted: &[Outcome]| -> Vec<&Record> {
        records
            .iter()
            .filter(|record| wanted.contains(&record.outcome))
            .collect()
    };
    let passed = with_outcome(&[Outcome::Passed]);
    let skipped = with_outcome(&[Outcome::Skipped]);
    let failed = with_outcome(&[Outcome::Failed, Outcome::TimedOut]);
    let not_run = with_outcome(&[Outcome::NotRun]);

    let mut slowest: Vec<&Record> = records.iter().collect();
    slowest.sort_by(|left, right| right.cost.wall.total_cmp(&left.cost.wall));
    if tier == Tier::Release {
        print_rows("Passed earlier", &Vec::from_iter(reused));
        print_rows("This run", &slowest);
    } else {
        slowest.truncate(SLOWEST_COUNT);
        print_rows("Slowest", &slowest);
    }
    print_missing(&skipped);
    print_rows("Failed", &failed);

    println!(
        "\n{} passed, {} skipped, {} failed, {} not run in {} min {} s, with {:.0} CPU seconds",
        passed.len(),
        skipped.len(),
        failed.len(),
        not_run.len(),
        elapsed.as_secs() / 60,
        elapsed.as_secs() % 60,
        records.iter().fold(0.0, |sum, record| sum + record.cost.cpu),
    );
    if !reused.is_empty() {
        println!("{} more passed earlier on the same sources", reused.len());
    }
    println!("Times and logs are in {DIRECTORY}");
}

fn print_rows(title: &str, records: &[&Record]) {
    if !records.is_empty() {
        println!("\n{title}:");
    }
    for record in records {
        println!("  {}", row(record));
    }
}

fn print_missing(skipped: &[&Record]) {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for missing in skipped.iter().flat_map(|record| &record.missing) {
        *counts.entry(missing).or_default() += 1;
    }
    if !counts.is_empty() {
        println!("\nSkipped completely or in part:");
    }
    for (missing, count) in counts {
        println!("{count:5} without {missing}");
    }
}

fn row(record: &Record) -> String {
    let outcome = match record.outcome {
        Outcome::Passed => "passed",
        Outcome::Skipped => "skipped",
        Outcome::Failed => "FAILED",
        Outcome::TimedOut => "TIMEOUT",
        Outcome::NotRun => "NOT RUN",
    };
    let Record { name, cost, .. } = record;
    format!("{outcome:7} {:6.1} s {:6.1} CPU s  {name}", cost.wall, cost.cpu)
}
