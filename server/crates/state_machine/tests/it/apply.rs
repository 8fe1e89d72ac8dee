//! Applies log entries and checks their effect on the state.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use mvcc::{KeyRange, KeyValue, LeaseId, RangeQuery, Revision};
use prost::Message;
use proto::etcdserverpb::compare::TargetUnion::{self, CreateRevision, ModRevision, Value, Version};
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{
    AlarmRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, Compare, DeleteRangeRequest, InternalRaftRequest, LeaseCheckpoint,
    LeaseCheckpointRequest, PutRequest, RangeRequest, RequestHeader, RequestOp, TxnRequest,
};
use proto::membershippb::{Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest, DowngradeInfoSetRequest};
use state_machine::{
    AppliedEntry, Command, CommandError, CommandResult, LEASE_TTL_MAX, LeaseChange, LogPosition, LogStart, LoggedEntry,
    Member, MemberChange, MemberId, PasswordCheck, Request, RequestError, RequestId, StateMachine,
    StateMachineSettings, TxnResult, read_position, schema,
};
use storage::disk::simulated::SimulatedDisk;
use storage::{Batch, Committed, Store, check};

use crate::common::{compaction, delete_request, lease_grant, lease_revoke, member, op, put_request, txn_of};

const SETTINGS: StateMachineSettings = StateMachineSettings {
    lease_ttl_min: 2,
    persist_lease_checkpoints: false,
    learners_max: 1,
    verifies_checksums: true,
};

/// A state machine with a database on a simulated disk.
struct Fixture {
    disk: SimulatedDisk,
    store: Option<Store>,
    machine: StateMachine,
    next: u64,
}

impl Fixture {
    fn new() -> Fixture {
        let disk = SimulatedDisk::new();
        let store = Store::create(Arc::new(disk.clone()), Path::new("/db")).expect("created");
        let machine = StateMachine::open(store.committed().clone(), SETTINGS).expect("empty");
        Fixture {
            disk,
            store: Some(store),
            machine,
            next: 1,
        }
    }

    fn apply(&mut self, request: InternalRaftRequest) -> AppliedEntry {
        self.apply_as("", 0, request)
    }

    /// Applies a request on behalf of a user who was authenticated at the given auth revision.
    fn apply_as(&mut self, user: &str, auth_revision: u64, request: InternalRaftRequest) -> AppliedEntry {
        let header = Some(RequestHeader {
            id: 900 + self.next,
            username: user.to_owned(),
            auth_revision,
        });
        let applied = self.apply_next(InternalRaftRequest { header, ..request }.encode_to_vec());
        assert_eq!(applied.id, RequestId(899 + self.next));
        applied
    }

    fn apply_next(&mut self, data: Vec<u8>) -> AppliedEntry {
        let applied = self.apply_at(self.next, &data.into());
        self.next += 1;
        applied.expect("not applied before")
    }

    fn apply_at(&mut self, index: u64, data: &Bytes) -> Option<AppliedEntry> {
        let applied = self.machine.apply(LogPosition { index, term: 2 }, data);
        applied.expect("no fatal error")
    }

    fn put(&mut self, key: &str, value: &str) -> AppliedEntry {
        self.apply(put_request(put(key, value)))
    }

    fn txn(&mut self, txn: TxnRequest) -> Result<TxnResult, RequestError> {
        let request = InternalRaftRequest {
            txn: Some(txn),
            ..Default::default()
        };
        match self.apply(request).result? {
            CommandResult::Txn(result) => Ok(result),
            other => panic!("{other:?}"),
        }
    }

    fn commit(&mut self) {
        let store = self.store.as_mut().expect("open");
        let committed = store.commit(self.machine.take_batch()).expect("committed");
        check(&committed).expect("valid");
        self.machine.store().batch_committed(committed).expect("readable");
    }

    /// Reopens the database. Uncommitted changes are lost.
    fn reopen(&mut self) {
        drop(self.store.take());
        let store = Store::open(Arc::new(self.disk.clone()), Path::new("/db")).expect("opened");
        self.machine = StateMachine::open(store.committed().clone(), SETTINGS).expect("valid");
        self.store = Some(store);
    }

    fn commit_and_reopen(&mut self) {
        self.commit();
        self.reopen();
    }

    fn committed(&self) -> &Committed {
        self.store.as_ref().expect("open").committed()
    }

    fn keys(&self) -> Vec<(String, String)> {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("text");
        let as_text = |pair: &KeyValue| (text(pair.key()), text(pair.value()));
        all_pairs(&self.machine).iter().map(as_text).collect()
    }
}

fn all_pairs(machine: &StateMachine) -> Vec<KeyValue> {
    let all = machine.view().range(&RangeQuery::new(KeyRange::All));
    all.expect("readable").pairs
}

fn set_version(version: &str) -> InternalRaftRequest {
    InternalRaftRequest {
        cluster_version_set: Some(ClusterVersionSetRequest {
            ver: version.to_owned(),
        }),
        ..Default::default()
    }
}

fn set_attributes(member_id: u64, name: &str, client_url: &str) -> InternalRaftRequest {
    InternalRaftRequest {
        cluster_member_attr_set: Some(ClusterMemberAttrSetRequest {
            member_id,
            member_attributes: Some(Attributes {
                name: name.to_owned(),
                client_urls: vec![client_url.to_owned()],
            }),
        }),
        ..Default::default()
    }
}

fn put(key: &str, value: &str) -> PutRequest {
    PutRequest {
        key: Bytes::from(key.to_owned()),
        value: Bytes::from(value.to_owned()),
        ..Default::default()
    }
}

