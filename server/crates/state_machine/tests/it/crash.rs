//! Simulates a power loss while entries are applied and committed. The database must then have the state after some
//! number of entries, with that number as its applied index, and replaying the rest of the log must give the same final
//! state.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use mvcc::CompactionState;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{InternalRaftRequest, PutRequest};
use state_machine::{
    LogPosition, Member, MemberChange, MemberId, StateMachine, StateMachineSettings, read_position, schema,
};
use storage::disk::simulated::{PowerLoss, SimulatedDisk};
use storage::{Batch, Committed, DefragPass, SizeSteps, StorageError, Store};

use crate::common::{
    Content, Entry, compaction, content, delete_request, lease_grant, lease_revoke, member, op, put_request, txn_of,
};

const DB: &str = "/db";
const SETTINGS: StateMachineSettings = StateMachineSettings {
    lease_ttl_min: 2,
    persist_lease_checkpoints: false,
    learners_max: 1,
    verifies_checksums: true,
};
const TERM: u64 = 2;
/// Size steps that are small enough for the file to grow and be truncated during a run.
const SIZE_STEPS: SizeSteps = SizeSteps {
    growth: 8 << 10,
    truncate_max: 24 << 10,
};
/// Each pair gives the number of entries per batch, and the number of further entries that are applied before the batch
/// is committed.
const TIMINGS: [(u64, u64); 5] = [(1, 0), (1, 2), (2, 1), (3, 0), (5, 3)];

/// A state machine that, like a real member, commits each batch some time after taking it.
struct Fixture {
    store: Store,
    machine: StateMachine,
    defrag: DefragPass,
    /// Maximum size of the file so far.
    size_max: u64,
}

impl Fixture {
    fn create(disk: &SimulatedDisk) -> Result<Fixture, StorageError> {
        Store::create(Arc::new(disk.clone()), Path::new(DB)).map(Fixture::from_store)
    }

    fn open(disk: &SimulatedDisk) -> Result<Fixture, StorageError> {
        Store::open(Arc::new(disk.clone()), Path::new(DB)).map(Fixture::from_store)
    }

    fn from_store(mut store: Store) -> Fixture {
        store.set_size_steps(SIZE_STEPS);
        let machine = StateMachine::open(store.committed().clone(), SETTINGS).expect("valid");
        Fixture {
            defrag: DefragPass::new(store.committed(), false),
            size_max: 0,
            store,
            machine,
        }
    }

    fn apply(&mut self, index: u64, entry: &Entry) {
        let position = LogPosition { index, term: TERM };
        let is_new = index > self.machine.applied().index;
        match entry {
            Entry::Command(data) => {
                let applied = self.machine.apply(position, data).expect("no fatal error");
                assert_eq!(applied.is_some(), is_new);
            }
            Entry::Change(change) => {
                let result = self.machine.apply_member_change(position, change.clone());
                if is_new && result.is_ok() {
                    // On a member, raft applies the change only if the state machine accepted it, so update the raft
                    // configuration in the same way.
                    let members = self.machine.members();
                    let ids = |learner| {
                        members
                            .iter()
                            .filter(move |it| it.learner == learner)
                            .map(|member| member.id)
                            .collect::<Vec<_>>()
                    };
                    self.machine.set_configuration(&ids(false), &ids(true));
                }
            }
        }
    }

    fn commit(&mut self, batch: Batch) -> Result<(), StorageError> {
        let committed = self.store.commit(batch)?;
        let result = self.machine.store().batch_committed(committed);
        result.expect("readable");
        Ok(())
    }

    /// Does the background work that a member does between commits: a compaction step, then a defrag.
    fn run_maintenance(&mut self) -> Result<(), StorageError> {
        if self.machine.store().compaction_state() == CompactionState::Runnable {
            self.machine.store().compact_step(2).expect("readable");
        }
        if self.defrag.is_done() {
            self.defrag = DefragPass::new(self.store.committed(), false);
        }
        self.size_max = self.size_max.max(self.store.committed().size());
        let committed = self.store.defrag_step(&mut self.defrag, 2)?;
        let result = self.machine.store().file_rewritten(committed);
        result.expect("readable");
        Ok(())
    }

    /// Finishes all compactions and commits everything.
    fn finish(&mut self) -> Content {
        loop {
            let batch = self.machine.take_batch();
            self.commit(batch).expect("the disk works");
            while self.machine.store().compaction_state() == CompactionState::Runnable {
                self.machine.store().compact_step(2).expect("readable");
            }
            if !self.machine.has_batch() {
                return content(self.store.committed());
            }
        }
    }
}

