//! Applies log entries and checks their effect on the state.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use mvcc::{KeyRange, LeaseId, RangeQuery, Revision};
use prost::Message;
use proto::etcdserverpb::compare::TargetUnion;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{
    AlarmRequest, AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, CompactionRequest, Compare, DeleteRangeRequest, InternalRaftRequest,
    LeaseCheckpoint, LeaseCheckpointRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, RequestHeader, RequestOp, TxnRequest,
};
use proto::membershippb::{
    Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest, DowngradeInfoSetRequest,
};
use state_machine::{
    AppliedEntry, Command, CommandError, CommandResult, LEASE_TTL_MAX, LeaseChange, LogPosition,
    LogStart, LoggedEntry, Member, MemberChange, MemberId, PasswordCheck, Request, RequestError,
    RequestId, StateMachine, StateMachineSettings, TxnResult, read_position, schema,
};
use storage::disk::Disk;
use storage::disk::simulated::SimulatedDisk;
use storage::{Store, check};

const SETTINGS: StateMachineSettings = StateMachineSettings {
    lease_ttl_min: 2,
    persist_lease_checkpoints: false,
    learners_max: 1,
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
        let shared: Arc<dyn Disk> = Arc::new(disk.clone());
        let store = Store::create(shared, Path::new("/db")).expect("created");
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
    fn apply_as(
        &mut self,
        user: &str,
        auth_revision: u64,
        request: InternalRaftRequest,
    ) -> AppliedEntry {
        let header = Some(RequestHeader {
            id: 900 + self.next,
            username: user.to_owned(),
            auth_revision,
        });
        let data = InternalRaftRequest { header, ..request }.encode_to_vec();
        let position = LogPosition {
            index: self.next,
            term: 2,
        };
        self.next += 1;
        let applied = self
            .machine
            .apply(position, &data.into())
            .expect("no fault");
        let applied = applied.expect("not applied before");
        assert_eq!(applied.id, RequestId(899 + self.next));
        applied
    }

    fn put(&mut self, key: &str, value: &str) -> AppliedEntry {
        self.apply(InternalRaftRequest {
            put: Some(put(key, value)),
            ..Default::default()
        })
    }

    fn txn(&mut self, txn: TxnRequest) -> Result<TxnResult, RequestError> {
        match self
            .apply(InternalRaftRequest {
                txn: Some(txn),
                ..Default::default()
            })
            .result
        {
            Ok(CommandResult::Txn(result)) => Ok(result),
            Ok(other) => panic!("{other:?}"),
            Err(request_error) => Err(request_error),
        }
    }

    fn commit(&mut self) {
        let batch = self.machine.take_batch();
        let committed = self
            .store
            .as_mut()
            .unwrap()
            .commit(batch)
            .expect("committed");
        check(&committed).expect("valid");
        self.machine
            .store()
            .batch_committed(committed)
            .expect("readable");
    }

    /// Reopens the database. Uncommitted changes are lost.
    fn reopen(&mut self) {
        drop(self.store.take());
        let shared: Arc<dyn Disk> = Arc::new(self.disk.clone());
        let store = Store::open(shared, Path::new("/db")).expect("opened");
        self.machine = StateMachine::open(store.committed().clone(), SETTINGS).expect("valid");
        self.store = Some(store);
    }

    fn keys(&mut self) -> Vec<(String, String)> {
        let result = self
            .machine
            .view()
            .range(&RangeQuery::new(KeyRange::All))
            .expect("readable");
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("text");
        result
            .pairs
            .iter()
            .map(|pair| (text(pair.key()), text(pair.value())))
            .collect()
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
    RequestOp {
        request: Some(Op::RequestPut(put(key, value))),
    }
}

fn range_op(key: &str, revision: i64) -> RequestOp {
    let key = Bytes::from(key.to_owned());
    RequestOp {
        request: Some(Op::RequestRange(RangeRequest {
            key,
            revision,
            ..Default::default()
        })),
    }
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
    let as_v3 = |old: Command| {
        assert!(old.is_v2_request);
        let is_of_old_api = false;
        Ok(Command {
            is_v2_request: is_of_old_api,
            ..old
        })
    };
    let old = Command::decode(&attributes.encode_to_vec().into()).expect("readable");
    let new = InternalRaftRequest {
        header: Some(RequestHeader {
            id: 7,
            ..Default::default()
        }),
        cluster_member_attr_set: Some(ClusterMemberAttrSetRequest {
            member_id: 0xab12,
            member_attributes: Some(Attributes {
                name: "n1".to_owned(),
                client_urls: vec!["http://a:2379".to_owned()],
            }),
        }),
        ..Default::default()
    };
    assert_eq!(Command::decode(&new.encode_to_vec().into()), as_v3(old));
    let version = proto::etcdserverpb::Request {
        id: Some(8),
        method: Some("PUT".to_owned()),
        path: Some("/0/version".to_owned()),
        val: Some("3.5.0".to_owned()),
        ..Default::default()
    };
    let old = Command::decode(&version.encode_to_vec().into()).expect("readable");
    assert_eq!(old.request, Request::SetClusterVersion("3.5.0".to_owned()));
    let new = InternalRaftRequest {
        header: Some(RequestHeader {
            id: 8,
            ..Default::default()
        }),
        cluster_version_set: Some(ClusterVersionSetRequest {
            ver: "3.5.0".to_owned(),
        }),
        ..Default::default()
    };
    assert_eq!(Command::decode(&new.encode_to_vec().into()), as_v3(old));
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
fn unsupported_and_malformed_entries_are_errors() {
    for method in ["PUT", "POST", "DELETE"] {
        let old = proto::etcdserverpb::Request {
            method: Some(method.to_owned()),
            path: Some("/1/key".to_owned()),
            ..Default::default()
        };
        let refused = Command::decode(&old.encode_to_vec().into());
        assert_eq!(refused, Err(CommandError::Unsupported("v2")), "{method}");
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
    let data = InternalRaftRequest {
        put: Some(put("a", "again")),
        ..Default::default()
    };
    let data: Bytes = data.encode_to_vec().into();
    for index in 1..=2 {
        let applied = fixture
            .machine
            .apply(LogPosition { index, term: 2 }, &data)
            .expect("no fault");
        assert!(applied.is_none());
    }
    assert_eq!(fixture.keys(), [("a".to_owned(), "2".to_owned())]);
    assert!(
        fixture
            .machine
            .apply(LogPosition { index: 3, term: 2 }, &data)
            .expect("no fault")
            .is_some()
    );
    assert_eq!(fixture.machine.store().revision(), Revision(4));
}

/// [D1]
#[test]
fn applied_index_commits_atomically_with_data() {
    let mut fixture = Fixture::new();
    for number in 0..20 {
        fixture.put("key", &number.to_string());
        fixture.commit();
        let committed = fixture.store.as_ref().unwrap().committed().clone();
        assert_eq!(
            read_position(&committed).expect("readable").index,
            number + 1
        );
        let reopened = StateMachine::open(committed, SETTINGS).expect("valid");
        let result = reopened
            .view()
            .range(&RangeQuery::new(KeyRange::All))
            .expect("readable");
        assert_eq!(result.pairs[0].value(), number.to_string().as_bytes());
    }
}

/// A request to put a key with a lease.
fn put_with_lease(key: &str, lease: i64) -> PutRequest {
    PutRequest {
        lease,
        ..put(key, "v")
    }
}

impl Fixture {
    fn grant(&mut self, id: i64, ttl: i64) -> Result<CommandResult, RequestError> {
        self.apply(InternalRaftRequest {
            lease_grant: Some(LeaseGrantRequest { id, ttl }),
            ..Default::default()
        })
        .result
    }

    fn revoke(&mut self, id: i64) -> Result<CommandResult, RequestError> {
        self.apply(InternalRaftRequest {
            lease_revoke: Some(LeaseRevokeRequest { id }),
            ..Default::default()
        })
        .result
    }

    fn put_with_lease(&mut self, key: &str, lease: i64) -> Result<CommandResult, RequestError> {
        self.apply(InternalRaftRequest {
            put: Some(put_with_lease(key, lease)),
            ..Default::default()
        })
        .result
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
    assert_eq!(
        fixture.grant(9, LEASE_TTL_MAX + 1),
        Err(RequestError::LeaseTtlTooLarge)
    );
    assert_eq!(
        fixture.put_with_lease("x", 9),
        Err(RequestError::LeaseNotFound)
    );
    for key in ["b", "a", "c", "d"] {
        fixture.put_with_lease(key, 7).expect("the lease exists");
    }
    // A put without a lease detaches the key, a put with another lease moves it, and a deletion detaches it.
    fixture.put("a", "free");
    fixture.put_with_lease("d", -8).expect("the lease exists");
    fixture.apply(InternalRaftRequest {
        delete_range: Some(DeleteRangeRequest {
            key: "c".into(),
            ..Default::default()
        }),
        ..Default::default()
    });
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
    checkpoint(&mut fixture).result.expect("noted");
    let lease = fixture.machine.leases().get(LeaseId(7)).expect("exists");
    assert_eq!(lease.remaining, Some(30));
    fixture.commit();
    fixture.reopen();
    assert_eq!(fixture.machine.leases().len(), 1);
    assert_eq!(fixture.keys_of(7), ["a"]);
    let lease = fixture.machine.leases().get(LeaseId(7)).expect("exists");
    // Clusters before 3.6 do not persist checkpoints.
    assert_eq!((lease.ttl, lease.remaining), (60, None));

    fixture.apply(InternalRaftRequest {
        cluster_version_set: Some(ClusterVersionSetRequest {
            ver: "3.6.0".to_owned(),
        }),
        ..Default::default()
    });
    checkpoint(&mut fixture).result.expect("noted");
    fixture.commit();
    fixture.reopen();
    let lease = fixture.machine.leases().get(LeaseId(7)).expect("exists");
    assert_eq!(lease.remaining, Some(30));
    let committed = fixture.store.as_ref().unwrap().committed().clone();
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
    let member = |id, learner| Member {
        id: MemberId(id),
        peer_urls: vec![format!("http://{id}:2380")],
        learner,
        name: String::new(),
        client_urls: Vec::new(),
    };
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
        change(&mut fixture, it).expect("it fits");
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
    let fits = after_snapshot
        .clone()
        .map(|it| change(&mut fixture, it).is_ok());
    assert_eq!(fits, [true, true, false, true, true, false]);
    let attributes = InternalRaftRequest {
        cluster_member_attr_set: Some(ClusterMemberAttrSetRequest {
            member_id: 2,
            member_attributes: Some(Attributes {
                name: "two".to_owned(),
                client_urls: vec!["http://2:2379".to_owned()],
            }),
        }),
        ..Default::default()
    };
    let named: Bytes = attributes.encode_to_vec().into();
    let position = LogPosition { index: 11, term: 2 };
    fixture.machine.apply(position, &named).expect("no fault");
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
    let all = first
        .map(LoggedEntry::MemberChange)
        .into_iter()
        .chain(log());
    assert!(!fixture.machine.rebuild_members(&LogStart::default(), all));
    // Only the promotion has been applied so far.
    assert!(
        fixture
            .machine
            .rebuild_members(&log_start, changes().into_iter().take(1))
    );
    fixture.commit();
    fixture.reopen();
    let ids = |fixture: &Fixture| {
        fixture
            .machine
            .members()
            .iter()
            .map(|it| it.id.0)
            .collect::<Vec<_>>()
    };
    assert_eq!(ids(&fixture), [1, 2]);
    assert!(
        !fixture
            .machine
            .members()
            .get(MemberId(2))
            .expect("exists")
            .learner
    );
    assert!(!fixture.machine.members().is_removed(MemberId(3)));
    // The members of another cluster are replaced.
    assert!(fixture.machine.rebuild_members(&log_start, log()));
    fixture.commit();
    fixture.reopen();
    assert_eq!(fixture.machine.members(), expected);
    // Without etcd's v2 store the names come from the database.
    let bare = LogStart {
        tree: b"",
        ..log_start
    };
    fixture.machine.rebuild_members(&bare, []);
    let second = fixture
        .machine
        .members()
        .get(MemberId(2))
        .cloned()
        .expect("exists");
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
    let value = |text: &str| Some(TargetUnion::Value(Bytes::from(text.to_owned())));
    let cases = [
        (
            compare("a", "", 0, EQUAL, Some(TargetUnion::Version(1))),
            true,
        ),
        (
            compare("b", "", 0, EQUAL, Some(TargetUnion::Version(2))),
            true,
        ),
        (
            compare("a", "c", 0, GREATER, Some(TargetUnion::Version(0))),
            true,
        ),
        (
            compare("a", "c", 0, GREATER, Some(TargetUnion::Version(1))),
            false,
        ),
        (compare("a", "", 3, EQUAL, value("1")), true),
        (compare("a", "", 3, NOT_EQUAL, value("2")), true),
        // For a missing key the numeric fields are 0, and every value compare fails.
        (
            compare("x", "", 1, EQUAL, Some(TargetUnion::CreateRevision(0))),
            true,
        ),
        (compare("x", "", 2, EQUAL, None), true),
        (compare("x", "", 3, EQUAL, value("")), false),
        (compare("x", "", 3, NOT_EQUAL, value("")), false),
        // An operand for a different target counts as zero. Unknown enum values are treated as in etcd.
        (
            compare("x", "", 0, EQUAL, Some(TargetUnion::ModRevision(7))),
            true,
        ),
        (compare("a", "", 0, 9, Some(TargetUnion::Version(77))), true),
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
    fixture.apply(InternalRaftRequest {
        compaction: Some(CompactionRequest {
            revision: 3,
            physical: false,
        }),
        ..Default::default()
    });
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
        (
            RequestOp {
                request: Some(Op::RequestPut(missing)),
            },
            RequestError::KeyNotFound,
        ),
        (
            RequestOp {
                request: Some(Op::RequestPut(leased)),
            },
            RequestError::LeaseNotFound,
        ),
    ];
    for (operation, request_error) in cases {
        let nested = TxnRequest {
            success: vec![operation.clone()],
            ..Default::default()
        };
        let nested = RequestOp {
            request: Some(Op::RequestTxn(nested)),
        };
        for last in [operation, nested] {
            let txn = TxnRequest {
                success: vec![put_op("b", "x"), last],
                ..Default::default()
            };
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
    let delete = RequestOp {
        request: Some(Op::RequestDeleteRange(everything)),
    };
    let keep = PutRequest {
        key: "a".into(),
        ignore_value: true,
        ..Default::default()
    };
    let keep = RequestOp {
        request: Some(Op::RequestPut(keep)),
    };
    let txn = |success| TxnRequest {
        success,
        ..Default::default()
    };
    let refused = fixture.txn(txn(vec![delete.clone(), keep.clone()]));
    assert_eq!(refused, Err(RequestError::KeyNotFound));
    assert_eq!(fixture.keys(), [("a".to_owned(), "1".to_owned())]);
    fixture
        .txn(txn(vec![keep, delete]))
        .expect("the key exists when the put keeps its value");
    assert_eq!(fixture.keys(), []);
}

#[test]
fn a_compaction_below_zero_is_refused() {
    let mut fixture = Fixture::new();
    for revision in [-1, i64::MIN] {
        let compaction = CompactionRequest {
            revision,
            physical: false,
        };
        let applied = fixture.apply(InternalRaftRequest {
            compaction: Some(compaction),
            ..Default::default()
        });
        assert_eq!(applied.result, Err(RequestError::Compacted));
    }
    fixture.commit();
    fixture.reopen();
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
    let inner = TxnRequest {
        success: vec![put_op("c", "3"), range_op("b", 0)],
        ..Default::default()
    };
    let txn = TxnRequest {
        success: vec![
            put_op("b", "2"),
            RequestOp {
                request: Some(Op::RequestDeleteRange(delete)),
            },
            RequestOp {
                request: Some(Op::RequestTxn(inner)),
            },
        ],
        ..Default::default()
    };
    let result = fixture.txn(txn).expect("not refused");
    assert_eq!(result.operations.len(), 3);
    assert_eq!(fixture.machine.store().revision(), Revision(3));
    let pairs = fixture
        .machine
        .view()
        .range(&RangeQuery::new(KeyRange::All))
        .expect("readable")
        .pairs;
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
    fixture.commit();
    fixture.reopen();
    assert_eq!(fixture.put("b", "2").result, Err(RequestError::NoSpace));
    let with_put = TxnRequest {
        failure: vec![put_op("b", "2")],
        ..Default::default()
    };
    assert_eq!(fixture.txn(with_put), Err(RequestError::NoSpace));
    let delete = DeleteRangeRequest {
        key: "a".into(),
        ..Default::default()
    };
    let deleted = fixture.apply(InternalRaftRequest {
        delete_range: Some(delete),
        ..Default::default()
    });
    assert!(deleted.result.is_ok());
    fixture.apply(alarm(2));
    assert!(fixture.put("b", "2").result.is_ok());
}

/// [D18]
#[test]
fn members_and_conf_state_are_persisted_in_the_same_backend_commit() {
    let mut fixture = Fixture::new();
    let member = Member {
        id: MemberId(5),
        peer_urls: vec!["http://a:2380".to_owned()],
        learner: false,
        name: "n1".to_owned(),
        client_urls: Vec::new(),
    };
    let position = LogPosition { index: 1, term: 1 };
    fixture
        .machine
        .apply_member_change(position, MemberChange::Add(member.clone()))
        .expect("fits");
    fixture.machine.set_configuration(&[MemberId(5)], &[]);
    fixture.commit();
    fixture.reopen();
    assert_eq!(fixture.machine.applied(), position);
    assert_eq!(fixture.machine.members().get(MemberId(5)), Some(&member));
    let committed = fixture.store.as_ref().unwrap().committed();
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

/// [AU-15], [AU-16], [AU-17], [A10]: a user who had the permission when the request was received may have lost it by
/// the time the request is applied.
#[test]
fn permissions_are_checked_at_apply_time() {
    let mut fixture = auth_enabled_fixture();
    assert_eq!(fixture.machine.auth().revision(), 3);
    let put = || InternalRaftRequest {
        put: Some(put("a", "1")),
        ..Default::default()
    };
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
    assert!(
        fixture
            .apply_as("root", 1, user_add("x", "y"))
            .result
            .is_ok()
    );
    assert_eq!(fixture.machine.auth().revision(), 4);
}

#[test]
fn storage_version_follows_cluster_version() {
    let mut fixture = Fixture::new();
    for (version, level) in [("3.5.0", None), ("3.6.0", Some("3.6.0")), ("3.5.0", None)] {
        fixture.apply(InternalRaftRequest {
            cluster_version_set: Some(ClusterVersionSetRequest {
                ver: version.to_owned(),
            }),
            ..Default::default()
        });
        fixture.commit();
        let meta = fixture
            .store
            .as_ref()
            .unwrap()
            .committed()
            .bucket(schema::META);
        let found = meta.unwrap().unwrap().get(schema::STORAGE_VERSION).unwrap();
        assert_eq!(found.as_deref(), level.map(str::as_bytes), "{version}");
    }
}

/// A cluster version that a downgrade lowered is restored when the downgrade is cancelled. A version that was lowered
/// without a downgrade is not restored.
#[test]
fn cancelled_downgrade_restores_cluster_version() {
    let mut fixture = Fixture::new();
    let set = |ver: &str| InternalRaftRequest {
        cluster_version_set: Some(ClusterVersionSetRequest {
            ver: ver.to_owned(),
        }),
        ..Default::default()
    };
    let downgrade = |enabled, ver: &str| InternalRaftRequest {
        downgrade_info_set: Some(DowngradeInfoSetRequest {
            enabled,
            ver: ver.to_owned(),
        }),
        ..Default::default()
    };
    let steps = [
        (set("3.7.0"), (3, 7), (3, 7)),
        (downgrade(true, "3.6.0"), (3, 7), (3, 7)),
        (set("3.6.0"), (3, 6), (3, 7)),
        (downgrade(false, ""), (3, 6), (3, 7)),
        (set("3.5.0"), (3, 5), (3, 5)),
    ];
    for (step, version, settled) in steps {
        fixture.apply(step);
        fixture.commit();
        fixture.reopen();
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
        let position = LogPosition {
            index: fixture.next,
            term: 2,
        };
        fixture.next += 1;
        let applied = fixture.machine.apply(position, &data.into());
        applied.expect("no fault").expect("new").result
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
    fixture.commit();
    fixture.reopen();
    let auth = fixture.machine.auth();
    assert_eq!(
        auth.get_user("u").expect("it exists").roles(),
        auth.role_names()
    );
    let committed = fixture.store.as_ref().expect("open").committed();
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
        let mut txn = TxnRequest {
            success: vec![RequestOp {
                request: Some(Op::RequestPut(put("deep", "down"))),
            }],
            ..Default::default()
        };
        for _ in 0..1000 {
            txn = TxnRequest {
                success: vec![RequestOp {
                    request: Some(Op::RequestTxn(txn)),
                }],
                ..Default::default()
            };
        }
        fixture.txn(txn).expect("applied");
        let all = fixture
            .machine
            .view()
            .range(&RangeQuery::new(KeyRange::All));
        assert_eq!(all.expect("readable").pairs.len(), 1);
    };
    let thread = std::thread::Builder::new().stack_size(state_machine::TXN_STACK_BYTES);
    thread
        .spawn(nested)
        .expect("a thread")
        .join()
        .expect("no panic");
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
    let member = Member {
        id: MemberId(5),
        peer_urls: vec!["http://m5:2380".to_owned()],
        learner: false,
        name: String::new(),
        client_urls: Vec::new(),
    };
    let position = LogPosition { index: 2, term: 2 };
    let changed = fixture
        .machine
        .apply_member_change(position, MemberChange::Add(member));
    assert_eq!(changed, Ok(()));
    assert!(fixture.machine.members().get(MemberId(5)).is_some());
    assert_eq!(fixture.machine.applied().index, 3);
    let skipped = fixture
        .machine
        .apply(LogPosition { index: 3, term: 2 }, &Bytes::new());
    assert!(skipped.expect("no fault").is_none());
}
