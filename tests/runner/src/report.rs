//! The progress lines and the summary of a run.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use crate::catalog::{Job, Tier};
use crate::results::{DIRECTORY, Outcome, Record, log_path};
use crate::run::Summary;

/// A job that passes in less time gets no progress line.
const REPORTED_SECONDS_MIN: f64 = 1.0;
/// Enough for a panic with its backtrace, followed by the logs of three members.
const LOG_LINES: usize = 300;
/// The summary repeats this many lines of a failed job's log, because CI systems often show only the end of the output.
const EXCERPT_LINES: usize = 8;
/// How the container tests and the Rust tests report a failure. Journals or server logs follow it.
const FAILURE_MARKERS: [&str; 2] = ["FAIL: ", " panicked at "];
const PROGRESS_STEP: usize = 50;
const SLOWEST_COUNT: usize = 10;

pub(crate) fn run_started(tests: usize, cpus: usize) {
    println!("Running {tests} tests on {cpus} CPUs");
}

pub(crate) fn started(job: &Job) {
    if !job.is_rust_test() {
        println!("Started {}: {}", job.name, log_path(&job.name).display());
    }
}

/// The quick tests are too many for a line each.
pub(crate) fn test_finished(job: &Job, record: &Record, done: usize, all: usize) {
    let progress = format!("{done}/{all}");
    if job.tier() != Some(Tier::Quick) || record.outcome.is_failure() {
        finished(record, &progress);
    } else if done.is_multiple_of(PROGRESS_STEP) {
        println!("{progress:>9} done");
    }
}

pub(crate) fn finished(record: &Record, progress: &str) {
    if record.outcome.is_failure() || record.cost.wall >= REPORTED_SECONDS_MIN {
        println!("{progress:>9} {}", row(record));
    }
    if matches!(record.outcome, Outcome::Failed | Outcome::TimedOut) {
        let log = read_log(record);
        let omitted = log.lines().count().saturating_sub(LOG_LINES);
        for line in log.lines().skip(omitted) {
            println!("    {line}");
        }
        println!("    The whole log is in {}", log_path(&record.name).display());
    }
}

pub(crate) fn summary(summary: &Summary) {
    let with_outcome = |wanted: &[Outcome]| -> Vec<&Record> {
        let records = summary.records();
        records.filter(|record| wanted.contains(&record.outcome)).collect()
    };
    let passed = summary.tests.iter().filter(|record| record.outcome == Outcome::Passed);
    let skipped = with_outcome(&[Outcome::Skipped]);
    let failed = with_outcome(&[Outcome::Failed, Outcome::TimedOut]);
    let not_run = with_outcome(&[Outcome::NotRun]).len() + summary.blocked.len();

    print_rows("Setups", &Vec::from_iter(&summary.setups));
    let mut slowest = Vec::from_iter(&summary.tests);
    slowest.sort_by(|left, right| right.cost.wall.total_cmp(&left.cost.wall));
    slowest.truncate(SLOWEST_COUNT);
    print_rows("Slowest", &slowest);
    print_missing(&skipped);
    print_failures(&failed);

    println!(
        "\n{} passed, {} skipped, {} failed, {not_run} not run in {}, with {:.0} CPU seconds",
        passed.count(),
        skipped.len(),
        failed.len(),
        minutes(summary.elapsed),
        summary.records().fold(0.0, |sum, record| sum + record.cost.cpu),
    );
    println!("Times and logs are in {DIRECTORY}");
}

fn minutes(time: Duration) -> String {
    format!("{} min {} s", time.as_secs() / 60, time.as_secs() % 60)
}

fn print_rows(title: &str, records: &[&Record]) {
    if !records.is_empty() {
        println!("\n{title}:");
    }
    for record in records {
        println!("  {}", row(record));
    }
}

fn print_failures(failed: &[&Record]) {
    if !failed.is_empty() {
        println!("\nFailed:");
    }
    for record in failed {
        println!("  {}", row(record));
        for line in failure_excerpt(&read_log(record)) {
            println!("    {line}");
        }
    }
}

/// The lines that begin with the first report of a failure, or else the last lines.
fn failure_excerpt(log: &str) -> Vec<&str> {
    let lines: Vec<&str> = log.lines().collect();
    let start = lines
        .iter()
        .position(|line| FAILURE_MARKERS.iter().any(|marker| line.contains(marker)))
        .unwrap_or(lines.len().saturating_sub(EXCERPT_LINES));
    lines.into_iter().skip(start).take(EXCERPT_LINES).collect()
}

fn read_log(record: &Record) -> String {
    String::from_utf8_lossy(&fs::read(log_path(&record.name)).unwrap_or_default()).into_owned()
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
    let outcome = record.outcome.name();
    let Record { name, cost, .. } = record;
    format!("{outcome:7} {:6.1} s {:6.1} CPU s  {name}", cost.wall, cost.cpu)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excerpt_begins_at_the_first_failure() {
        for failure in ["FAIL: n1 accepted no put", "thread 'put' panicked at kv.rs:1:1:"] {
            let log = format!("ok: n1 runs\n{failure}\n{}FAIL: later\n", "journal\n".repeat(100));
            let excerpt = failure_excerpt(&log);
            assert_eq!(excerpt[..2], [failure, "journal"]);
            assert_eq!(excerpt.len(), EXCERPT_LINES);
        }
    }

    #[test]
    fn excerpt_of_other_logs_is_their_end() {
        let log = format!("{}make: Error 1\n", "compiling\n".repeat(100));
        assert_eq!(failure_excerpt(&log).last(), Some(&"make: Error 1"));
        assert!(failure_excerpt("").is_empty());
    }
}
