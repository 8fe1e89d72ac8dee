//! Changes of the file that the checksums must find, and those of other programs that they must accept.

use bytes::Bytes;
use mvcc::{
    CHECKSUM_BUCKET, ChangePosition, ChecksumReport, DamageKind, KeyRange, MvccError, RangeQuery, ReadError, RecordKey,
    Revision, repair_records,
};
use proptest::prelude::*;
use storage::Batch;

use crate::fixture::{Fixture, single};

/// Each key `k0` to `k{keys - 1}` is written `rounds` times, from revision 2 on, over several commits.
fn filled(keys: usize, rounds: usize) -> Fixture {
    let mut member = Fixture::new();
    for number in 0..keys * rounds {
        member.put(&format!("k{}", number % keys), &format!("value {number}"));
        if number % 50 == 0 {
            member.commit();
        }
    }
    member.restart()
}

fn verify(member: &Fixture) -> ChecksumReport {
    member.store.view().verify_all_checksums().unwrap()
}

#[track_caller]
fn assert_all_verified(member: &Fixture) {
    let expected = ChecksumReport {
        verified: member.entries().len() as u64,
        ..ChecksumReport::default()
    };
    assert_eq!(verify(member), expected);
}

fn kinds(report: &ChecksumReport) -> Vec<(i64, DamageKind)> {
    let kind = |damage: &mvcc::Damage| (damage.position.revision.0, damage.kind);
    report.damage.iter().map(kind).collect()
}

fn stored_key(revision: i64) -> Bytes {
    let (key, length) = RecordKey::live(ChangePosition::first(Revision(revision))).encode();
    Bytes::copy_from_slice(&key[..length])
}

fn flipped(bytes: &[u8], at: usize, bits: u8) -> Bytes {
    let mut changed = bytes.to_vec();
    changed[at] ^= bits;
    changed.into()
}

/// Changes the last byte of the value at `revision`.
fn change_value(member: Fixture, revision: i64) -> Fixture {
    let key = stored_key(revision);
    let (_, record) = member.entries().into_iter().find(|(it, _)| *it == key).unwrap();
    let mut batch = Batch::new();
    batch.put("key", key, flipped(&record, record.len() - 1, 1));
    member.edit(batch)
}

fn lose_record(member: Fixture, revision: i64) -> Fixture {
    let mut batch = Batch::new();
    batch.delete("key", stored_key(revision));
    member.edit(batch)
}

fn is_quarantined<T>(result: &Result<T, ReadError>) -> bool {
    matches!(result, Err(ReadError::Fatal(MvccError::ChangedRecord { .. })))
}

#[test]
fn every_changed_byte_of_a_record_is_found_and_classified() {
    let mut member = Fixture::new();
    let mut change = member.store.write_txn();
    change.put(b"key", b"value", Some(mvcc::LeaseId(0x1234_5678_9abc)));
    change.finish();
    member.commit();

    let (key, record) = member.entries().remove(0);
    let value = record.windows(5).position(|it| it == b"value").unwrap();
    for (at, bit) in (0..record.len()).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
        let mut batch = Batch::new();
        batch.put("key", key.clone(), flipped(&record, at, 1 << bit));
        member.edit_while_open(batch);

        let is_in_value = (value..value + 5).contains(&at);
        let expected = if is_in_value {
            DamageKind::Value
        } else {
            DamageKind::Metadata
        };
        assert_eq!(kinds(&verify(&member)), [(2, expected)], "bit {bit} of byte {at}");
    }
}

#[test]
fn changed_value_fails_every_read_of_it_and_no_other() {
    let mut member = change_value(filled(3, 1), 3);
    let earlier_view = member.store.view();

    let first = ChangePosition::first(Revision(0));
    for (view, is_verified) in [(member.store.view(), false), (earlier_view, true)] {
        if is_verified {
            assert_eq!(verify(&member).damage[0].key.as_deref(), Some(&b"k1"[..]));
            assert!(view.find_changes(std::iter::empty(), first, 1, usize::MAX).is_none());
        }
        assert!(is_quarantined(&view.get(b"k1", None)));
        assert!(is_quarantined(&view.range(&RangeQuery::new(KeyRange::All))));
        assert!(is_quarantined(&view.records(
            &RangeQuery::new(KeyRange::All),
            |_| None,
            &mut Default::default()
        )));
        assert!(view.history(Revision(2)).unwrap().any(|event| event.is_err()));
        for keys in [single("k1"), KeyRange::All] {
            assert!(view.versions(&keys, first).unwrap().any(|event| event.is_err()));
        }
        assert_eq!(view.get(b"k0", None).unwrap().unwrap().value(), b"value 0");
        assert!(view.history(Revision(4)).unwrap().all(|event| event.is_ok()));
    }

    // A new value can be read at once, and the damage ends with its history.
    let revision = member.put("k1", "new");
    assert_eq!(member.store.get(b"k1").unwrap().unwrap().value(), b"new");
    member.compact(revision);
    member.commit();
    assert_all_verified(&member);
    assert!(!member.store.view().has_damaged_records());
}

