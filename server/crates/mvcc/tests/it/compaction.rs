//! Compaction: which records remain, which are deleted, and the effect of a crash in the middle.

use bytes::Bytes;
use mvcc::{
    BATCH_OPERATIONS, ChangePosition, CompactionState, KeyRange, LeaseId, ReadError, RecordKey, Revision, RevisionError,
};

use crate::fixture::{Fixture, history_from, pairs_at, query_at, single};

#[test]
fn compaction_keeps_latest_values_and_tombstone_at_compacted_revision() {
    let mut member = Fixture::new();
    member.put("a", "1"); // 2
    member.put("a", "2"); // 3
    member.put("gone", "x"); // 4
    member.delete("gone"); // 5
    member.put("b", "1"); // 6
    member.delete("b"); // 7
    member.put("a", "3"); // 8
    member.compact(Revision(7));
    member.commit();
    assert_eq!(member.stored_positions(), ["3_0", "7_0t", "8_0"]);
    let view = member.store.view();
    assert_eq!(pairs_at(&view, Revision(7)), ["a=2"]);
    assert_eq!(pairs_at(&view, Revision(8)), ["a=3"]);
    member.compact(Revision(8));
    member.commit();
    assert_eq!(member.stored_positions(), ["8_0"]);
}

#[test]
fn invalid_compactions_are_rejected_without_effect() {
    let mut member = Fixture::new();
    member.put("a", "1");
    let future = member.store.schedule_compaction(Revision(3));
    let current = Revision(2);
    assert_eq!(future, Err(RevisionError::FutureRevision { current }));
    assert_eq!(member.store.compact_revision(), None);
    // There was no compaction yet, so revision 0 is accepted once.
    member.compact(Revision(0));
    let again = member.store.schedule_compaction(Revision(0));
    let oldest = Revision(0);
    assert_eq!(again, Err(RevisionError::Compacted { oldest }));
    member.compact(Revision(2));
    let again = member.store.schedule_compaction(Revision(1));
    let oldest = Revision(2);
    assert_eq!(again, Err(RevisionError::Compacted { oldest }));
    assert_eq!(pairs_at(&member.store.view(), Revision(2)), ["a=1"]);
}

#[test]
fn compaction_deletes_nothing_until_its_scheduled_mark_is_durable() {
    let mut member = Fixture::new();
    member.put("a", "1");
    member.put("a", "2");
    member.commit();
    member.store.schedule_compaction(Revision(3)).unwrap();
    assert_eq!(member.store.compaction_state(), CompactionState::AwaitingCommit);
    for _ in 0..3 {
        assert_eq!(member.store.compact_step(100).unwrap(), CompactionState::AwaitingCommit);
    }
    // The commit of a batch taken before the mark was added does not make the mark durable.
    let mut member = Fixture::new();
    member.put("a", "1");
    member.put("a", "2");
    let early = member.store.take_batch();
    member.store.schedule_compaction(Revision(3)).unwrap();
    drop(early);
    assert_eq!(member.store.compact_step(100).unwrap(), CompactionState::AwaitingCommit);
}

#[test]
fn compaction_rejects_old_revisions_except_in_existing_views() {
    let mut member = Fixture::new();
    for value in 1..6 {
        member.put("a", &value.to_string());
    }
    member.commit();
    let before = member.store.view();
    let reading = before.history(Revision(2)).unwrap();
    member.store.schedule_compaction(Revision(5)).unwrap();
    let query = query_at(single("a"), 4);
    let refused = member.store.view().range(&query);
    assert!(matches!(
        refused,
        Err(ReadError::Rejected(RevisionError::Compacted { oldest: Revision(5) }))
    ));
    member.finish_compaction(1);
    member.commit();
    member.commit();
    assert_eq!(member.stored_positions(), ["5_0", "6_0"]);
    assert_eq!(reading.map(Result::unwrap).count(), 5);
    for (revision, value) in (2..7).zip(1..) {
        assert_eq!(pairs_at(&before, Revision(revision)), [format!("a={value}")]);
    }
}