/// When a test run commits its batches.
#[derive(Clone, Copy, Debug)]
struct Timing {
    /// Whether compaction and defrag run between commits.
    with_maintenance: bool,
    /// Number of entries per batch.
    entries: u64,
    /// The batch is committed after this many further entries.
    lag: u64,
}

/// Applies and commits `entries` until all are done or the disk fails. Returns the index of the last entry that was
/// reported durable, and whether all entries were applied.
fn run(disk: &SimulatedDisk, entries: &[Entry], timing: Timing) -> (Option<u64>, bool) {
    let Ok(mut fixture) = Fixture::create(disk) else {
        return (None, false);
    };
    let (mut durable, mut in_flight) = (0, None);
    for (index, entry) in (1..).zip(entries) {
        fixture.apply(index, entry);
        if in_flight.is_none() && index % timing.entries == 0 {
            in_flight = Some((index, fixture.machine.take_batch()));
        }
        let is_due = |(taken, _): &mut (u64, Batch)| index >= *taken + timing.lag;
        if let Some((taken, batch)) = in_flight.take_if(is_due) {
            if fixture.commit(batch).is_err() {
                return (Some(durable), false);
            }
            durable = taken;
        }
        if timing.with_maintenance && in_flight.is_none() && fixture.run_maintenance().is_err() {
            return (Some(durable), false);
        }
    }
    let is_truncated = fixture.store.committed().size() + 300_000 < fixture.size_max;
    assert_eq!(is_truncated, timing.with_maintenance, "{timing:?}");
    (Some(durable), true)
}

/// The expected state after some number of entries.
struct RecoveredContent {
    on_open: Content,
    /// The content after a restart, with all compactions finished.
    after_compaction: Content,
}

impl RecoveredContent {
    fn from_disk(disk: &SimulatedDisk) -> RecoveredContent {
        let mut fixture = Fixture::open(&disk.crash(PowerLoss::AllKept)).expect("a valid file");
        RecoveredContent {
            on_open: content(fixture.store.committed()),
            after_compaction: fixture.finish(),
        }
    }
}

/// Simulates a power loss at each disk call, with several timings. Calls `check_state` for each state after a crash.
fn crash_at_every_call(entries: &[Entry], with_maintenance: bool, check_state: impl Fn(&Committed, &str)) {
    // Determine the expected state after each entry, committed one by one, and the final state.
    let disk = SimulatedDisk::new();
    let mut fixture = Fixture::create(&disk).expect("the disk works");
    let mut states = vec![RecoveredContent::from_disk(&disk)];
    for (index, entry) in (1..).zip(entries) {
        fixture.apply(index, entry);
        let batch = fixture.machine.take_batch();
        fixture.commit(batch).expect("the disk works");
        states.push(RecoveredContent::from_disk(&disk));
    }
    let end = fixture.finish();

    let mut positions = BTreeSet::new();
    let mut midway = 0;
    for (entries_taken, lag) in TIMINGS {
        let timing = Timing {
            with_maintenance,
            entries: entries_taken,
            lag,
        };
        for stop in 1.. {
            let disk = SimulatedDisk::new();
            disk.stop_at(stop);
            let (durable, is_complete) = run(&disk, entries, timing);
            for loss in [
                PowerLoss::NothingKept,
                PowerLoss::AllKept,
                PowerLoss::Random(stop),
                PowerLoss::LastWriteTorn(stop),
            ] {
                let Some(durable) = durable else {
                    continue;
                };
                let context = format!("{timing:?}, call {stop}, {loss:?}");
                let disk = disk.crash(loss);
                let mut fixture = Fixture::open(&disk).unwrap_or_else(|error| panic!("{context}: {error}"));
                let committed = fixture.store.committed().clone();
                let position = read_position(&committed).expect("readable");
                assert!(position.index >= durable, "{context}: {position:?}");
                let expected = &states[position.index as usize];
                let recovered = RecoveredContent::from_disk(&disk);
                if !with_maintenance {
                    assert_eq!(recovered.on_open, expected.on_open, "{context}: {position:?}");
                }
                assert_eq!(
                    recovered.after_compaction, expected.after_compaction,
                    "{context}: {position:?}"
                );
                let is_midway = ![&expected.on_open, &expected.after_compaction].contains(&&recovered.on_open);
                midway += usize::from(is_midway);
                assert_eq!(fixture.machine.applied(), position);
                check_state(&committed, &context);
                positions.insert(position.index);
                for (index, entry) in (1..).zip(entries) {
                    fixture.apply(index, entry);
                }
                assert_eq!(fixture.finish(), end, "{context}: after the whole log");
            }
            if is_complete {
                break;
            }
        }
    }
    let all = 0..=entries.len() as u64;
    assert!(positions.iter().copied().eq(all), "{positions:?}");
    assert_eq!(midway > 0, with_maintenance, "{midway} compactions in progress");
}

