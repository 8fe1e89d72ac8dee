//! A stream with many watchers, driven step by step.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;
use mvcc::{KeyRange, Revision, Store};
use proptest::prelude::*;

use crate::cohorts::CohortIndex;
use crate::event::EventField;
use crate::missed::MissedChanges;
use crate::{
    EncodedEvents, Limits, NewWatcher, OutgoingEvents, PendingDeliveries, ProgressMark, WatchFilter, WatchSink,
    WatcherStream, Watchers,
};

/// A sink that records responses and reports that it is full after `capacity` of them.
#[derive(Default)]
struct Recorder {
    capacity: usize,
    responses: Vec<(i64, EncodedEvents)>,
    /// Each progress notification, with the number of responses that preceded it.
    progress: Vec<(usize, Revision)>,
}

impl WatchSink for Recorder {
    fn send_events(&mut self, events: OutgoingEvents<'_>, ids: impl Iterator<Item = i64>) {
        for id in ids.take(self.capacity) {
            self.responses.push((id, events.encoded.clone()));
            self.capacity -= 1;
        }
    }

    fn is_full(&self) -> bool {
        self.capacity == 0
    }

    fn send_progress(&mut self, _: Option<i64>, revision: Revision) {
        self.progress.push((self.responses.len(), revision));
    }

    fn send_compacted(&mut self, _: i64, _: Revision) {
        panic!("nothing is compacted");
    }
}

struct Fixture {
    store: Store,
    watchers: Arc<Watchers>,
    pending: Option<PendingDeliveries>,
    stream: WatcherStream,
    client: Recorder,
    /// Whether new watchers ask for progress notifications.
    progress_notify: bool,
}

fn interest(keys: KeyRange, previous: bool) -> WatchFilter {
    WatchFilter {
        keys,
        puts: true,
        deletes: true,
        prev_kv: previous,
        fragment: false,
    }
}

impl Fixture {
    fn new(limits: Limits) -> Fixture {
        let disk = Arc::new(storage::disk::simulated::SimulatedDisk::new());
        let store = storage::Store::create(disk, "/db".as_ref()).expect("a store");
        let watchers = Arc::new(Watchers::new(Revision(1), limits));
        Fixture {
            store: Store::open(store.committed().clone()).expect("open").store,
            stream: WatcherStream::open(watchers.clone()),
            watchers,
            pending: None,
            client: Recorder::default(),
            progress_notify: false,
        }
    }

    fn revision(&mut self) -> Revision {
        self.store.view().revision()
    }

    fn add(&mut self, id: i64, interest: WatchFilter, start: Revision) {
        let new = NewWatcher {
            interest,
            start,
            progress_notify: self.progress_notify,
        };
        let revision = self.revision();
        self.stream.add(id, new, revision);
    }

    /// Puts these keys in one revision.
    fn put(&mut self, keys: impl IntoIterator<Item = u16>, value_bytes: usize) {
        let mut change = self.store.write_txn();
        for key in keys {
            change.put(&key.to_be_bytes(), &vec![7; value_bytes], None);
        }
        let changes = change.finish().into_iter().collect();
        self.watchers.publish(self.store.view(), changes);
    }

    /// Runs half an iteration of the delivering thread: either takes the inbox or delivers what was taken. Returns
    /// whether there was work.
    fn deliver(&mut self) -> bool {
        if let Some(pending) = self.pending.take() {
            self.watchers.deliver(pending);
            return true;
        }
        self.pending = self.watchers.take(Waker::noop());
        self.pending.is_some()
    }

    /// Runs one action of the stream's task. Returns whether there was work to do.
    fn send(&mut self, capacity: usize) -> bool {
        self.client.capacity = capacity;
        if self.stream.has_unsent() {
            self.stream.send_unsent(&mut self.client);
        } else if let Some(delivery) = self.stream.try_next() {
            let delivered = self.stream.deliver(delivery, &mut self.client);
            delivered.expect("not stopped");
        } else if self.stream.unsynced_count() > 0 {
            let view = self.store.view();
            let plan = self.stream.catch_up().plan(&view, usize::MAX);
            let step = plan.and_then(|plan| plan.read(|bytes| bytes)).expect("history");
            self.stream.apply_catch_up(step, &mut self.client);
        } else if self.stream.can_follow_progress() {
            self.stream.follow_progress();
        } else {
            return false;
        }
        true
    }

    fn run_until_idle(&mut self) {
        while self.deliver() | self.send(usize::MAX) {}
    }