/// [D5] etcd #17780: the last batch of a compaction was empty, the server crashed before the finished mark was stored,
/// and the current revision fell below the compacted one.
#[test]
fn current_revision_never_falls_below_compacted_revision_after_a_crash() {
    for crash_after in 0..40 {
        let mut member = Fixture::new();
        for key in 0..12 {
            member.put(&format!("key-{key:02}"), "x");
        }
        let mut change = member.store.write_txn();
        change.delete_range(&KeyRange::All);
        let deleted = change.finish().expect("keys were deleted").revision;
        member.commit();
        // A compaction at the revision of the deletion keeps the tombstones. A compaction at a higher revision, which
        // is possible once a later key is written, deletes all of them.
        for at in [deleted, deleted.next()] {
            if at > member.store.revision() {
                member.put("last", "x");
                member.delete("last");
            }
            member.store.schedule_compaction(at).unwrap();
            for _ in 0..crash_after {
                if member.store.compact_step(10).unwrap() != CompactionState::Runnable {
                    member.commit();
                }
            }
            let durable = member.mark("scheduledCompactRev").is_some();
            member = member.crash();
            if durable {
                assert!(member.store.revision() >= deleted, "{crash_after} steps");
                assert!(member.store.compact_revision() <= Some(member.store.revision()));
            }
            member.finish_compaction(10);
            member = member.restart();
            assert_eq!(member.store.compaction_state(), CompactionState::Idle);
            if at > member.store.revision() || !durable {
                break;
            }
            assert_eq!(member.store.compact_revision(), Some(at));
            assert_eq!(member.mark("finishedCompactRev"), member.mark("scheduledCompactRev"));
        }
        let revision = member.store.revision();
        assert_eq!(member.put("next", "x"), revision.next());
    }
}

/// [D5] An earlier release deleted the tombstones at exactly the compacted revision. In a file from that release, only
/// the compaction marks contain that revision. The store's revision must still not fall below it.
#[test]
fn revision_is_restored_from_compact_revision_when_no_records_remain() {
    for finished in [false, true] {
        let mut member = Fixture::new();
        member.put("a", "1"); // 2
        member.delete("a"); // 3
        member.commit();
        member.store.schedule_compaction(Revision(3)).unwrap();
        if finished {
            member.finish_compaction(10);
        }
        for key in [
            RecordKey::live(ChangePosition::first(Revision(2))),
            RecordKey::tombstone(ChangePosition::first(Revision(3))),
        ] {
            let (key, length) = key.encode();
            let key = Bytes::copy_from_slice(&key[..length]);
            member.store.batch_mut().delete("key", key);
        }
        let mut member = member.restart();
        assert!(member.stored_positions().is_empty());
        assert_eq!(member.store.revision(), Revision(3));
        assert_eq!(member.store.compact_revision(), Some(Revision(3)));
        member.finish_compaction(10);
        let mut member = member.restart();
        assert_eq!(member.mark("finishedCompactRev"), member.mark("scheduledCompactRev"));
        assert_eq!(member.put("a", "2"), Revision(4));
    }
}

/// [D6] etcd #18667, #18799, #21432: a transaction with a read at a compacted or future revision must fail before it
/// has any effect, regardless of how far the compaction has got.
#[test]
fn txn_reads_are_independent_of_compaction_progress() {
    let mut member = Fixture::new();
    for value in 0..30 {
        member.put(&format!("key-{:02}", value % 7), &value.to_string());
    }
    member.commit();
    member.store.schedule_compaction(Revision(20)).unwrap();
    let query = |at| query_at(KeyRange::All, at);
    let read_all = |member: &mut Fixture| {
        let change = member.store.write_txn();
        let results: Vec<_> = (1..=33)
            .map(|at| match change.range(&query(at)) {
                Ok(result) => Ok((result.pairs, result.count)),
                Err(ReadError::Rejected(error)) => Err(error),
                Err(ReadError::Fatal(error)) => panic!("{error}"),
            })
            .collect();
        assert!(change.finish().is_none());
        results
    };
    let expected = read_all(&mut member);
    assert_eq!(expected.iter().filter(|result| result.is_ok()).count(), 12);
    member.commit();
    let mut steps = 0;
    while member.store.compact_step(3).unwrap() == CompactionState::Runnable {
        if steps % 2 == 0 {
            member.commit();
        }
        assert_eq!(read_all(&mut member), expected);
        steps += 1;
    }
    let mut member = member.restart();
    assert_eq!(read_all(&mut member), expected);
}

/// [W4] etcd #18089: watchers did not receive a deletion of exactly the compacted revision.
#[test]
fn watch_at_compacted_revision_gets_delete_event() {
    let mut member = Fixture::new();
    for value in ["1", "2", "3"] {
        member.put("k", value);
    }
    member.delete("k"); // 5
    member.put("k", "new"); // 6
    member.compact(Revision(5));
    for _ in 0..2 {
        let results = history_from(&member.store.view(), Revision(5));
        assert_eq!(results, ["delete k @5", "put k=new @6"]);
        let view = member.store.view();
        let event = view.history(Revision(5)).unwrap().next().expect("two events").unwrap();
        assert_eq!(view.previous(&event).unwrap(), None, "revision 4 is compacted");
        member = member.restart();
    }
    assert_eq!(member.stored_positions(), ["5_0t", "6_0"]);
}

