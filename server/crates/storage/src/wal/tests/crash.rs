//! Simulates a power loss at every disk call of a workload and checks that synced data survives.

use std::time::Instant;

use fastrand::Rng;

use super::*;
use crate::disk::simulated::{FailedSync, PowerLoss};

/// Number of seeds, except in a soak test.
const SEEDS: u64 = 6;
/// Minimum number of crash points per seed.
const POINTS_MIN: u64 = 800;

/// A model of the log: the records that were appended, and how many of them were synced.
#[derive(Default)]
struct LogModel {
    /// Whether the log was created.
    created: bool,
    records: Vec<Record>,
    synced: usize,
    /// A snapshot that is committed and has a durable mark.
    start: SnapshotPoint,
}

impl LogModel {
    fn record_batch(&mut self, entries: &[Entry], state: Option<HardState>) {
        self.records.extend(entries.iter().cloned().map(Record::Entry));
        self.records.extend(state.map(Record::State));
    }

    /// Term of a committed entry.
    fn term_of(&self, index: Index) -> u64 {
        let newest = self.records.iter().rev().find_map(|record| match record {
            Record::Entry(entry) if entry.index == index => Some(entry.term.0),
            _ => None,
        });
        newest.expect("the entry was appended")
    }

    /// Returns every acceptable result of recovery: the entries after `start` and the hard state, for each number of
    /// records that may have survived.
    fn possible(&self, start: SnapshotPoint) -> Vec<(Vec<Entry>, HardState)> {
        let mut now = (Vec::<Entry>::new(), HardState::default());
        let mut possible = Vec::new();
        for (number, record) in (1..).zip([None].into_iter().chain(self.records.iter().map(Some))) {
            match record {
                Some(Record::Entry(entry)) => {
                    now.0.retain(|older| older.index < entry.index);
                    now.0.push(entry.clone());
                }
                Some(Record::State(state)) => now.1 = *state,
                _ => {}
            }
            if number > self.synced {
                let after = now.0.iter().filter(|entry| entry.index > start.index);
                possible.push((after.cloned().collect(), now.1));
            }
        }
        possible
    }
}

/// Appends random batches until the workload is complete or the disk fails. The workload includes new segments,
/// unsynced hard states, replaced entries, snapshots and purges.
fn run_workload(disk: &SimulatedDisk, seed: u64, model: &mut LogModel) -> Result<(), StorageError> {
    let mut rng = Rng::with_seed(seed);
    let mut log = create(disk, SMALL)?;
    model.created = true;
    let (mut last, mut hard_state) = (0, HardState::default());
    for _ in 0..40 {
        match rng.u64(..10) {
            // A new leader replaces uncommitted entries.
            0 => {
                last = hard_state.commit.0 + rng.u64(..=last - hard_state.commit.0);
                hard_state.term.0 += 1;
                hard_state.vote = NodeId(rng.u64(..3));
            }
            // Append only a new commit index, without a sync.
            1 | 2 => {
                hard_state.commit.0 += rng.u64(..=last - hard_state.commit.0);
                hard_state.term.0 = hard_state.term.0.max(1);
                model.record_batch(&[], Some(hard_state));
                log.append(&[], Some(&hard_state))?;
                continue;
            }
            3 if hard_state.commit.0 > model.start.index.0 => {
                log.sync()?;
                model.synced = model.records.len();
                let mark = mark(model.term_of(hard_state.commit), hard_state.commit.0);
                log.save_snapshot(&mark)?;
                model.start = SnapshotPoint {
                    index: mark.index,
                    term: mark.term,
                };
                log.release_to(mark.index);
                for segment in log.purge(2)? {
                    // As in the server, a failure only ends the steps.
                    let _ = segment.free_in_steps(3000, || {});
                }
                continue;
            }
            _ => {}
        }
        hard_state.term.0 = hard_state.term.0.max(1);
        let count = 1 + rng.u64(..4);
        let mut new_entry = |index| {
            let size = [0, 30, 300, 1700][rng.usize(..4)];
            let byte = rng.u8(..4);
            entry(hard_state.term.0, index, vec![byte; size])
        };
        let entries: Vec<_> = (last + 1..=last + count).map(&mut new_entry).collect();
        last += count;
        let with_state = rng.u64(..4) > 0;
        if with_state {
            hard_state.commit.0 += rng.u64(..=last - hard_state.commit.0);
        }
        let state = with_state.then_some(hard_state);
        model.record_batch(&entries, state);
        log.append(&entries, state.as_ref())?;
        if rng.u64(..5) > 0 {
            log.sync()?;
            model.synced = model.records.len();
        }
    }
    Ok(())
}

