use std::ops::RangeInclusive;

use timespec::timeline::ClockId;

use super::choice::BUMP_MIN;
use super::*;
use crate::backup::stored::archive::{Segment, SegmentChain};
use crate::backup::stored::numbers::to_seconds;
use crate::backup::stored::{Author, BackupName, BaseBackup, Incarnation, LogIndex, Machine, UnixTime, example_meta};
use crate::config::{ClusterId, StoragePrefix};

/// A backup at log index `index` that is a valid base for restoring times after the Unix time `second`.
fn base(index: u64, second: u64, predecessors: &[StoragePrefix]) -> BaseBackup {
    let name = BackupName {
        unix_seconds: second,
        revision: index,
    };
    let mut meta = example_meta("c", &name.to_string());
    meta.revision = index;
    meta.log_index = Some(LogIndex(index));
    meta.completed = Some(second);
    meta.predecessors = predecessors.to_vec();
    BaseBackup { meta, remote: None }
}

/// Segments of ten entries and ten seconds each. An entry's index equals its timestamp: entry 1000 is written at time
/// 1000.
fn segments(seconds: RangeInclusive<u64>) -> Vec<Segment> {
    let mut previous = None;
    let next = |last: u64| {
        let segment = Segment {
            first: LogIndex(last - 9),
            last: LogIndex(last),
            clock: Some(ClockId::for_leader(2, 0)),
            from: UnixTime(last - 9),
            to: UnixTime(last),
            previous,
            ..Segment::default()
        };
        let segment = segment.with_checksum("c", b"");
        previous = segment.checksum;
        segment
    };
    seconds.step_by(10).map(next).collect()
}

fn id(start: u64) -> StoragePrefix {
    StoragePrefix {
        cluster: ClusterId(0xc),
        incarnation: Some(start << 32),
    }
}

fn incarnation(start: u64, bases: Vec<BaseBackup>, segments: &[Segment]) -> Incarnation {
    Incarnation::new(id(start), bases, SegmentChain::all(segments), UnixTime(3000))
}

#[test]
fn replacement_is_offered_each_store_and_a_former_clone_is_named() {
    let store = |start, was_clone| {
        let mut backup = base(start, start, &[]);
        backup.meta.host = Some(Author {
            name: "db-2".to_owned(),
            id: start.to_string(),
            machine: Some(Machine {
                was_clone,
                ..Default::default()
            }),
        });
        incarnation(start, vec![backup], &[])
    };
    let (original, clone) = (store(800, false), store(900, true));

    let hints = Vec::from_iter(replacement_hints(&[&original, &clone]).iter().map(ToString::to_string));
    assert!(hints[0].contains("replace db-2,") && hints[0].ends_with(&original.id.to_string()));
    assert!(hints[1].contains("replace a clone named db-2,") && hints[1].ends_with(&clone.id.to_string()));
    assert!(describe([&clone]).contains("made by a clone named db-2"));
}

#[test]
fn restore_plan_exists_exactly_for_times_listed_as_restorable() {
    let mut log = segments(1010..=1200);
    log.retain(|segment| segment.last.0 != 1100);
    let bases = [900, 1005, 1045, 1150].map(|at| base(at, at, &[]));
    let own = incarnation(800, bases.to_vec(), &log);
    assert_eq!(to_seconds(&own.spans()), [1006..=1090, 1151..=1200]);
    for second in (800..1300).map(UnixTime) {
        let is_listed = own.spans().iter().any(|span| span.contains(&second));
        assert_eq!(own.restore_plan(second).is_some(), is_listed, "{second}");
    }
    let route = own.restore_plan(UnixTime(1062)).expect("listed");
    let ends: Vec<u64> = route.segments.iter().map(|it| it.last.0).collect();
    assert_eq!(
        (route.base.meta.log_index, ends),
        (Some(LogIndex(1045)), vec![1050, 1060, 1070])
    );
}

#[test]
fn archived_log_is_not_replayed_onto_backup_taken_before_a_rollback() {
    let own = incarnation(800, vec![base(1050, 900, &[])], &segments(1010..=1100));
    assert_eq!(to_seconds(&own.spans()), []);
}

#[test]
fn catalog_does_not_treat_running_cluster_as_replaced_by_its_restored_copy() {
    let both = |original_ends| {
        let original = [1005, original_ends].map(|at| base(at, at, &[])).to_vec();
        let mut copy = vec![base(5, 1105, &[id(800)])];
        copy[0].meta.revision = BUMP_MIN;
        vec![
            incarnation(800, original, &segments(1010..=original_ends)),
            incarnation(1100, copy, &[]),
        ]
    };
    assert_eq!(candidates(&both(1090), "prod").len(), 1);
    assert_eq!(candidates(&both(1500), "prod").len(), 2);
    let lineage = Lineage::new(both(1500), Some(id(1100)), None);
    assert_eq!(to_seconds(&lineage.spans()), [1006..=1100]);
    assert_eq!(
        lineage.newest_backup().map(|it| it.meta.log_index),
        Some(Some(LogIndex(5)))
    );
}