fn put_op(key: &str, value: &str) -> RequestOp {
    op(Op::RequestPut(put(key, value)))
}

fn range_op(key: &str, revision: i64) -> RequestOp {
    let key = Bytes::from(key.to_owned());
    op(Op::RequestRange(RangeRequest {
        key,
        revision,
        ..Default::default()
    }))
}

/// A compare: key, range end, target, result, operand.
fn compare(key: &str, end: &str, target: i32, result: i32, union: Option<TargetUnion>) -> Compare {
    Compare {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        target,
        result,
        target_union: union,
    }
}

#[test]
fn etcd_3_5_and_3_6_entries_decode_identically() {
    // etcd 3.5 logs v2 requests to publish member attributes and the cluster version.
    let attributes = proto::etcdserverpb::Request {
        id: Some(7),
        method: Some("PUT".to_owned()),
        path: Some("/0/members/ab12/attributes".to_owned()),
        val: Some(r#"{"name":"n1","clientURLs":["http://a:2379"]}"#.to_owned()),
        dir: Some(false),
        ..Default::default()
    };
    // Checks that the v3 request `new` with this ID decodes to the same command as a v2 request.
    let check_same = |old: Command, id, new: InternalRaftRequest| {
        assert!(old.is_v2_request);
        let header = Some(RequestHeader {
            id,
            ..Default::default()
        });
        let data = InternalRaftRequest { header, ..new }.encode_to_vec();
        let expected = Command {
            is_v2_request: false,
            ..old
        };
        assert_eq!(Command::decode(&data.into()), Ok(expected));
    };
    let old = Command::decode(&attributes.encode_to_vec().into()).expect("readable");
    check_same(old, 7, set_attributes(0xab12, "n1", "http://a:2379"));
    let version = proto::etcdserverpb::Request {
        id: Some(8),
        method: Some("PUT".to_owned()),
        path: Some("/0/version".to_owned()),
        val: Some("3.5.0".to_owned()),
        ..Default::default()
    };
    let old = Command::decode(&version.encode_to_vec().into()).expect("readable");
    assert_eq!(old.request, Request::SetClusterVersion("3.5.0".to_owned()));
    check_same(old, 8, set_version("3.5.0"));
}

#[test]
fn etcd_3_4_qget_and_sync_entries_are_noops() {
    for method in ["QGET", "SYNC"] {
        let request = proto::etcdserverpb::Request {
            id: Some(7),
            method: Some(method.to_owned()),
            path: Some(String::new()),
            ..Default::default()
        };
        let read = Command::decode(&request.encode_to_vec().into()).expect(method);
        assert_eq!(read.request, Request::Noop);
    }
}

#[test]
fn v2_writes_are_skipped_and_malformed_entries_are_errors() {
    for method in ["PUT", "POST", "DELETE"] {
        let old = proto::etcdserverpb::Request {
            method: Some(method.to_owned()),
            path: Some("/1/key".to_owned()),
            ..Default::default()
        };
        let decoded = Command::decode(&old.encode_to_vec().into()).expect("a command");
        assert_eq!(decoded.request, state_machine::Request::Noop, "{method}");
    }
    for garbage in [&b"\xff"[..], b"\x08\x01", b"\x22\xff\xff\xff\xff\x0f"] {
        let refused = Command::decode(&Bytes::from_static(garbage));
        assert!(
            matches!(refused, Err(CommandError::Malformed(_))),
            "{garbage:?}: {refused:?}"
        );
    }
}

#[test]
fn redelivered_entry_is_applied_once() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    fixture.put("a", "2");
    fixture.commit();
    fixture.put("a", "3");
    fixture.reopen();
    assert_eq!(fixture.machine.applied(), LogPosition { index: 2, term: 2 });
    assert_eq!(fixture.keys(), [("a".to_owned(), "2".to_owned())]);
    let data: Bytes = put_request(put("a", "again")).encode_to_vec().into();
    for index in 1..=2 {
        assert!(fixture.apply_at(index, &data).is_none());
    }
    assert_eq!(fixture.keys(), [("a".to_owned(), "2".to_owned())]);
    assert!(fixture.apply_at(3, &data).is_some());
    assert_eq!(fixture.machine.store().revision(), Revision(4));
}

/// [D1]
#[test]
fn applied_index_commits_atomically_with_data() {
    let mut fixture = Fixture::new();
    for number in 0..20 {
        fixture.put("key", &number.to_string());
        fixture.commit();
        let committed = fixture.committed().clone();
        assert_eq!(read_position(&committed).expect("readable").index, number + 1);
        let reopened = StateMachine::open(committed, SETTINGS).expect("valid");
        let pairs = all_pairs(&reopened);
        assert_eq!(pairs[0].value(), number.to_string().as_bytes());
    }
}

impl Fixture {
    fn grant(&mut self, id: i64, ttl: i64) -> Result<CommandResult, RequestError> {
        self.apply(lease_grant(id, ttl)).result
    }

    fn revoke(&mut self, id: i64) -> Result<CommandResult, RequestError> {
        self.apply(lease_revoke(id)).result
    }

    fn put_with_lease(&mut self, key: &str, lease: i64) -> Result<CommandResult, RequestError> {
        let put = PutRequest { lease, ..put(key, "v") };
        self.apply(put_request(put)).result
    }

    fn keys_of(&self, lease: i64) -> Vec<Bytes> {
        let lease = self.machine.leases().get(LeaseId(lease)).expect("a lease");
        lease.keys().cloned().collect()
    }
}

