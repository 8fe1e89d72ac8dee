//! Compares the store with a simple model: one map per revision.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;

use bytes::Bytes;
use mvcc::{
    ChangePosition, CompactionState, Event, EventKind, KeyRange, KeyValue, LeaseId, RangeContent, RangeOrder,
    RangeQuery, ReadError, RecordKey, Revision, RevisionError, RevisionFilters, SortBy, View,
};
use proptest::prelude::*;

use crate::fixture::{Fixture, query_at};

/// A pair in the model.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Pair {
    value: Vec<u8>,
    create: i64,
    modified: i64,
    version: i64,
    lease: i64,
}

type Map = BTreeMap<Vec<u8>, Pair>;

/// The pairs, the count, and whether there are more pairs.
type ModelResult = (Vec<(Vec<u8>, Pair)>, u64, bool);

/// The expected content of the store.
#[derive(Debug, Clone)]
struct Model {
    /// The map at each revision.
    maps: Vec<Map>,
    /// Changes of each revision: the key, and the pair unless it was deleted.
    changes: Vec<Vec<(Vec<u8>, Option<Pair>)>>,
    compacted: Option<i64>,
}

#[derive(Debug, Clone)]
enum Operation {
    Put { key: Vec<u8>, value: Vec<u8>, lease: i64 },
    Delete(KeyRange),
}

#[derive(Debug, Clone)]
enum Step {
    Transaction(Vec<Operation>),
    Query(Box<RangeQuery>, i64),
    KeepView,
    Commit,
    CommitAround(Vec<Operation>),
    Compact { back: i64 },
    CompactSteps { count: usize, entries: usize },
    Checkpoint,
    Restart,
    Crash,
}

impl Model {
    fn new() -> Model {
        Model {
            maps: vec![Map::new(); 2],
            changes: vec![vec![]; 2],
            compacted: None,
        }
    }

    fn revision(&self) -> i64 {
        self.maps.len() as i64 - 1
    }

    fn apply(&mut self, operations: &[Operation]) {
        let next = self.revision() + 1;
        let mut map = self.maps[self.revision() as usize].clone();
        let mut changes = Vec::new();
        for operation in operations {
            match operation {
                Operation::Put { key, value, lease } => {
                    let before = map.get(key);
                    let pair = Pair {
                        value: value.clone(),
                        create: before.map_or(next, |pair| pair.create),
                        modified: next,
                        version: before.map_or(1, |pair| pair.version + 1),
                        lease: *lease,
                    };
                    map.insert(key.clone(), pair.clone());
                    changes.push((key.clone(), Some(pair)));
                }
                Operation::Delete(range) => {
                    let keys: Vec<_> = map.keys().filter(|key| range.contains(key)).cloned().collect();
                    for key in keys {
                        map.remove(&key);
                        changes.push((key, None));
                    }
                }
            }
        }
        if !changes.is_empty() {
            self.maps.push(map);
            self.changes.push(changes);
        }
    }

    fn range(&self, query: &RangeQuery) -> Result<ModelResult, RevisionError> {
        let current = self.revision();
        let at = query.revision.map_or(current, |revision| revision.0);
        if at > current {
            return Err(RevisionError::FutureRevision {
                current: Revision(current),
            });
        }
        if let Some(compacted) = self.compacted.filter(|compacted| at < *compacted) {
            return Err(RevisionError::Compacted {
                oldest: Revision(compacted),
            });
        }
        let mut pairs: Vec<_> = self.maps[at as usize]
            .iter()
            .filter(|(key, _)| query.keys.contains(key))
            .map(|(key, pair)| (key.clone(), pair.clone()))
            .collect();
        let count = pairs.len() as u64;
        if query.content == RangeContent::CountOnly {
            return Ok((vec![], count, false));
        }
        let limit = query.limit.map_or(usize::MAX, |limit| limit.get());
        let filters = &query.filters;
        if query.order == RangeOrder::Unspecified && !filters.is_set() {
            pairs.truncate(limit.saturating_add(1));
        }
        let inside = |value: i64, min: Option<Revision>, max: Option<Revision>| {
            min.is_none_or(|min| value >= min.0) && max.is_none_or(|max| value <= max.0)
        };
        let (min, max) = (filters.mod_revision_min, filters.mod_revision_max);
        pairs.retain(|(_, pair)| inside(pair.modified, min, max));
        let (min, max) = (filters.create_revision_min, filters.create_revision_max);
        pairs.retain(|(_, pair)| inside(pair.create, min, max));
        pairs.sort_by_cached_key(|pair| sort_value(query, pair));
        if query.order == RangeOrder::Descending {
            pairs.reverse();
        }
        let more = pairs.len() > limit;
        pairs.truncate(limit);
        if query.content == RangeContent::KeysOnly {
            pairs.iter_mut().for_each(|(_, pair)| pair.value.clear());
        }
        Ok((pairs, count, more))
    }
}

