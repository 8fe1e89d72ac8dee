//! Reads: results of single queries, and the guarantees of a view.

use std::num::NonZeroUsize;

use bytes::Bytes;
use mvcc::{
    EventKind, KeyRange, LeaseId, RangeContent, RangeOrder, RangeQuery, ReadError, Revision, RevisionError, SortBy,
    Store, View,
};
use storage::Batch;

use crate::fixture::{Fixture, history_from, pairs_at, query_at, single, text};

#[test]
fn new_store_stays_at_revision_1_until_changed() {
    let mut member = Fixture::new();
    assert_eq!(member.store.revision(), Revision(1));
    assert_eq!(member.delete("nothing"), None);
    assert_eq!(member.store.revision(), Revision(1));
    assert_eq!(member.put("a", "1"), Revision(2));
    let member = member.restart();
    assert_eq!(member.store.revision(), Revision(2));
    assert_eq!(member.stored_positions(), ["2_0"]);
}

#[test]
fn a_transaction_is_one_revision_and_sees_its_own_changes() {
    let mut member = Fixture::new();
    member.put("a", "1");
    let mut change = member.store.write_txn();
    assert_eq!(change.revision(), Revision(2));
    let put = change.put(b"b", b"1", Some(LeaseId(7)));
    assert_eq!((put.previous, put.create_revision, put.version), (None, Revision(3), 1));
    let put = change.put(b"a", b"2", None);
    assert_eq!((put.create_revision, put.version), (Revision(2), 2));
    let previous = change.pair(put.previous.expect("a existed")).unwrap();
    assert_eq!(previous.value(), b"1");
    let result = change.range(&RangeQuery::new(KeyRange::All)).unwrap();
    assert_eq!((result.count, result.revision), (2, Revision(3)));
    let removed = change.delete_range(&KeyRange::From("b".into()));
    assert_eq!(removed.len(), 1);
    assert_eq!(change.pair(removed[0].previous).unwrap().lease, Some(LeaseId(7)));
    assert!(change.get(b"b").unwrap().is_none());
    // The state before the transaction can still be read at its revision.
    let before = query_at(KeyRange::All, 2);
    assert_eq!(change.range(&before).unwrap().pairs[0].value(), b"1");
    let changed = change.finish().expect("the transaction has changes");
    assert_eq!(changed.revision, Revision(3));
    let kinds: Vec<_> = changed
        .events
        .iter()
        .map(|event| (event.position.sub, event.kind))
        .collect();
    assert_eq!(
        kinds,
        [(0, EventKind::Put), (1, EventKind::Put), (2, EventKind::Delete)]
    );
    assert!(changed.events[0].is_creation() && !changed.events[1].is_creation());
    let view = member.store.view();
    let previous = view.previous(&changed.events[1]).unwrap().expect("a existed");
    assert_eq!((previous.value(), previous.mod_revision), (&b"1"[..], Revision(2)));
}

#[test]
fn limit_without_sort_order_sorts_only_the_first_keys() {
    let mut member = Fixture::new();
    for (key, value) in [("a", "9"), ("b", "8"), ("c", "7"), ("d", "0")] {
        member.put(key, value);
    }
    let run_query = |order, content| {
        let query = RangeQuery {
            limit: NonZeroUsize::new(2),
            sort_by: SortBy::Value,
            order,
            content,
            ..RangeQuery::new(KeyRange::All)
        };
        let result = member.store.range(&query).unwrap();
        assert_eq!((result.count, result.more), (4, true));
        result
            .pairs
            .iter()
            .map(|pair| text(pair.key()) + &text(pair.value()))
            .collect::<Vec<_>>()
    };
    for (order, content, expected) in [
        (RangeOrder::Unspecified, RangeContent::Pairs, ["c7", "b8"]),
        (RangeOrder::Ascending, RangeContent::Pairs, ["d0", "c7"]),
        (RangeOrder::Descending, RangeContent::Pairs, ["a9", "b8"]),
        (RangeOrder::Descending, RangeContent::KeysOnly, ["a", "b"]),
    ] {
        assert_eq!(run_query(order, content), expected);
    }
}

#[test]
fn an_inverted_range_selects_nothing() {
    let mut member = Fixture::new();
    member.put("m", "1");
    for (from, to) in [("z", "a"), ("m", "m"), ("n", "")] {
        let keys = KeyRange::Range {
            from: from.into(),
            to: to.into(),
        };
        let result = member.store.range(&RangeQuery::new(keys.clone())).unwrap();
        assert_eq!((result.count, result.pairs.len(), result.more), (0, 0, false));
        let mut change = member.store.write_txn();
        assert!(change.delete_range(&keys).is_empty());
        assert!(change.finish().is_none());
    }
}