/// [LE-2], [LE-3], [KV-23]
#[test]
fn lease_revoke_deletes_keys_in_one_revision() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.grant(7, 60), Ok(CommandResult::LeaseGranted(60)));
    assert_eq!(fixture.grant(7, 60), Err(RequestError::LeaseExists));
    assert_eq!(fixture.grant(-8, 0), Ok(CommandResult::LeaseGranted(2)));
    assert_eq!(fixture.grant(9, LEASE_TTL_MAX + 1), Err(RequestError::LeaseTtlTooLarge));
    assert_eq!(fixture.put_with_lease("x", 9), Err(RequestError::LeaseNotFound));
    for key in ["b", "a", "c", "d"] {
        fixture.put_with_lease(key, 7).expect("the lease exists");
    }
    // A put without a lease detaches the key, a put with another lease moves it, and a deletion detaches it.
    fixture.put("a", "free");
    fixture.put_with_lease("d", -8).expect("the lease exists");
    fixture.apply(delete_request("c"));
    assert_eq!(fixture.keys_of(7), ["b"]);
    fixture.put_with_lease("bb", 7).expect("the lease exists");
    let before = fixture.machine.store().revision();
    assert_eq!(fixture.revoke(7), Ok(CommandResult::Done));
    assert_eq!(fixture.machine.store().revision(), before.next());
    assert_eq!(fixture.revoke(7), Err(RequestError::LeaseNotFound));
    let names: Vec<String> = fixture.keys().into_iter().map(|(key, _)| key).collect();
    assert_eq!(names, ["a", "d"]);
    assert_eq!(fixture.grant(10, 60), Ok(CommandResult::LeaseGranted(60)));
    assert_eq!(fixture.revoke(10), Ok(CommandResult::Done));
    assert_eq!(fixture.machine.store().revision(), before.next());
    assert_eq!(
        fixture.machine.take_lease_changes().last(),
        Some(&LeaseChange::Revoked(LeaseId(10)))
    );
}

/// [LE-12], [LE-13]
#[test]
fn leases_and_attached_keys_survive_restart() {
    let mut fixture = Fixture::new();
    fixture.grant(7, 60).expect("granted");
    fixture.grant(8, 60).expect("granted");
    fixture.put_with_lease("a", 7).expect("the lease exists");
    fixture.put_with_lease("b", 7).expect("the lease exists");
    fixture.put("b", "free");
    fixture.revoke(8).expect("revoked");
    let checkpoint = |fixture: &mut Fixture| {
        fixture.apply(InternalRaftRequest {
            lease_checkpoint: Some(LeaseCheckpointRequest {
                checkpoints: vec![LeaseCheckpoint {
                    id: 7,
                    remaining_ttl: 30,
                }],
            }),
            ..Default::default()
        })
    };
    checkpoint(&mut fixture).result.expect("checkpointed");
    let lease = fixture.machine.leases().get(LeaseId(7)).expect("exists");
    assert_eq!(lease.remaining, Some(30));
    fixture.commit_and_reopen();
    assert_eq!(fixture.machine.leases().len(), 1);
    assert_eq!(fixture.keys_of(7), ["a"]);
    let lease = fixture.machine.leases().get(LeaseId(7)).expect("exists");
    // Clusters before 3.6 do not persist checkpoints.
    assert_eq!((lease.ttl, lease.remaining), (60, None));

    fixture.apply(set_version("3.6.0"));
    checkpoint(&mut fixture).result.expect("checkpointed");
    fixture.commit_and_reopen();
    let lease = fixture.machine.leases().get(LeaseId(7)).expect("exists");
    assert_eq!(lease.remaining, Some(30));
    let committed = fixture.committed().clone();
    let longer = StateMachineSettings {
        lease_ttl_min: 90,
        ..SETTINGS
    };
    let machine = StateMachine::open(committed, longer).expect("valid");
    assert_eq!(machine.leases().get(LeaseId(7)).expect("exists").ttl, 90);
}

/// The members in an etcd database do not always match its applied position. They may reflect later entries (3.4),
/// still have their original attributes (most 3.5 releases), or belong to the cluster from which a backup was taken.
#[test]
fn members_are_rebuilt_from_snapshot_and_log() {
    let first = [
        MemberChange::Add(member(1, false)),
        MemberChange::Add(member(2, true)),
        MemberChange::Add(member(9, false)),
        MemberChange::Remove(MemberId(9)),
    ];
    let mut fixture = Fixture::new();
    let mut index = 0;
    let mut change = |fixture: &mut Fixture, change| {
        index += 1;
        let position = LogPosition { index, term: 2 };
        fixture.machine.apply_member_change(position, change)
    };
    for it in first.clone() {
        change(&mut fixture, it).expect("accepted");
    }
    let at_snapshot = fixture.machine.members();
    let tree = at_snapshot.to_v2_tree(4);

    // The log after the snapshot promotes member 2, which then publishes its name. Member 4 is refused because it has
    // the URL of member 3. Then member 3 is removed, member 5 is added, and member 6 exceeds the learner limit.
    let taken = Member {
        peer_urls: member(3, false).peer_urls,
        ..member(4, false)
    };
    let after_snapshot = [
        MemberChange::Promote(MemberId(2)),
        MemberChange::Add(member(3, false)),
        MemberChange::Add(taken),
        MemberChange::Remove(MemberId(3)),
        MemberChange::Add(member(5, true)),
        MemberChange::Add(member(6, true)),
    ];
    let accepted = after_snapshot.clone().map(|it| change(&mut fixture, it).is_ok());
    assert_eq!(accepted, [true, true, false, true, true, false]);
    let attributes = set_attributes(2, "two", "http://2:2379");
    let named: Bytes = attributes.encode_to_vec().into();
    fixture.apply_at(11, &named);
    let expected = fixture.machine.members();

    let log_start = LogStart {
        voters: &[MemberId(1)],
        learners: &[MemberId(2)],
        tree: &tree,
    };
    let changes = || after_snapshot.clone().map(LoggedEntry::MemberChange);
    let log = || changes().into_iter().chain([LoggedEntry::Command(&named)]);
    assert!(!fixture.machine.rebuild_members(&log_start, log()));
    // Rebuild again, this time from the first log entry. An addition that conflicts with a member must be refused even
    // if that member is removed later in the log.
    let all = first.map(LoggedEntry::MemberChange).into_iter().chain(log());
    assert!(!fixture.machine.rebuild_members(&LogStart::default(), all));
    // Only the promotion has been applied so far.
    let promotion = changes().into_iter().take(1);
    assert!(fixture.machine.rebuild_members(&log_start, promotion));
    fixture.commit_and_reopen();
    let members = fixture.machine.members();
    assert_eq!(Vec::from_iter(members.iter().map(|it| it.id.0)), [1, 2]);
    assert!(!members.get(MemberId(2)).expect("exists").learner);
    assert!(!members.is_removed(MemberId(3)));
    // The members of another cluster are replaced.
    assert!(fixture.machine.rebuild_members(&log_start, log()));
    fixture.commit_and_reopen();
    assert_eq!(fixture.machine.members(), expected);
    // Without etcd's v2 store the names come from the database.
    let bare = LogStart { tree: b"", ..log_start };
    fixture.machine.rebuild_members(&bare, []);
    let members = fixture.machine.members();
    let second = members.get(MemberId(2)).expect("exists");
    assert_eq!((second.name.as_str(), second.learner), ("two", true));
}