fn to_model(pair: &KeyValue) -> (Vec<u8>, Pair) {
    let model_pair = Pair {
        value: pair.value().to_vec(),
        create: pair.create_revision.0,
        modified: pair.mod_revision.0,
        version: pair.version,
        lease: pair.lease.map_or(0, |lease| lease.0),
    };
    (pair.key().to_vec(), model_pair)
}

fn sort_value(query: &RangeQuery, pair: &(Vec<u8>, Pair)) -> (Vec<u8>, i64) {
    match query.sort_by {
        SortBy::Key => (pair.0.clone(), 0),
        SortBy::Value => (pair.1.value.clone(), 0),
        SortBy::Version => (vec![], pair.1.version),
        SortBy::CreateRevision => (vec![], pair.1.create),
        SortBy::ModRevision => (vec![], pair.1.modified),
    }
}

fn check_query(view: &View, model: &Model, query: &RangeQuery) {
    let result = match (view.range(query), model.range(query)) {
        (Err(ReadError::Rejected(error)), expected) => {
            assert_eq!(Err(error), expected);
            return;
        }
        (result, expected) => (result.unwrap(), expected.unwrap()),
    };
    let (result, (pairs, count, more)) = result;
    let lease_of = |key: &[u8]| view.get(key, None).expect("readable")?.lease;
    assert_eq!(view.range_with_leases(query, &lease_of).unwrap(), result, "{query:?}");
    if query.is_list() {
        let mut buffer = Default::default();
        let list = view.records(query, lease_of, &mut buffer).expect("readable");
        let records = result.pairs.iter().map(|pair| &pair.record()[..]);
        assert!(list.records.iter().copied().eq(records), "{query:?}");
        assert_eq!(
            (list.count, list.more, list.revision),
            (result.count, result.more, result.revision)
        );
    }
    assert_eq!((result.count, result.more), (count, more), "{query:?}");
    assert_eq!(result.revision.0, model.revision());
    let found: Vec<_> = result.pairs.iter().map(to_model).collect();
    // Pairs with equal sort keys may be in any order, and any of them may be cut off by the limit.
    let keys = |list: &[_]| list.iter().map(|pair| sort_value(query, pair)).collect::<Vec<_>>();
    assert_eq!(keys(&found), keys(&pairs), "{query:?}");
    if query.limit.is_none() || query.sort_by == SortBy::Key {
        let sorted = |mut list: Vec<(Vec<u8>, Pair)>| {
            list.sort_by(|left, right| left.0.cmp(&right.0));
            list
        };
        assert_eq!(sorted(found), sorted(pairs), "{query:?}");
    }
}

/// Checks that everything readable equals the model.
fn check_view(view: &View, model: &Model) {
    assert_eq!(view.revision().0, model.revision());
    assert_eq!(view.compact_revision().map(|revision| revision.0), model.compacted);
    assert_eq!(view.verify_all_checksums().unwrap().problem(), None);
    let oldest = model.compacted.unwrap_or(0).max(1);
    for at in oldest..=model.revision() {
        let query = query_at(KeyRange::All, at);
        check_query(view, model, &query);
    }
    let mut actual_history = Vec::new();
    for event in view.history(Revision(oldest)).unwrap() {
        let event = event.unwrap();
        let at = event.position.revision.0;
        assert_eq!(event.pair.mod_revision.0, at);
        let (key, pair) = to_model(&event.pair);
        let before = model.maps[at as usize - 1].get(&key);
        if at > oldest {
            let creation = event.is_creation();
            let previous = view.previous(&event).unwrap().map(|pair| to_model(&pair).1);
            assert_eq!(previous.as_ref(), before.filter(|_| !creation));
        }
        actual_history.push((at, key, (event.kind == EventKind::Put).then_some(pair)));
    }
    let expected = (oldest..=model.revision()).flat_map(|at| {
        model.changes[at as usize]
            .iter()
            .map(move |(key, pair)| (at, key.clone(), pair.clone()))
    });
    // At the compacted revision itself, only the changes that its readers and watchers need remain.
    let above = |list: Vec<(i64, Vec<u8>, Option<Pair>)>| {
        list.into_iter()
            .filter(|change| Some(change.0) != model.compacted)
            .collect::<Vec<_>>()
    };
    assert_eq!(above(actual_history), above(expected.collect()));
    check_versions(view, model, oldest);
    check_change_search(view, Revision(oldest + 1));
}

