//! Checks the permissions of every call of every service against one table: for every kind of user, over gRPC and JSON,
//! through the leader and a follower. Where etcd 3.5 permits more than later releases, the table has the rules of the
//! later ones.

use std::collections::BTreeSet;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use holdfast_tests::cluster::Cluster;
use holdfast_tests::dynamic_client::{Call, CallProtocol, DynamicClient, all_methods};
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::Product;
use proto::{Access, RULES};
use serde_json::{Value, json};

/// A low cost speeds up password hashing, and a long timeout avoids elections on a loaded machine.
const FLAGS: [&str; 6] = [
    "--bcrypt-cost",
    "4",
    "--heartbeat-interval",
    "100",
    "--election-timeout",
    "3000",
];

/// The callers: an unauthenticated client, a user without permissions, one with permissions for `k…` and `w…`, and
/// root.
const CALLERS: [&str; 4] = ["", "idle", "user", "root"];

/// The result of the permission check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// The call needs a user.
    Unauthenticated,
    /// The user lacks the permission.
    Denied,
    /// The call is permitted, whether it then succeeds or not.
    Allowed,
}

use Outcome::{Allowed, Denied, Unauthenticated};

/// The outcome for each of [`CALLERS`].
type Row = [Outcome; 4];

const EVERYBODY: Row = [Allowed, Allowed, Allowed, Allowed];
const USERS: Row = [Unauthenticated, Allowed, Allowed, Allowed];
const ENTITLED: Row = [Unauthenticated, Denied, Allowed, Allowed];
const ROOT: Row = [Unauthenticated, Denied, Denied, Allowed];

fn outcome(response: &str) -> Outcome {
    assert!(!response.is_empty(), "there is a response or an error");
    for (text, outcome) in [
        ("etcdserver: user name is empty", Unauthenticated),
        ("etcdserver: permission denied", Denied),
    ] {
        if response.contains(text) {
            return outcome;
        }
    }
    let wrong = [
        "invalid auth token",
        "revision of auth store is old",
        "Not Found",
        "unknown method",
        "unknown service",
    ];
    for wrong in wrong {
        assert!(!response.contains(wrong), "{response}");
    }
    Allowed
}