    /// The encoding of the events from revision `first` up to `last`.
    fn expected(&mut self, interest: &WatchFilter, first: Revision, last: Revision) -> Vec<u8> {
        let (view, mut bytes) = (self.store.view(), Vec::new());
        for event in view.history(first).expect("history") {
            let event = event.expect("an event");
            let matches = interest.keys.contains(event.pair.key()) && interest.matches_kind(&event);
            if event.position.revision <= last && matches {
                let field = EventField::read(&event, interest.prev_kv, &view);
                field.expect("a pair").encode(&mut bytes);
            }
        }
        bytes
    }

    /// The events in these responses that are for one watcher.
    fn received(&self, id: i64, responses: std::ops::Range<usize>) -> Vec<u8> {
        self.client.responses[responses]
            .iter()
            .filter(|(to, _)| *to == id)
            .flat_map(|(_, encoded)| encoded.chunks.concat())
            .collect()
    }
}

/// If streams shared a lock with the delivering thread, this test would deadlock.
#[test]
fn stream_operations_do_not_block_on_delivery() {
    let mut fixture = Fixture::new(Limits::default());
    let watchers = fixture.watchers.clone();
    let _delivering = watchers.groups();
    drop(WatcherStream::open(watchers.clone()));
    fixture.add(1, interest(KeyRange::All, false), Revision(0));
    fixture.stream.mark(Revision(1), ProgressMark::Requested);
    assert!(fixture.stream.cancel(1));
}

/// [WA-17]
#[test]
fn progress_follows_the_revision_only_if_all_watchers_want_notifications() {
    for (wanted, expected) in [([true, true], &[1, 1, 2, 4][..]), ([true, false], &[1, 1])] {
        let mut fixture = Fixture::new(Limits::default());
        for (id, progress_notify) in (0..).zip(wanted) {
            fixture.progress_notify = progress_notify;
            fixture.add(id, interest(KeyRange::Single(key(9)), false), Revision(0));
        }
        for _ in 0..2 {
            fixture.stream.mark(Revision(1), ProgressMark::Requested);
            fixture.run_until_idle();
        }
        for writes in [1, 0, 2] {
            (0..writes).for_each(|_| fixture.put([0], 1));
            fixture.run_until_idle();
        }
        let notified = fixture.client.progress.iter().map(|(_, revision)| revision.0);
        assert_eq!(Vec::from_iter(notified), expected);
    }
}

#[test]
fn large_revision_is_encoded_once_and_sent_with_backpressure() {
    for is_live in [true, false] {
        let mut fixture = Fixture::new(Limits::default());
        if !is_live {
            fixture.put(0..5000, 10);
        }
        for id in 0..3 {
            fixture.add(id, interest(KeyRange::All, false), Revision(2));
        }
        if is_live {
            fixture.put(0..5000, 10);
        }
        while fixture.deliver() {}
        fixture.send(1);
        assert_eq!(fixture.client.responses.len(), 1);
        fixture.stream.cancel(1);
        fixture.run_until_idle();
        let [(0, first), (2, second)] = &fixture.client.responses[..] else {
            panic!("other responses");
        };
        assert!(Arc::ptr_eq(&first.chunks, &second.chunks));
        assert!(first.events == 5000 && first.chunks.len() < 5);
    }
}

#[test]
fn revision_larger_than_pending_bytes_limit_is_read_from_history() {
    let mut fixture = Fixture::new(Limits {
        pending_bytes: 1000,
        ..Limits::default()
    });
    fixture.add(0, interest(KeyRange::All, false), Revision(0));
    fixture.put(0..3, 500);
    while fixture.deliver() {}
    fixture.send(1);
    assert_eq!(fixture.stream.unsynced_count(), 1);
    fixture.run_until_idle();
    assert_eq!(fixture.client.responses[0].1.events, 3);
}

/// [X4] The client holds on to its responses, as a connection does when its socket buffer is full.
#[test]
fn large_events_are_read_from_history_once_unsent_bytes_limit_is_reached() {
    let mut fixture = Fixture::new(Limits {
        unsent_bytes: 150_000,
        ..Limits::default()
    });
    fixture.add(0, interest(KeyRange::All, false), Revision(0));
    let is_live = |fixture: &mut Fixture, value_bytes| {
        fixture.put(0..1, value_bytes);
        while fixture.deliver() {}
        fixture.send(1);
        let is_live = fixture.stream.unsynced_count() == 0;
        fixture.run_until_idle();
        is_live
    };
    assert!(is_live(&mut fixture, 100_000));
    assert!(!is_live(&mut fixture, 100_000));
    assert!(is_live(&mut fixture, 100));
    assert_eq!(fixture.client.responses.len(), 3);
    fixture.client.responses.clear();
    assert!(is_live(&mut fixture, 100_000));
}