/// [W5] etcd #19179: watchers missed a deletion at the compacted revision if the record of the key's creation was
/// deleted in an earlier batch and the process crashed before the compaction ended.
#[test]
fn tombstone_at_compacted_revision_survives_crash_mid_compaction() {
    let history = |member: &Fixture| history_from(&member.store.view(), Revision(121));
    for crash_after in 0..40 {
        let mut member = Fixture::new();
        for key in 0..60 {
            member.put(&format!("key-{key:02}"), "x"); // 2 to 61
        }
        for key in 0..60 {
            member.delete(&format!("key-{key:02}")); // 62 to 121
        }
        member.commit();
        member.store.schedule_compaction(Revision(121)).unwrap();
        member.commit();
        for _ in 0..crash_after {
            member.store.compact_step(5).unwrap();
            member.commit();
        }
        let mut member = member.crash();
        assert_eq!(member.store.revision(), Revision(121));
        assert_eq!(history(&member), ["delete key-59 @121"]);
        member.finish_compaction(5);
        let member = member.restart();
        assert_eq!(member.stored_positions(), ["121_0t"]);
        assert_eq!(history(&member), ["delete key-59 @121"]);
    }
}

#[test]
fn compaction_queues_behind_running_one() {
    let mut member = Fixture::new();
    for value in 0..50 {
        member.put(&format!("key-{}", value % 5), &value.to_string());
    }
    member.commit();
    member.store.schedule_compaction(Revision(20)).unwrap();
    member.commit();
    member.store.compact_step(3).unwrap();
    member.store.schedule_compaction(Revision(30)).unwrap();
    member.store.schedule_compaction(Revision(40)).unwrap();
    assert_eq!(member.store.compact_revision(), Some(Revision(40)));
    member.finish_compaction(3);
    assert_eq!(
        member.store.last_finished_compaction(),
        Some(Revision(20)),
        "40 is not durable yet"
    );
    member.commit();
    assert_eq!(member.store.last_finished_compaction(), Some(Revision(40)));
    // The compaction at 40 was scheduled while the compaction at 20 ran, so it stored no hash. Its hash is computed on
    // demand.
    let compacted = |at| {
        let hash = member.store.view().hash(Some(Revision(at)));
        hash.unwrap().compact_revision
    };
    assert_eq!((compacted(20), compacted(40)), (None, Some(Revision(40))));
    let expected: Vec<_> = (36..=51).map(|revision| format!("{revision}_0")).collect();
    assert_eq!(member.stored_positions(), expected);
}

/// A transaction may delete a key as part of an open range and put it again. etcd loses the new value in a compaction
/// at exactly this revision. Both the value and the deletion must remain.
#[test]
fn key_recreated_in_compacted_revision_survives() {
    let mut member = Fixture::new();
    member.put("k", "old"); // 2
    let mut change = member.store.write_txn();
    change.delete_range(&KeyRange::All);
    change.put(b"k", b"new", None);
    change.finish();
    member.compact(Revision(3));
    for _ in 0..2 {
        assert_eq!(pairs_at(&member.store.view(), Revision(3)), ["k=new"]);
        assert_eq!(
            history_from(&member.store.view(), Revision(3)),
            ["delete k @3", "put k=new @3"]
        );
        member = member.restart();
    }
    assert_eq!(member.stored_positions(), ["3_0t", "3_1"]);
}

/// Keys attached to leases are copied to memory at startup. They used to be slices of the file, which kept the whole
/// initial state alive, so its pages were not reused and the file grew with every commit.
#[test]
fn leased_keys_loaded_at_startup_do_not_block_page_reuse() {
    let mut member = Fixture::new();
    let mut change = member.store.write_txn();
    change.put(b"leased", b"", Some(LeaseId(7)));
    change.finish();
    member = member.restart();
    assert_eq!(member.attached.len(), 1);
    let mut sizes = Vec::new();
    for _ in 0..2 {
        for _ in 0..50 {
            let revision = member.put("k", "value");
            member.compact(revision);
            member.commit();
        }
        sizes.push(member.store.committed().size());
    }
    assert_eq!(sizes[0], sizes[1], "the file grows although its content does not");
}

