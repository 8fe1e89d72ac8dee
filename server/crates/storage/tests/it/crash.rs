//! Simulates a power loss at every disk call. The file must then be valid and contain a committed state, at least as
//! new as the last acknowledged one.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use fastrand::Rng;
use storage::disk::simulated::{FailedSync, PowerLoss, SimulatedDisk};
use storage::disk::{Disk, OpenMode};
use storage::{Batch, Committed, DefragPass, SizeSteps, StorageError, Store, check};

const DB: &str = "/db";
/// Number of commits in a workload.
const COMMITS: usize = 14;
/// A key whose deletion frees enough space that the next defrag pass truncates the file.
const LARGE: Bytes = Bytes::from_static(b"large");
const LARGE_BYTES: usize = 250_000;
const LARGE_PUT_AT: usize = 9;
const LARGE_DELETE_AT: usize = 10;
/// Approximate number of crash points, except in a soak test.
const CRASHES: u32 = 10_000;

/// Size steps that are small enough for the file to grow and be truncated several times in a workload.
const SIZE_STEPS: SizeSteps = SizeSteps {
    growth: 8 << 10,
    truncate_max: 24 << 10,
};

type Model = BTreeMap<Bytes, Bytes>;

/// Returns a batch of puts and deletes, and applies it to the model.
fn random_batch(rng: &mut Rng, model: &mut Model) -> Batch {
    let mut batch = Batch::new();
    for _ in 0..rng.usize(1..=30) {
        let key = Bytes::from(format!("{:05}", rng.usize(..200)));
        if rng.usize(..4) == 0 {
            batch.delete("key", key.clone());
            model.remove(&key);
        } else {
            let size = if rng.usize(..10) == 0 { 9000 } else { rng.usize(..600) };
            let value = vec![rng.u8(..); size];
            batch.put("key", key.clone(), value.clone().into());
            model.insert(key, value.into());
        }
    }
    batch
}

/// The result of a run: the state after each commit, and how many commits were acknowledged.
struct RunResult {
    states: Vec<Model>,
    acknowledged: usize,
    /// How often the file grew and how often it was truncated, not counting rewrites.
    grown: usize,
    truncated: usize,
    /// The error that ended the run early.
    error: Option<String>,
}

/// Commits random batches until the workload is complete or an error occurs. Rewrites the file half-way through, and
/// defragments it now and then.
fn run(disk: &SimulatedDisk, seed: u64) -> RunResult {
    let mut run = RunResult {
        states: vec![Model::new()],
        acknowledged: 0,
        grown: 0,
        truncated: 0,
        error: None,
    };
    let worked = run_workload(disk, seed, &mut run);
    run.error = worked.err().map(|error| error.to_string());
    run
}

fn run_workload(disk: &SimulatedDisk, seed: u64, run: &mut RunResult) -> Result<(), StorageError> {
    let mut rng = Rng::with_seed(seed);
    let mut model = Model::new();
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let mut store = Store::create(shared, Path::new(DB))?;
    store.set_size_steps(SIZE_STEPS);
    for number in 0..COMMITS {
        // From then until the rewrite, and again after it, commits also write the page map.
        if number % 7 == 2 {
            store.set_checkpoint([1; 32]);
        }
        let mut batch = random_batch(&mut rng, &mut model);
        match number {
            LARGE_PUT_AT => {
                let value = Bytes::from(vec![b'l'; LARGE_BYTES]);
                batch.put("key", LARGE, value.clone());
                model.insert(LARGE, value);
            }
            LARGE_DELETE_AT => {
                batch.delete("key", LARGE);
                model.remove(&LARGE);
            }
            _ => {}
        }
        run.states.push(model.clone());
        let before = size(disk);
        store.commit(batch)?;
        run.acknowledged = run.states.len() - 1;
        run.grown += usize::from(size(disk) > before);
        if number == COMMITS / 2 {
            store.rewrite()?;
        }
        // [D3] A defrag between commits frees space and changes no content.
        if number % 3 == 2 {
            let before = size(disk);
            defrag(&mut store, number % 2 == 0)?;
            run.truncated += usize::from(size(disk) < before);
        }
    }
    Ok(())
}

/// Size of the file; `None` after the simulated power loss.
fn size(disk: &SimulatedDisk) -> Option<u64> {
    let file = disk.open(Path::new(DB), OpenMode::Read).ok()?;
    file.size().ok()
}

fn defrag(store: &mut Store, dense: bool) -> Result<(), StorageError> {
    let mut defrag = DefragPass::new(store.committed(), dense);
    while !defrag.is_done() {
        store.defrag_step(&mut defrag, 4)?;
    }
    Ok(())
}

fn content(committed: &Committed) -> Model {
    check(committed).expect("a valid file");
    match committed.bucket("key").expect("readable") {
        None => Model::new(),
        Some(bucket) => bucket.range(&[]).expect("readable").map(Result::unwrap).collect(),
    }
}

