//! Opening data directories: new ones, and those left by a power loss or by another server.

use std::path::Path;

use bytes::Bytes;
use consensus::ConfigurationChange;
use prost::Message;
use proto::etcdserverpb::{InternalRaftRequest, PutRequest};
use state_machine::{LogPosition, MemberChange, decode_member_change, schema};
use storage::disk::OpenMode;
use storage::disk::simulated::{PowerLoss, SimulatedDisk};
use storage::raft_snapshot::RaftSnapshot;
use storage::wal::{Index, NodeId, Record, Term};

use super::*;
use crate::startup::bootstrap::tests::{FakeQuerier, assert_contains, config, member};

const EXISTING: &str = "--initial-cluster-state=existing";
const FORCE: &str = "--force-new-cluster";
/// The member that owns these directories, and the other two of a new cluster. The IDs are etcd's, as in
/// `bootstrap::tests`.
const OWN: u64 = 8_665_890_131_966_107_680;
const OTHERS: [u64; 2] = [6_444_467_272_944_729_417, 17_163_953_333_949_424_206];

fn open_on(disk: &SimulatedDisk, flags: &[&str], peers: &FakeQuerier) -> Result<OpenedDataDir, StartError> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    open(&config(flags), &disk, peers)
}

fn reopen_on(disk: &SimulatedDisk, flags: &[&str]) -> Result<OpenedDataDir, StartError> {
    open_on(disk, flags, &FakeQuerier::unresponsive())
}

#[track_caller]
fn assert_start_fails(disk: &SimulatedDisk, flags: &[&str], expected: &str) {
    let error = reopen_on(disk, flags).err().expect("the start fails");
    assert_contains(&error.to_string(), expected);
}

/// A disk with the data directory of one member of a three-member cluster, stopped right after its creation.
fn new_member() -> SimulatedDisk {
    let disk = SimulatedDisk::new();
    drop(open_on(&disk, &[], &FakeQuerier::unresponsive()).unwrap());
    disk
}

fn paths() -> DataDirPaths {
    data_paths(&config(&[]))
}

/// Applies the log up to `last`, and commits.
fn apply_to(opened: &mut OpenedDataDir, last: u64) {
    for entry in &opened.initial.entries {
        let position = LogPosition {
            index: entry.index.0,
            term: entry.term.0,
        };
        if position.index > last {
            break;
        }
        match entry.kind {
            EntryKind::ConfChange => {
                let change = ConfigurationChange::decode(&entry.data).unwrap();
                let context = change.context.unwrap_or_default();
                let change = decode_member_change(change.kind as i32, change.node_id.0, &context);
                let machine = &mut opened.machine;
                machine.apply_member_change(position, change.unwrap()).unwrap();
            }
            _ => drop(opened.machine.apply(position, &entry.data).unwrap()),
        }
    }
    let batch = opened.machine.take_batch();
    opened.store.commit(batch).unwrap();
}

/// Starts a member, applies entries up to `last`, and stops it.
fn apply_and_stop(disk: &SimulatedDisk, last: u64) {
    let mut opened = reopen_on(disk, &[]).unwrap();
    apply_to(&mut opened, last);
}

fn put(index: u64, term: u64) -> wal::Entry {
    let request = InternalRaftRequest {
        id: index,
        put: Some(PutRequest {
            key: b"k".to_vec().into(),
            value: vec![b'v'; 100].into(),
            ..PutRequest::default()
        }),
        ..InternalRaftRequest::default()
    };
    wal::Entry {
        kind: wal::EntryKind::Normal,
        term: Term(term),
        index: Index(index),
        data: request.encode_to_vec().into(),
    }
}

/// Appends to the log of a stopped member.
fn append_to_log(disk: &SimulatedDisk, entries: &[wal::Entry], state: Option<&wal::HardState>) {
    let mut opened = reopen_on(disk, &[]).unwrap();
    opened.log.append(entries, state).unwrap();
    opened.log.sync().unwrap();
}

fn state(commit: u64) -> wal::HardState {
    wal::HardState {
        term: Term(2),
        vote: NodeId(OWN),
        commit: Index(commit),
    }
}

