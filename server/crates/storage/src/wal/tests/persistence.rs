//! The log keeps its content across restarts and segments.

use super::*;
use crate::disk::real::RealDisk;

#[test]
fn entries_and_hard_state_are_recovered() {
    let disk = new_disk();
    assert!(!Log::exists(&disk, dir()).unwrap());
    let mut log = create(&disk, LARGE).unwrap();
    assert!(Log::exists(&disk, dir()).unwrap());
    let entries = [entry(1, 1, "a"), entry(1, 2, ""), entry(2, 3, "c")];
    log.append(&entries[..2], Some(&state(1, 0))).unwrap();
    log.append(&entries[2..], Some(&state(2, 2))).unwrap();
    log.sync().unwrap();
    drop(log);
    let (log, recovered) = open(&disk, LARGE).unwrap();
    assert_eq!(recovered.metadata, METADATA);
    assert_eq!(recovered.entries, entries);
    assert_eq!(recovered.hard_state, state(2, 2));
    assert_eq!(recovered.repaired, None);
    assert_eq!((log.last_index(), log.hard_state()), (Index(3), state(2, 2)));
    assert_eq!(read(&disk, dir(), SnapshotPoint::default()).unwrap(), recovered);
}

#[test]
fn entries_votes_and_terms_need_sync_but_commits_do_not() {
    let (_disk, mut log) = new_log(LARGE);
    let mut needed = |entries: &[Entry], state: HardState| {
        log.append(entries, Some(&state)).unwrap();
        let needed = log.sync_needed();
        log.sync().unwrap();
        assert!(!log.sync_needed());
        needed
    };
    assert!(needed(&[], state(1, 0)));
    assert!(needed(&[entry(1, 1, "a")], state(1, 0)));
    assert!(!needed(&[], state(1, 1)));
    let with_other_vote = |term| HardState {
        vote: NodeId(8),
        ..state(term, 1)
    };
    assert!(needed(&[], with_other_vote(1)));
    assert!(needed(&[], with_other_vote(2)));
    assert!(!needed(&[], with_other_vote(2)));
}

#[test]
fn a_later_leader_replaces_entries() {
    let (disk, mut log) = new_log(LARGE);
    for index in 1..=5 {
        log.append(&[entry(1, index, "old")], Some(&state(1, 2))).unwrap();
    }
    log.append(&[entry(2, 3, "new")], Some(&state(2, 2))).unwrap();
    drop(log);
    let (_, recovered) = open(&disk, LARGE).unwrap();
    assert_eq!(indices(&recovered), [1, 2, 3]);
    assert_eq!(recovered.entries[2], entry(2, 3, "new"));
}

/// Regression test for a bug found by fuzzing, which etcd also has. A new leader overwrote entries up to some index,
/// and a snapshot was taken at that index. A restart from the snapshot then wrongly restored the old leader's entries
/// after that index.
#[test]
fn overwritten_suffix_is_not_replayed_after_snapshot() {
    let (disk, mut log) = new_log(LARGE);
    let old: Vec<_> = (1..6).map(|index| entry(1, index, "old")).collect();
    log.append(&old, Some(&state(1, 1))).unwrap();
    let new = [entry(2, 2, "new"), entry(2, 3, "new")];
    log.append(&new, Some(&state(2, 3))).unwrap();
    log.sync().unwrap();
    log.save_snapshot(&mark(2, 3)).unwrap();
    drop(log);
    let start = point(2, 3);
    let (log, recovered) = open_after(&disk, start, LARGE).unwrap();
    assert_eq!(recovered.entries, []);
    assert_eq!(log.last_index(), Index(3));
}