/// Opens the file after a power loss, compares it with the possible states, and continues writing.
fn recover(found: &SimulatedDisk, run: &RunResult, context: &str) {
    if !found.exists(Path::new(DB)).expect("the disk works again") {
        assert_eq!(run.acknowledged, 0, "{context}: the file is missing");
        return;
    }
    let disk: Arc<dyn Disk> = Arc::new(found.clone());
    let mut store = match Store::resume(disk, Path::new(DB)) {
        Ok(store) => store,
        Err(error @ StorageError::Damaged { .. }) => {
            // The creation of the file was interrupted. The member has no log yet and starts from scratch.
            assert_eq!(run.acknowledged, 0, "{context}: {error}");
            return;
        }
        Err(error) => panic!("{context}: {error}"),
    };
    store.set_size_steps(SIZE_STEPS);
    let state = content(store.committed());
    let possible = &run.states[run.acknowledged..];
    assert!(
        possible.contains(&state),
        "{context}: neither the last state nor the one being committed"
    );
    let mut batch = Batch::new();
    batch.put("key", "after".into(), "crash".into());
    let mut expected = state;
    expected.insert("after".into(), "crash".into());
    for _ in 0..3 {
        let committed = store.commit(batch.clone()).expect("the disk works again");
        assert_eq!(content(&committed), expected, "{context}: after further commits");
    }
}

/// `SOAK_SECONDS` sets how long the test continues with further seeds, and `SOAK_SEED` sets the first seed.
#[test]
#[ignore = "slow"]
#[expect(
    clippy::disallowed_methods,
    reason = "the clock only ends a soak test; no result depends on it"
)]
#[expect(clippy::print_stdout, reason = "reports the number of crash points")]
fn a_crash_at_any_call_leaves_a_committed_state() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse().expect("a number"));
    let first: u64 = number("SOAK_SEED").unwrap_or(1);
    let seconds: Option<u64> = number("SOAK_SECONDS");
    let started = Instant::now();
    let mut crashes = 0;
    for seed in first.. {
        let enough = match seconds {
            Some(seconds) => started.elapsed().as_secs() >= seconds,
            None => crashes > CRASHES,
        };
        if enough {
            let rate = f64::from(crashes) / started.elapsed().as_secs_f64();
            println!(
                "{crashes} crash points, {rate:.0} a second, seeds {first} to {}",
                seed - 1
            );
            return;
        }
        let whole = SimulatedDisk::new();
        let RunResult { grown, truncated, .. } = run(&whole, seed);
        assert!(grown > 1 && truncated > 0, "seed {seed}: {grown} and {truncated}");
        let calls = whole.calls();
        for stop in 0..=calls {
            let disk = SimulatedDisk::new();
            disk.stop_at(stop);
            let left = run(&disk, seed);
            let losses = [
                PowerLoss::NothingKept,
                PowerLoss::AllKept,
                PowerLoss::Random(stop),
                PowerLoss::Random(stop + 1_000_000),
                PowerLoss::Random(stop + 2_000_000),
                PowerLoss::LastWriteTorn(stop),
            ];
            for loss in losses {
                let context = format!("seed {seed}, stopped at call {stop} of {calls}, {loss:?}");
                recover(&disk.crash(loss), &left, &context);
                crashes += 1;
            }
        }
    }
}

/// [D14]
#[test]
fn failed_sync_is_reported_and_stops_acknowledgements() {
    let whole = SimulatedDisk::new();
    run(&whole, 7);
    for (number, outcome) in (1..40).flat_map(|n| [(n, FailedSync::DataPending), (n, FailedSync::DataLost)]) {
        let disk = SimulatedDisk::new();
        disk.fail_sync(number, outcome);
        let left = run(&disk, 7);
        for loss in [PowerLoss::NothingKept, PowerLoss::AllKept, PowerLoss::Random(number)] {
            let context = format!("sync {number} failed, {outcome:?}, {loss:?}");
            recover(&disk.crash(loss), &left, &context);
        }
    }
}

/// [D19] Whichever write finds the disk full, the error is reported. All acknowledged commits can still be read, and
/// the store works again once there is space.
#[test]
#[ignore = "slow"]
fn full_disk_at_any_write_is_reported_without_loss() {
    const SEEDS: [u64; 8] = [1, 2, 3, 4, 5, 6, 7, 8];
    let mut points = 0;
    for seed in SEEDS {
        let whole = SimulatedDisk::new();
        run(&whole, seed);
        for write in 1..=whole.writes() {
            let disk = SimulatedDisk::new();
            disk.no_space_from(write);
            let left = run(&disk, seed);
            let context = format!("seed {seed}, full from write {write} of {}", whole.writes());
            let error = left.error.as_deref().unwrap_or("none");
            assert!(error.contains("No space left on device"), "{context}: {error}");
            for loss in [
                PowerLoss::NothingKept,
                PowerLoss::Random(write),
                PowerLoss::LastWriteTorn(write),
            ] {
                recover(&disk.crash(loss), &left, &format!("{context}, {loss:?}"));
            }
            read_while_full(&disk, &left, &context);
            disk.resume();
            recover(&disk, &left, &format!("{context}, after a restart"));
            points += 1;
        }
    }
    assert!(points > 500, "{points}");
}

fn read_while_full(disk: &SimulatedDisk, run: &RunResult, context: &str) {
    if run.acknowledged == 0 {
        return;
    }
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let store = Store::open(shared, Path::new(DB)).unwrap_or_else(|error| panic!("{context}: {error}"));
    let possible = &run.states[run.acknowledged..];
    let state = content(store.committed());
    assert!(possible.contains(&state), "{context}, while the disk is full");
}