/// [D21] etcd #17230, #17247: reads returned a deleted key from the write buffer, or an event twice. Reads and history
/// must be the same at any point between commits.
#[test]
fn reads_are_independent_of_backend_commit_timing() {
    for commit_at in 0..=12 {
        let mut member = Fixture::new();
        let mut views: Vec<View> = Vec::new();
        for step in 0..12 {
            if step == commit_at {
                member.commit();
            }
            match step % 3 {
                2 => drop(member.delete("k")),
                _ => drop(member.put("k", &step.to_string())),
            }
            views.push(member.store.view());
        }
        if commit_at == 12 {
            member.commit();
            views.push(member.store.view());
        }
        for view in &views {
            let last = view.revision().0;
            for revision in 2..=last {
                let step = revision - 2;
                let expected = (step % 3 != 2).then(|| format!("k={step}"));
                assert_eq!(pairs_at(view, Revision(revision)), Vec::from_iter(expected));
                let events = history_from(view, Revision(revision));
                assert_eq!(events.len() as i64, last - revision + 1);
                assert!(events[0].ends_with(&format!("@{revision}")), "{events:?}");
            }
        }
    }
}

#[test]
fn a_view_taken_while_a_batch_is_committed_sees_one_state() {
    let mut member = Fixture::new();
    member.put("a", "1");
    let batch = member.store.take_batch();
    member.put("a", "2");
    let view = member.store.view();
    drop(batch);
    assert_eq!(pairs_at(&view, Revision(2)), ["a=1"]);
    assert_eq!(pairs_at(&view, Revision(3)), ["a=2"]);
    assert_eq!(history_from(&view, Revision(1)), ["put a=1 @2", "put a=2 @3"]);
}

#[test]
fn views_are_consistent_under_concurrent_writes() {
    let mut member = Fixture::new();
    for key in 0..100 {
        member.put(&format!("key-{key:03}"), "0");
    }
    let (senders, readers): (Vec<_>, Vec<_>) = (0..3)
        .map(|_| {
            let (sender, views) = std::sync::mpsc::channel::<View>();
            let reader = std::thread::spawn(move || {
                let mut read = 0;
                for view in views {
                    let result = view.range(&RangeQuery::new(KeyRange::All)).unwrap();
                    assert_eq!((result.count, result.pairs.len()), (100, 100));
                    let newest = result.pairs.iter().map(|pair| pair.mod_revision).max();
                    assert_eq!(newest, Some(view.revision()));
                    let sum: i64 = result.pairs.iter().map(|pair| pair.version).sum();
                    assert_eq!(sum, view.revision().0 - 1);
                    read += 1;
                }
                read
            });
            (sender, reader)
        })
        .unzip();
    for step in 0..600 {
        let revision = member.put(&format!("key-{:03}", step * 37 % 100), &step.to_string());
        if step % 50 == 17 {
            member.commit();
        }
        if step % 100 == 60 {
            member.store.schedule_compaction(revision).unwrap();
        }
        if member.store.compact_step(20).unwrap() == mvcc::CompactionState::AwaitingCommit {
            member.commit();
        }
        for sender in &senders {
            sender.send(member.store.view()).unwrap();
        }
    }
    drop(senders);
    for reader in readers {
        assert_eq!(reader.join().unwrap(), 600);
    }
}

/// `etcdutl snapshot restore --bump-revision` writes an empty record.
#[test]
fn empty_record_from_etcdutl_bump_revision_raises_revision_but_adds_no_key() {
    let mut member = Fixture::new();
    member.put("a", "1");
    let key = b"\0\0\0\0\0\0\x03\xe8_\0\0\0\0\0\0\0\0";
    let batch = member.store.batch_mut();
    batch.put("key", Bytes::from_static(key), Bytes::new());
    let mut member = member.restart();
    assert_eq!(member.store.revision(), Revision(1000));
    assert_eq!(pairs_at(&member.store.view(), Revision(1000)), ["a=1"]);
    assert!(member.store.view().hash(None).is_ok());
    assert_eq!(member.put("b", "1"), Revision(1001));
    member.compact(Revision(1001));
    member.commit();
    assert_eq!(member.stored_positions(), ["2_0", "1000_0", "1001_0"]);
    assert_eq!(pairs_at(&member.restart().store.view(), Revision(1001)), ["a=1", "b=1"]);
}

#[test]
fn lease_attachments_are_restored_on_open() {
    let mut member = Fixture::new();
    let put = |member: &mut Fixture, key: &str, lease: i64| {
        let mut change = member.store.write_txn();
        let lease = (lease != 0).then_some(LeaseId(lease));
        change.put(key.as_bytes(), b"v", lease);
        change.finish();
    };
    put(&mut member, "stays", 5);
    put(&mut member, "moves", 5);
    put(&mut member, "moves", -6);
    put(&mut member, "lets-go", 5);
    put(&mut member, "lets-go", 0);
    put(&mut member, "ends", 5);
    member.delete("ends");
    let member = member.restart();
    assert_eq!(
        member.attached,
        [(Bytes::from("moves"), LeaseId(-6)), (Bytes::from("stays"), LeaseId(5))]
    );
}

