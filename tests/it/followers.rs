//! Random requests to three members in turn, with authentication on, get the same responses as from a single etcd.
//!
//! `TEST_SEED` chooses other requests.

use std::collections::HashMap;

use bytes::Bytes;
use fastrand::Rng;
use futures_util::future::join_all;
use holdfast_tests::cluster::Cluster;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::http;
use holdfast_tests::member::Product;
use holdfast_tests::random::{self, Choices};
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;
use prost::Message;
use proto::authpb::Permission;
use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    AuthenticateRequest, LeaseKeepAliveRequest, PutRequest, TxnRequest,
};

use crate::differential::{CallResponse, Clients, Request, normalize};
use crate::random_requests::{
    any_auth_call, any_key, any_lease_call, any_request, contains_delete, encoded, revision_of,
};

const FIXTURE: Fixture =
    PRODUCTION.plaintext("etcd grants leases to a certificate without a user, and Holdfast does not");

const REQUESTS: usize = 3_000;
const AUTHENTICATE: &str = "etcdserverpb.Auth/Authenticate";

/// Our cluster and etcd, at the same revision.
struct Servers {
    cluster: Cluster,
    clients: Vec<Clients>,
    etcd: Clients,
    /// The tokens of each user: ours and etcd's.
    tokens: HashMap<String, [String; 2]>,
    sent: usize,
}

impl Servers {
    /// Sends a request to etcd and to our next member, and compares the responses.
    async fn send_to_both(&mut self, user: &str, request: &Request) -> CallResponse {
        self.sent += 1;
        let index = self.sent % self.clients.len();
        if reads_local_state(request) {
            self.catch_up(index);
        }
        let [our_token, their_token] = self.tokens.get(user).cloned().unwrap_or_default();
        let (ours, theirs) = tokio::join!(
            request.send(&self.clients[index], &our_token),
            request.send(&self.etcd, &their_token)
        );
        if let (Request::Call(AUTHENTICATE, message), CallResponse::Json(ours), CallResponse::Json(theirs)) =
            (request, &ours, &theirs)
        {
            let login = AuthenticateRequest::decode(&message[..]).expect("our own");
            let token = |json: &serde_json::Value| json["token"].as_str().expect("text").to_owned();
            self.tokens.insert(login.name, [token(ours), token(theirs)]);
        }
        let (ours, theirs) = (normalize(request, ours), normalize(request, theirs));
        let sent = self.sent;
        assert_eq!(
            ours, theirs,
            "request {sent}, of {user:?} to member {index}: {request:?}"
        );
        // As in etcd, a member takes the auth revision of a request from its own state.
        if ours.error_message().is_none() && changes_permissions(request) {
            (0..self.clients.len()).for_each(|index| self.catch_up(index));
        }
        ours
    }

    fn catch_up(&self, index: usize) {
        let endpoint = self.cluster.members[index].endpoint();
        let ready = http::request("GET", &endpoint, "/readyz/linearizable_read");
        assert_eq!(ready.status, 200, "{ready:?}");
    }

    async fn call(&mut self, path: &'static str, message: &impl Message) {
        let response = self.send_to_both("", &Request::Call(path, encoded(message))).await;
        assert_eq!(response.error_message(), None, "{path}");
    }

    /// Enables authentication. The users `u` and `v` may each use some of the keys.
    async fn enable_auth(&mut self) {
        let users = [
            ("root", "root", &[][..]),
            ("u", "r", &[("a", "c"), ("k/", "k0")]),
            ("v", "s", &[("b", "\0")]),
        ];
        for (user, role, ranges) in users {
            let add = AuthUserAddRequest {
                name: user.into(),
                password: user.into(),
                ..Default::default()
            };
            self.call("etcdserverpb.Auth/UserAdd", &add).await;
            let add = AuthRoleAddRequest { name: role.into() };
            self.call("etcdserverpb.Auth/RoleAdd", &add).await;
            let grant = AuthUserGrantRoleRequest {
                user: user.into(),
                role: role.into(),
            };
            self.call("etcdserverpb.Auth/UserGrantRole", &grant).await;
            for &(key, range_end) in ranges {
                let grant = AuthRoleGrantPermissionRequest {
                    name: role.into(),
                    perm: Some(Permission {
                        perm_type: 2,
                        key: key.into(),
                        range_end: range_end.into(),
                    }),
                };
                self.call("etcdserverpb.Auth/RoleGrantPermission", &grant).await;
            }
        }
        self.call("etcdserverpb.Auth/AuthEnable", &()).await;
        for (user, ..) in users {
            let login = AuthenticateRequest {
                name: user.into(),
                password: user.into(),
            };
            self.call(AUTHENTICATE, &login).await;
        }
    }
}