/// The compaction's scan may block on the disk, so writes and commits must not wait for the scan.
#[test]
fn writes_and_commits_continue_during_compaction_scan() {
    let setup = || {
        let mut member = Fixture::new();
        for value in 0..60 {
            member.put(&format!("key-{}", value % 7), &value.to_string());
        }
        member.delete("key-3");
        member.commit();
        member.store.schedule_compaction(Revision(50)).unwrap();
        member.commit();
        member
    };
    let (mut inline, mut split) = (setup(), setup());
    let mut steps = 0;
    while split.store.compaction_state() == CompactionState::Runnable {
        let step = split.store.begin_compact_step(4).unwrap();
        let later = format!("key-{}", steps % 9);
        for member in [&mut inline, &mut split] {
            member.put(&later, "later");
            member.commit();
        }
        if let Some(step) = step {
            assert_eq!(split.store.compaction_state(), CompactionState::Scanning);
            assert!(split.store.begin_compact_step(4).unwrap().is_none());
            split.store.end_compact_step(step.read(4).unwrap());
        }
        steps += 1;
    }
    assert!(steps > 10, "{steps}");
    inline.finish_compaction(4);
    for member in [&mut inline, &mut split] {
        member.commit();
        assert_eq!(member.store.last_finished_compaction(), Some(Revision(50)));
    }
    assert_eq!(split.stored_positions(), inline.stored_positions());
    let hashes = |member: &Fixture| member.store.view().compaction_hashes().to_vec();
    assert_eq!(hashes(&split), hashes(&inline));
}

/// Without this backpressure, deletions would accumulate in memory on a slow disk.
#[test]
fn a_compaction_waits_when_its_deletions_fill_a_batch() {
    const STEP: usize = 500;
    let mut member = Fixture::new();
    for value in 0..3 * BATCH_OPERATIONS {
        member.put("key", &value.to_string());
    }
    member.commit();
    let newest = member.store.revision();
    member.store.schedule_compaction(newest).unwrap();
    member.commit();
    while member.store.compact_step(STEP).unwrap() == CompactionState::Runnable {}
    let state = member.store.compaction_state();
    assert_eq!(state, CompactionState::AwaitingCommit);
    let operations = member.store.batch().operations();
    assert!(operations < BATCH_OPERATIONS + STEP, "{operations}");
    member.finish_compaction(STEP);
    member.commit();
    assert_eq!(member.stored_positions().len(), 1);
}

#[test]
fn record_with_a_changed_key_is_neither_returned_nor_deleted() {
    let mut fixture = Fixture::new();
    let at = fixture.put("tenant-a", "secret");
    fixture.commit();
    let (position, record) = fixture.entries().remove(0);
    let mut changed = record.to_vec();
    changed[record.iter().position(|byte| *byte == b'-').unwrap() + 1] = b'c';
    fixture
        .store
        .batch_mut()
        .put("key", position, bytes::Bytes::from(changed));
    fixture.store.schedule_compaction(at).unwrap();
    fixture.commit();

    let (view, all) = (fixture.store.view(), mvcc::RangeQuery::new(mvcc::KeyRange::All));
    let compaction = (0..10).find_map(|_| fixture.store.compact_step(100).err());
    for error in [
        view.get(b"tenant-a", None).unwrap_err().to_string(),
        view.range(&all).unwrap_err().to_string(),
        view.records(&all, |_| None, &mut Default::default())
            .unwrap_err()
            .to_string(),
        compaction.expect("it stops").to_string(),
    ] {
        assert!(error.contains("has changed on disk"), "{error}");
    }
}

/// Each page has a large current value beside a small old one, so the compaction copies nearly the whole file.
#[test]
fn compaction_stays_within_the_quota_also_beside_a_long_reader() {
    for has_reader in [false, true] {
        let mut member = Fixture::new();
        for number in 0..2000 {
            member.put(&format!("job-{number}"), &"x".repeat(3000));
            member.put("node", &"x".repeat(200));
        }
        member.commit();
        let quota = member.store.committed().size() * 11 / 10;
        member.store.set_quota(Some(quota));
        let mut reader = has_reader.then(|| member.store.view());

        member.store.schedule_compaction(member.store.revision()).unwrap();
        while member.store.compaction_state() != CompactionState::Idle {
            if member.store.is_compaction_blocked_by_readers() {
                assert!(reader.take().is_some(), "blocked without a reader");
                member.commit();
            } else if member.store.compact_step(500).unwrap() != CompactionState::Runnable {
                member.commit();
            }
            assert!(member.store.committed().size() <= quota, "has_reader: {has_reader}");
        }
        assert!(reader.is_none());
        assert_eq!(member.stored_positions().len(), 2001);
    }
}