#[test]
fn txn_compares_use_state_before_txn_and_check_every_key_in_range() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    fixture.put("b", "2");
    fixture.put("b", "2");
    const EQUAL: i32 = 0;
    const GREATER: i32 = 1;
    const NOT_EQUAL: i32 = 3;
    let value = |text: &str| Some(Value(Bytes::from(text.to_owned())));
    let cases = [
        (compare("a", "", 0, EQUAL, Some(Version(1))), true),
        (compare("b", "", 0, EQUAL, Some(Version(2))), true),
        (compare("a", "c", 0, GREATER, Some(Version(0))), true),
        (compare("a", "c", 0, GREATER, Some(Version(1))), false),
        (compare("a", "", 3, EQUAL, value("1")), true),
        (compare("a", "", 3, NOT_EQUAL, value("2")), true),
        // For a missing key the numeric fields are 0, and every value compare fails.
        (compare("x", "", 1, EQUAL, Some(CreateRevision(0))), true),
        (compare("x", "", 2, EQUAL, None), true),
        (compare("x", "", 3, EQUAL, value("")), false),
        (compare("x", "", 3, NOT_EQUAL, value("")), false),
        // An operand for a different target counts as zero. Unknown enum values are treated as in etcd.
        (compare("x", "", 0, EQUAL, Some(ModRevision(7))), true),
        (compare("a", "", 0, 9, Some(Version(77))), true),
        (compare("a", "", 9, EQUAL, None), true),
        (compare("a", "", 9, GREATER, None), false),
    ];
    for (number, (condition, expected)) in cases.into_iter().enumerate() {
        let txn = TxnRequest {
            compare: vec![condition.clone()],
            success: vec![put_op("t", "yes")],
            failure: vec![put_op("t", "no")],
        };
        let result = fixture.txn(txn).expect("not refused");
        assert_eq!(result.succeeded, expected, "case {number}: {condition:?}");
    }
}

/// [D6]
#[test]
fn a_refused_transaction_changes_nothing() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    fixture.put("a", "2");
    fixture.apply(compaction(3));
    let revision = fixture.machine.store().revision();
    let missing = PutRequest {
        key: "none".into(),
        ignore_value: true,
        ..Default::default()
    };
    let leased = PutRequest {
        lease: 5,
        ..put("b", "")
    };
    let cases = [
        (range_op("a", 99), RequestError::FutureRevision),
        (range_op("a", 2), RequestError::Compacted),
        (range_op("a", -1), RequestError::Compacted),
        (op(Op::RequestPut(missing)), RequestError::KeyNotFound),
        (op(Op::RequestPut(leased)), RequestError::LeaseNotFound),
    ];
    for (operation, request_error) in cases {
        let nested = op(Op::RequestTxn(txn_of(vec![operation.clone()])));
        for last in [operation, nested] {
            let txn = txn_of(vec![put_op("b", "x"), last]);
            assert_eq!(fixture.txn(txn), Err(request_error));
        }
    }
    assert_eq!(fixture.machine.store().revision(), revision);
    assert_eq!(fixture.keys(), [("a".to_owned(), "2".to_owned())]);
}

#[test]
fn ignore_value_put_after_delete_is_rejected() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    let everything = DeleteRangeRequest {
        key: "a".into(),
        range_end: "\0".into(),
        ..Default::default()
    };
    let delete = op(Op::RequestDeleteRange(everything));
    let keep = PutRequest {
        key: "a".into(),
        ignore_value: true,
        ..Default::default()
    };
    let keep = op(Op::RequestPut(keep));
    let refused = fixture.txn(txn_of(vec![delete.clone(), keep.clone()]));
    assert_eq!(refused, Err(RequestError::KeyNotFound));
    assert_eq!(fixture.keys(), [("a".to_owned(), "1".to_owned())]);
    fixture
        .txn(txn_of(vec![keep, delete]))
        .expect("the key exists when the put keeps its value");
    assert_eq!(fixture.keys(), []);
}

