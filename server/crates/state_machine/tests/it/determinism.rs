//! Several state machines apply the same entries but commit at different times, restart, and receive each other's
//! state. The results of all entries and the final databases must be equal.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use mvcc::{CompactionState, Revision};
use prost::Message;
use proto::authpb::{Permission, UserAddOptions};
use proto::etcdserverpb::compare::TargetUnion;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{
    AlarmRequest, AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserDeleteRequest,
    AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, CompactionRequest, Compare, DeleteRangeRequest,
    InternalRaftRequest, LeaseCheckpoint, LeaseCheckpointRequest, PutRequest, RangeRequest, RequestHeader, TxnRequest,
};
use proto::membershippb::{Attributes, ClusterMemberAttrSetRequest, DowngradeInfoSetRequest};
use state_machine::{
    CommandResult, LogPosition, MemberChange, MemberId, RequestError, StateMachine, StateMachineSettings,
};
use storage::Store;
use storage::disk::simulated::{PowerLoss, SimulatedDisk};

use crate::common::{Content, Entry, compaction, content, lease_grant, lease_revoke, member, op, txn_of};

const DB: &str = "/db";
const TERM: u64 = 2;
const SETTINGS: StateMachineSettings = StateMachineSettings {
    lease_ttl_min: 2,
    persist_lease_checkpoints: true,
    learners_max: 1,
    verifies_checksums: true,
};
/// Number of records per compaction step.
const COMPACTION_STEP: usize = 3;

/// Random numbers from a seed.
struct Rng(fastrand::Rng);

impl Rng {
    fn new(seed: u64) -> Rng {
        Rng(fastrand::Rng::with_seed(seed))
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.0.u64(..limit)
    }

    fn one_in(&mut self, odds: u64) -> bool {
        self.below(odds) == 0
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len() as u64) as usize]
    }
}

/// The result of an entry.
type Outcome = (Result<CommandResult, RequestError>, Revision);

/// The state of a member.
struct Replica {
    disk: SimulatedDisk,
    store: Store,
    machine: StateMachine,
}

impl Replica {
    fn new() -> Replica {
        let disk = SimulatedDisk::new();
        let store = Store::create(Arc::new(disk.clone()), Path::new(DB)).expect("created");
        Replica::with(disk, store)
    }

    fn with(disk: SimulatedDisk, store: Store) -> Replica {
        let machine = StateMachine::open(store.committed().clone(), SETTINGS).expect("valid");
        Replica { disk, store, machine }
    }

    /// Replaces this member's state with the state on the disk of `other`, as when a member receives a leader's
    /// snapshot.
    fn install_snapshot_from(&mut self, other: &mut Replica) {
        other.commit();
        let position = other.machine.applied();
        *self = other.reopened();
        self.machine
            .set_applied(position)
            .expect("the state is not ahead of the snapshot");
    }

    /// This member after a restart, which loses everything uncommitted.
    fn reopened(&self) -> Replica {
        let disk = self.disk.crash(PowerLoss::AllKept);
        let store = Store::open(Arc::new(disk.clone()), Path::new(DB)).expect("opened");
        Replica::with(disk, store)
    }

    fn commit(&mut self) {
        let batch = self.machine.take_batch();
        let committed = self.store.commit(batch).expect("the disk works");
        let result = self.machine.store().batch_committed(committed);
        result.expect("readable");
    }

    fn compact(&mut self) {
        if self.machine.store().compaction_state() == CompactionState::Runnable {
            let stepped = self.machine.store().compact_step(COMPACTION_STEP);
            stepped.expect("readable");
        }
    }

    fn apply(&mut self, index: u64, entry: &Entry) -> Outcome {
        let position = LogPosition { index, term: TERM };
        match entry {
            Entry::Command(data) => {
                let applied = self
                    .machine
                    .apply(position, data)
                    .expect("no fatal error")
                    .expect("entries come in order");
                (applied.result, applied.revision)
            }
            Entry::Change(change) => {
                let result = self.machine.apply_member_change(position, change.clone());
                let revision = self.machine.store().revision();
                (result.map(|()| CommandResult::Done), revision)
            }
        }
    }

    /// Finishes all compactions and commits everything.
    fn finish(&mut self) -> Content {
        loop {
            self.commit();
            while self.machine.store().compaction_state() == CompactionState::Runnable {
                self.compact();
            }
            if !self.machine.has_batch() {
                return content(self.store.committed());
            }
        }
    }
}

