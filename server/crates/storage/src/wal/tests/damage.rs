//! Torn writes are repaired, damage is reported, and neither makes the reader panic.

use proptest::prelude::*;

use super::*;
use crate::disk::simulated::PowerLoss;
use crate::wal::record::FRAME_HEAD_SIZE;

/// Builds a log with a single segment, in which each batch has one entry and one hard state. Returns the bytes of the
/// segment, and each record with the offset at which its frame ends.
fn log_of(sizes: &[usize], commit: impl Fn(u64) -> u64) -> (Vec<u8>, Vec<(u64, Record)>) {
    let (disk, mut log) = new_log(LARGE);
    for (index, size) in (1..).zip(sizes) {
        let entries = [entry(1, index, vec![index as u8; *size])];
        log.append(&entries, Some(&state(1, commit(index)))).unwrap();
        log.sync().unwrap();
    }
    drop(log);
    let ends: Vec<_> = all_records(&disk)
        .into_iter()
        .map(|located| match located.item {
            LogItem::Record { record, size, .. } => (located.offset + size, record),
            LogItem::Torn(reason) => panic!("{reason}"),
        })
        .collect();
    let (_, mut bytes) = segments_of(&disk).remove(0);
    bytes.truncate(ends.last().unwrap().0 as usize);
    (bytes, ends)
}

fn first_segment(bytes: Vec<u8>) -> SimulatedDisk {
    disk_with(&[("0000000000000000-0000000000000000.wal".to_owned(), bytes)])
}

fn is_damaged(disk: &SimulatedDisk, options: Options) -> bool {
    matches!(open(disk, options), Err(StorageError::Damaged { .. }))
}

fn entries_until(ends: &[(u64, Record)], cut: usize) -> Vec<u64> {
    ends.iter()
        .filter(|(end, _)| *end as usize <= cut)
        .filter_map(|(_, record)| match record {
            Record::Entry(entry) => Some(entry.index.0),
            _ => None,
        })
        .collect()
}

/// [D11], [D12]: a log truncated at any byte opens with all complete records, and new records follow them directly.
#[test]
#[ignore = "slow"]
fn truncated_log_opens_with_its_complete_records() {
    let (bytes, ends) = log_of(&[3, 700, 40, 1200, 9], |_| 0);
    let head = ends[2].0 as usize;
    for cut in 0..=bytes.len() {
        let disk = first_segment(bytes[..cut].to_vec());
        if cut < head {
            assert!(is_damaged(&disk, LARGE), "cut at {cut}");
            continue;
        }
        let expected = entries_until(&ends, cut);
        let seen = read(&disk, dir(), SnapshotPoint::default()).unwrap();
        assert_eq!(disk.calls(), 0, "reading changes nothing");
        assert_eq!(indices(&seen), expected, "cut at {cut}");
        let (mut log, recovered) = open(&disk, LARGE).unwrap();
        assert_eq!(indices(&recovered), expected, "cut at {cut}");
        let whole = ends.iter().any(|(end, _)| *end as usize == cut);
        assert_eq!(recovered.repaired.is_some(), !whole, "cut at {cut}");
        if let Some(copy) = &recovered.repaired {
            assert_eq!(read_file(&disk, copy), bytes[..cut]);
        }
        let next = expected.last().copied().unwrap_or(0) + 1;
        append_one(&mut log, next, 1);
        drop(log);
        let (_, again) = open(&disk, LARGE).unwrap();
        assert_eq!(indices(&again), (1..=next).collect::<Vec<_>>(), "cut at {cut}");
        assert_eq!(again.repaired, None);
    }
}

/// [D11], [D13]: a zeroed sector in the newest batch is a torn write; in an older batch it is damage.
#[test]
fn zeroed_sector_is_repaired_only_in_the_newest_batch() {
    let (bytes, ends) = log_of(&[2000; 6], |index| index - 1);
    let head = ends[2].0 as usize;
    let entry_end = |index: usize| ends[2 * index + 1].0 as usize;
    let batch_end = |index: usize| ends[2 * index + 2].0 as usize;
    let (mut repaired, mut refused) = (0, 0);
    for sector in head.div_ceil(512)..bytes.len().div_ceil(512) {
        let start = sector * 512;
        let end = (start + 512).min(bytes.len());
        let mut damaged = bytes.clone();
        damaged[start..end].fill(0);
        damaged.resize(LARGE.segment_size as usize, 0);
        let disk = first_segment(damaged);
        let opened = open(&disk, LARGE);
        if start >= batch_end(5) {
            let (_, recovered) = opened.unwrap();
            assert_eq!(recovered.entries.len(), if start >= entry_end(6) { 6 } else { 5 });
            repaired += 1;
        } else if end <= entry_end(4) {
            let error = opened.err().expect("lost synced data").to_string();
            assert!(error.contains("synced later"), "sector {sector}: {error}");
            refused += 1;
        }
    }
    assert!(repaired >= 3 && refused >= 12, "{repaired} repaired, {refused} refused");
}