/// A member whose log has ten entries: three add the members, the rest are puts. The commit index is 8.
fn member_with_entries() -> SimulatedDisk {
    let disk = new_member();
    let entries: Vec<wal::Entry> = (4..=10).map(|index| put(index, 2)).collect();
    append_to_log(&disk, &entries, Some(&state(8)));
    disk
}

fn assert_same_start(opened: &OpenedDataDir, expected: &OpenedDataDir) {
    assert_eq!(opened.identity, expected.identity);
    assert_eq!(opened.initial.hard_state, expected.initial.hard_state);
    assert_eq!(opened.initial.snapshot, expected.initial.snapshot);
    assert_eq!(opened.initial.entries, expected.initial.entries);
}

/// The running checksum in the last record covers all earlier records, so a matching checksum shows that they match
/// too.
#[test]
fn new_member_wal_is_byte_identical_to_etcd() {
    let disk = new_member();
    let name = "0000000000000000-0000000000000000.wal";
    let file = disk.open(&paths().wal.join(name), OpenMode::Read).unwrap();
    let expected: [u8; 32] = [
        0x0f, 0, 0, 0, 0, 0, 0, 0x81, 0x08, 0x03, 0x10, 0xfa, 0xb8, 0xd4, 0x06, 0x1a, 0x06, 0x08, 0x01, 0x10, 0x00,
        0x18, 0x03, 0, 0, 0, 0, 0, 0, 0, 0, 0,
    ];
    let mut found = [0; 32];
    file.read_at(&mut found, 0x1b8).unwrap();
    assert_eq!(found, expected);
}

#[test]
fn reopened_member_has_same_state() {
    let disk = SimulatedDisk::new();
    let created = open_on(&disk, &[], &FakeQuerier::unresponsive()).unwrap();
    assert!(created.is_new);
    assert_eq!(created.remotes, []);
    assert_eq!(created.initial.hard_state.commit.0, 3);
    // The flags for a first start no longer matter.
    drop(created.log);
    drop(created.store);
    let again = reopen_on(&disk, &[EXISTING]).unwrap();
    assert!(!again.is_new);
    assert_eq!(again.identity, created.identity);
    assert_eq!(again.initial.entries, created.initial.entries);
    assert_eq!(again.initial.hard_state, created.initial.hard_state);
}

#[test]
fn joining_member_has_empty_log_and_knows_peers() {
    let disk = SimulatedDisk::new();
    let created = open_on(&disk, &[EXISTING], &FakeQuerier::running_cluster()).unwrap();
    assert_eq!(created.identity.member, MemberId(7));
    assert_eq!(created.identity.cluster, wal::ClusterId(0xabc));
    let remotes: Vec<u64> = created.remotes.iter().map(|member| member.id.0).collect();
    assert_eq!(remotes, [2, 3]);
    assert_eq!(created.initial.entries, []);
    assert_eq!(created.initial.hard_state, consensus::HardState::default());
    drop((created.log, created.store));
    let again = reopen_on(&disk, &[]).unwrap();
    assert_eq!(again.identity, created.identity);
    assert_eq!(again.initial.entries, []);
}

#[test]
fn data_dir_creation_is_crash_safe() {
    for (flags, peers) in [
        (&[][..], FakeQuerier::unresponsive()),
        (&[EXISTING], FakeQuerier::running_cluster()),
    ] {
        let whole = open_on(&SimulatedDisk::new(), flags, &peers).unwrap();
        let mut call = 0;
        loop {
            call += 1;
            let disk = SimulatedDisk::new();
            disk.stop_at(call);
            let created = open_on(&disk, flags, &peers);
            for loss in [PowerLoss::NothingKept, PowerLoss::AllKept]
                .into_iter()
                .chain((0..3).map(PowerLoss::Random))
            {
                let found = disk.crash(loss);
                let has_log = wal::Log::exists(&found, &paths().wal).unwrap();
                assert!(has_log || created.is_err(), "call {call}, {loss:?}");
                let opened = open_on(&found, flags, &peers).unwrap();
                assert_eq!(opened.is_new, !has_log);
                assert_same_start(&opened, &whole);
            }
            if created.is_ok() {
                break;
            }
        }
        assert!(call > 10);
    }
}