#[test]
fn catch_up_step_exceeds_byte_limit_only_for_a_single_revision() {
    let mut fixture = Fixture::new(Limits {
        catch_up_bytes: 2500,
        ..Limits::default()
    });
    for keys in [1, 1, 1, 3, 1, 2] {
        fixture.put(0..keys, 1000);
    }
    fixture.add(0, interest(KeyRange::All, false), Revision(2));
    fixture.run_until_idle();
    let counts: Vec<usize> = fixture
        .client
        .responses
        .iter()
        .map(|(_, encoded)| encoded.events)
        .collect();
    assert_eq!(counts, [2, 1, 3, 1, 2]);
}

fn key(number: u16) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

fn key_range(from: u16, to: u16) -> KeyRange {
    KeyRange::Range {
        from: key(from),
        to: key(to),
    }
}

#[test]
fn catch_up_reads_few_records_that_it_does_not_deliver() {
    let mut fixture = Fixture::new(Limits::default());
    // Key 0 never changes, key 1 at the start, key 2 at the end, and key 3 often.
    fixture.put([1], 1);
    for round in 0..200 {
        let first = 100 + round * 100;
        fixture.put((first..first + 100).chain([3]), 1);
    }
    fixture.put([2], 1);

    let view = fixture.store.view();
    for (keys, first, expected) in [
        (KeyRange::Single(key(0)), 2, 0),
        (KeyRange::Single(key(1)), 2, 1),
        (KeyRange::Single(key(2)), 2, 1),
        (KeyRange::Single(key(3)), 2, 200),
        (key_range(0, 4), 2, 202),
        (key_range(10_000, 10_050), 2, 50),
        (key_range(100, 10_100), 103, 0),
        (KeyRange::From(key(19_000)), 2, 1100),
    ] {
        fixture.add(0, interest(keys.clone(), false), Revision(first));
        let cohorts = CohortIndex::new(fixture.stream.catch_up().unsynced.into());
        let (mut missed, mut events) = (MissedChanges::new(&view, &cohorts), 0);
        let read = missed.read(|_, _| {
            events += 1;
            Ok(ControlFlow::Continue(()))
        });
        read.expect("history");
        assert_eq!(events, expected, "{keys:?}");
        assert!(missed.skipped <= 16 + events, "{keys:?}: {}", missed.skipped);

        fixture.send(1);
        assert_eq!(fixture.stream.unsynced_count(), 0, "{keys:?}: one step is enough");
        fixture.stream.cancel(0);
    }
}

/// Puts the first so many keys from a key on, or deletes them.
fn change() -> impl Strategy<Value = (bool, u16, u16)> {
    let first = prop_oneof![0..4u16, 0..1000u16];
    (
        prop::bool::weighted(0.8),
        first,
        prop_oneof![4 => 1..3u16, 1 => 1..200u16],
    )
}