/// Opens the log after a crash, compares its content with the model, and continues writing.
fn check_recovery(found: &SimulatedDisk, model: &LogModel, context: &str) {
    if !Log::exists(found, dir()).unwrap() {
        assert!(!model.created, "{context}: the log is missing");
        create(found, SMALL).unwrap();
        return;
    }
    let possible = model.possible(model.start);
    let seen = read(found, dir(), model.start).unwrap_or_else(|error| panic!("{context}: {error}"));
    assert_eq!(found.calls(), 0, "reading changes nothing");
    let marks = valid_snapshots(found, dir()).unwrap();
    assert!(marks.iter().any(|mark| mark.index == model.start.index), "{context}");
    let (mut log, recovered) =
        open_after(found, model.start, SMALL).unwrap_or_else(|error| panic!("{context}: {error}"));
    assert_eq!(recovered.entries, seen.entries, "{context}");
    assert!(
        possible.contains(&(recovered.entries.clone(), recovered.hard_state)),
        "{context}: {} of {} records were synced, found entries {:?} and {:?}",
        model.synced,
        model.records.len(),
        indices(&recovered),
        recovered.hard_state,
    );
    // Check that the recovered records are durable, and that newly appended records are durable too.
    let next = log.last_index().0.max(model.start.index.0) + 1;
    let mut expected = recovered.entries.clone();
    for index in next..next + 3 {
        let entry = entry(99, index, vec![9; 700]);
        log.append(
            std::slice::from_ref(&entry),
            Some(&state(99, recovered.hard_state.commit.0)),
        )
        .unwrap();
        log.sync().unwrap();
        expected.push(entry);
    }
    let again = found.crash(PowerLoss::NothingKept);
    assert_eq!(read(&again, dir(), model.start).unwrap().entries, expected, "{context}");
}

/// Simulates a power loss during recovery, then opens the log again.
fn check_crash_in_recovery(found: &SimulatedDisk, model: &LogModel, seed: u64, context: &str) {
    if !Log::exists(found, dir()).unwrap() {
        return;
    }
    let seen = read(found, dir(), model.start).unwrap();
    let mut call = 0;
    loop {
        call += 1;
        let copy = found.crash(PowerLoss::AllKept);
        copy.stop_at(call);
        if open_after(&copy, model.start, SMALL).is_ok() {
            return;
        }
        let again = copy.crash(PowerLoss::Random(seed));
        let (_, recovered) = open_after(&again, model.start, SMALL)
            .unwrap_or_else(|error| panic!("{context}, then call {call} of recovery: {error}"));
        assert_eq!(
            recovered.entries, seen.entries,
            "{context}, then call {call} of recovery"
        );
        assert_eq!(recovered.hard_state, seen.hard_state);
    }
}

/// Simulates a power loss at each disk call of a workload. Returns the number of crash points.
fn crash_at_every_call(seed: u64) -> u64 {
    let mut points = 0;
    let disk = new_disk();
    let before = disk.calls();
    run_workload(&disk, seed, &mut LogModel::default()).unwrap();
    for call in before + 1..=disk.calls() + 1 {
        let disk = new_disk();
        disk.stop_at(call);
        let mut model = LogModel::default();
        let _ = run_workload(&disk, seed, &mut model);
        let losses = [
            PowerLoss::NothingKept,
            PowerLoss::AllKept,
            PowerLoss::LastWriteTorn(call),
        ]
        .into_iter()
        .chain((0..8).map(|number| PowerLoss::Random(call * 8 + number)));
        for loss in losses {
            let context = format!("seed {seed}, call {call}, {loss:?}");
            let found = disk.crash(loss);
            if matches!(loss, PowerLoss::Random(number) if number % 8 == 0) {
                check_crash_in_recovery(&found, &model, call, &context);
            }
            check_recovery(&found, &model, &context);
            points += 1;
        }
    }
    points
}