/// If a record starts at a sector boundary and that sector is lost, the zeroed sector looks like the end of the log.
/// Only the data after the sector reveals the damage.
#[test]
fn zeroed_sector_at_record_start_is_not_mistaken_for_end_of_log() {
    let starts_a_sector = |size: &usize| log_of(&[*size], |_| 1).0.len().is_multiple_of(512);
    let first = (300..900)
        .find(starts_a_sector)
        .expect("frames end at every multiple of 8");
    let lose = |sizes: &[usize]| {
        let (mut bytes, ends) = log_of(sizes, |index| index);
        let start = ends[4].0 as usize;
        assert_eq!(start % 512, 0);
        bytes[start..start + 512].fill(0);
        first_segment(bytes)
    };
    let disk = lose(&[first, 2000]);
    let (mut log, recovered) = open(&disk, LARGE).unwrap();
    assert_eq!(indices(&recovered), [1]);
    assert!(recovered.repaired.is_some());
    append_one(&mut log, 2, 600);
    drop(log);
    assert_eq!(indices(&open(&disk, LARGE).unwrap().1), [1, 2]);

    assert_fails(open(&lose(&[first, 2000, 2000, 2000]), LARGE), "synced later");
}

#[test]
fn damage_inside_a_sector_is_refused() {
    let (bytes, ends) = log_of(&[2000; 3], |_| 0);
    let last_start = ends[5].0 as usize + FRAME_HEAD_SIZE as usize;
    for offset in [ends[2].0 as usize + 100, last_start + 600] {
        let mut flipped = bytes.clone();
        flipped[offset] ^= 0x10;
        let disk = first_segment(flipped);
        assert_fails(open(&disk, LARGE), "CRC");
        let mut zeroed = bytes.clone();
        let inside = offset.next_multiple_of(512) + 50;
        zeroed[inside..inside + 400].fill(0);
        assert!(is_damaged(&first_segment(zeroed), LARGE));
    }
}

/// Regression test: a length field with damaged padding led the reader to a wrong offset, where the damage looked like
/// a torn write.
#[test]
fn a_frame_with_a_wrong_padding_is_refused() {
    let (bytes, ends) = log_of(&[3, 700, 40], |_| 0);
    for (start, _) in &ends[..ends.len() - 1] {
        let top = *start as usize + 7;
        for wrong in (0..=255).filter(|wrong| *wrong != bytes[top]) {
            let mut damaged = bytes.clone();
            damaged[top] = wrong;
            assert!(is_damaged(&first_segment(damaged), LARGE));
        }
    }
}

/// [D13]: the log is refused because its last hard state shows that a missing entry was committed.
#[test]
fn log_ending_before_its_commit_index_is_refused() {
    let (disk, mut log) = new_log(LARGE);
    append_one(&mut log, 1, 10);
    log.append(&[], Some(&state(1, 5))).unwrap();
    drop(log);
    assert_fails(open(&disk, LARGE), "entry 5 was committed");
}

/// [D13]: a torn record in any segment but the newest is damage, because those segments were synced completely.
#[test]
fn only_the_newest_segment_is_repaired() {
    let (disk, mut log) = new_log(SMALL);
    for index in 1..=30 {
        append_one(&mut log, index, 500);
    }
    drop(log);
    let segments = segments_of(&disk);
    let cut = |number: usize, by: usize| {
        let mut segments = segments.clone();
        let length = segments[number].1.len();
        segments[number].1.truncate(length - by);
        disk_with(&segments)
    };
    for by in [1, 9, 300, 2000] {
        assert!(is_damaged(&cut(1, by), SMALL));
    }
    let mut gap = segments.clone();
    gap.remove(1);
    assert_fails(open(&disk_with(&gap), SMALL), "is missing");
}

#[test]
fn a_segment_of_another_member_is_refused() {
    let of = |node_id: u64| {
        let disk = new_disk();
        let metadata = Metadata {
            node_id: NodeId(node_id),
            ..METADATA
        };
        let mut log = Log::create(Arc::new(disk.clone()), dir(), metadata, &[], SMALL).unwrap();
        for index in 1..=12 {
            append_one(&mut log, index, 500);
        }
        drop(log);
        segments_of(&disk)
    };
    let (mut ours, theirs) = (of(1), of(2));
    ours[1] = theirs[1].clone();
    let error = open(&disk_with(&ours), SMALL).err().unwrap().to_string();
    assert!(error.contains("CRC") || error.contains("another member"), "{error}");
}