fn filter() -> impl Strategy<Value = WatchFilter> {
    let keys = prop_oneof![
        prop_oneof![0..4u16, 0..1000u16].prop_map(|number| KeyRange::Single(key(number))),
        (0..1000u16, prop_oneof![1..10u16, 1..400u16]).prop_map(|(from, length)| key_range(from, from + length)),
        (0..1200u16).prop_map(|from| KeyRange::From(key(from))),
    ];
    (keys, any::<bool>(), 0..8).prop_map(|(keys, previous, kinds)| WatchFilter {
        puts: kinds != 0,
        deletes: kinds != 1,
        ..interest(keys, previous)
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn catch_up_equals_a_scan_of_the_history(
        transactions in prop::collection::vec(prop::collection::vec(change(), 1..4), 1..200),
        compaction in prop::option::of(any::<prop::sample::Index>()),
        watchers in prop::collection::vec((filter(), prop_oneof![Just(0), 0..100i64]), 1..4),
        catch_up_revisions in prop::sample::select(vec![3, 1000]),
        catch_up_bytes in prop::sample::select(vec![2000, 1 << 20]),
    ) {
        let mut fixture = Fixture::new(Limits { catch_up_revisions, catch_up_bytes, ..Limits::default() });
        for changes in transactions {
            let mut txn = fixture.store.write_txn();
            for (is_put, first, count) in changes {
                if is_put {
                    (first..first + count).for_each(|number| _ = txn.put(&key(number), b"value", None));
                } else {
                    txn.delete_range(&key_range(first, first + count));
                }
            }
            txn.finish();
        }
        let (revision, mut oldest) = (fixture.revision(), Revision(1));
        if let Some(index) = compaction {
            oldest.0 += index.index(revision.0 as usize) as i64 / 2;
            fixture.store.schedule_compaction(oldest).expect("a valid revision");
            fixture.store.compact_step(usize::MAX).expect("a step");
        }

        for (id, (interest, offset)) in (0..).zip(&watchers) {
            fixture.add(id, interest.clone(), Revision(oldest.0 + offset));
        }
        fixture.run_until_idle();
        for (id, (interest, offset)) in (0..).zip(&watchers) {
            let expected = fixture.expected(interest, Revision(oldest.0 + offset), revision);
            prop_assert!(fixture.received(id, 0..fixture.client.responses.len()) == expected, "watcher {id}");
        }
    }
}

/// If the work were quadratic in the number of watchers, this test would take minutes.
#[test]
fn adding_and_cancelling_many_watchers_of_one_key_is_not_quadratic() {
    const WATCHERS: i64 = 200_000;
    let mut fixture = Fixture::new(Limits::default());
    for id in 0..WATCHERS {
        fixture.add(id, interest(KeyRange::All, false), Revision(0));
    }
    for id in 1..WATCHERS {
        fixture.stream.cancel(id);
    }
    fixture.put([0], 1);
    fixture.run_until_idle();
    assert!(matches!(fixture.client.responses[..], [(0, _)]));
}

#[derive(Debug, Clone)]
enum Action {
    /// Cancels the watcher with this ID if it exists. Otherwise creates the watcher, with a start revision relative to
    /// the current revision.
    Toggle(i64, WatchFilter, i64),
    Put(Vec<u16>, usize),
    Deliver,
    Send(usize),
    RequestProgress,
}

fn action() -> impl Strategy<Value = Action> {
    let keys = prop_oneof![
        Just(KeyRange::All),
        (0..2u16).prop_map(|number| KeyRange::Single(key(number))),
        Just(KeyRange::From(key(2))),
    ];
    let toggle = (0..6i64, keys, any::<bool>(), -4..4i64);
    let put = (
        prop::sample::subsequence(vec![0, 1, 2, 3], 1..=4).prop_shuffle(),
        prop::sample::select(vec![0, 10, 10, 3000, 30_000]),
    );
    prop_oneof![
        2 => toggle.prop_map(|(id, keys, previous, start)| Action::Toggle(id, interest(keys, previous), start)),
        3 => put.prop_map(|(keys, bytes)| Action::Put(keys, bytes)),
        4 => Just(Action::Deliver),
        4 => (1..3usize).prop_map(Action::Send),
        1 => Just(Action::RequestProgress),
    ]
}

proptest! {
    /// [WA-11], [WA-16], [WA-19]
    #[test]
    fn every_interleaving_delivers_each_event_once_and_in_order(
        actions in prop::collection::vec(action(), 0..100),
        queued in prop::sample::select(vec![1, 3, 100]),
        progress_notify in any::<bool>(),
    ) {
        let mut fixture = Fixture::new(Limits {
            pending_bytes: 150_000,
            queued_deliveries: queued,
            catch_up_revisions: 3,
            catch_up_bytes: 10_000,
            ..Limits::default()
        });
        fixture.progress_notify = progress_notify;
        // For each watcher id: its filter, its first revision, and the number of responses before its creation.
        let mut live: BTreeMap<i64, (WatchFilter, Revision, usize)> = BTreeMap::new();
        for action in actions {
            let (revision, responses) = (fixture.revision(), fixture.client.responses.len());
            match action {
                Action::Toggle(id, interest, start) => {
                    if let Some((interest, first, since)) = live.remove(&id) {
                        let expected = fixture.expected(&interest, first, revision);
                        prop_assert!(expected.starts_with(&fixture.received(id, since..responses)));
                        fixture.stream.cancel(id);
                    } else {
                        let first = Revision((revision.0 + start).max(1));
                        fixture.add(id, interest.clone(), first);
                        live.insert(id, (interest, first, responses));
                    }
                }
                Action::Put(keys, bytes) => fixture.put(keys, bytes),
                Action::Deliver => _ = fixture.deliver(),
                Action::Send(capacity) => _ = fixture.send(capacity),
                Action::RequestProgress => fixture.stream.mark(revision, ProgressMark::Requested),
            }
            let new = &fixture.client.responses[responses..];
            prop_assert!(new.iter().all(|(id, _)| live.contains_key(id)));
            if let Some((responses, progress)) = fixture.client.progress.pop() {
                for (id, (interest, first, since)) in &live {
                    let expected = fixture.expected(interest, *first, progress);
                    prop_assert!(fixture.received(*id, *since..responses).starts_with(&expected));
                }
            }
        }
        fixture.run_until_idle();
        let (revision, responses) = (fixture.revision(), fixture.client.responses.len());
        for (id, (interest, first, since)) in live {
            let expected = fixture.expected(&interest, first, revision);
            prop_assert!(fixture.received(id, since..responses) == expected, "watcher {id}");
        }
    }
}