/// [D2], [D12]: all synced records are recovered, and the remains of a torn write are not read as records later.
/// `SOAK_SECONDS` sets how long the test continues with further seeds, and `SOAK_SEED` sets the first seed.
#[test]
#[ignore = "slow"]
#[expect(
    clippy::disallowed_methods,
    reason = "the clock only ends a soak test; no result depends on it"
)]
#[expect(clippy::print_stdout, reason = "reports the number of crash points")]
fn synced_records_survive_a_crash_at_every_call() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse().expect("a number"));
    let first: u64 = number("SOAK_SEED").unwrap_or(0);
    let seconds: Option<u64> = number("SOAK_SECONDS");
    let started = Instant::now();
    let (mut seeds, mut points) = (0, 0);
    while seconds.map_or(seeds < SEEDS, |most| started.elapsed().as_secs() < most) {
        points += crash_at_every_call(first + seeds);
        seeds += 1;
    }
    println!("{points} crash points, seeds {first} to {}", first + seeds - 1);
    assert!(points >= POINTS_MIN * seeds, "{points} of {seeds} seeds");
}

/// After the process is killed, recovery finds all its writes, synced or not, and no batch is torn.
#[test]
fn appended_records_survive_a_process_kill_at_any_disk_operation() {
    let disk = new_disk();
    let before = disk.calls();
    run_workload(&disk, 3, &mut LogModel::default()).unwrap();
    for call in before + 1..=disk.calls() {
        let disk = new_disk();
        disk.stop_at(call);
        let mut model = LogModel::default();
        let _ = run_workload(&disk, 3, &mut model);
        disk.resume();
        check_recovery(&disk.crash(PowerLoss::AllKept), &model, &format!("kill at call {call}"));
    }
}

/// [D14]: after a failed sync the log refuses further writes, and all data that a restart recovers is durable.
#[test]
fn failed_sync_is_reported_and_entries_recovered_afterwards_survive_power_loss() {
    let disk = new_disk();
    let before = disk.syncs();
    run_workload(&disk, 1, &mut LogModel::default()).unwrap();
    for sync in before + 1..=disk.syncs() {
        for failed in [FailedSync::DataPending, FailedSync::DataLost] {
            let disk = new_disk();
            disk.fail_sync(sync, failed);
            let mut model = LogModel::default();
            let error = run_workload(&disk, 1, &mut model).expect_err("a failed sync is reported");
            assert!(error.to_string().contains("sync"), "{error}");
            if !model.created {
                continue;
            }
            disk.resume();
            let (_, recovered) = open_after(&disk, model.start, SMALL).unwrap();
            let expected = (recovered.entries.clone(), recovered.hard_state);
            assert!(model.possible(model.start).contains(&expected), "sync {sync}");
            let found = disk.crash(PowerLoss::NothingKept);
            let again = read(&found, dir(), model.start).unwrap();
            assert_eq!((again.entries, again.hard_state), expected, "sync {sync} {failed:?}");
        }
    }
}

#[test]
fn failed_log_rejects_all_further_operations() {
    let (disk, mut log) = new_log(LARGE);
    append_one(&mut log, 1, 10);
    log.append(&[entry(1, 2, "x")], None).unwrap();
    disk.fail_sync(disk.syncs() + 1, FailedSync::DataLost);
    assert!(log.sync().is_err());
    let calls = disk.calls();
    assert!(log.sync().is_err());
    assert!(log.append(&[entry(1, 3, "x")], None).is_err());
    assert!(log.append(&[], None).is_err());
    assert!(log.save_snapshot(&mark(1, 1)).is_err());
    assert_eq!(disk.calls(), calls, "nothing more is written");
}

/// [D19]: the log stops at any write that finds the disk full, and can be opened again once there is space.
#[test]
fn synced_records_survive_a_full_disk_at_every_write() {
    let disk = new_disk();
    let before = disk.writes();
    run_workload(&disk, 2, &mut LogModel::default()).unwrap();
    for write in before + 1..=disk.writes() {
        let disk = new_disk();
        disk.no_space_from(write);
        let mut model = LogModel::default();
        let worked = run_workload(&disk, 2, &mut model);
        assert!(
            worked.is_err() || write + 3 > disk.writes(),
            "write {write} needed no space"
        );
        disk.resume();
        let found = disk.crash(PowerLoss::AllKept);
        check_recovery(&found, &model, &format!("full from write {write} on"));
    }
}