/// Files that a killed startup created without a sync are durable once the next startup has finished.
#[test]
fn restart_after_killed_startup_makes_dir_durable() {
    let mut call = 0;
    loop {
        call += 1;
        let disk = SimulatedDisk::new();
        disk.stop_at(call);
        let created = reopen_on(&disk, &[]).is_ok();
        disk.resume();
        let second = reopen_on(&disk, &[]).unwrap();
        let found = disk.crash(PowerLoss::NothingKept);
        let opened = reopen_on(&found, &[]).unwrap();
        assert!(!opened.is_new, "killed at call {call}");
        assert_same_start(&opened, &second);
        if created {
            break;
        }
    }
    assert!(call > 10);
}

#[test]
fn joined_member_can_restart_before_it_has_applied_the_entry_that_adds_it() {
    let disk = SimulatedDisk::new();
    let mut opened = open_on(&disk, &[EXISTING], &FakeQuerier::running_cluster()).unwrap();
    let first = member(2, &["http://127.0.0.1:31002"], "");
    let entries: Vec<wal::Entry> = bootstrap::bootstrap_entries(vec![first])
        .iter()
        .cloned()
        .chain([put(2, 1)])
        .collect();
    opened.log.append(&entries, Some(&state(2))).unwrap();
    opened.log.sync().unwrap();
    opened.initial.entries = entries.clone();
    apply_to(&mut opened, 2);
    drop(opened);
    let opened = reopen_on(&disk, &[]).unwrap();
    assert!(opened.machine.members().get(MemberId(2)).is_some());
    assert!(opened.machine.members().get(MemberId(7)).is_none());
}

#[test]
fn database_of_another_cluster_is_rejected() {
    let disk = member_with_entries();
    let mut opened = reopen_on(&disk, &[]).unwrap();
    let position = LogPosition { index: 5, term: 2 };
    let change = MemberChange::Add(member(99, &["http://x:1"], ""));
    let machine = &mut opened.machine;
    machine.apply_member_change(position, change).unwrap();
    let batch = opened.machine.take_batch();
    opened.store.commit(batch).unwrap();
    drop(opened);
    assert_start_fails(&disk, &[], "they belong to different clusters");
}

#[test]
fn data_dir_of_newer_version_is_rejected_and_unmodified() {
    let version = |text: &str| Bytes::from(text.to_owned());
    let keys = [
        (schema::META, schema::STORAGE_VERSION),
        (schema::CLUSTER, schema::CLUSTER_VERSION),
    ];
    for (bucket, key) in keys {
        for (found, is_known) in [("3.7.0", true), ("3.8.0", false), ("4.0.0", false)] {
            let disk = member_with_entries();
            let mut opened = reopen_on(&disk, &[]).unwrap();
            let mut batch = opened.machine.take_batch();
            batch.put(bucket, Bytes::from_static(key), version(found));
            opened.store.commit(batch).unwrap();
            drop(opened);
            let database = || {
                let file = disk.open(&paths().db, OpenMode::Read).unwrap();
                let mut bytes = vec![0; usize::try_from(file.size().unwrap()).unwrap()];
                file.read_at(&mut bytes, 0).unwrap();
                bytes
            };
            let before = database();
            if is_known {
                reopen_on(&disk, &[]).expect(found);
            } else {
                assert_start_fails(&disk, &[], &format!("its version is {found}"));
                assert!(database() == before, "{found}");
            }
        }
    }
}

#[test]
fn undecodable_log_entries_are_rejected() {
    let check = |kind: wal::EntryKind, data: &'static [u8], expected: &str| {
        let disk = new_member();
        let entry = wal::Entry {
            kind,
            term: Term(1),
            index: Index(4),
            data: Bytes::from_static(data),
        };
        append_to_log(&disk, &[entry], None);
        assert_start_fails(&disk, &[], expected);
    };
    let entry = "entry 4 of the log: ";
    check(wal::EntryKind::Normal, &[0x0a], entry);
    check(wal::EntryKind::ConfChange, &[0x0a], entry);
    let unsupported = "does not support requests of kind configuration change V2";
    check(wal::EntryKind::ConfChangeV2, &[], unsupported);
}