#[test]
fn open_fails_and_names_the_corrupt_entry() {
    let long = b"\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0";
    let cases: [(&'static str, &'static [u8], &'static [u8], &str); 5] = [
        (
            "key",
            b"odd",
            b"",
            "bucket key contains the entry odd, which is not a revision",
        ),
        (
            "key",
            long,
            b"\x0a\x09short",
            "the record at revision 2_0 cannot be read",
        ),
        (
            "meta",
            b"scheduledCompactRev",
            b"x",
            "entry scheduledCompactRev, which does not hold",
        ),
        (
            "meta",
            b"finishedCompactRev",
            b"",
            "entry finishedCompactRev, which does not hold",
        ),
        (
            "key",
            b"\xff\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0",
            b"",
            "which is not a revision",
        ),
    ];
    for (bucket, key, value, expected) in cases {
        let mut member = Fixture::new();
        let mut batch = Batch::new();
        batch.put(bucket, Bytes::from_static(key), Bytes::from_static(value));
        *member.store.batch_mut() = batch;
        member.commit();
        match Store::open(member.store.committed().clone()) {
            Err(error) => assert!(error.to_string().contains(expected), "{error}"),
            Ok(_) => panic!("{expected}: was accepted"),
        }
    }
}

#[test]
fn revision_errors_use_etcd_messages() {
    let mut member = Fixture::new();
    for value in 0..5 {
        member.put("a", &value.to_string());
    }
    member.compact(Revision(4));
    let view = member.store.view();
    let run_query = |revision| {
        let query = query_at(single("a"), revision);
        view.range(&query).map(|result| result.count)
    };
    assert_eq!(run_query(4).unwrap(), 1);
    let refused = run_query(3).unwrap_err();
    assert!(matches!(refused, ReadError::Rejected(RevisionError::Compacted { .. })));
    assert_eq!(refused.to_string(), "mvcc: required revision has been compacted");
    let refused = run_query(7).unwrap_err();
    assert_eq!(refused.to_string(), "mvcc: required revision is a future revision");
    assert!(view.history(Revision(3)).is_err());
    assert_eq!(view.history(Revision(99)).unwrap().count(), 0);
}

#[test]
#[should_panic(expected = "dropped before it was finished")]
fn dropping_an_unfinished_write_txn_with_changes_panics() {
    let mut member = Fixture::new();
    member.store.write_txn().put(b"k", b"v", None);
}

/// The index is built in chunks, so the history of a key must be merged across chunks.
#[test]
fn index_rebuilt_in_several_chunks_keeps_every_key_history() {
    let mut member = Fixture::new();
    for revision in 0..3_000_usize {
        let mut change = member.store.write_txn();
        for sub in 0..50 {
            let key = format!("/registry/{:05}", (revision * 7919 + sub * 104_729) % 20_011);
            match (revision + sub) % 5 {
                0 => drop(change.delete_range(&single(&key))),
                _ => drop(change.put(key.as_bytes(), b"", None)),
            }
        }
        change.finish();
    }
    member.commit();
    let live = member.store.view();
    let restored = member.crash();
    let view = restored.store.view();
    assert_eq!(view.revision(), live.revision());
    for revision in (2..=live.revision().0).step_by(211) {
        assert_eq!(pairs_at(&view, Revision(revision)), pairs_at(&live, Revision(revision)));
    }
    assert_eq!(view.hash(None).unwrap(), live.hash(None).unwrap());
}

#[test]
fn range_sorted_by_a_number_reads_only_the_records_up_to_its_limit() {
    let mut member = Fixture::new();
    for key in ["d", "b", "e", "a", "c"] {
        member.put(key, "");
    }
    member.commit();

    // A read of the record of "e" would fail.
    let mut removal = storage::Batch::new();
    removal.delete("key", member.entries()[2].0.to_vec().into());
    member.edit_while_open(removal);
    assert!(member.store.get(b"e").is_err());

    for (order, expected) in [(RangeOrder::Ascending, b"d"), (RangeOrder::Descending, b"c")] {
        let query = RangeQuery {
            limit: NonZeroUsize::new(1),
            sort_by: SortBy::CreateRevision,
            order,
            ..RangeQuery::new(KeyRange::All)
        };
        let result = member.store.range(&query).unwrap();
        assert_eq!((result.pairs[0].key(), result.more), (&expected[..], true));
    }
}