/// A log, the results of its entries, and members that behave differently.
struct ReplicaSet {
    log: Vec<Entry>,
    outcomes: Vec<Outcome>,
    /// A member that commits only at the end of the test.
    lazy: Replica,
    /// A member that commits after each entry.
    eager: Replica,
    /// A member that restarts repeatedly and loses its uncommitted changes.
    restarted: Replica,
    /// A member that is offline for a long time and then receives the state of another member.
    offline: Replica,
    rng: Rng,
}

impl ReplicaSet {
    fn new(seed: u64) -> ReplicaSet {
        ReplicaSet {
            log: Vec::new(),
            outcomes: Vec::new(),
            lazy: Replica::new(),
            eager: Replica::new(),
            restarted: Replica::new(),
            offline: Replica::new(),
            rng: Rng::new(seed),
        }
    }

    /// Appends an entry to the log. Each member applies the entry on its own schedule.
    fn commit(&mut self, entry: Entry) -> &Outcome {
        self.log.push(entry);
        let index = self.log.len() as u64;
        let outcome = self.lazy.apply(index, &self.log[self.log.len() - 1]);
        self.outcomes.push(outcome);

        self.catch_up(|replicas| &mut replicas.eager);
        self.eager.commit();
        self.eager.compact();

        if self.rng.one_in(7) {
            self.restarted = self.restarted.reopened();
        }
        self.catch_up(|replicas| &mut replicas.restarted);
        self.restarted.compact();
        if self.rng.one_in(5) {
            self.restarted.commit();
        }

        if self.rng.one_in(40) {
            self.offline.install_snapshot_from(&mut self.eager);
        } else if self.rng.one_in(30) {
            self.catch_up(|replicas| &mut replicas.offline);
        }
        self.compare_hashes();
        &self.outcomes[self.outcomes.len() - 1]
    }

    /// Applies the entries that the selected member lacks, and checks that each result equals the result recorded for
    /// that entry.
    fn catch_up(&mut self, select: impl Fn(&mut ReplicaSet) -> &mut Replica) {
        let first = select(self).machine.applied().index;
        for index in first + 1..=self.log.len() as u64 {
            let entry = std::mem::replace(&mut self.log[index as usize - 1], Entry::Command(Bytes::new()));
            let outcome = select(self).apply(index, &entry);
            let expected = &self.outcomes[index as usize - 1];
            assert_eq!(&outcome, expected, "entry {index}: {}", describe(&entry));
            self.log[index as usize - 1] = entry;
        }
    }

    fn compare_hashes(&mut self) {
        let hash = |replica: &Replica| replica.machine.view().hash(None).expect("readable");
        let expected = hash(&self.lazy);
        for replica in [&self.eager, &self.restarted] {
            let entry = &self.log[self.log.len() - 1];
            assert_eq!(hash(replica), expected, "after {}", describe(entry));
        }
    }

    /// Compares the complete databases of all members.
    fn compare_all(&mut self) {
        self.catch_up(|replicas| &mut replicas.offline);
        self.compare_hashes();
        let expected = self.lazy.finish();
        for replica in [&mut self.eager, &mut self.restarted, &mut self.offline] {
            assert_eq!(replica.finish(), expected);
        }
    }
}

fn describe(entry: &Entry) -> String {
    match entry {
        Entry::Command(data) => match InternalRaftRequest::decode(data.clone()) {
            Ok(request) => format!("{request:?}"),
            Err(error) => error.to_string(),
        },
        Entry::Change(change) => format!("{change:?}"),
    }
}

fn put(key: &str, lease: i64) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: "v".into(),
        lease,
        ..Default::default()
    }
}

fn every_key() -> RangeRequest {
    RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..Default::default()
    }
}

/// A request with the given fields.
macro_rules! entry {
    ($($field:ident: $value:expr),+) => {
        InternalRaftRequest {
            $($field: Some($value),)+
            ..Default::default()
        }
    };
}

/// Boundary values for integer fields.
const EDGE_NUMBERS: [i64; 5] = [0, 1, -1, i64::MIN, i64::MAX];