/// Checks that every way to read the log fails with an error that names the file and the reason.
fn assert_all_readers_fail(disk: &SimulatedDisk, file: &str, why: &str) {
    let errors = [
        open(disk, LARGE).err(),
        read(disk, dir(), SnapshotPoint::default()).err(),
        Records::open(disk, dir())
            .and_then(|mut records| records.try_for_each(|record| record.map(drop)))
            .err(),
    ];
    for error in errors {
        let error = error.expect("it is refused").to_string();
        assert!(error.contains(file) && error.contains(why), "{error}");
    }
}

/// Regression test: a segment with the highest possible number was opened, and starting the next segment panicked.
#[test]
fn segment_name_with_out_of_range_number_is_refused() {
    let (bytes, _) = log_of(&[3], |_| 0);
    for (sequence, index) in [(u64::MAX, u64::MAX), (u64::MAX, 0), (0, u64::MAX), (1 << 63, 0)] {
        let name = format!("{sequence:016x}-{index:016x}.wal");
        let disk = disk_with(&[(name.clone(), bytes.clone())]);
        assert_all_readers_fail(&disk, &name, "an impossibly high number");
        assert!(valid_snapshots(&disk, dir()).is_err());
    }
    // The name is also refused next to a valid segment, where it would be taken for the newest segment.
    let valid = "0000000000000000-0000000000000000.wal".to_owned();
    let impossible = "ffffffffffffffff-0000000000000001.wal".to_owned();
    let disk = disk_with(&[(valid, bytes.clone()), (impossible.clone(), bytes)]);
    assert_all_readers_fail(&disk, &impossible, "an impossibly high number");
}

#[test]
fn record_with_out_of_range_number_is_refused() {
    let far = |commit, term| HardState {
        term: Term(term),
        vote: NodeId(1),
        commit: Index(commit),
    };
    for (record, why) in [
        (Record::Entry(entry(1, 0, "x")), "an entry with index 0"),
        (Record::Entry(entry(1, u64::MAX, "x")), "impossibly high"),
        (Record::Entry(entry(u64::MAX, 1, "x")), "impossibly high"),
        (Record::State(far(u64::MAX, 1)), "impossibly high"),
        (Record::State(far(0, u64::MAX)), "impossibly high"),
        (Record::Snapshot(mark(1, u64::MAX)), "impossibly high"),
        (Record::Snapshot(mark(u64::MAX, 1)), "impossibly high"),
    ] {
        let disk = new_disk();
        let first = [Record::Entry(entry(1, 1, "x")), record];
        Log::create_files(&disk, dir(), METADATA, &first, LARGE).unwrap();
        let disk = disk.crash(PowerLoss::AllKept);
        assert_all_readers_fail(&disk, "0000000000000000-0000000000000000.wal", why);
    }
}

#[test]
fn reading_from_snapshot_index_u64_max_fails_with_snapshot_not_found() {
    let disk = first_segment(log_of(&[3, 40], |_| 0).0);
    let start = point(u64::MAX, u64::MAX);
    assert_fails(read(&disk, dir(), start), "snapshot not found");
}

#[test]
fn an_empty_dir_and_an_empty_segment_are_refused() {
    let disk = new_disk();
    disk.create_dir(dir()).unwrap();
    assert_fails(open(&disk, SMALL), "no log segment");
    for bytes in [Vec::new(), vec![0; 4096]] {
        assert_fails(open(&first_segment(bytes), SMALL), "no record");
    }
}

#[test]
fn records_iterator_reports_a_torn_tail() {
    let (mut bytes, ends) = log_of(&[100, 200], |_| 0);
    bytes.truncate(bytes.len() - 3);
    let found = all_records(&first_segment(bytes));
    assert_eq!(found.len(), ends.len());
    assert!(matches!(found.last().unwrap().item, LogItem::Torn(_)));
}

/// Passes arbitrary bytes to every reader of the log. No reader may panic.
fn read_in_every_way(bytes: Vec<u8>) {
    let disk = first_segment(bytes);
    if let Ok(records) = Records::open(&disk, dir()) {
        for located in records.flatten() {
            assert!(located.offset % 8 == 0);
        }
    }
    let _ = valid_snapshots(&disk, dir());
    let seen = read(&disk, dir(), SnapshotPoint::default());
    assert_eq!(disk.calls(), 0);
    match open(&disk, LARGE) {
        Ok((_, recovered)) => assert_eq!(recovered.entries, seen.unwrap().entries),
        Err(_) => assert!(seen.is_err()),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn garbage_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..3000)) {
        read_in_every_way(bytes);
    }

    #[test]
    fn a_damaged_log_never_panics(
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        keep in any::<prop::sample::Index>(),
    ) {
        let (mut bytes, _) = log_of(&[3, 700, 40], |index| index - 1);
        for (offset, byte) in changes {
            let offset = offset.index(bytes.len());
            bytes[offset] = byte;
        }
        bytes.truncate(keep.index(bytes.len()) + 1);
        read_in_every_way(bytes);
    }
}