/// Checks that repeated searches of the index find the same changes as a scan. The ranges overlap.
fn check_change_search(view: &View, first: Revision) {
    let scanned: Vec<Event> = view.history(first).unwrap().map(Result::unwrap).collect();
    let Some(sample) = scanned.last().map(|event| event.pair.key_bytes()) else {
        return;
    };
    let ranges = [
        (KeyRange::From(sample.clone()), Revision(first.0 + 3)),
        (KeyRange::Single(sample), first),
    ];
    let is_requested = |event: &&Event| {
        let mut ranges = ranges.iter();
        ranges.any(|(keys, first)| keys.contains(event.pair.key()) && event.position.revision >= *first)
    };

    let (mut from, mut positions) = (ChangePosition::first(first), Vec::new());
    while from.revision <= view.revision() {
        let ranges = ranges.iter().map(|(keys, first)| (keys, *first));
        let found = view.find_changes(ranges, from, 3, usize::MAX).unwrap();
        assert!(found.positions.len() <= 3);
        positions.extend(found.positions);
        from = found.end;
    }
    let found: Vec<Event> = view.events_at(positions).map(Result::unwrap).collect();
    assert!(found.iter().eq(scanned.iter().filter(is_requested)));
}

/// Checks that the versions of all keys are the changes after the compaction plus the values that were current at the
/// compacted revision. Queries for a single key, which use the index, must return the same versions.
fn check_versions(view: &View, model: &Model, oldest: i64) {
    let versions = |keys: &KeyRange| -> Vec<_> {
        let events = view
            .versions(keys, ChangePosition::first(Revision(0)))
            .unwrap()
            .map(|event| event.unwrap());
        // The index may lack a tombstone at exactly the compacted revision.
        let survives =
            |event: &Event| event.kind == EventKind::Put || Some(event.position.revision.0) != model.compacted;
        events
            .filter(survives)
            .map(|event| {
                let is_put = event.kind == EventKind::Put;
                (event.position, is_put, to_model(&event.pair))
            })
            .collect()
    };
    let all = versions(&KeyRange::All);
    let current: Vec<_> = model.maps[oldest as usize].clone().into_iter().collect();
    let (kept, changed): (Vec<_>, Vec<_>) = all.iter().cloned().partition(|(at, ..)| at.revision.0 <= oldest);
    let mut kept: Vec<_> = kept.into_iter().map(|(_, _, pair)| pair).collect();
    kept.sort_by_key(|(key, _)| key.clone());
    assert_eq!(kept, current);
    let changes = &model.changes[oldest as usize + 1..];
    assert_eq!(changed.len(), changes.iter().map(Vec::len).sum::<usize>());
    let keys = all.iter().map(|(_, _, (key, _))| key);
    for key in keys.collect::<BTreeSet<_>>() {
        let own = all.iter().filter(|(_, _, (other, _))| other == key);
        let single = KeyRange::Single(Bytes::copy_from_slice(key));
        assert_eq!(versions(&single), own.cloned().collect::<Vec<_>>());
    }
}

/// Applies the operations to the store and checks each result.
fn transact(member: &mut Fixture, model: &mut Model, operations: &[Operation]) {
    let mut change = member.store.write_txn();
    for (done, operation) in operations.iter().enumerate() {
        let mut inside = model.clone();
        inside.apply(&operations[..done]);
        let map = &inside.maps[inside.revision() as usize];
        assert_eq!(change.revision().0, inside.revision());
        match operation {
            Operation::Put { key, value, lease } => {
                let lease = Some(*lease).filter(|id| *id != 0).map(LeaseId);
                let put = change.put(key, value, lease);
                let previous = put.previous.map(|at| to_model(&change.pair(at).unwrap()).1);
                assert_eq!(previous.as_ref(), map.get(key));
                assert_eq!(change.get(key).unwrap().map(|pair| pair.version), Some(put.version));
            }
            Operation::Delete(range) => {
                let removed: Vec<_> = change
                    .delete_range(range)
                    .into_iter()
                    .map(|removed| to_model(&change.pair(removed.previous).unwrap()))
                    .collect();
                let expected: Vec<_> = map
                    .iter()
                    .filter(|(key, _)| range.contains(key))
                    .map(|(key, pair)| (key.clone(), pair.clone()))
                    .collect();
                assert_eq!(removed, expected);
            }
        }
    }
    let changed = change.finish();
    model.apply(operations);
    match changed {
        None => assert_eq!(member.store.revision().0, model.revision()),
        Some(changed) => {
            assert_eq!(changed.revision.0, model.revision());
            assert_eq!(changed.events.len(), model.changes[changed.revision.0 as usize].len());
        }
    }
}