/// Entries that each have the boundary value `number` in one field.
fn edge_case_entries(number: i64) -> Vec<InternalRaftRequest> {
    let unsigned = number.cast_unsigned();
    let small = match number {
        i64::MIN => i32::MIN,
        i64::MAX => i32::MAX,
        other => other as i32,
    };
    let mut entries = edge_case_leases(number);
    for range in edge_case_ranges(number, small) {
        // Put the read in a transaction that also writes, so that refusing the read changes the resulting state.
        let success = vec![op(Op::RequestPut(put("t", 0))), op(Op::RequestRange(range))];
        entries.push(entry!(txn: txn_of(success)));
    }
    for compare in edge_case_compares(number, small) {
        entries.push(entry!(txn: TxnRequest {
            compare: vec![compare],
            success: vec![op(Op::RequestPut(put("yes", 0)))],
            failure: vec![op(Op::RequestPut(put("no", 0)))],
        }));
    }
    for physical in [false, true] {
        entries.push(entry!(compaction: CompactionRequest { revision: number, physical }));
    }
    for (action, member_id, alarm) in [(small, 5, 1), (1, unsigned, 1), (1, 5, small)] {
        entries.push(entry!(alarm: AlarmRequest { action, member_id, alarm }));
        // Clear the alarms, so that later entries are not refused.
        for (member_id, alarm) in [(5, 1), (5, 2), (unsigned, 1)] {
            entries.push(entry!(alarm: AlarmRequest { action: 2, member_id, alarm }));
        }
    }
    let grant = AuthRoleGrantPermissionRequest {
        name: "r".to_owned(),
        perm: Some(Permission {
            perm_type: small,
            key: format!("{number}").into(),
            range_end: Bytes::new(),
        }),
    };
    entries.push(entry!(auth_role_grant_permission: grant));
    let attributes = Attributes {
        name: "n".to_owned(),
        client_urls: vec!["http://a:1".to_owned()],
    };
    entries.push(entry!(cluster_member_attr_set: ClusterMemberAttrSetRequest {
        member_id: unsigned,
        member_attributes: Some(attributes),
    }));
    entries.push(entry!(downgrade_info_set: DowngradeInfoSetRequest {
        enabled: number == 1,
        ver: "3.5.0".to_owned(),
    }));
    entries.push(InternalRaftRequest {
        id: unsigned,
        ..entry!(put: put("id", 0))
    });
    for (id, auth_revision) in [(unsigned, 0), (7, unsigned)] {
        entries.push(entry!(
            put: put("header", 0),
            header: RequestHeader { id, username: "u".to_owned(), auth_revision }
        ));
    }
    entries
}

fn edge_case_leases(number: i64) -> Vec<InternalRaftRequest> {
    let checkpoint = |id, remaining_ttl| {
        let checkpoints = vec![LeaseCheckpoint { id, remaining_ttl }];
        entry!(lease_checkpoint: LeaseCheckpointRequest { checkpoints })
    };
    let by_ttl = 1_000 + number % 10;
    vec![
        entry!(put: put("before the grant", number)),
        lease_grant(number, 60),
        lease_grant(number, 60),
        lease_grant(by_ttl, number),
        entry!(put: put("a", number)),
        entry!(put: put("b", number)),
        entry!(put: put(&format!("stays {number}"), number)),
        entry!(put: put("c", by_ttl)),
        checkpoint(number, 30),
        checkpoint(by_ttl, number),
        lease_revoke(by_ttl),
        // Revoke the lease only if `number` is even.
        if number % 2 == 0 {
            lease_revoke(number)
        } else {
            lease_revoke(number.wrapping_add(1))
        },
    ]
}

fn edge_case_ranges(number: i64, small: i32) -> Vec<RangeRequest> {
    let range = |change: &dyn Fn(&mut RangeRequest)| {
        let mut range = every_key();
        change(&mut range);
        range
    };
    vec![
        range(&|it| it.limit = number),
        range(&|it| it.revision = number),
        range(&|it| it.min_mod_revision = number),
        range(&|it| it.max_mod_revision = number),
        range(&|it| it.min_create_revision = number),
        range(&|it| it.max_create_revision = number),
        range(&|it| (it.sort_order, it.sort_target) = (small, 2)),
        range(&|it| (it.sort_order, it.sort_target) = (2, small)),
    ]
}