#[test]
fn force_new_cluster_keeps_self_and_committed_entries() {
    let disk = member_with_entries();
    let opened = reopen_on(&disk, &[FORCE]).unwrap();
    assert_eq!(opened.initial.entries.len(), 10);
    let removals: Vec<u64> = opened.initial.entries[8..]
        .iter()
        .map(|entry| {
            let change = ConfigurationChange::decode(&entry.data).unwrap();
            assert_eq!(change.kind, consensus::ConfigurationChangeKind::RemoveNode);
            change.node_id.0
        })
        .collect();
    assert_eq!(removals, OTHERS);
    assert_eq!(opened.initial.hard_state.commit.0, 10);
    assert_eq!(opened.initial.hard_state.term.0, 2);
    let options = consensus::Options {
        id: opened.identity.node(),
        election_ticks: 10,
        heartbeat_ticks: 1,
        commit_with_entries: false,
        limits: consensus::Limits::DEFAULT,
        seed: 1,
        applied: consensus::Index(0),
    };
    consensus::Node::new(&options, opened.initial.clone()).unwrap();

    // The state machine applies the removals, and the next startup finds the same state, with or without
    // `--force-new-cluster`.
    let mut opened = opened;
    apply_to(&mut opened, 10);
    let members: Vec<u64> = opened.machine.members().iter().map(|member| member.id.0).collect();
    assert_eq!(members, [OWN]);
    let initial = opened.initial.clone();
    drop(opened);
    for flags in [&[FORCE][..], &[]] {
        let again = reopen_on(&disk, flags).unwrap();
        assert_eq!(again.initial.entries, initial.entries);
        assert_eq!(again.initial.hard_state, initial.hard_state);
    }
}

#[test]
fn force_new_cluster_is_crash_safe() {
    let expected = reopen_on(&member_with_entries(), &[FORCE]).unwrap();
    let mut call = 0;
    loop {
        call += 1;
        let disk = member_with_entries();
        disk.stop_at(disk.calls() + call);
        let done = reopen_on(&disk, &[FORCE]).is_ok();
        for loss in (0..4).map(PowerLoss::Random) {
            let opened = reopen_on(&disk.crash(loss), &[FORCE]).unwrap();
            assert_eq!(opened.initial.entries, expected.initial.entries);
            assert_eq!(opened.initial.hard_state, expected.initial.hard_state);
        }
        if done {
            break;
        }
    }
}

#[test]
fn removed_member_cannot_force_new_cluster() {
    let disk = new_member();
    let removal = ConfigurationChange {
        id: 0,
        kind: consensus::ConfigurationChangeKind::RemoveNode,
        node_id: consensus::NodeId(OWN),
        context: None,
    };
    let entry = wal::Entry {
        kind: wal::EntryKind::ConfChange,
        data: removal.encode(),
        ..put(4, 2)
    };
    append_to_log(&disk, &[entry], Some(&state(4)));
    apply_and_stop(&disk, 4);
    assert_start_fails(&disk, &[FORCE], "was removed from its cluster");
    // Without the flag, the member starts, and learns of its removal from the other members.
    reopen_on(&disk, &[]).unwrap();
}

/// The steps of replacing the database with one received from a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum InstallStep {
    Unfinished,
    Database,
    Snapshot,
    Mark,
    Commit,
    Renamed,
}