fn run(steps: Vec<Step>) {
    let mut member = Fixture::new();
    let mut model = Model::new();
    let mut durable = model.clone();
    let mut kept: Vec<(View, Model)> = Vec::new();
    for step in steps {
        match step {
            Step::Transaction(operations) => transact(&mut member, &mut model, &operations),
            Step::Query(query, back) => {
                let revision = (back >= -1).then(|| Revision(model.revision() - back));
                let query = RangeQuery { revision, ..*query };
                if query.revision.is_none_or(|revision| revision.0 > 0) {
                    check_query(&member.store.view(), &model, &query);
                }
            }
            Step::KeepView => kept.push((member.store.view(), model.clone())),
            Step::Commit => {
                member.commit();
                durable = model.clone();
            }
            Step::CommitAround(operations) => {
                durable = model.clone();
                member.commit_around(|member| transact(member, &mut model, &operations));
            }
            Step::Compact { back } => {
                let at = model.revision() - back;
                let refused = model.compacted.is_some_and(|compacted| at <= compacted);
                if at >= 0 {
                    assert_eq!(
                        member.store.schedule_compaction(Revision(at)).is_err(),
                        refused || at > model.revision()
                    );
                    if !refused && at <= model.revision() {
                        model.compacted = Some(at);
                    }
                }
            }
            Step::CompactSteps { count, entries } => {
                for _ in 0..count {
                    if member.store.compact_step(entries).unwrap() == CompactionState::AwaitingCommit {
                        member.commit();
                        durable = model.clone();
                    }
                }
            }
            Step::Checkpoint => {
                let attached = model.maps[model.revision() as usize]
                    .iter()
                    .filter(|(_, pair)| pair.lease != 0);
                member.write_checkpoint(attached.map(|(key, pair)| (&key[..], LeaseId(pair.lease))));
            }
            Step::Restart => {
                member = member.restart();
                durable = model.clone();
                check_view(&member.store.view(), &model);
            }
            Step::Crash => {
                member = member.crash();
                model = durable.clone();
                check_view(&member.store.view(), &model);
            }
        }
        assert_eq!(member.store.revision().0, model.revision());
    }
    check_view(&member.store.view(), &model);
    kept.push((member.store.view(), model.clone()));
    member.finish_compaction(3);
    check_hashes_and_restart(member, &model);
    for (view, model) in &kept {
        check_view(view, model);
    }
}

/// After a compaction the file has exactly the expected records, and a restart does not change the hashes.
fn check_hashes_and_restart(member: Fixture, model: &Model) {
    let hashes = |member: &Fixture| -> Vec<_> {
        let oldest = model.compacted.unwrap_or(0) + 1;
        (oldest..=model.revision())
            .map(|at| member.store.view().hash(Some(Revision(at))).unwrap())
            .collect()
    };
    let before = hashes(&member);
    let member = member.restart();
    for hash in &before {
        assert_eq!(hash.hash, expected_hash(&member, model, hash.revision.0), "{hash:?}");
    }
    assert_eq!(hashes(&member), before);
    check_view(&member.store.view(), model);
    assert_eq!(member.stored_positions(), expected_records(model));
    let leases: Vec<_> = model.maps[model.revision() as usize]
        .iter()
        .filter(|(_, pair)| pair.lease != 0)
        .map(|(key, pair)| (Bytes::copy_from_slice(key), LeaseId(pair.lease)))
        .collect();
    assert_eq!(member.attached, leases);
}

/// The hash according to its definition, over the records that remain after a finished compaction.
fn expected_hash(member: &Fixture, model: &Model, at: i64) -> u32 {
    let compacted = model.compacted.unwrap_or(-1);
    let mut newest: BTreeMap<&[u8], (i64, u32, bool)> = BTreeMap::new();
    for (revision, changes) in (0..).zip(&model.changes).take(at as usize + 1) {
        for (sub, (key, pair)) in (0..).zip(changes) {
            newest.insert(key, (revision, sub, pair.is_some()));
        }
    }
    let keep: Vec<_> = newest.into_values().filter(|(_, _, live)| *live).collect();
    let mut hash = crc32c::crc32c(b"key");
    for (stored, record) in member.entries() {
        let key = RecordKey::decode(&stored).expect("a record's key");
        let revision = key.position.revision.0;
        let kept = keep.contains(&(revision, key.position.sub, true));
        let skipped = revision > at
            || (revision <= compacted && !keep.is_empty() && !kept)
            || (revision == compacted && key.tombstone);
        if !skipped {
            hash = crc32c::crc32c_append(hash, &stored);
            hash = crc32c::crc32c_append(hash, &record);
        }
    }
    hash
}