#[test]
fn a_compaction_below_zero_is_refused() {
    let mut fixture = Fixture::new();
    for revision in [-1, i64::MIN] {
        let applied = fixture.apply(compaction(revision));
        assert_eq!(applied.result, Err(RequestError::Compacted));
    }
    fixture.commit_and_reopen();
}

/// [KV-4]
#[test]
fn all_changes_of_a_transaction_share_one_revision() {
    let mut fixture = Fixture::new();
    fixture.put("old", "1");
    let delete = DeleteRangeRequest {
        key: "old".into(),
        prev_kv: true,
        ..Default::default()
    };
    let inner = txn_of(vec![put_op("c", "3"), range_op("b", 0)]);
    let txn = txn_of(vec![
        put_op("b", "2"),
        op(Op::RequestDeleteRange(delete)),
        op(Op::RequestTxn(inner)),
    ]);
    let result = fixture.txn(txn).expect("not refused");
    assert_eq!(result.operations.len(), 3);
    assert_eq!(fixture.machine.store().revision(), Revision(3));
    let pairs = all_pairs(&fixture.machine);
    assert!(pairs.iter().all(|pair| pair.mod_revision == Revision(3)));
    assert_eq!(pairs.len(), 2);
}

#[test]
fn nospace_alarm_rejects_puts_until_cleared() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    let alarm = |action| InternalRaftRequest {
        alarm: Some(AlarmRequest {
            action,
            member_id: 5,
            alarm: 1,
        }),
        ..Default::default()
    };
    fixture.apply(alarm(1));
    fixture.commit_and_reopen();
    assert_eq!(fixture.put("b", "2").result, Err(RequestError::NoSpace));
    let with_put = TxnRequest {
        failure: vec![put_op("b", "2")],
        ..Default::default()
    };
    assert_eq!(fixture.txn(with_put), Err(RequestError::NoSpace));
    assert!(fixture.apply(delete_request("a")).result.is_ok());
    fixture.apply(alarm(2));
    assert!(fixture.put("b", "2").result.is_ok());
}