fn encode_key(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

/// The first lease has keys that only root may write, the second has keys that the user may write.
const FORBIDDEN_LEASE: i64 = 7;
const PERMITTED_LEASE: i64 = 8;

/// The name and lease for a lock or an election.
fn lock_request(name: &str, lease: i64) -> Value {
    json!({"name": encode_key(name), "lease": lease.to_string()})
}

/// The permission table. A call with side effects comes after the calls that it would affect; `AuthDisable` is last.
fn table() -> Vec<(&'static str, Value, Row)> {
    let of_key = |name: &str| json!({"key": encode_key(name)});
    let of_lease = |id: i64| json!({"ID": id.to_string()});
    let keys_of_lease = |id: i64| json!({"ID": id.to_string(), "keys": true});
    let leader = json!({"leader": {"name": encode_key("k"), "key": encode_key("k/1"), "rev": "1"}});
    let permission = json!({"permType": "READ", "key": encode_key("x")});
    let urls = json!(["http://127.0.0.1:1"]);
    let mut rows = vec![
        ("etcdserverpb.KV/Range", of_key("k/1"), ENTITLED),
        ("etcdserverpb.KV/Range", of_key("x/1"), ROOT),
        ("etcdserverpb.KV/RangeStream", of_key("k/1"), ENTITLED),
        ("etcdserverpb.KV/RangeStream", of_key("x/1"), ROOT),
        ("etcdserverpb.KV/Put", of_key("k/1"), ENTITLED),
        ("etcdserverpb.KV/Put", of_key("x/1"), ROOT),
        ("etcdserverpb.KV/DeleteRange", of_key("k/9"), ENTITLED),
        ("etcdserverpb.KV/DeleteRange", of_key("x/9"), ROOT),
        ("etcdserverpb.KV/Compact", json!({"revision": "1"}), ROOT),
        (
            "etcdserverpb.Watch/Watch",
            json!({"create_request": of_key("k/1")}),
            ENTITLED,
        ),
        (
            "etcdserverpb.Watch/Watch",
            json!({"create_request": of_key("x/1")}),
            ROOT,
        ),
        ("v3lockpb.Lock/Lock", lock_request("k/lock", 8), ENTITLED),
        // The lease has keys that the user may not delete.
        ("v3lockpb.Lock/Lock", lock_request("k/other", 7), ROOT),
        ("v3lockpb.Lock/Lock", lock_request("x/lock", 8), ROOT),
        ("v3lockpb.Lock/Unlock", of_key("k/9"), ENTITLED),
        ("v3lockpb.Lock/Unlock", of_key("x/9"), ROOT),
        ("v3electionpb.Election/Campaign", lock_request("k/vote", 8), ENTITLED),
        ("v3electionpb.Election/Campaign", lock_request("k/poll", 7), ROOT),
        ("v3electionpb.Election/Proclaim", leader.clone(), ENTITLED),
        (
            "v3electionpb.Election/Leader",
            json!({"name": encode_key("k/vote")}),
            ENTITLED,
        ),
        ("v3electionpb.Election/Leader", json!({"name": encode_key("x")}), ROOT),
        (
            "v3electionpb.Election/Observe",
            json!({"name": encode_key("k/vote")}),
            ENTITLED,
        ),
        ("v3electionpb.Election/Resign", leader, ENTITLED),
        ("etcdserverpb.Lease/LeaseGrant", json!({"TTL": "60"}), USERS),
        ("etcdserverpb.Lease/LeaseKeepAlive", of_lease(FORBIDDEN_LEASE), ROOT),
        ("etcdserverpb.Lease/LeaseKeepAlive", of_lease(PERMITTED_LEASE), ENTITLED),
        ("etcdserverpb.Lease/LeaseTimeToLive", of_lease(FORBIDDEN_LEASE), USERS),
        (
            "etcdserverpb.Lease/LeaseTimeToLive",
            keys_of_lease(FORBIDDEN_LEASE),
            ROOT,
        ),
        (
            "etcdserverpb.Lease/LeaseTimeToLive",
            keys_of_lease(PERMITTED_LEASE),
            ENTITLED,
        ),
        ("etcdserverpb.Lease/LeaseLeases", json!({}), ROOT),
        (
            "etcdserverpb.Cluster/MemberAdd",
            // This URL belongs to an existing member.
            json!({"peerURLs": ["PEER"]}),
            ROOT,
        ),
        ("etcdserverpb.Cluster/MemberRemove", json!({"ID": "1"}), ROOT),
        (
            "etcdserverpb.Cluster/MemberUpdate",
            json!({"ID": "1", "peerURLs": urls}),
            ROOT,
        ),
        ("etcdserverpb.Cluster/MemberList", json!({}), USERS),
        ("etcdserverpb.Cluster/MemberPromote", json!({"ID": "1"}), ROOT),
        ("etcdserverpb.Maintenance/Alarm", json!({}), USERS),
        (
            "etcdserverpb.Maintenance/Alarm",
            json!({"action": "ACTIVATE", "alarm": "NOSPACE", "memberID": "1"}),
            ROOT,
        ),
        (
            "etcdserverpb.Maintenance/Alarm",
            json!({"action": "DEACTIVATE", "alarm": "NOSPACE", "memberID": "1"}),
            ROOT,
        ),
        ("etcdserverpb.Maintenance/Status", json!({}), USERS),
        ("etcdserverpb.Maintenance/Defragment", json!({}), ROOT),
        ("etcdserverpb.Maintenance/Hash", json!({}), ROOT),
        ("etcdserverpb.Maintenance/HashKV", json!({}), ROOT),
        ("etcdserverpb.Maintenance/Snapshot", json!({}), ROOT),
        ("etcdserverpb.Maintenance/MoveLeader", json!({"targetID": "1"}), ROOT),
        (
            "etcdserverpb.Maintenance/Downgrade",
            json!({"action": "VALIDATE", "version": "3.4.0"}),
            ROOT,
        ),
        ("etcdserverpb.Auth/AuthEnable", json!({}), ROOT),
        ("etcdserverpb.Auth/AuthStatus", json!({}), EVERYBODY),
        (
            "etcdserverpb.Auth/Authenticate",
            json!({"name": "stranger", "password": "x"}),
            EVERYBODY,
        ),
        (
            "etcdserverpb.Auth/UserAdd",
            json!({"name": "new", "options": {"no_password": true}}),
            ROOT,
        ),
        ("etcdserverpb.Auth/UserGet", json!({"name": "root"}), ROOT),
        ("etcdserverpb.Auth/UserGet", json!({"name": "user"}), ENTITLED),
        ("etcdserverpb.Auth/UserList", json!({}), ROOT),
        (
            "etcdserverpb.Auth/UserChangePassword",
            json!({"name": "new", "password": "x"}),
            ROOT,
        ),
        ("etcdserverpb.Auth/RoleAdd", json!({"name": "new"}), ROOT),
        (
            "etcdserverpb.Auth/UserGrantRole",
            json!({"user": "new", "role": "new"}),
            ROOT,
        ),
        (
            "etcdserverpb.Auth/RoleGrantPermission",
            json!({"name": "new", "perm": permission}),
            ROOT,
        ),
        ("etcdserverpb.Auth/RoleGet", json!({"role": "role"}), ENTITLED),
        ("etcdserverpb.Auth/RoleGet", json!({"role": "root"}), ROOT),
        ("etcdserverpb.Auth/RoleList", json!({}), ROOT),
        (
            "etcdserverpb.Auth/RoleRevokePermission",
            json!({"role": "new", "key": encode_key("x")}),
            ROOT,
        ),
        (
            "etcdserverpb.Auth/UserRevokeRole",
            json!({"name": "new", "role": "new"}),
            ROOT,
        ),
        ("etcdserverpb.Auth/RoleDelete", json!({"role": "new"}), ROOT),
        ("etcdserverpb.Auth/UserDelete", json!({"name": "new"}), ROOT),
        ("holdfastpb.Level/Get", json!({}), USERS),
        ("holdfastpb.Level/Set", json!({"level": "3.7"}), ROOT),
        ("holdfastpb.Past/Revision", json!({"second": "1"}), USERS),
        ("holdfastpb.Past/Changes", of_key("k/1"), ENTITLED),
        ("holdfastpb.Past/Changes", of_key("x/1"), ROOT),
        ("holdfastpb.Past/Position", json!({}), USERS),
        ("holdfastpb.Past/Log", json!({}), ROOT),
        ("holdfastpb.Space/Usage", json!({"prefix": encode_key("k/")}), ENTITLED),
        ("holdfastpb.Space/Usage", json!({}), ROOT),
        ("holdfastpb.Space/Load", json!({}), ROOT),
        ("holdfastpb.Space/Forecast", json!({}), USERS),
        ("holdfastpb.Conditions/Get", json!({}), ROOT),
        ("holdfastpb.Conditions/Scrub", json!({}), ROOT),
        ("grpc.health.v1.Health/Check", json!({}), EVERYBODY),
        ("grpc.health.v1.Health/List", json!({}), EVERYBODY),
        ("grpc.health.v1.Health/Watch", json!({}), EVERYBODY),
    ];
    rows.extend(transactions());
    rows.extend([
        ("etcdserverpb.Lease/LeaseRevoke", of_lease(FORBIDDEN_LEASE), ROOT),
        ("etcdserverpb.Lease/LeaseRevoke", of_lease(PERMITTED_LEASE), ENTITLED),
        ("etcdserverpb.Auth/AuthDisable", json!({}), ROOT),
    ]);
    rows
}

/// Every operation of a transaction, at every position. The user may read and write `k…`, and only write `w…`.
fn transactions() -> Vec<(&'static str, Value, Row)> {
    let put = |name: &str, more: Value| {
        let mut put = json!({"key": encode_key(name)});
        let fields = more.as_object().expect("an object").clone();
        put.as_object_mut().expect("an object").extend(fields);
        json!({"request_put": put})
    };
    let delete =
        |name: &str, previous: bool| json!({"request_delete_range": {"key": encode_key(name), "prev_kv": previous}});
    let lease = |id: i64| json!({"lease": id.to_string()});
    let range = |name: &str| json!({"request_range": {"key": encode_key(name)}});
    let operations = [
        (range("k/1"), ENTITLED),
        (range("w/1"), ROOT),
        (range("x/1"), ROOT),
        (put("k/1", json!({})), ENTITLED),
        (put("w/1", json!({})), ENTITLED),
        (put("x/1", json!({})), ROOT),
        (put("k/1", json!({"prev_kv": true})), ENTITLED),
        (put("w/1", json!({"prev_kv": true})), ROOT),
        (put("k/1", lease(PERMITTED_LEASE)), ENTITLED),
        (put("k/1", lease(FORBIDDEN_LEASE)), ROOT),
        (delete("w/9", false), ENTITLED),
        (delete("w/9", true), ROOT),
        (delete("k/9", true), ENTITLED),
        (delete("x/9", false), ROOT),
    ];
    let compare = |name: &str| json!([{"key": encode_key(name), "target": "VERSION", "version": "9999"}]);
    // The conditions and operations of a transaction.
    let mut lists = Vec::new();
    for (operation, row) in operations {
        lists.push((json!({"success": [operation]}), row));
        lists.push((json!({"failure": [range("k/1"), operation]}), row));
    }
    lists.push((json!({"compare": compare("k/1")}), ENTITLED));
    lists.push((json!({"compare": compare("w/1")}), ROOT));
    lists.push((json!({"compare": compare("x/1")}), ROOT));
    let nested = |txn: Value| {
        let inner = json!({"failure": [range("k/1"), {"request_txn": txn}]});
        json!({"compare": compare("k/1"), "success": [{"request_txn": inner}]})
    };
    let deep = lists.clone().into_iter().map(|(txn, row)| (nested(txn), row));
    let all: Vec<_> = lists.into_iter().chain(deep).collect();
    all.into_iter()
        .map(|(txn, row)| ("etcdserverpb.KV/Txn", txn, row))
        .collect()
}

/// A cluster with authentication enabled, and a token for each caller.
struct Fixture {
    cluster: Cluster,
    /// A connection to each member; the first one is the leader.
    connections: Vec<DynamicClient>,
    tokens: [String; 4],
}

impl Fixture {
    async fn new(products: &[Product]) -> Fixture {
        let cluster = PRODUCTION
            .plaintext("every user logs in with a password, also through the gateway")
            .cluster(products, &FLAGS)
            .await;
        let leader = cluster.leader_index().await;
        let mut order: Vec<usize> = (0..products.len()).collect();
        order.swap(0, leader);
        let mut connections = Vec::new();
        for index in order {
            connections.push(DynamicClient::connect(&cluster.members[index].endpoint()).await);
        }
        let tokens = Default::default();
        let mut fixture = Fixture {
            cluster,
            connections,
            tokens,
        };
        let grant = |name: &str, kind: &str| {
            let (from, end) = (encode_key(name), encode_key(&format!("{name}\u{7f}")));
            json!({"name": "role", "perm": {"permType": kind, "key": from, "range_end": end}})
        };
        let calls = [
            ("UserAdd", json!({"name": "root", "password": "pw"})),
            ("UserAdd", json!({"name": "idle", "password": "pw"})),
            ("UserAdd", json!({"name": "user", "password": "pw"})),
            ("UserGrantRole", json!({"user": "root", "role": "root"})),
            ("RoleAdd", json!({"name": "role"})),
            ("RoleGrantPermission", grant("k", "READWRITE")),
            ("RoleGrantPermission", grant("w", "WRITE")),
            ("UserGrantRole", json!({"user": "user", "role": "role"})),
            ("AuthEnable", json!({})),
        ];
        for (method, request) in calls {
            fixture.auth_call_anonymous(method, &request).await;
        }
        fixture.sign_in().await;
        fixture
    }

    async fn auth_call_anonymous(&self, method: &str, request: &Value) {
        let call = format!("etcdserverpb.Auth/{method}");
        let response = self.connections[0].call(&Call::new(&call, request)).await;
        assert!(response.is_ok, "{method}: {}", response.text);
    }

    async fn sign_in(&mut self) {
        for (name, token) in CALLERS.iter().zip(&mut self.tokens).skip(1) {
            let request = json!({"name": name, "password": "pw"});
            let call = Call::new("etcdserverpb.Auth/Authenticate", &request);
            let response = self.connections[0].call(&call).await;
            let body: Value = serde_json::from_str(&response.text).expect("JSON");
            *token = body["token"].as_str().expect("a token").to_owned();
        }
        self.settle().await;
    }

    /// Waits until every member has applied all acknowledged changes. A member rejects reads while it applies a change
    /// of users, or if it does not know a new token yet.
    async fn settle(&self) {
        for connection in &self.connections {
            let request = json!({"key": encode_key("k/held")});
            let mut call = Call::new("etcdserverpb.KV/Range", &request);
            call.token = &self.tokens[3];
            while !connection.call(&call).await.is_ok {}
        }
    }

    async fn as_root(&self, call: &str, request: &Value) -> bool {
        let mut call = Call::new(call, request);
        call.token = &self.tokens[3];
        self.connections[0].call(&call).await.is_ok
    }

    /// Creates the leases and their keys.
    async fn prepare(&self) {
        for (id, name) in [(FORBIDDEN_LEASE, "x/held"), (PERMITTED_LEASE, "k/held")] {
            let grant = json!({"ID": id.to_string(), "TTL": "600"});
            // The lease may exist already, so the result is ignored.
            self.as_root("etcdserverpb.Lease/LeaseGrant", &grant).await;
            let put = json!({"key": encode_key(name), "lease": id.to_string()});
            let done = self.as_root("etcdserverpb.KV/Put", &put).await;
            assert!(done, "cannot attach a key to lease {id}");
        }
        self.settle().await;
    }
}

/// [A1], [A2], [A3], [A5]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn every_rpc_enforces_its_permissions() {
    let table = table();
    let in_table: BTreeSet<String> = table.iter().map(|row| row.0.to_owned()).collect();
    assert_eq!(in_table, all_methods(), "each call has a row");
    for (method, _, row) in &table {
        let rules = RULES.iter().find(|rules| rules.method[1..] == **method);
        let expected = match rules.expect("each method has rules").access {
            Access::Anybody => EVERYBODY,
            Access::User => USERS,
            Access::Root => ROOT,
            Access::ByRequest => continue,
        };
        assert_eq!(*row, expected, "{method}");
    }
    let mut fixture = Fixture::new(&[Product::Holdfast; 3]).await;
    let peer = fixture.cluster.members[0].dir().peer_url();
    let mut wrong = Vec::new();
    for connection in 0..2 {
        for protocol in [CallProtocol::Grpc, CallProtocol::Json] {
            for (caller, name) in CALLERS.iter().enumerate() {
                // Idle tokens expire, so the callers sign in again.
                fixture.sign_in().await;
                fixture.prepare().await;
                for (method, request, row) in &table {
                    let request = json_with_peer(request, &peer);
                    let mut call = Call::new(method, &request);
                    (call.protocol, call.token) = (protocol, &fixture.tokens[caller]);
                    if protocol == CallProtocol::Json && !call.has_path() {
                        continue;
                    }
                    let response = fixture.connections[connection].call(&call).await;
                    if outcome(&response.text) != row[caller] {
                        wrong.push(format!(
                            "connection {connection}, {protocol:?}, {name:?}: {method} {request}: {} instead of {:?}",
                            response.text, row[caller]
                        ));
                    }
                }
            }
            // `AuthDisable` was the last call of the table, so authentication must be enabled again.
            fixture.auth_call_anonymous("AuthEnable", &json!({})).await;
            fixture.sign_in().await;
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

fn json_with_peer(request: &Value, peer: &str) -> Value {
    let text = request.to_string().replace("PEER", peer);
    serde_json::from_str(&text).expect("still JSON")
}

/// A range as in a permission or request: the first key, and `range_end`.
type KeyRange = (&'static str, &'static str);

const SINGLE: KeyRange = ("k", "");
const PREFIX: KeyRange = ("k", "l");
const FROM: KeyRange = ("k", "\0");
const ALL: KeyRange = ("\0", "\0");

/// Whether `held` covers all of `requested`, after converting both to intervals.
fn covers(held: KeyRange, requested: KeyRange) -> bool {
    let interval = |(from, end): KeyRange| match end {
        "" => (from.to_owned(), Some(format!("{from}\0"))),
        "\0" => (from.to_owned(), None),
        end => (from.to_owned(), Some(end.to_owned())),
    };
    let ((held_from, held_end), (from, end)) = (interval(held), interval(requested));
    let ends_within = match (held_end, end) {
        (None, _) => true,
        (Some(_), None) => false,
        (Some(held_end), Some(end)) => end <= held_end,
    };
    held_from <= from && ends_within
}

/// [A4]: includes the empty key, which is either rejected or stands for the first possible key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn key_range_is_denied_unless_a_role_permission_covers_all_of_it() {
    let mut fixture = Fixture::new(&[Product::Holdfast; 3]).await;
    let grants = [Some(SINGLE), Some(PREFIX), Some(FROM), Some(ALL), None];
    let requested = [
        SINGLE,
        PREFIX,
        FROM,
        ALL,
        ("ka", ""),
        ("ka", "kb"),
        ("j", "l"),
        ("k", "m"),
        ("l", ""),
        ("l", "\0"),
    ];
    for grant in grants {
        fixture.auth_call_as_root("RoleAdd", &json!({"name": "of-range"})).await;
        if let Some((from, end)) = grant {
            let perm = json!({"permType": "READWRITE", "key": encode_key(from), "range_end": encode_key(end)});
            let request = json!({"name": "of-range", "perm": perm});
            fixture.auth_call_as_root("RoleGrantPermission", &request).await;
        }
        let role = json!({"user": "idle", "role": "of-range"});
        fixture.auth_call_as_root("UserGrantRole", &role).await;
        fixture.settle().await;
        for (from, end) in requested {
            let request = json!({"key": encode_key(from), "range_end": encode_key(end)});
            let expected = if grant.is_some_and(|grant| covers(grant, (from, end))) {
                Allowed
            } else {
                Denied
            };
            fixture
                .assert_range_outcome(&request, expected, &format!("{grant:?}, {from:?}..{end:?}"))
                .await;
        }
        // For a watcher, the empty key selects either all keys or only the first possible one.
        for end in ["", "\0"] {
            let request = json!({"create_request": {"range_end": encode_key(end)}});
            let expected = if grant == Some(ALL) || grant == Some(("", "\0")) {
                Allowed
            } else {
                Denied
            };
            for response in fixture.call_all_routes("etcdserverpb.Watch/Watch", &request).await {
                assert!(
                    outcome(&response) == expected || response.contains("\"canceled\":true"),
                    "{grant:?}, empty key, end {end:?}: {response}"
                );
            }
        }
        fixture
            .auth_call_as_root("RoleDelete", &json!({"role": "of-range"}))
            .await;
        fixture.settle().await;
    }
    fixture.sign_in().await;
}

impl Fixture {
    async fn auth_call_as_root(&self, method: &str, request: &Value) {
        let call = format!("etcdserverpb.Auth/{method}");
        assert!(self.as_root(&call, request).await, "{method} {request}");
    }

    /// The responses to the user without own permissions, over gRPC and JSON, from leader and follower.
    async fn call_all_routes(&self, method: &str, request: &Value) -> Vec<String> {
        let mut responses = Vec::new();
        for connection in &self.connections[..2] {
            for protocol in [CallProtocol::Grpc, CallProtocol::Json] {
                let mut call = Call::new(method, request);
                (call.protocol, call.token) = (protocol, &self.tokens[1]);
                responses.push(connection.call(&call).await.text);
            }
        }
        responses
    }

    async fn assert_range_outcome(&self, request: &Value, expected: Outcome, what: &str) {
        let watch = json!({"create_request": request});
        let calls = [
            ("etcdserverpb.KV/Range", request),
            ("etcdserverpb.Watch/Watch", &watch),
            ("etcdserverpb.KV/DeleteRange", request),
        ];
        for (method, request) in calls {
            for response in self.call_all_routes(method, request).await {
                assert_eq!(outcome(&response), expected, "{method}: {what}: {response}");
            }
        }
    }
}

/// [A10]: once a role is revoked or its user deleted, no member accepts the user's requests any more, not even requests
/// in flight, and all members make the same decisions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn role_revocation_takes_effect_on_all_members_at_once() {
    let fixture = Fixture::new(&[Product::Holdfast; 3]).await;
    let endpoints: Vec<String> = fixture.cluster.members.iter().map(|member| member.endpoint()).collect();
    let grant = json!({"user": "user", "role": "role"});
    let take = json!({"name": "user", "role": "role"});
    for round in 0..10 {
        let (stop, stopped) = tokio::sync::watch::channel(false);
        let mut writers = tokio::task::JoinSet::new();
        let (wrote, mut written) = tokio::sync::mpsc::unbounded_channel();
        for endpoint in endpoints.clone() {
            let (token, stopped, wrote) = (fixture.tokens[2].clone(), stopped.clone(), wrote.clone());
            writers.spawn(async move {
                let connection = DynamicClient::connect(&endpoint).await;
                // The flag is read before each put: a put that begins after the change was acknowledged must be
                // rejected.
                loop {
                    let is_over = *stopped.borrow();
                    let put = json!({"key": encode_key("k/race")});
                    let mut call = Call::new("etcdserverpb.KV/Put", &put);
                    call.token = &token;
                    let is_good = connection.call(&call).await.is_ok;
                    if is_over {
                        return is_good;
                    }
                    if is_good {
                        // The receiver may be gone already, so the error is ignored.
                        let _ = wrote.send(());
                    }
                }
            });
        }
        for _ in 0..3 {
            written.recv().await.expect("writers write");
        }
        match round {
            9 => {
                let user = json!({"name": "user"});
                fixture.auth_call_as_root("UserDelete", &user).await;
            }
            _ => fixture.auth_call_as_root("UserRevokeRole", &take).await,
        }
        stop.send_replace(true);
        while let Some(late) = writers.join_next().await {
            assert!(
                !late.expect("no panic"),
                "a put succeeded after its permission was revoked"
            );
        }
        // Linearizable reads are rejected, too.
        let request = json!({"key": encode_key("k/race")});
        for connection in &fixture.connections {
            let mut call = Call::new("etcdserverpb.KV/Range", &request);
            call.token = &fixture.tokens[2];
            assert!(!connection.call(&call).await.is_ok);
        }
        if round < 9 {
            fixture.auth_call_as_root("UserGrantRole", &grant).await;
            fixture.settle().await;
        }
    }
    fixture.auth_call_as_root("AuthDisable", &json!({})).await;
    for connection in &fixture.connections {
        // Every member has applied the change.
        let request = json!({"key": encode_key("k/race")});
        let call = Call::new("etcdserverpb.KV/Range", &request);
        assert!(connection.call(&call).await.is_ok);
    }
    fixture.cluster.wait_for_same_hash().await;
}