#[test]
fn replay_starts_after_a_snapshot_recorded_in_the_log() {
    let (disk, mut log) = new_log(SMALL);
    for index in 1..=30 {
        append_one(&mut log, index, 400);
        if index % 10 == 0 {
            log.save_snapshot(&mark(1, index)).unwrap();
        }
    }
    assert!(segments_of(&disk).len() > 3);
    drop(log);
    // The newest hard state commits only up to entry 29.
    let valid = valid_snapshots(&disk, dir()).unwrap();
    assert_eq!(valid, [SnapshotMark::default(), mark(1, 10), mark(1, 20)]);
    let start = point(1, 20);
    let (log, recovered) = open_after(&disk, start, SMALL).unwrap();
    assert_eq!(indices(&recovered), (21..=30).collect::<Vec<_>>());
    drop(log);
    assert_fails(open_after(&disk, point(1, 15), SMALL), "snapshot not found");
    assert_fails(open_after(&disk, point(2, 20), SMALL), "term");
}

#[test]
fn a_snapshot_from_the_leader_may_lie_beyond_the_last_entry() {
    let (disk, mut log) = new_log(SMALL);
    append_one(&mut log, 1, 10);
    log.save_snapshot(&mark(3, 100)).unwrap();
    log.append(&[], Some(&state(3, 100))).unwrap();
    for index in 101..=130 {
        log.append(&[entry(3, index, vec![1; 300])], Some(&state(3, index - 1)))
            .unwrap();
    }
    drop(log);
    let start = point(3, 100);
    let valid = valid_snapshots(&disk, dir()).unwrap();
    assert!(valid.contains(&mark(3, 100)));
    let (_, recovered) = open_after(&disk, start, SMALL).unwrap();
    assert_eq!(indices(&recovered), (101..=130).collect::<Vec<_>>());
    assert_fails(open(&disk, SMALL), "entry 101 follows entry 1");
}

#[test]
fn new_segment_continues_sequence_number_entry_index_and_crc() {
    let (disk, mut log) = new_log(SMALL);
    for index in 1..=40 {
        append_one(&mut log, index, 500);
    }
    drop(log);
    // A restart makes no difference.
    let (mut log, _) = open(&disk, SMALL).unwrap();
    for index in 41..=60 {
        append_one(&mut log, index, 500);
    }
    drop(log);
    let segments = segments_of(&disk);
    assert!(segments.len() > 5);
    let records = all_records(&disk);
    for (number, (name, bytes)) in segments.iter().enumerate() {
        let name = segment::SegmentName::parse(name).unwrap();
        assert_eq!(name.sequence, number as u64);
        let here: Vec<_> = records
            .iter()
            .filter(|located| located.file.ends_with(name.file_name()))
            .map(|located| match &located.item {
                LogItem::Record { record, size, .. } => (record, located.offset + size),
                LogItem::Torn(reason) => panic!("{reason}"),
            })
            .collect();
        assert!(matches!(here[0].0, Record::Crc(crc) if number == 0 || *crc != 0));
        assert_eq!(*here[1].0, Record::Metadata(METADATA));
        if number > 0 {
            assert!(matches!(here[2].0, Record::State(_)));
            assert!(matches!(here[3].0, Record::Entry(entry) if entry.index == name.index));
        }
        if number + 1 < segments.len() {
            assert_eq!(
                here.last().unwrap().1,
                bytes.len() as u64,
                "a full segment is truncated after its last record"
            );
        } else {
            assert!(bytes.len() as u64 >= SMALL.segment_size);
        }
    }
    assert_eq!(indices(&open(&disk, SMALL).unwrap().1), (1..=60).collect::<Vec<_>>());
}

#[test]
fn new_log_contains_its_initial_records() {
    let disk = new_disk();
    let first = [
        Record::Entry(entry(1, 1, "member")),
        Record::State(state(1, 1)),
        Record::Snapshot(mark(1, 1)),
    ];
    let log = Log::create(Arc::new(disk.clone()), dir(), METADATA, &first, LARGE).unwrap();
    assert_eq!((log.last_index(), log.hard_state()), (Index(1), state(1, 1)));
    drop(log);
    let (mut log, recovered) = open(&disk, LARGE).unwrap();
    assert_eq!(indices(&recovered), [1]);
    assert_eq!(valid_snapshots(&disk, dir()).unwrap().last(), Some(&mark(1, 1)));
    append_one(&mut log, 2, 10);
}