/// Whether etcd, like Holdfast, answers this request from the member's local state, which may be stale.
fn reads_local_state(request: &Request) -> bool {
    match request {
        Request::Range(range) => range.serializable,
        Request::Txn(txn) => txn
            .success
            .iter()
            .chain(&txn.failure)
            .all(|it| matches!(&it.request, Some(Operation::RequestRange(range)) if range.serializable)),
        Request::HashKv(_) => true,
        Request::Call(path, _) => ["LeaseLeases", "LeaseTimeToLive", "LeaseKeepAlive"]
            .iter()
            .any(|name| path.ends_with(name)),
        _ => false,
    }
}

fn changes_permissions(request: &Request) -> bool {
    let verbs = ["Add", "Delete", "Grant", "Revoke", "Enable"];
    matches!(request, Request::Call(path, _)
        if path.contains(".Auth/") && verbs.iter().any(|verb| path.contains(verb)))
}

/// etcd 3.7 leaves the leases out of ranges with `keys_only`.
fn with_values(txn: &mut TxnRequest) {
    for operation in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut operation.request {
            Some(Operation::RequestRange(range)) => range.keys_only = false,
            Some(Operation::RequestTxn(txn)) => with_values(txn),
            _ => {}
        }
    }
}

fn any_call(rng: &mut Rng, revision: i64) -> Request {
    let lease = rng.pick(&[1, 2, 3]);
    match rng.u64(..100) {
        0..55 => any_request(rng, revision),
        55..65 => Request::Put(PutRequest {
            key: any_key(rng),
            value: Bytes::from_static(b"leased"),
            lease,
            ..Default::default()
        }),
        65..72 => {
            let renewal = encoded(&LeaseKeepAliveRequest { id: lease });
            Request::Call("etcdserverpb.Lease/LeaseKeepAlive", renewal)
        }
        72..88 => any_lease_call(rng),
        88..92 => {
            let user = rng.pick(&["root", "u", "v"]);
            let login = AuthenticateRequest {
                name: user.into(),
                password: user.into(),
            };
            Request::Call(AUTHENTICATE, encoded(&login))
        }
        _ => any_auth_call(rng, true),
    }
}

/// [LE-8]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn round_robin_requests_to_three_members_match_etcd() {
    require!(EtcdVersion::V3_7);
    // Requests would fail during an election, so the test must avoid elections.
    let flags = [
        "--unsafe-no-fsync",
        "--bcrypt-cost=4",
        "--heartbeat-interval=100",
        "--election-timeout=3000",
    ];
    let products = [Product::subject(); 3];
    let (cluster, etcd) = tokio::join!(
        FIXTURE.cluster(&products, &flags),
        FIXTURE
            .single_member("the reference")
            .start_with(Product::Etcd(EtcdVersion::V3_7), &flags)
    );
    let mut servers = Servers {
        clients: join_all(cluster.members.iter().map(Clients::connect)).await,
        cluster,
        etcd: Clients::connect(&etcd).await,
        tokens: HashMap::new(),
        sent: 0,
    };
    servers.enable_auth().await;
    let mut rng = random::generator(random::seed(20_261_225));
    let (mut revision, mut denied) = (1, 0);
    // etcd breaks when it compacts at 0, or at a revision that deleted a key and put it again.
    let mut unsafe_revisions = vec![0];
    for number in 0..REQUESTS {
        let user = rng.pick(&["root", "root", "root", "u", "u", "v", "v", ""]);
        let mut request = any_call(&mut rng, revision);
        let is_early = number < REQUESTS * 4 / 5;
        match &mut request {
            Request::Range(range) => range.keys_only = false,
            Request::Txn(txn) => with_values(txn),
            Request::Compact(compaction) if unsafe_revisions.contains(&compaction.revision) => {
                continue;
            }
            // These calls are avoided, because most later requests would be denied after any of them.
            Request::Call(path, _) if is_early && (path.ends_with("Delete") || path.ends_with("RevokeRole")) => {
                continue;
            }
            _ => {}
        }
        let response = servers.send_to_both(user, &request).await;
        revision = revision_of(&response).unwrap_or(revision);
        denied += usize::from(response.error_message() == Some("etcdserver: permission denied"));
        if matches!(&request, Request::Txn(txn) if contains_delete(txn)) {
            unsafe_revisions.push(revision);
        }
    }
    assert!(revision as usize > REQUESTS / 20, "{revision} revisions");
    assert!(denied > REQUESTS / 20, "{denied} requests were denied");
    for _ in 0..servers.clients.len() {
        servers.send_to_both("root", &Request::HashKv(0)).await;
    }
}