/// The records fill several pages of chunks, in which a compaction has left gaps.
#[test]
fn reads_refuse_exactly_the_changed_records_without_a_verification() {
    const KEYS: usize = 1500;
    let mut member = filled(KEYS, 1);
    for number in (0..KEYS).step_by(3) {
        member.put(&format!("k{number}"), "again");
    }
    member.compact(member.store.revision());
    member.commit();

    let mut batch = Batch::new();
    let mut expected = Vec::new();
    for (number, (key, record)) in member.entries().into_iter().enumerate() {
        let is_changed = number % 7 == 0;
        if is_changed {
            batch.put("key", key, flipped(&record, number % record.len(), 1));
        }
        let pair = mvcc::KeyValue::decode(record).unwrap();
        expected.push((pair.key().to_vec(), pair.mod_revision, is_changed));
    }
    member.edit_while_open(batch);

    let view = member.store.view();
    let positions = expected.iter().map(|(_, revision, _)| ChangePosition::first(*revision));
    let events = view
        .events_at(positions)
        .zip(view.history_from(ChangePosition::first(Revision(0))).unwrap());
    for ((key, _, is_changed), (found, scanned)) in expected.iter().zip(events) {
        let refused = [is_quarantined(&view.get(key, None)), found.is_err(), scanned.is_err()];
        assert_eq!(refused, [*is_changed; 3], "{}", key.escape_ascii());
    }
}

#[test]
fn scan_does_not_pass_a_missing_record_or_a_changed_key() {
    for is_missing in [true, false] {
        let mut member = filled(5, 1);
        let (key, record) = member.entries().remove(2);
        let mut batch = Batch::new();
        if is_missing {
            batch.delete("key", key);
        } else {
            batch.put("key", key, flipped(&record, 2, 1));
        }
        member.edit_while_open(batch);

        let view = member.store.view();
        let keys = KeyRange::Range {
            from: "k".into(),
            to: "l".into(),
        };
        for (revision, passes_damage) in [(2, true), (4, true), (5, false)] {
            let from = ChangePosition::first(Revision(revision));
            let failures = [
                view.history_from(from).unwrap().any(|event| event.is_err()),
                view.versions(&keys, from).unwrap().any(|event| event.is_err()),
            ];
            assert_eq!(failures, [passes_damage; 2], "from revision {revision}");
        }
    }
}

#[test]
fn store_that_ignores_checksums_returns_the_changed_value() {
    let mut member = change_value(filled(3, 1), 3);
    member.store.ignore_checksums();
    member.put("other", "value");
    member.commit();
    assert_eq!(member.store.get(b"k1").unwrap().unwrap().value(), b"value 0");
}

#[test]
fn compactions_and_restarts_do_not_hide_damage() {
    let mut member = filled(200, 1);
    member.compact(Revision(150));
    let mut member = lose_record(change_value(member, 20), 30);
    for at in [160, 170] {
        assert_eq!(
            kinds(&verify(&member)),
            [(20, DamageKind::Value), (30, DamageKind::Missing)]
        );
        member.compact(Revision(at));
        member = member.restart();
    }
    assert_eq!(verify(&member).damage.len(), 2);
}

#[test]
fn damaged_checksums_accuse_no_record_and_end_with_a_compaction() {
    let member = filled(10, 30);
    let (key, chunk) = member.pairs_of(CHECKSUM_BUCKET).remove(0);
    let mut batch = Batch::new();
    batch.put(CHECKSUM_BUCKET, key, flipped(&chunk, 5, 1));
    let mut member = member.edit(batch);

    assert!(
        member
            .store
            .view()
            .history(Revision(2))
            .unwrap()
            .all(|event| event.is_ok())
    );
    let report = verify(&member);
    assert_eq!((report.damaged_chunks.len(), report.damage.len()), (1, 0));
    member.compact(Revision(300));
    member.commit();
    assert_all_verified(&member);
}