#[test]
fn create_refuses_a_non_empty_dir() {
    let disk = new_disk();
    disk.create_dir(dir()).unwrap();
    disk.open(&dir().join("letter"), OpenMode::Create).unwrap();
    assert_fails(create(&disk, LARGE), "letter");
    disk.remove(&dir().join("letter")).unwrap();
    create(&disk, LARGE).unwrap();
}

#[test]
fn open_log_is_locked_against_other_writers() {
    let disk = new_disk();
    let log = create(&disk, LARGE).unwrap();
    let is_locked = || matches!(open(&disk, LARGE), Err(StorageError::Locked { .. }));
    assert!(is_locked());
    drop(log);
    let (_log, _) = open(&disk, LARGE).unwrap();
    assert!(is_locked());
    read(&disk, dir(), SnapshotPoint::default()).unwrap();
}

#[test]
fn purge_removes_the_oldest_released_segments() {
    let (disk, mut log) = new_log(SMALL);
    for index in 1..=60 {
        append_one(&mut log, index, 500);
    }
    log.save_snapshot(&mark(1, 50)).unwrap();
    let count = segments_of(&disk).len();
    assert!(log.purge(2).unwrap().is_empty(), "all segments are locked");
    log.release_to(Index(50));
    assert!(log.purge(0).unwrap().is_empty(), "0 keeps all");
    assert_eq!(log.purge(count - 1).unwrap().len(), 1);
    let removed = log.purge(1).unwrap();
    assert!(!removed.is_empty());
    let left = count - 1 - removed.len();
    assert_eq!(
        segments_of(&disk).len(),
        left,
        "their names are gone while they are open"
    );
    append_one(&mut log, 61, 500);
    drop(log);
    let start = point(1, 50);
    assert_eq!(valid_snapshots(&disk, dir()).unwrap(), [mark(1, 50)]);
    let (_, recovered) = open_after(&disk, start, SMALL).unwrap();
    assert_eq!(indices(&recovered), (51..=61).collect::<Vec<_>>());
    assert_fails(open(&disk, SMALL), "so entries after snapshot 0 are missing");
}

#[test]
fn batch_over_the_unsynced_limit_is_fully_written() {
    let (disk, mut log) = new_log(LARGE);
    let large = vec![7; 20 << 20];
    log.append(&[entry(1, 1, large.clone()), entry(1, 2, large)], Some(&state(1, 0)))
        .unwrap();
    log.sync().unwrap();
    drop(log);
    let (_, recovered) = open(&disk, LARGE).unwrap();
    assert_eq!(indices(&recovered), [1, 2]);
    assert_eq!(recovered.entries[1].data.len(), 20 << 20);
}

#[test]
fn zeros_are_written_only_ahead_of_small_writes() {
    let (disk, mut log) = new_log(Options {
        segment_size: 32 << 20,
        ..LARGE
    });
    let mut index = 0;
    // Returns the number of writes to the disk that are not those of the entries.
    let mut append = |entries: u64, bytes: usize| {
        let before = disk.writes();
        for _ in 0..entries {
            index += 1;
            log.append(&[entry(1, index, vec![1; bytes])], None).unwrap();
            log.sync().unwrap();
        }
        disk.writes() - before - entries
    };
    assert!(append(6, 1 << 20) > 0);
    assert_eq!(append(2, 1 << 20), 0);
    assert!(append(12, 100) > 0);
}

