//! Runs the test suites of etcd and Kubernetes with `holdfast` in etcd's place. Each test runs separately, with a time
//! limit and its own network; several run in parallel.
//!
//!     make job NAME=suites-common BUILD=debug TESTS=Lease
//!
//! `tests/tools/build-suites` builds them. `tests/suites/expected-failures` lists the tests that are expected to fail,
//! with the reasons; if a listed test passes or no suite has it, the run fails.

mod catalog;
mod expected;
mod isolated;

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Mutex, PoisonError, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use clap::Parser as _;
use holdfast_tests::tools::{checkout, holdfast};

use crate::catalog::{Shard, Suite, Test};
use crate::expected::ExpectedFailures;
use crate::isolated::{Outcome, TestEnvironment, TestResult};

/// Lines of a failed test's log that are printed; the whole log is in a file.
const LINES_SHOWN: usize = 25;

/// Run the test suites of etcd and Kubernetes with holdfast in etcd's place
#[derive(clap::Parser)]
struct Options {
    /// The suites to run
    #[arg(
        long,
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "common,e2e,kubernetes"
    )]
    suites: Vec<Suite>,
    /// Run only the tests that this file selects, and etcd's tests on fewer kinds of clusters
    #[arg(long, value_name = "FILE")]
    selection: Option<PathBuf>,
    /// Run only a part of the tests: 2/3 is the second of every three
    #[arg(long, value_name = "I/N", default_value = "1/1")]
    shard: Shard,
    /// Tests in parallel; most of them are idle most of the time
    #[arg(long, value_name = "N", default_value_t = 4)]
    jobs: usize,
    /// Time limit of a test, in seconds
    #[arg(long, value_name = "N", default_value_t = 600)]
    limit: u64,
    /// Time limit of the whole run, in seconds; tests that have not started by then fail
    #[arg(long, value_name = "N", default_value_t = 7200)]
    limit_of_all: u64,
    /// Run only the tests whose name contains this text
    #[arg(default_value = "")]
    pattern: String,
}

fn main() -> ExitCode {
    match run(&Options::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("suites: {error}");
            ExitCode::from(2)
        }
    }
}

/// Runs the selected tests, and returns whether all results are as expected.
#[expect(clippy::print_stdout, reason = "a program that reports")]
fn run(options: &Options) -> Result<bool, String> {
    let top = checkout();
    let work = top.join("target/suites");
    let limit = Duration::from_secs(options.limit);
    let environment = TestEnvironment::prepare(&work, &holdfast(), limit, options.selection.is_some())?;
    let expected = ExpectedFailures::read(&top.join("tests/suites/expected-failures"))?;
    let all = catalog::list(&work.join("built"), &options.suites)?;
    let mut unexpected = expected.unknown(&all, &options.suites);
    let mut tests = expected.split(all);
    if let Some(file) = &options.selection {
        let selection = catalog::Selection::read(file)?;
        unexpected.extend(selection.unknown(&tests, &options.suites));
        tests.retain(|test| selection.has(test));
    }
    tests.retain(|test| test.name.contains(&options.pattern));
    let tests = options.shard.select(tests);
    if tests.is_empty() {
        return Err(format!("no test of these suites has {:?} in its name", options.pattern));
    }

    let until = now() + Duration::from_secs(options.limit_of_all);
    let (mut again, mut tally) = (Vec::new(), Tally::default());
    run_parallel(&environment, tests, options.jobs, until, |finished| {
        // On a busy machine, tests that depend on timing may fail, so failed tests are retried alone.
        if finished.outcome == Outcome::Failed && expected.find(&finished.test).is_none() {
            println!("{finished}; retried alone");
            again.push(finished.test);
        } else {
            tally.add(&finished, &expected);
        }
    });
    run_parallel(&environment, again, 1, until, |finished| {
        tally.add(&finished, &expected);
    });
    unexpected.extend(tally.unexpected);
    for message in &unexpected {
        println!("\n{message}");
    }
    // The last line has the usual form of test reports.
    println!(
        "\n{} passed, {} failed, {} skipped",
        tally.passed,
        unexpected.len(),
        tally.skipped
    );
    Ok(unexpected.is_empty())
}

/// Runs tests, several in parallel, and prints each result.
fn run_parallel(
    environment: &TestEnvironment,
    tests: Vec<Test>,
    jobs: usize,
    until: Instant,
    mut on_result: impl FnMut(TestResult),
) {
    let waiting = Mutex::new(VecDeque::from(tests));
    let next = || {
        let mut waiting = waiting.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.pop_front()
    };
    let (sender, finished) = mpsc::channel();
    thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            let sender = sender.clone();
            scope.spawn(move || {
                while let Some(test) = next() {
                    // The receiver outlives this scope, so the send cannot fail.
                    let _ = sender.send(environment.run(test, until));
                }
            });
        }
        drop(sender);
        finished.into_iter().for_each(&mut on_result);
    });
}

#[derive(Default)]
struct Tally {
    passed: usize,
    skipped: usize,
    unexpected: Vec<String>,
}

impl Tally {
    #[expect(clippy::print_stdout, reason = "a program that reports")]
    fn add(&mut self, finished: &TestResult, expected: &ExpectedFailures) {
        match (&finished.outcome, expected.find(&finished.test)) {
            (Outcome::Passed, None) => self.passed += 1,
            (Outcome::Skipped, _) => self.skipped += 1,
            (Outcome::Failed, Some(listed)) => {
                self.skipped += 1;
                println!("{finished}, as expected: {}", listed.reason);
                return;
            }
            (Outcome::Passed, Some(listed)) if listed.may_pass => self.passed += 1,
            (Outcome::Passed, Some(_)) => self.unexpected.push(format!(
                "{} passed: remove it from tests/suites/expected-failures",
                finished.test
            )),
            (Outcome::Failed, None) => self.unexpected.push(failure(finished)),
        }
        println!("{finished}");
    }
}

/// The relevant part of a failed test's log.
fn failure(finished: &TestResult) -> String {
    let log = fs::read(&finished.log).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    // After a timeout, the log ends with long stack dumps of all threads.
    let lines: Vec<&str> = log
        .lines()
        .take_while(|line| !line.starts_with("goroutine "))
        .filter(|line| catalog::is_diagnostic(line))
        .collect();
    let mut text = format!("{} FAILED; its log: {}", finished.test, finished.log.display());
    for line in &lines[lines.len().saturating_sub(LINES_SHOWN)..] {
        let _ = write!(text, "\n    {line}");
    }
    text
}

#[expect(clippy::disallowed_methods, reason = "limits of tests follow the real clock")]
fn now() -> Instant {
    Instant::now()
}

/// Creates an empty directory, and deletes an existing one first.
fn recreate_dir(dir: &Path) -> Result<(), String> {
    let cannot = |error| format!("cannot recreate {}: {error}", dir.display());
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(cannot(error)),
        _ => {}
    }
    fs::create_dir_all(dir).map_err(cannot)
}