/// A member that has applied entry 8 and is receiving a snapshot at index 50. The installation has progressed as far as
/// `step`.
fn member_receiving_snapshot(step: InstallStep) -> SimulatedDisk {
    let disk = member_with_entries();
    let mut opened = reopen_on(&disk, &[]).unwrap();
    apply_to(&mut opened, 8);
    let snap = paths().snap;

    // 1. Write the received database, which holds the state at entry 50.
    let received = snap.join(match step {
        InstallStep::Unfinished => "tmp123".to_owned(),
        _ => member::snapshot_db_name(Index(50)),
    });
    let mut store = Store::create(Arc::new(disk.clone()), &received).unwrap();
    let mut machine = StateMachine::open(store.committed().clone(), settings(&config(&[]))).unwrap();
    for entry in &opened.initial.entries[..3] {
        let change = ConfigurationChange::decode(&entry.data).unwrap();
        let change = decode_member_change(0, change.node_id.0, &change.context.unwrap()).unwrap();
        let position = LogPosition {
            index: entry.index.0,
            term: 1,
        };
        machine.apply_member_change(position, change).unwrap();
    }
    machine
        .apply(LogPosition { index: 50, term: 2 }, &put(50, 2).data)
        .unwrap();
    store.commit(machine.take_batch()).unwrap();
    drop(store);
    disk.sync_dir(&snap).unwrap();

    // 2. Write the raft snapshot, its mark in the log, and the hard state that follows the mark.
    let mut voters = vec![NodeId(OWN), NodeId(OTHERS[0]), NodeId(OTHERS[1])];
    voters.sort();
    let snapshot = RaftSnapshot {
        index: Index(50),
        term: Term(2),
        conf_state: wal::ConfState {
            voters,
            ..wal::ConfState::default()
        },
        data: machine.members().to_v2_tree(50),
    };
    if step >= InstallStep::Snapshot {
        snapshot.save(&disk, &snap).unwrap();
    }
    if step >= InstallStep::Mark {
        opened.log.save_snapshot(&snapshot.mark()).unwrap();
    }
    if step >= InstallStep::Commit {
        opened.log.append(&[], Some(&state(50))).unwrap();
        opened.log.sync().unwrap();
    }
    drop(opened);

    // 3. Rename the received database to its final name.
    if step >= InstallStep::Renamed {
        disk.rename(&received, &paths().db).unwrap();
        disk.sync_dir(&snap).unwrap();
    }
    disk
}

/// [D10]
#[test]
fn received_snapshot_is_installed_once_committed_in_wal() {
    for step in [
        InstallStep::Unfinished,
        InstallStep::Database,
        InstallStep::Snapshot,
        InstallStep::Mark,
        InstallStep::Commit,
        InstallStep::Renamed,
    ] {
        let disk = member_receiving_snapshot(step);
        let opened = reopen_on(&disk, &[]).unwrap();
        let expected = if step >= InstallStep::Commit { 50 } else { 8 };
        assert_eq!(opened.machine.applied().index, expected, "{step:?}");
        let begins = if step >= InstallStep::Commit { 50 } else { 0 };
        assert_eq!(opened.initial.snapshot.index.0, begins, "{step:?}");
        let received = paths().snap.join(member::snapshot_db_name(Index(50)));
        let orphan = step > InstallStep::Unfinished && step < InstallStep::Commit;
        assert_eq!(disk.exists(&received).unwrap(), orphan, "{step:?}");
        assert!(!disk.exists(&paths().snap.join("tmp123")).unwrap());
    }
}

/// From 3.8 on, etcd writes no raft snapshot files, only their markers in the WAL.
#[test]
fn dir_without_snap_files_starts_at_last_wal_snapshot() {
    let disk = member_receiving_snapshot(InstallStep::Renamed);
    let found = |disk| {
        let opened = reopen_on(disk, &[]).unwrap();
        assert_eq!(opened.initial.snapshot.index.0, 50);
        let consensus::InitialState {
            hard_state,
            snapshot,
            entries,
        } = opened.initial;
        let members = opened.machine.members().to_json();
        (hard_state, snapshot, entries, members)
    };
    let expected = found(&disk);
    for name in storage::raft_snapshot::list(&disk, &paths().snap).unwrap() {
        disk.remove(&paths().snap.join(name.file_name())).unwrap();
    }
    assert_eq!(found(&disk), expected);
}

