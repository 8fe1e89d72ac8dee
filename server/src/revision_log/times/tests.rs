use storage::disk::OpenMode;
use storage::disk::simulated::SimulatedDisk;

use super::RevisionAt::{AtLeast, Exact};
use super::*;

const NOW: u64 = 1_000;

/// Opens the timestamps at index `applied`. In these tests each entry creates one revision, so index and revision are
/// equal.
fn open(disk: &SimulatedDisk, applied: u64) -> RevisionTimes {
    let disk = Arc::new(disk.clone());
    RevisionTimes::open(disk, Path::new("/"), applied, applied.cast_signed())
}

fn record(times: &RevisionTimes, entries: &[(u64, u64)]) {
    for &(index, second) in entries {
        times.record(TimeRecord {
            time: ClockReading {
                clock: ClockId::for_leader(2, 0),
                second,
            },
            last_index: index,
            revision_before: index.cast_signed() - 1,
            last_revision: index.cast_signed(),
        });
    }
    times.flush();
}

/// The timestamps of revisions 2 to `last`; 0 where unknown.
fn seconds(times: &RevisionTimes, last: i64) -> Vec<u64> {
    let second = |revision| {
        let time = times.time_of(revision).unwrap().value;
        time.map_or(0, |it| it.second)
    };
    (2..=last).map(second).collect()
}

fn at(times: &RevisionTimes, second: u64, newest: i64) -> RevisionAt {
    times.revision_at(second, NOW, newest).unwrap()
}

#[test]
fn replayed_entries_keep_their_timestamps() {
    let disk = SimulatedDisk::new();
    let entries = [(2, 10), (3, 10), (4, 12), (5, 12), (6, 15)];
    record(&open(&disk, 1), &entries);
    let times = open(&disk, 4);
    assert_eq!(seconds(&times, 6), [10, 10, 12, 0, 0]);
    record(&times, &entries[3..]);
    assert_eq!(seconds(&times, 6), [10, 10, 12, 12, 15]);
    let found = [3, 10, 11, 12, 13, 16].map(|second| at(&times, second, 6));
    assert_eq!(found, [1, 1, 3, 3, 5, 6].map(Exact));
}

#[test]
fn timestamps_imported_from_a_peer_fill_the_gap_left_by_a_snapshot() {
    let entries = [(2, 10), (3, 12), (4, 12), (5, 14), (6, 16), (7, 16), (8, 18)];
    let leader = open(&SimulatedDisk::new(), 1);
    let times = open(&SimulatedDisk::new(), 1);
    record(&leader, &entries[..3]);
    record(&times, &entries[..2]);
    let gap = RevisionAt::Unknown(LocateError::Gap);
    assert_eq!(at(&times, 15, 6), gap, "after a snapshot of entry 6");
    record(&times, &entries[5..]);
    assert_eq!([11, 15, 17].map(|it| at(&times, it, 8)), [Exact(2), gap, Exact(7)]);

    let import = || times.import(&leader.export(6, 100).unwrap(), 6, 6).unwrap();
    assert!(!import(), "that member is behind");
    record(&leader, &entries[3..]);
    assert!(import());
    assert_eq!(seconds(&times, 8), seconds(&leader, 8));
    assert_eq!(at(&times, 15, 8), Exact(5));
}

#[test]
fn lookup_near_damaged_record_returns_unknown() {
    let disk = SimulatedDisk::new();
    record(&open(&disk, 1), &[(2, 10), (3, 12), (4, 14), (5, 16), (6, 18)]);
    let file = disk.open(Path::new("/times"), OpenMode::Write).unwrap();
    file.write_at(&[13], 2 * 48).unwrap();
    let times = open(&disk, 6);
    assert_eq!(at(&times, 11, 6), Exact(2));
    assert_eq!(at(&times, 17, 6), Exact(5));
    for second in 13..=16 {
        assert!(matches!(at(&times, second, 6), RevisionAt::Unknown(_)));
    }
}

#[test]
fn file_rotation_drops_oldest_records() {
    let disk = Arc::new(SimulatedDisk::new());
    let times = RevisionTimes::from_table(RecordTable::open(disk, Path::new("/"), FILE_NAME, 4));
    for index in 2..=11 {
        record(&times, &[(index, index * 10)]);
        let revision = index.cast_signed();
        assert_eq!(at(&times, index * 10, revision), Exact(revision - 1));
    }
    assert_eq!(at(&times, 55, 11), RevisionAt::Unknown(LocateError::Before));
    assert_eq!(at(&times, 65, 11), Exact(6));
}

#[test]
fn timestamps_migrated_from_format_v2_are_upper_bounds() {
    let disk = SimulatedDisk::new();
    let mut old = RecordTable::open(Arc::new(disk.clone()), Path::new("/"), FILE_NAME_V2, 100);
    for (second, index) in [(10, 1), (12, 3)] {
        let revision = index;
        let index = revision as u64;
        old.push(&TimeRecordV2 {
            second,
            index,
            revision,
        })
        .unwrap();
    }
    drop(open(&disk, 4));
    let times = open(&disk, 4);
    record(&times, &[(5, 20)]);
    assert_eq!(seconds(&times, 5), [10, 10, 12, 20]);
    let found = [9, 11, 15].map(|second| at(&times, second, 5));
    let before = RevisionAt::Unknown(LocateError::Before);
    assert_eq!(found, [before, AtLeast(3), Exact(4)]);
}
