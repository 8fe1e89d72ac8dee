//! The tests: many seeds, the same seed twice, and planted bugs that must be found.

use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Instant;

use clap::ValueEnum;

use crate::planted_bugs::Bug;
use crate::run::{Report, run};
use crate::scenario::{SECOND, Scenario};

/// The seeds of the quick, the slow and the extended tier. The job `simulation` runs more in an optimised build.
const FIRST_SEEDS: Range<u64> = 1..21;
const NEXT_SEEDS: Range<u64> = 21..101;
const MORE_SEEDS: Range<u64> = 101..301;
/// The number of seeds within which a planted bug must be found.
const SEEDS_TO_FIND: u64 = 1_000;
/// The number of trace lines printed for a failed seed.
const TRACE_LINES: usize = 120;

fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().expect("a number"))
}

/// The planted bug that `SIM_BUG` names.
fn requested_bug() -> Option<Bug> {
    let wanted = std::env::var("SIM_BUG").ok()?;
    Some(Bug::from_str(&wanted, false).expect("the name of a planted bug"))
}

/// Runs a seed and prints the end of its trace.
#[expect(clippy::print_stdout, reason = "prints the trace of a seed")]
fn print_trace(scenario: &Scenario, lines: usize) {
    let seed = scenario.seed;
    println!("{scenario:?}");
    let mut trace = Vec::new();
    let outcome = run(scenario, Some(&mut trace));
    for line in &trace[trace.len().saturating_sub(lines)..] {
        println!("{line}");
    }
    match outcome {
        Ok(report) => println!("{report:?}"),
        Err(error) => panic!("seed {seed}: {error}; replay with SIM_SEED={seed}"),
    }
}

#[expect(clippy::print_stdout, reason = "reports the number of runs")]
fn print_summary(reports: &[Report], started: Instant) {
    let seconds = started.elapsed().as_secs_f64();
    let sum = |field: fn(&Report) -> u64| reports.iter().map(field).sum::<u64>();
    println!(
        "{} seeds, {:.1} a second, {:.0} times real time: {} entries, {} elections, {} starts, \
         {} writes and {} reads answered, {} events delivered",
        reports.len(),
        reports.len() as f64 / seconds,
        sum(|report| report.simulated) as f64 / 1e6 / seconds,
        sum(|report| report.entries),
        sum(|report| report.elections),
        sum(|report| report.starts),
        sum(|report| report.writes),
        sum(|report| report.reads),
        sum(|report| report.events),
    );
}

/// How the simulation covers past bugs of etcd:
/// - crashes at every moment, of one host or of all, also with the loss of all unsynced data: [D1] [D2] [D4] [D10]
///   [D14] [M5] [M6]; during compactions of a few keys per step: [D5]; during defrag passes: [D3];
/// - disks that are slow, stall and resume, together with every other fault;
/// - databases that are read for other members while their owner continues to commit: [D16];
/// - members that are added, promoted and removed, sensibly or not: [D18] [M2];
/// - reads through any member, with leaders that are paused, partitioned, slow or new: [L1] [L2] [L3] [L4] [L5] [M8];
/// - clusters that grow from one member, whose leader applies late: [L6];
/// - watchers with short queues, with future revisions, across snapshots from the leader and compactions, with progress
///   notifications in between: [W1] [W2] [W3] [W4] [W6];
/// - leases that are renewed through any member, expire under old and new leaders, and end eventually: [E1] [E3] [E4]
///   [E6].
///
/// With `SIM_SEED=n`, and `SIM_BUG=name` for a planted bug, it runs only that seed, and prints every step.
#[test]
fn invariants_hold_under_random_faults() {
    match env_number("SIM_SEED") {
        Some(seed) => print_trace(&Scenario::from_seed(seed, requested_bug()), usize::MAX),
        None => check_seeds(FIRST_SEEDS),
    }
}

#[test]
#[ignore = "slow"]
fn invariants_hold_for_the_next_seeds() {
    check_seeds(NEXT_SEEDS);
}

#[test]
#[ignore = "extended tier"]
fn invariants_hold_for_more_seeds() {
    check_seeds(MORE_SEEDS);
}

#[test]
#[ignore = "extended tier"]
fn watcher_with_the_smallest_step_catches_up_with_a_long_history() {
    let scenario = Scenario {
        watch_step: 1,
        compaction_odds: 0,
        fault_duration: 20 * SECOND,
        ..Scenario::from_seed(31_424, None)
    };
    run(&scenario, None).unwrap();
}

#[expect(
    clippy::disallowed_methods,
    reason = "a soak test has a duration and reports its rate; no result depends on it"
)]
fn check_seeds(seeds: Range<u64>) {
    if env_number("SIM_SEED").is_some() {
        return;
    }
    let first = env_number("SOAK_SEED").unwrap_or(seeds.start);
    let (count, seconds) = (
        env_number("SIM_SEEDS").unwrap_or(seeds.end - seeds.start),
        env_number("SOAK_SECONDS"),
    );
    let started = Instant::now();
    let next = AtomicU64::new(first);
    let reports = Mutex::new(Vec::new());
    let failed: Mutex<Option<Scenario>> = Mutex::new(None);
    let try_seeds = || {
        while failed.lock().unwrap().is_none() {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            let is_enough = match seconds {
                Some(seconds) => started.elapsed().as_secs() >= seconds,
                None => seed - first >= count,
            };
            if is_enough {
                break;
            }
            let scenario = Scenario::from_seed(seed, None);
            match run(&scenario, None) {
                Ok(report) => reports.lock().unwrap().push(report),
                Err(_) => *failed.lock().unwrap() = Some(scenario),
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(try_seeds);
        }
    });
    if let Some(scenario) = failed.into_inner().unwrap() {
        print_trace(&scenario, TRACE_LINES);
    }
    print_summary(&reports.into_inner().unwrap(), started);
}

#[test]
#[ignore = "slow"]
fn same_seed_gives_identical_run() {
    for seed in 1..=10 {
        let scenario = Scenario::from_seed(seed, None);
        let first = run(&scenario, None);
        let second = run(&scenario, Some(&mut Vec::new()));
        assert_eq!(first, second, "seed {seed}");
        let different = run(&Scenario::from_seed(seed + 1000, None), None);
        assert_ne!(first, different, "seed {seed}");
    }
}

#[test]
#[ignore = "extended tier"]
#[expect(clippy::print_stdout, reason = "reports when each bug was found")]
fn planted_bugs_are_found() {
    if env_number("SIM_SEED").is_some() {
        return;
    }
    let bugs = requested_bug().map_or(Bug::value_variants().to_vec(), |bug| vec![bug]);
    let mut missed = Vec::new();
    for bug in bugs {
        let found = (1..=SEEDS_TO_FIND).find_map(|seed| {
            let outcome = run(&Scenario::from_seed(seed, Some(bug)), None);
            outcome.err().map(|error| (seed, error))
        });
        match found {
            Some((seed, error)) => println!("{bug:?}: after {seed} seeds: {error}"),
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "not found: {missed:?}");
}