fn edge_case_compares(number: i64, small: i32) -> Vec<Compare> {
    let compare = |target, result, union| Compare {
        key: "a".into(),
        range_end: "\0".into(),
        target,
        result,
        target_union: Some(union),
    };
    let mut compares = Vec::new();
    for result in [0, 1, 2, 3, small] {
        compares.push(compare(0, result, TargetUnion::Version(number)));
        compares.push(compare(1, result, TargetUnion::CreateRevision(number)));
        compares.push(compare(2, result, TargetUnion::ModRevision(number)));
        compares.push(compare(4, result, TargetUnion::Lease(number)));
        compares.push(compare(small, result, TargetUnion::Version(number)));
    }
    compares
}

/// [D9] etcd #14239: on restarted members, a lease with a negative ID had a different ID.
#[test]
fn edge_case_numbers_apply_identically_on_all_members() {
    for seed in 0..10 {
        let mut replicas = ReplicaSet::new(seed);
        let role = AuthRoleAddRequest { name: "r".to_owned() };
        replicas.commit(Entry::command(&entry!(auth_role_add: role)));
        for key in ["a", "b", "c", "d"] {
            replicas.commit(Entry::command(&entry!(put: put(key, 0))));
        }
        let mut done = 0;
        for turn in 0..EDGE_NUMBERS.len() {
            // Use a different order each time, because the result of an entry depends on the entries before it.
            let number = EDGE_NUMBERS[(turn + seed as usize) % EDGE_NUMBERS.len()];
            for request in edge_case_entries(number) {
                done += usize::from(replicas.commit(Entry::command(&request)).0.is_ok());
            }
            for id in [number.cast_unsigned(), 77] {
                let member = member(id, number == 1);
                replicas.commit(Entry::Change(MemberChange::Add(member)));
                replicas.commit(Entry::Change(MemberChange::Promote(MemberId(id))));
                if number == -1 {
                    replicas.commit(Entry::Change(MemberChange::Remove(MemberId(id))));
                }
            }
            let revision = replicas.lazy.machine.store().revision().0 - 5;
            replicas.commit(Entry::command(&compaction(revision)));
        }
        // Most entries are accepted despite their boundary values.
        assert!(done > replicas.log.len() / 2, "{done} of {}", replicas.log.len());
        replicas.compare_all();
    }
}

/// [D6] etcd #18667: when a read in a transaction was refused, the transaction's writes were executed on some members
/// and not on others, depending on each member's progress in a compaction.
#[test]
fn txn_outcome_is_independent_of_compaction_progress() {
    for seed in 0..10 {
        let mut replicas = ReplicaSet::new(seed);
        let (mut done, mut refused) = (0, 0);
        for _ in 0..60 {
            for key in ["a", "b", "a", "c"] {
                replicas.commit(Entry::command(&entry!(put: put(key, 0))));
            }
            let compacted = replicas.lazy.machine.store().revision().0 - 6;
            replicas.commit(Entry::command(&compaction(compacted)));
            // At both ends of the range of readable revisions, test the revision just outside and the revision just
            // inside.
            for (is_old, distance) in [(true, -1), (true, 0), (false, 0), (false, 1)] {
                let newest = replicas.lazy.machine.store().revision().0;
                let read = RangeRequest {
                    revision: distance + if is_old { compacted } else { newest },
                    ..every_key()
                };
                let txn = txn_of(vec![op(Op::RequestPut(put("d", 0))), op(Op::RequestRange(read))]);
                match replicas.commit(Entry::command(&entry!(txn: txn))).0 {
                    Ok(_) => done += 1,
                    Err(_) => refused += 1,
                }
            }
        }
        assert_eq!((done, refused), (120, 120));
        replicas.compare_all();
    }
}