fn expected_records(model: &Model) -> Vec<String> {
    let compacted = model.compacted.unwrap_or(-1);
    let mut records = Vec::new();
    let mut newest: BTreeMap<&[u8], (i64, usize)> = BTreeMap::new();
    for (at, changes) in (0..=compacted).zip(&model.changes) {
        for (sub, (key, _)) in changes.iter().enumerate() {
            newest.insert(key, (at, sub));
        }
    }
    for (at, changes) in model.changes.iter().enumerate() {
        let at = at as i64;
        for (sub, (key, pair)) in changes.iter().enumerate() {
            let last = newest.get(&key[..]) == Some(&(at, sub));
            let survives = match pair {
                None => at >= compacted,
                Some(_) => at > compacted || last,
            };
            if survives {
                let mark = if pair.is_none() { "t" } else { "" };
                records.push(format!("{at}_{sub}{mark}"));
            }
        }
    }
    records
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        (0..12_u8).prop_map(|number| format!("k{number:02}").into_bytes()),
        prop::collection::vec(0_u8..3, 1..4),
    ]
}

fn range() -> impl Strategy<Value = KeyRange> {
    let bytes = || key().prop_map(Bytes::from);
    prop_oneof![
        6 => bytes().prop_map(KeyRange::Single),
        4 => (bytes(), bytes()).prop_map(|(from, to)| KeyRange::Range { from, to }),
        1 => bytes().prop_map(KeyRange::From),
        1 => Just(KeyRange::All),
    ]
}

fn operation() -> impl Strategy<Value = Operation> {
    let value = prop_oneof![
        10 => prop::collection::vec(any::<u8>(), 0..5),
        1 => (1..20_000_usize).prop_map(|length| vec![7; length]),
    ];
    prop_oneof![
        4 => (key(), value, prop_oneof![3 => Just(0), 1 => -2..3_i64])
            .prop_map(|(key, value, lease)| Operation::Put { key, value, lease }),
        1 => range().prop_map(Operation::Delete),
    ]
}

fn query() -> impl Strategy<Value = RangeQuery> {
    let bound = || prop::option::weighted(0.15, (-1..30_i64).prop_map(Revision));
    let filters = (bound(), bound(), bound(), bound()).prop_map(|(min, max, create_min, create_max)| RevisionFilters {
        mod_revision_min: min,
        mod_revision_max: max,
        create_revision_min: create_min,
        create_revision_max: create_max,
    });
    let sort_by = prop_oneof![
        2 => Just(SortBy::Key),
        1 => Just(SortBy::Version),
        1 => Just(SortBy::CreateRevision),
        1 => Just(SortBy::ModRevision),
        1 => Just(SortBy::Value),
    ];
    let order = prop_oneof![
        Just(RangeOrder::Unspecified),
        Just(RangeOrder::Ascending),
        Just(RangeOrder::Descending)
    ];
    let content = prop_oneof![
        3 => Just(RangeContent::Pairs),
        1 => Just(RangeContent::KeysOnly),
        1 => Just(RangeContent::CountOnly)
    ];
    let keys = prop_oneof![1 => range(), 1 => Just(KeyRange::All)];
    let limit = prop::option::of(1..6_usize);
    (keys, limit, content, filters, sort_by, order).prop_map(|(keys, limit, content, filters, sort_by, order)| {
        RangeQuery {
            keys,
            revision: None,
            limit: limit.and_then(NonZeroUsize::new),
            content,
            filters,
            sort_by,
            order,
        }
    })
}

fn step() -> impl Strategy<Value = Step> {
    let transaction = || prop::collection::vec(operation(), 0..5);
    prop_oneof![
        12 => transaction().prop_map(Step::Transaction),
        12 => (query(), -3..12_i64).prop_map(|(query, back)| Step::Query(Box::new(query), back)),
        1 => Just(Step::KeepView),
        3 => Just(Step::Commit),
        2 => transaction().prop_map(Step::CommitAround),
        2 => (-1..10_i64).prop_map(|back| Step::Compact { back }),
        3 => (1..8_usize, 1..12_usize)
            .prop_map(|(count, entries)| Step::CompactSteps { count, entries }),
        2 => Just(Step::Checkpoint),
        1 => Just(Step::Restart),
        1 => Just(Step::Crash),
    ]
}

proptest! {
    #[test]
    fn store_matches_a_model_with_one_map_per_revision(
        steps in prop::collection::vec(step(), 1..80)
    ) {
        run(steps);
    }
}