/// The zero-fill thread never overwrites records, however far it has got.
#[test]
fn background_zero_fill_never_overwrites_records() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("wal");
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let options = Options {
        segment_size: 1 << 20,
        zeros_ahead: 512 << 10,
        fill_mode: ZeroFillMode::Background,
    };
    let mut log = Log::create(Arc::clone(&disk), &dir, METADATA, &[], options).unwrap();
    let mut index = 0;
    for round in 0..4 {
        for size in (1..6000).step_by(41) {
            index += 1;
            let entry = entry(1, index, vec![index as u8; size]);
            log.append(&[entry], Some(&state(1, index - 1))).unwrap();
            if index % 16 == round {
                log.sync().unwrap();
            }
        }
        drop(log);
        let (opened, recovered) = Log::open(Arc::clone(&disk), &dir, SnapshotPoint::default(), options).unwrap();
        log = opened;
        assert_eq!(recovered.repaired, None);
        assert_eq!(recovered.entries.len() as u64, index);
        for (number, entry) in (1..).zip(&recovered.entries) {
            assert_eq!(entry.index.0, number);
            assert!(entry.data.iter().all(|byte| *byte == number as u8));
        }
    }
}

/// A member has entries 1 to 5 of term 1, but only entries 1 and 2 were committed. It then receives a later leader's
/// snapshot at index 4. The stale entry 5 in its log must not be replayed after the snapshot.
#[test]
fn leader_snapshot_discards_diverged_entries() {
    let (disk, mut log) = new_log(LARGE);
    let entries: Vec<Entry> = (1..=5).map(|index| entry(1, index, "x")).collect();
    log.append(&entries, Some(&state(1, 2))).unwrap();
    log.save_snapshot(&mark(3, 4)).unwrap();
    log.append(&[], Some(&state(3, 4))).unwrap();
    log.sync().unwrap();
    drop(log);
    let start = point(3, 4);
    let (mut log, recovered) = open_after(&disk, start, LARGE).unwrap();
    assert_eq!(indices(&recovered), []);
    log.append(&[entry(3, 5, "y")], None).unwrap();
    log.sync().unwrap();
    drop(log);
    let (_, recovered) = open_after(&disk, start, LARGE).unwrap();
    assert_eq!(recovered.entries, [entry(3, 5, "y")]);
}

/// A later leader overwrote the log starting at an index below the snapshot. The old entries above the snapshot must
/// not be replayed.
#[test]
fn overwrite_below_snapshot_index_discards_old_entries_above_it() {
    let (disk, mut log) = new_log(LARGE);
    let entries: Vec<Entry> = (1..=5).map(|index| entry(1, index, "x")).collect();
    log.append(&entries, Some(&state(1, 2))).unwrap();
    log.append(&[entry(2, 3, "y"), entry(2, 4, "y")], Some(&state(2, 4)))
        .unwrap();
    log.save_snapshot(&mark(2, 4)).unwrap();
    drop(log);
    let start = point(2, 4);
    let (_, recovered) = open_after(&disk, start, LARGE).unwrap();
    assert_eq!(indices(&recovered), []);
}

/// The existing directory need not be empty: a mount point contains `lost+found`, and an interrupted attempt to create
/// the log leaves a temporary file.
#[test]
fn log_can_be_created_in_an_existing_dir() {
    let disk = new_disk();
    disk.create_dir(dir()).unwrap();
    disk.create_dir(&dir().join("lost+found")).unwrap();
    disk.open(&dir().join("0.tmp"), OpenMode::Create).unwrap();
    drop(create(&disk, LARGE).unwrap());
    assert!(Log::exists(&disk, dir()).unwrap());
    open(&disk, LARGE).unwrap();

    let other = new_disk();
    other.create_dir(dir()).unwrap();
    other.open(&dir().join("passwd"), OpenMode::Create).unwrap();
    assert_fails(create(&other, LARGE), "passwd is in it");
    assert_eq!(other.list(dir()).unwrap(), ["passwd"]);

    other.create_dir(&dir().join("wal.removed-7")).unwrap();
    create(&other, LARGE).unwrap();
}