#[test]
fn backup_of_etcd_is_chosen_unless_the_archive_has_gone_beyond_it() {
    let of_etcd = StoragePrefix {
        incarnation: None,
        ..id(800)
    };
    // The index and the time of etcd's backup, and whether it has the newest data.
    for (index, second, is_newest) in [(1050, 1050, false), (1150, 1150, true), (7, 1150, true)] {
        let mut backup = base(index, second, &[id(800)]);
        backup.meta.revision = 2000;
        let all = [
            incarnation(800, vec![base(1005, 1005, &[])], &segments(1010..=1100)),
            Incarnation::new(of_etcd, vec![backup], Vec::new(), UnixTime(3000)),
        ];
        let found = Vec::from_iter(candidates(&all, "c").iter().map(|candidate| candidate.id));
        assert_eq!(found, [if is_newest { of_etcd } else { id(800) }], "{index}");
    }
}

#[test]
fn slow_clock_does_not_let_a_copy_replace_its_running_source() {
    for now in [0, 900, 1090, 1200, 1490, 3000] {
        let mut copy = vec![base(5, 1105, &[id(800)])];
        copy[0].meta.revision = BUMP_MIN;
        let archive = SegmentChain::all(&segments(1010..=1500));
        let both = [
            Incarnation::new(id(800), vec![base(1005, 1005, &[])], archive, UnixTime(now)),
            Incarnation::new(id(1100), copy, Vec::new(), UnixTime(now)),
        ];
        assert_eq!(candidates(&both, "prod").len(), 2, "at {now}");
    }
}

#[test]
fn legacy_format_archive_is_not_restorable_past_a_repeated_restore() {
    let legacy = |segment: Segment| Segment {
        legacy_term: Some(2),
        clock: Some(ClockId::LOCAL),
        ..segment
    };
    let mut log: Vec<Segment> = segments(1010..=1050).into_iter().map(legacy).collect();
    let first = base(1005, 1005, &[]);
    assert_eq!(
        to_seconds(&incarnation(0, vec![first.clone()], &log).spans()),
        [1006..=1050]
    );
    log[4].to = UnixTime(2050);
    let bases = vec![first, base(1005, 2000, &[])];
    assert_eq!(to_seconds(&incarnation(0, bases, &log).spans()), [1006..=1040]);
}

#[test]
fn restore_to_latest_fails_if_segments_are_missing() {
    let mut log = segments(1010..=1100);
    log.remove(3);
    let own = incarnation(800, vec![base(1005, 1005, &[])], &log);
    assert!(own.plan_to_end().is_err());
}

#[test]
fn newest_backup_is_the_furthest_in_the_log_whatever_its_time() {
    let bases = vec![base(1005, 1005, &[]), base(1020, 9000, &[]), base(2, 2000, &[])];
    let own = incarnation(800, bases, &segments(1010..=1100));
    let route = own.plan_to_end().expect("no gap");
    assert_eq!(route.segments.last().map(|it| it.last.0), Some(1100));
    assert_eq!(
        own.newest_backup().map(|it| it.meta.log_index),
        Some(Some(LogIndex(1020)))
    );
}

#[test]
fn only_a_cluster_that_may_have_newer_data_is_a_rival() {
    /// This host's cluster ran from 800 to 1500. The other one has one backup.
    #[track_caller]
    fn check(name: &str, start: u64, mut backup: BaseBackup, is_rival: bool) {
        backup.meta.cluster_name = Some(name.to_owned());
        let own = || incarnation(800, vec![base(50, 1500, &[])], &[]);
        let all = [own(), incarnation(start, vec![backup], &[])];
        let lineage = Lineage::new(vec![own()], None, None);
        assert_eq!(rivals(&all, "prod", &lineage, &all[0]).len(), usize::from(is_rival));
    }
    let copy = |second| base(BUMP_MIN + 50, second, &[id(800)]);
    check("prod", 1600, copy(1700), true);
    check("staging", 1600, copy(1700), false);
    check("prod", 1000, copy(1700), false);
    check("prod", 100, base(9, 700, &[]), true);
    check("prod", 100, base(1, 700, &[]), false);
    check("prod", 100, base(9, 900, &[]), false);
    check("prod", 1600, base(9, 1700, &[]), true);
}

#[test]
fn cluster_that_was_given_up_does_not_replace_the_kept_one() {
    let later = incarnation(1000, vec![base(BUMP_MIN + 5, 1005, &[id(800)])], &[]);
    for (kept_at, expected) in [(None, 1000), (Some(950), 1000), (Some(1020), 800)] {
        let mut last = base(20, 1030, &[]);
        last.meta.kept_at = kept_at;
        let all = [incarnation(800, vec![base(10, 900, &[]), last], &[]), later.clone()];

        let found: Vec<_> = candidates(&all, "c").iter().map(|candidate| candidate.id).collect();
        assert_eq!(found, [id(expected)], "{kept_at:?}");
        assert_eq!(successor(&all, "c", &all[0]).is_some(), expected == 1000);
        let lineage = Lineage::new(all.to_vec(), None, None);
        assert_eq!(lineage.incarnations.last().map(|last| last.id), Some(id(expected)));
    }
}