/// [D18]
#[test]
fn members_and_conf_state_are_persisted_in_the_same_backend_commit() {
    let mut fixture = Fixture::new();
    let member = Member {
        name: "n1".to_owned(),
        ..member(5, false)
    };
    let position = LogPosition { index: 1, term: 1 };
    fixture
        .machine
        .apply_member_change(position, MemberChange::Add(member.clone()))
        .expect("accepted");
    fixture.machine.set_configuration(&[MemberId(5)], &[]);
    fixture.commit_and_reopen();
    assert_eq!(fixture.machine.applied(), position);
    assert_eq!(fixture.machine.members().get(MemberId(5)), Some(&member));
    let committed = fixture.committed();
    let meta = committed.bucket("meta").expect("readable").expect("exists");
    let configuration = meta.get(b"confState").expect("readable").expect("exists");
    assert_eq!(&configuration[..], br#"{"voters":[5],"auto_leave":false}"#);
}

fn user_add(name: &str, password: &str) -> InternalRaftRequest {
    InternalRaftRequest {
        auth_user_add: Some(AuthUserAddRequest {
            name: name.to_owned(),
            password: password.to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// A state machine with authorization on, at auth revision 3.
fn auth_enabled_fixture() -> Fixture {
    let mut fixture = Fixture::new();
    let grant = AuthUserGrantRoleRequest {
        user: "root".to_owned(),
        role: "root".to_owned(),
    };
    let requests = [
        user_add("root", "pw"),
        InternalRaftRequest {
            auth_user_grant_role: Some(grant),
            ..Default::default()
        },
        InternalRaftRequest {
            auth_enable: Some(AuthEnableRequest {}),
            ..Default::default()
        },
    ];
    for request in requests {
        assert_eq!(fixture.apply(request).result, Ok(CommandResult::Done));
    }
    fixture
}

/// A committed state with a user, a lease, and authorization on.
fn checksummed_fixture(version: &str) -> Fixture {
    let mut fixture = auth_enabled_fixture();
    fixture.apply(set_version(version));
    fixture.grant(7, 60).expect("granted");
    fixture.commit_and_reopen();
    fixture
}

/// Commits `changes` behind the back of the state machine, and opens the result.
fn open_changed(mut fixture: Fixture, changes: Batch, settings: StateMachineSettings) -> Result<(), String> {
    let committed = fixture
        .store
        .as_mut()
        .expect("open")
        .commit(changes)
        .expect("committed");
    let mut machine = StateMachine::open(committed, settings).expect("valid");
    let at_open = machine.verify_loaded().map(drop).map_err(|error| error.to_string());

    // A tool that goes on regardless must not cover the change up.
    let committed = fixture.store.as_mut().expect("open").commit(machine.take_batch());
    let later = state_machine::verify_stored_state(&committed.expect("committed"));
    assert_eq!(later.is_ok(), at_open.is_ok());
    at_open
}

fn without_lease() -> Batch {
    let mut batch = Batch::new();
    batch.delete(schema::LEASE, schema::encode_u64(7));
    batch
}

#[test]
fn changed_bit_in_a_user_a_lease_or_the_auth_flag_is_found() {
    for (bucket, key) in [
        (schema::AUTH, Bytes::from_static(schema::AUTH_ENABLED)),
        (schema::AUTH_USERS, "root".into()),
        (schema::LEASE, schema::encode_u64(7)),
    ] {
        let fixture = checksummed_fixture("3.5.0");
        let records = fixture.committed().bucket(bucket).expect("readable").expect("exists");
        let mut record = records.get(&key).expect("readable").expect("exists").to_vec();
        // In the flag, the user's name and the time to live.
        let at = record.len().min(4) - 1;
        record[at] ^= 1;
        let mut batch = Batch::new();
        batch.put(bucket, key, record.into());
        let error = open_changed(fixture, batch, SETTINGS).expect_err(bucket);
        assert!(error.contains("has changed on disk"), "{error}");
    }
}

#[test]
fn changed_or_missing_compaction_mark_is_found() {
    for mark in ["scheduledCompactRev", "finishedCompactRev"] {
        // The last revision is 5, and the compaction was at 3.
        for changed in [None, Some(2), Some(4), Some(1 << 40)] {
            let mut fixture = Fixture::new();
            fixture.apply(set_version("3.5.0"));
            for value in ["a", "b", "c", "d"] {
                fixture.put("key", value);
            }
            fixture.apply(compaction(3));
            fixture.commit_and_reopen();
            state_machine::verify_stored_state(fixture.committed()).expect("intact");

            let mut batch = Batch::new();
            match changed {
                None => batch.delete(schema::META, mark.into()),
                Some(revision) => {
                    let (key, length) = mvcc::RecordKey::live(mvcc::ChangePosition::first(Revision(revision))).encode();
                    batch.put(schema::META, mark.into(), Bytes::copy_from_slice(&key[..length]));
                }
            }
            let before = mvcc::CompactionMarks::read(fixture.committed()).expect("readable");
            let committed = fixture.store.as_mut().expect("open").commit(batch).expect("committed");
            let has_changed = mvcc::CompactionMarks::read(&committed).expect("readable") != before;
            let is_found = state_machine::verify_stored_state(&committed).is_err();
            assert_eq!(is_found, has_changed, "{mark} = {changed:?}");
        }
    }
}

#[test]
fn users_of_one_database_replace_those_of_another() {
    let mut newest = auth_enabled_fixture();
    newest.commit_and_reopen();
    let records = state_machine::Auth::load(newest.committed()).expect("valid").records();

    let mut older = Fixture::new();
    for name in ["root", "deleted"] {
        older.apply(user_add(name, "older"));
    }
    older.commit_and_reopen();
    let mut batch = Batch::new();
    records.replace_in(older.committed(), &mut batch).expect("valid");
    let committed = older.store.as_mut().expect("open").commit(batch).expect("committed");

    let auth = state_machine::Auth::load(&committed).expect("valid");
    assert!(auth.is_enabled() && auth.get_user("deleted").is_none());
    assert_eq!(serde_json::json!(auth.records()), serde_json::json!(records));
}

#[test]
fn changes_by_programs_without_the_checksum_are_accepted() {
    assert!(open_changed(checksummed_fixture("3.5.0"), without_lease(), SETTINGS).is_err());

    // After a restore by etcd's tool, the same position can come again with other revisions.
    let (record_key, length) = mvcc::RecordKey::live(mvcc::ChangePosition::first(Revision(2))).encode();
    let record = Bytes::from_static(b"\x0a\x01k\x10\x02\x18\x02\x20\x01");
    for (bucket, key, value) in [
        (schema::META, schema::CONSISTENT_INDEX, schema::encode_u64(99)),
        (schema::AUTH, schema::AUTH_REVISION, schema::encode_u64(99)),
        (schema::KEY, &record_key[..length], record),
    ] {
        let mut changes = without_lease();
        changes.put(bucket, Bytes::copy_from_slice(key), value);
        assert_eq!(
            open_changed(checksummed_fixture("3.5.0"), changes, SETTINGS),
            Ok(()),
            "{bucket}"
        );
    }
    assert_eq!(
        open_changed(checksummed_fixture("3.4.0"), without_lease(), SETTINGS),
        Ok(())
    );

    let last_resort = StateMachineSettings {
        verifies_checksums: false,
        ..SETTINGS
    };
    assert_eq!(
        open_changed(checksummed_fixture("3.5.0"), without_lease(), last_resort),
        Ok(())
    );
}

/// [AU-6]: an entry written by etcd 3.4 contains the plain-text password. Every member computes the same hash from the
/// password, including when it replays the entry.
#[test]
fn plaintext_password_is_hashed_on_apply() {
    let (one, other) = (auth_enabled_fixture(), auth_enabled_fixture());
    let hash = |fixture: &Fixture| match fixture.machine.auth().password_check("root") {
        PasswordCheck::Hash(hash) => hash,
        other => panic!("{other:?}"),
    };
    assert!(hash(&one).starts_with("$2a$10$"), "{}", hash(&one));
    assert_eq!(hash(&one), hash(&other));
    assert!(bcrypt::verify("pw", &hash(&one)).expect("a hash"));
}

fn role_add(name: &str) -> InternalRaftRequest {
    InternalRaftRequest {
        auth_role_add: Some(AuthRoleAddRequest { name: name.to_owned() }),
        ..Default::default()
    }
}

/// Up to 0.6.0 such an entry reached the log, and stopped every member at each start.
#[test]
fn entry_with_a_name_that_cannot_be_stored_has_no_effect() {
    let mut fixture = Fixture::new();
    let name = "n".repeat(32_769);
    for request in [user_add(&name, "pw"), role_add(&name)] {
        assert_eq!(fixture.apply(request).result, Err(RequestError::NameTooLong));
    }
    fixture.commit_and_reopen();
    assert_eq!(fixture.machine.auth().revision(), 1);
}

#[test]
fn grants_differ_only_for_the_users_that_a_change_concerns() {
    let mut fixture = Fixture::new();
    let grant_role = InternalRaftRequest {
        auth_user_grant_role: Some(AuthUserGrantRoleRequest {
            user: "a".to_owned(),
            role: "r".to_owned(),
        }),
        ..Default::default()
    };
    let delete_role = InternalRaftRequest {
        auth_role_delete: Some(AuthRoleDeleteRequest { role: "r".to_owned() }),
        ..Default::default()
    };
    for (request, expected) in [
        (user_add("a", "pw"), [true, false, false]),
        (user_add("b", "pw"), [false, true, false]),
        (role_add("r"), [false, false, false]),
        (grant_role, [true, false, false]),
        (delete_role, [true, false, false]),
    ] {
        let before = fixture.machine.auth();
        assert_eq!(fixture.apply(request).result, Ok(CommandResult::Done));
        let has_changed = |user| before.grants(user) != fixture.machine.auth().grants(user);
        assert_eq!([Some("a"), Some("b"), None].map(has_changed), expected);
    }
}

/// [AU-15], [AU-16], [AU-17], [A10]: a user who had the permission when the request was received may have lost it by
/// the time the request is applied.
#[test]
fn permissions_are_checked_at_apply_time() {
    let mut fixture = auth_enabled_fixture();
    assert_eq!(fixture.machine.auth().revision(), 3);
    let put = || put_request(put("a", "1"));
    assert_eq!(fixture.apply(put()).result, Err(RequestError::UserEmpty));
    let refused = [
        ("root", 2, RequestError::AuthOldRevision),
        ("nobody", 3, RequestError::PermissionDenied),
        ("", 3, RequestError::PermissionDenied),
        ("root", 0, RequestError::UserEmpty),
    ];
    for (user, revision, request_error) in refused {
        let applied = fixture.apply_as(user, revision, put());
        assert_eq!(applied.result, Err(request_error), "{user} at {revision}");
        assert_eq!(applied.revision, Revision(1));
    }
    assert!(fixture.apply_as("root", 3, put()).result.is_ok());
    let management = [
        ("", 0, RequestError::UserEmpty),
        ("nobody", 3, RequestError::UserNotFound),
    ];
    for (user, revision, request_error) in management {
        let applied = fixture.apply_as(user, revision, user_add("x", "y"));
        assert_eq!(applied.result, Err(request_error), "{user}");
    }
    // As in etcd, root can manage users with any auth revision.
    let applied = fixture.apply_as("root", 1, user_add("x", "y"));
    assert!(applied.result.is_ok());
    assert_eq!(fixture.machine.auth().revision(), 4);
}

#[test]
fn storage_version_follows_cluster_version() {
    let mut fixture = Fixture::new();
    for (version, level) in [("3.5.0", None), ("3.6.0", Some("3.6.0")), ("3.5.0", None)] {
        fixture.apply(set_version(version));
        fixture.commit();
        let meta = fixture.committed().bucket(schema::META);
        let found = meta.unwrap().unwrap().get(schema::STORAGE_VERSION).unwrap();
        assert_eq!(found.as_deref(), level.map(str::as_bytes), "{version}");
    }
}

/// A cluster version that a downgrade lowered is restored when the downgrade is cancelled. A version that was lowered
/// without a downgrade is not restored.
#[test]
fn cancelled_downgrade_restores_cluster_version() {
    let mut fixture = Fixture::new();
    let downgrade = |enabled, ver: &str| InternalRaftRequest {
        downgrade_info_set: Some(DowngradeInfoSetRequest {
            enabled,
            ver: ver.to_owned(),
        }),
        ..Default::default()
    };
    let steps = [
        (set_version("3.7.0"), (3, 7), (3, 7)),
        (downgrade(true, "3.6.0"), (3, 7), (3, 7)),
        (set_version("3.6.0"), (3, 6), (3, 7)),
        (downgrade(false, ""), (3, 6), (3, 7)),
        (set_version("3.5.0"), (3, 5), (3, 5)),
    ];
    for (step, version, settled) in steps {
        fixture.apply(step);
        fixture.commit_and_reopen();
        let members = fixture.machine.members();
        assert_eq!(members.version_numbers(), Some(version));
        assert_eq!(members.settled_numbers(), Some(settled));
    }
}

// ---- Entries of etcd that holdfast would not write

#[test]
fn non_utf8_names_are_stored_unchanged() {
    let mut fixture = Fixture::new();
    // Put a placeholder of the same length in place of the invalid byte. The placeholder is replaced after the request
    // is encoded.
    let odd = |text: &str| text.replace('?', "\u{1f}").into_bytes();
    let mut apply = |request: InternalRaftRequest| {
        let mut data = request.encode_to_vec();
        for byte in &mut data {
            if *byte == 0x1f {
                *byte = 0xe9;
            }
        }
        fixture.apply_next(data).result
    };
    let name = String::from_utf8(odd("caf?")).expect("still text");
    let request = || InternalRaftRequest {
        id: 7,
        ..Default::default()
    };
    let role = AuthRoleAddRequest { name: name.clone() };
    let added = apply(InternalRaftRequest {
        auth_role_add: Some(role),
        ..request()
    });
    assert_eq!(added, Ok(CommandResult::Done));
    let user = AuthUserAddRequest {
        name: "u".to_owned(),
        hashed_password: "aGFzaA==".to_owned(),
        ..Default::default()
    };
    let added = apply(InternalRaftRequest {
        auth_user_add: Some(user),
        ..request()
    });
    assert_eq!(added, Ok(CommandResult::Done));
    let grant = AuthUserGrantRoleRequest {
        user: "u".to_owned(),
        role: name,
    };
    let granted = apply(InternalRaftRequest {
        auth_user_grant_role: Some(grant),
        ..request()
    });
    assert_eq!(granted, Ok(CommandResult::Done));
    fixture.commit_and_reopen();
    let auth = fixture.machine.auth();
    assert_eq!(auth.get_user("u").expect("it exists").roles(), auth.role_names());
    let committed = fixture.committed();
    let roles = committed.bucket(schema::AUTH_ROLES).expect("readable");
    let stored = roles.expect("it exists").get(b"caf\xe9").expect("readable");
    assert!(stored.is_some(), "the name is stored as etcd has it");
}

#[test]
fn user_add_with_non_base64_password_hash_is_rejected_like_etcd() {
    let mut fixture = Fixture::new();
    let added = fixture.apply(InternalRaftRequest {
        auth_user_add: Some(AuthUserAddRequest {
            name: "u".to_owned(),
            hashed_password: "no base64!".to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    });
    assert_eq!(added.result, Err(RequestError::NoPasswordUser));
}

#[test]
fn deeply_nested_transactions_are_applied() {
    let nested = || {
        let mut fixture = Fixture::new();
        let mut txn = txn_of(vec![put_op("deep", "down")]);
        for _ in 0..1000 {
            txn = txn_of(vec![op(Op::RequestTxn(txn))]);
        }
        fixture.txn(txn).expect("applied");
        assert_eq!(all_pairs(&fixture.machine).len(), 1);
    };
    let thread = std::thread::Builder::new().stack_size(state_machine::TXN_STACK_BYTES);
    thread.spawn(nested).expect("a thread").join().expect("no panic");
}

#[test]
fn database_ahead_of_its_snapshot_replays_only_membership_changes() {
    let mut fixture = Fixture::new();
    fixture.put("a", "1");
    fixture.put("a", "2");
    fixture.put("a", "3");
    // The leader has replayed its log up to the first entry.
    fixture.machine.start_at(LogPosition { index: 1, term: 2 });
    assert_eq!(fixture.machine.applied().index, 3);
    fixture.next = 2;
    let change = MemberChange::Add(member(5, false));
    let position = LogPosition { index: 2, term: 2 };
    let changed = fixture.machine.apply_member_change(position, change);
    assert_eq!(changed, Ok(()));
    assert!(fixture.machine.members().get(MemberId(5)).is_some());
    assert_eq!(fixture.machine.applied().index, 3);
    assert!(fixture.apply_at(3, &Bytes::new()).is_none());
}

#[test]
fn equal_rights_have_equal_hashes() {
    use proto::authpb::permission::Type::{Read, Readwrite, Write};
    // A permission for the single key comes first, so each grant of the range adds another entry.
    let hash = |grants: &[proto::authpb::permission::Type]| {
        let mut fixture = Fixture::new();
        fixture.apply(InternalRaftRequest {
            auth_role_add: Some(proto::etcdserverpb::AuthRoleAddRequest { name: "r".into() }),
            ..Default::default()
        });
        for (kind, range_end) in [(Read, "")].into_iter().chain(grants.iter().map(|kind| (*kind, "b"))) {
            let granted = fixture.apply(InternalRaftRequest {
                auth_role_grant_permission: Some(proto::etcdserverpb::AuthRoleGrantPermissionRequest {
                    name: "r".into(),
                    perm: Some(proto::authpb::Permission {
                        perm_type: kind.into(),
                        key: "a".into(),
                        range_end: range_end.into(),
                    }),
                }),
                ..Default::default()
            });
            granted.result.expect("granted");
        }
        fixture.machine.auth().permissions_hash()
    };
    assert_eq!(hash(&[Read, Read]), hash(&[Read]));
    assert_eq!(hash(&[Read, Readwrite]), hash(&[Readwrite]));
    assert_eq!(hash(&[Write, Read]), hash(&[Readwrite]));
    assert_ne!(hash(&[Read]), hash(&[Readwrite]));
}

#[test]
fn grants_take_effect_at_once_and_are_stored_once_for_a_commit() {
    let mut fixture = auth_enabled_fixture();
    let manage = |fixture: &mut Fixture, request| {
        fixture.apply_as("root", 3, request).result.expect("applied");
    };
    let may_put = |fixture: &mut Fixture, key: &str| {
        let revision = fixture.machine.auth().revision();
        fixture
            .apply_as("u", revision, put_request(put(key, "")))
            .result
            .is_ok()
    };
    let request = InternalRaftRequest {
        auth_role_add: Some(AuthRoleAddRequest { name: "r".into() }),
        ..Default::default()
    };
    manage(&mut fixture, request);
    manage(&mut fixture, user_add("u", ""));
    let request = InternalRaftRequest {
        auth_user_grant_role: Some(AuthUserGrantRoleRequest {
            user: "u".into(),
            role: "r".into(),
        }),
        ..Default::default()
    };
    manage(&mut fixture, request);

    for key in (0..200).map(|number| number.to_string()) {
        let permission = proto::authpb::Permission {
            perm_type: proto::authpb::permission::Type::Write.into(),
            key: key.clone().into(),
            range_end: Bytes::new(),
        };
        let request = InternalRaftRequest {
            auth_role_grant_permission: Some(proto::etcdserverpb::AuthRoleGrantPermissionRequest {
                name: "r".into(),
                perm: Some(permission),
            }),
            ..Default::default()
        };
        assert!(!may_put(&mut fixture, &key));
        manage(&mut fixture, request);
        assert!(may_put(&mut fixture, &key));
    }
    assert!(fixture.machine.store().batch().bytes() < 200 * 200);

    fixture.commit_and_reopen();
    assert!(may_put(&mut fixture, "199") && !may_put(&mut fixture, "200"));
}