/// [D4]
#[test]
fn received_snapshot_install_is_crash_safe() {
    let mut call = 0;
    loop {
        call += 1;
        let disk = member_receiving_snapshot(InstallStep::Commit);
        disk.stop_at(disk.calls() + call);
        let done = reopen_on(&disk, &[]).is_ok();
        for loss in (0..4).map(PowerLoss::Random) {
            let disk = disk.crash(loss);
            let mut opened = reopen_on(&disk, &[]).unwrap();
            assert_eq!(opened.machine.applied().index, 50);
            assert_eq!(opened.initial.snapshot.index.0, 50);

            // Every later start continues from the installed snapshot.
            let next = put(51, 2);
            opened
                .log
                .append(std::slice::from_ref(&next), Some(&state(51)))
                .unwrap();
            opened.log.sync().unwrap();
            let position = LogPosition { index: 51, term: 2 };
            opened.machine.apply(position, &next.data).unwrap();
            opened.store.commit(opened.machine.take_batch()).unwrap();
            drop(opened);
            let opened = reopen_on(&disk, &[]).unwrap();
            assert_eq!(opened.machine.applied().index, 51);
        }
        if done {
            break;
        }
    }
    assert!(call > 2);
}

#[test]
fn damaged_received_database_does_not_replace_local_one() {
    let received = paths().snap.join(member::snapshot_db_name(Index(50)));
    let disk = member_receiving_snapshot(InstallStep::Commit);
    let file = disk.open(&received, OpenMode::Write).unwrap();
    file.set_size(100).unwrap();
    drop(file);
    assert_start_fails(&disk, &[], "0000000000000032.snap.db");
    let (own, _lock) = storage::open_read_only(&disk, &paths().db).unwrap();
    assert_eq!(read_position(&own).unwrap().index, 8);

    // A database that is missing, or older than its name says, is rejected as well.
    let disk = member_receiving_snapshot(InstallStep::Commit);
    disk.remove(&received).unwrap();
    assert_start_fails(
        &disk,
        &[],
        "holds entries up to 8, but the log starts after snapshot 50",
    );
    let disk = member_receiving_snapshot(InstallStep::Commit);
    disk.remove(&received).unwrap();
    drop(Store::create(Arc::new(disk.clone()), &received).unwrap());
    assert_start_fails(&disk, &[], "holds entries up to 0");
}

#[test]
fn stale_and_partial_received_databases_are_removed() {
    let disk = member_with_entries();
    apply_and_stop(&disk, 8);
    let names = [
        "0000000000000007.snap.db",
        "0000000000000008.snap.db",
        "0000000000000009.snap.db",
        "9.snap.db",
        "db.tmp.17",
        "tmp0815",
        "unknown",
    ];
    for name in names {
        disk.open(&paths().snap.join(name), OpenMode::Create).unwrap();
    }
    let left = || -> Vec<String> {
        disk.list(&paths().snap)
            .unwrap()
            .into_iter()
            .filter(|name| names.contains(&&name[..]))
            .collect()
    };
    // While the member runs, other snapshot databases may still be arriving, so fewer files are removed than at
    // startup.
    member::remove_stale_snapshot_dbs(&disk, &paths().snap, Index(7)).unwrap();
    assert_eq!(left(), names[1..]);
    drop(reopen_on(&disk, &[]).unwrap());
    assert_eq!(left(), ["0000000000000009.snap.db", "9.snap.db", "unknown"]);
}