#[test]
fn checksums_take_little_space_also_if_each_commit_has_one_record() {
    let mut member = Fixture::new();
    for _ in 0..1000 {
        member.put("key", "value");
        member.commit();
    }
    let bytes = |member: &Fixture| -> usize {
        let chunks = member.pairs_of(CHECKSUM_BUCKET);
        chunks.iter().map(|(key, value)| key.len() + value.len()).sum()
    };
    assert!(bytes(&member) < 9 * 1000);

    member.compact(member.store.revision());
    member.commit();
    assert!(bytes(&member) < 100);
}

#[test]
fn changed_records_are_repaired_only_from_a_backup_that_has_them() {
    let backup = filled(10, 1);
    let repair = |member: &Fixture| repair_records(member.store.committed(), backup.store.committed()).unwrap();

    let member = change_value(change_value(filled(10, 2), 3), 7);
    let batch = repair(&member).expect("the backup has both records");
    assert_eq!(member.edit(batch).entries(), filled(10, 2).entries());

    assert!(repair(&filled(10, 2)).is_none());
    assert!(repair(&change_value(filled(10, 2), 15)).is_none());
    assert!(repair(&change_value(filled(5, 4), 9)).is_none(), "another history");
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Write {
        key: u8,
        count: u8,
    },
    Delete {
        key: u8,
    },
    Compact {
        back: i64,
    },
    CompactSteps {
        count: u8,
        entries: u8,
    },
    Commit,
    Crash,
    /// Hands the file to a program that knows no checksums, or takes it back.
    Swap,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..20_u8, 1..100_u8).prop_map(|(key, count)| Step::Write { key, count }),
        2 => (0..20_u8).prop_map(|key| Step::Delete { key }),
        3 => (0..60_i64).prop_map(|back| Step::Compact { back }),
        4 => (1..20_u8, 1..100_u8).prop_map(|(count, entries)| Step::CompactSteps { count, entries }),
        3 => Just(Step::Commit),
        1 => Just(Step::Crash),
        2 => Just(Step::Swap),
    ]
}

/// Puts the checksums back as they were, which leaves what a program without checksums would have written.
fn take_back(mut member: Fixture, checksums: Vec<(Bytes, Bytes)>) -> Fixture {
    member.commit();
    let mut batch = Batch::new();
    for (key, _) in member.pairs_of(CHECKSUM_BUCKET) {
        batch.delete(CHECKSUM_BUCKET, key);
    }
    for (key, value) in checksums {
        batch.put(CHECKSUM_BUCKET, key, value);
    }
    member.edit(batch)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn intact_store_has_no_damage_and_a_checksum_for_each_record(steps in prop::collection::vec(step(), 0..50)) {
        let mut member = Fixture::new();
        let mut before_swap = None;
        for step in steps {
            match step {
                Step::Write { key, count } => {
                    for number in 0..count {
                        member.put(&format!("k{}", key + number % 3), "value");
                    }
                }
                Step::Delete { key } => drop(member.delete(&format!("k{key}"))),
                Step::Compact { back } => {
                    // A revision that is compacted already is refused.
                    let _ = member.store.schedule_compaction(Revision((member.store.revision().0 - back).max(1)));
                }
                Step::CompactSteps { count, entries } => {
                    for _ in 0..count {
                        member.store.compact_step(entries.into()).unwrap();
                    }
                }
                Step::Commit => member.commit(),
                Step::Crash => member = member.crash(),
                Step::Swap => match before_swap.take() {
                    Some(checksums) => member = take_back(member, checksums),
                    None => {
                        member = member.crash();
                        before_swap = Some(member.pairs_of(CHECKSUM_BUCKET));
                    }
                },
            }
            prop_assert_eq!(verify(&member).problem(), None, "after {:?}", step);
            prop_assert!(member.store.range(&RangeQuery::new(KeyRange::All)).is_ok(), "after {:?}", step);
        }

        if let Some(checksums) = before_swap {
            member = take_back(member, checksums);
        }
        member.finish_compaction(50);
        member.commit();
        assert_all_verified(&member);
    }
}