const USERS: [&str; 4] = ["root", "u", "v", "w"];
const ROLES: [&str; 4] = ["root", "r", "s", "t"];
const KEYS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// A change of users and roles.
fn any_auth_change(rng: &mut Rng) -> InternalRaftRequest {
    let (name, role) = (rng.pick(&USERS).to_owned(), rng.pick(&ROLES).to_owned());
    let key: Bytes = rng.pick(&KEYS).into();
    let range_end: Bytes = rng.pick(&["", "c", "e", "\0"]).into();
    match rng.below(20) {
        0..2 => entry!(auth_user_add: AuthUserAddRequest {
            name,
            options: Some(UserAddOptions { no_password: true }),
            ..Default::default()
        }),
        2 => entry!(auth_user_delete: AuthUserDeleteRequest { name }),
        3..6 => entry!(auth_user_grant_role: AuthUserGrantRoleRequest { user: name, role }),
        6 => entry!(auth_user_revoke_role: AuthUserRevokeRoleRequest { name, role }),
        7..9 => entry!(auth_role_add: AuthRoleAddRequest { name: role }),
        9 => entry!(auth_role_delete: AuthRoleDeleteRequest { role }),
        10..16 => entry!(auth_role_grant_permission: AuthRoleGrantPermissionRequest {
            name: role,
            perm: Some(Permission { perm_type: rng.pick(&[0, 1, 2]), key, range_end }),
        }),
        16..18 => entry!(auth_role_revoke_permission: AuthRoleRevokePermissionRequest {
            role,
            key,
            range_end,
        }),
        18 if rng.one_in(10) => entry!(auth_disable: AuthDisableRequest {}),
        _ => entry!(auth_enable: AuthEnableRequest {}),
    }
}

/// A request that requires a permission.
fn any_guarded_request(rng: &mut Rng) -> InternalRaftRequest {
    let key = rng.pick(&KEYS);
    let lease = rng.pick(&[0, 0, 1, 2]);
    let put = PutRequest {
        prev_kv: rng.one_in(3),
        ..put(key, lease)
    };
    let range_end: Bytes = rng.pick(&["", "c", "\0"]).into();
    let delete = DeleteRangeRequest {
        key: key.into(),
        range_end: range_end.clone(),
        prev_kv: rng.one_in(2),
    };
    match rng.below(12) {
        0..5 => entry!(put: put),
        5 => entry!(delete_range: delete),
        6..9 => {
            let range = RangeRequest {
                key: rng.pick(&KEYS).into(),
                range_end,
                ..Default::default()
            };
            let inner = txn_of(vec![op(Op::RequestPut(put))]);
            entry!(txn: TxnRequest {
                compare: vec![Compare { key: rng.pick(&KEYS).into(), ..Default::default() }],
                success: vec![op(Op::RequestRange(range)), op(Op::RequestTxn(inner))],
                failure: vec![op(Op::RequestDeleteRange(delete))],
            })
        }
        9 => lease_revoke(lease),
        _ => lease_grant(lease, 60),
    }
}

/// [D8] etcd #11651, #14571: a member that received a snapshot had not computed the users' permissions, or had the
/// wrong auth revision, so its permission checks gave different results than those of the other members.
#[test]
fn lagging_members_make_same_permission_decisions() {
    let (mut allowed, mut denied) = (0, 0);
    for seed in 0..15 {
        let mut replicas = ReplicaSet::new(seed);
        let mut rng = Rng::new(!seed);
        let grant = AuthUserGrantRoleRequest {
            user: "root".to_owned(),
            role: "root".to_owned(),
        };
        let root = AuthUserAddRequest {
            name: "root".to_owned(),
            options: Some(UserAddOptions { no_password: true }),
            ..Default::default()
        };
        replicas.commit(Entry::command(&entry!(auth_user_add: root)));
        replicas.commit(Entry::command(&entry!(auth_user_grant_role: grant)));
        replicas.commit(Entry::command(&entry!(auth_enable: AuthEnableRequest {})));
        for _ in 0..600 {
            let changes_auth = rng.one_in(3);
            let (request, user) = if changes_auth {
                (any_auth_change(&mut rng), rng.pick(&["root", "root", "root", "u"]))
            } else {
                (any_guarded_request(&mut rng), rng.pick(&USERS))
            };
            // The identity has the current auth revision, or the one before the last change.
            let auth = replicas.lazy.machine.auth();
            let is_late = u64::from(rng.one_in(8));
            let header = auth.is_enabled().then(|| RequestHeader {
                id: 1,
                username: user.to_owned(),
                auth_revision: auth.revision() - is_late,
            });
            let entry = Entry::command(&InternalRaftRequest { header, ..request });
            match &replicas.commit(entry).0 {
                Ok(_) if !changes_auth => allowed += 1,
                Err(RequestError::PermissionDenied | RequestError::AuthOldRevision) => denied += 1,
                _ => {}
            }
        }
        replicas.compare_all();
    }
    assert!(allowed > 500 && denied > 500, "{allowed}, {denied}");
}