/// `snapshot restore` creates directories of several members, whose logs start with the members and a snapshot
/// that covers them.
#[test]
fn restored_multi_member_dir_opens() {
    let disk = SimulatedDisk::new();
    let bootstrapped = bootstrap::bootstrap(&config(&[]), &FakeQuerier::unresponsive()).unwrap();
    for dir in ["/data", "/data/member", "/data/member/snap"] {
        disk.create_dir(Path::new(dir)).unwrap();
    }
    let members = bootstrap::first_members(&config(&[]).initial_cluster, "tok1");
    let cluster = state_machine::NewCluster::new(members);
    let mut store = Store::create(Arc::new(disk.clone()), &paths().db).unwrap();
    let batch = cluster.changes(store.committed()).unwrap();
    store.commit(batch).unwrap();
    drop(store);
    let members = cluster.members();
    let voters: Vec<NodeId> = members.iter().map(|member| NodeId(member.id.0)).collect();
    let snapshot = RaftSnapshot {
        index: Index(3),
        term: Term(1),
        conf_state: wal::ConfState {
            voters: voters.clone(),
            ..wal::ConfState::default()
        },
        data: cluster.v2_tree(),
    };
    snapshot.save(&disk, &paths().snap).unwrap();
    let hard_state = wal::HardState {
        term: Term(1),
        vote: voters[0],
        commit: Index(3),
    };
    let records: Vec<Record> = bootstrapped
        .entries
        .iter()
        .map(|entry| Record::Entry(entry.clone()))
        .chain([Record::State(hard_state), Record::Snapshot(snapshot.mark())])
        .collect();
    let metadata = wal::Metadata {
        node_id: NodeId(bootstrapped.identity.member.0),
        cluster_id: bootstrapped.identity.cluster,
    };
    let options = wal::Options::default();
    wal::Log::create_files(&disk, &paths().wal, metadata, &records, options).unwrap();

    let opened = reopen_on(&disk, &[]).unwrap();
    assert_eq!(opened.identity, bootstrapped.identity);
    assert_eq!(opened.initial.snapshot.conf_state.voters.len(), 3);
    assert_eq!(opened.initial.entries, []);
    drop(opened);
    let alone = reopen_on(&disk, &[FORCE]).unwrap();
    assert_eq!(alone.initial.entries.len(), 2);
    assert_eq!(alone.initial.hard_state.commit.0, 5);
}

/// [LE-1]
#[test]
fn minimum_lease_ttl_outlasts_an_election() {
    let millis = Duration::from_millis;
    let of = |heartbeat, election| ttl_min(millis(heartbeat), millis(election));
    assert_eq!(of(100, 1000), 2);
    assert_eq!(of(20, 200), 1);
    assert_eq!(of(300, 1000), 2);
    assert_eq!(of(500, 5000), 8);
}

fn open_managed(disk: &SimulatedDisk, flags: &[&str]) -> Result<OpenedDataDir, StartError> {
    let mut config = config(flags);
    config.is_managed = true;
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    open(&config, &disk, &FakeQuerier::unresponsive())
}

#[test]
fn managed_host_creates_one_store_for_one_request() {
    let disk = SimulatedDisk::new();
    let refusal = open_managed(&disk, &[]).err().expect("refused").to_string();
    assert_contains(&refusal, "provision recover");
    assert_contains(&refusal, "provision bootstrap --recreate=");
    assert!(!disk.exists(&paths().data).unwrap());

    let request = paths().data.join("create-store");
    disk.create_dir(&paths().data).unwrap();
    disk.open(&request, OpenMode::Create).unwrap();
    assert!(open_managed(&disk, &[]).unwrap().is_new);
    assert!(!disk.exists(&request).unwrap());
    assert!(!open_managed(&disk, &[]).unwrap().is_new);
}

#[test]
fn managed_host_needs_no_request_only_while_it_joins() {
    let start = |flags| {
        open_managed(&SimulatedDisk::new(), flags)
            .err()
            .expect("no member responds")
    };
    assert!(matches!(start(&[EXISTING]), StartError::Cluster(_)));

    // Once it has joined, the list omits this member.
    let refusal = start(&[EXISTING, "--initial-cluster=other=http://10.0.0.9:2380"]);
    assert_contains(&refusal.to_string(), "has not asked for a new store");
}

#[test]
fn image_serves_no_data_before_its_first_boot() {
    let disk = new_member();
    for dir in ["/var", "/var/lib", "/var/lib/provision"].map(Path::new) {
        if !disk.exists(dir).unwrap() {
            disk.create_dir(dir).unwrap();
        }
    }
    disk.open(Path::new("/var/lib/provision/baked"), OpenMode::Create)
        .unwrap();
    let refusal = open_managed(&disk, &[]).err().expect("refused");
    assert_contains(&refusal.to_string(), "provision-first-boot");
}