fn put(key: &str, lease: i64) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: vec![b'v'; 900].into(),
        lease,
        ..PutRequest::default()
    }
}

fn put_entry(key: &str, lease: i64) -> Entry {
    Entry::command(&put_request(put(key, lease)))
}

/// [D1] The applied index is committed together with the changes up to it. So no entry is skipped or applied twice,
/// regardless of when a batch is committed and where the disk stops.
#[test]
fn crash_during_apply_neither_skips_nor_repeats_entries() {
    let puts = ["a", "b", "c"].map(|key| op(Op::RequestPut(put(key, 0))));
    let txn = InternalRaftRequest {
        txn: Some(txn_of(puts.to_vec())),
        ..Default::default()
    };
    let entries = [
        put_entry("a", 0),
        put_entry("b", 0),
        Entry::command(&lease_grant(7, 60)),
        put_entry("leased", 7),
        put_entry("a", 0),
        Entry::command(&txn),
        Entry::command(&delete_request("b")),
        Entry::command(&compaction(4)),
        put_entry("b", 0),
        Entry::command(&lease_revoke(7)),
        // This put is refused, but its entry still counts as applied.
        put_entry("c", 99),
        put_entry("c", 0),
        put_entry("d", 0),
        put_entry("e", 0),
        put_entry("f", 0),
    ];
    crash_at_every_call(&entries, false, |_, _| ());
}

/// [D5] No entry is skipped or applied twice when the crash hits while a compaction deletes history and a defrag frees
/// the space. A restart resumes the compaction and reaches the same final state.
#[test]
#[ignore = "slow"]
fn crash_during_compaction_and_defrag_preserves_state() {
    let compact = |revision| Entry::command(&compaction(revision));
    let remove = |key| Entry::command(&delete_request(key));
    let puts = |keys: &[&str]| -> Vec<Entry> { keys.iter().map(|key| put_entry(key, 0)).collect() };
    // Deleting this value lets the file be truncated.
    let large = PutRequest {
        value: vec![b'l'; 400_000].into(),
        ..put("c", 0)
    };
    let entries: Vec<Entry> = [Entry::command(&put_request(large))]
        .into_iter()
        .chain(puts(&["a", "b", "a", "a", "a", "b"]))
        .chain([remove("c"), compact(9)])
        .chain(puts(&["a", "c", "d", "a", "a"]))
        .chain([remove("d"), compact(14), remove("a"), compact(16)])
        .chain(puts(&["e", "b"].repeat(12)))
        .collect();
    crash_at_every_call(&entries, true, |_, _| ());
}

/// [D18] After any crash the members match the raft configuration, and removed members stay removed.
#[test]
fn members_match_conf_state_after_crash() {
    let moved = Member {
        peer_urls: vec!["http://elsewhere:2380".to_owned()],
        ..member(2, false)
    };
    let entries = [
        MemberChange::Add(member(1, false)),
        MemberChange::Add(member(2, true)),
        MemberChange::Promote(MemberId(2)),
        MemberChange::Update(moved),
        MemberChange::Add(member(3, true)),
        // This change is refused because the cluster already has a learner.
        MemberChange::Add(member(4, true)),
        MemberChange::Remove(MemberId(2)),
        MemberChange::Promote(MemberId(3)),
        // This change is refused because member 2 was removed.
        MemberChange::Add(member(2, false)),
        MemberChange::Remove(MemberId(1)),
    ]
    .map(Entry::Change);
    crash_at_every_call(&entries, false, |committed, context| {
        let machine = StateMachine::open(committed.clone(), SETTINGS).expect("valid");
        let members = machine.members();
        let ids = |learner| {
            members
                .iter()
                .filter(move |it| it.learner == learner)
                .map(|member| member.id.0)
                .collect::<Vec<_>>()
        };
        let meta = committed.bucket(schema::META).expect("readable");
        let record = meta.and_then(|meta| meta.get(schema::CONF_STATE).expect("readable"));
        let record = record.map_or(serde_json::json!({}), |record| {
            serde_json::from_slice(&record).expect("JSON")
        });
        let listed = |name: &str| -> Vec<u64> {
            record
                .get(name)
                .and_then(|ids| ids.as_array())
                .into_iter()
                .flatten()
                .map(|id| id.as_u64().expect("an ID"))
                .collect()
        };
        assert_eq!(listed("voters"), ids(false), "{context}");
        assert_eq!(listed("learners"), ids(true), "{context}");
        for removed_id in [1, 2].map(MemberId) {
            let is_both = members.is_removed(removed_id) && members.get(removed_id).is_some();
            assert!(!is_both, "{context}: {removed_id}");
        }
    });
}
