//! Applications that share a store do not hurt each other.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, select_all};
use holdfast_tests::client::{CALL_TIMEOUT, Client};
use holdfast_tests::dynamic_client::{Call, DynamicClient};
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::pki::{self, Identity};
use holdfast_tests::requests::{self, with_token};
use holdfast_tests::watch_session::{WatchSession, watch};
use prerequisites::{Need, require};
use proto::authpb::{Permission, UserAddOptions, permission};
use proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserDeleteRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
};
use proto::v3lockpb::LockRequest;
use serde_json::json;
use tonic::{Code, Status};

const PASSWORD: &str = "a long password";
const VALUE_BYTES: usize = 200_000;

fn client_of(member: &Member, identity: Identity) -> Client {
    Client::with_identity(&member.url(), CALL_TIMEOUT, identity)
}

async fn add_user(root: &Client, name: &str, password: Option<&str>) -> Result<(), Status> {
    let request = AuthUserAddRequest {
        name: name.to_owned(),
        password: password.unwrap_or_default().to_owned(),
        options: Some(UserAddOptions {
            no_password: password.is_none(),
        }),
        ..Default::default()
    };
    root.auth.clone().user_add(request).await.map(drop)
}

async fn add_role(root: &Client, name: &str) -> Result<(), Status> {
    let request = AuthRoleAddRequest { name: name.to_owned() };
    root.auth.clone().role_add(request).await.map(drop)
}

/// Adds a user that may use the keys below `/NAME/`.
async fn add_application(root: &Client, name: &str, password: Option<&str>) {
    add_user_with_directory(root, name, password, &format!("/{name}")).await;
}

/// Adds a user that may use the keys below `DIRECTORY/`.
pub(crate) async fn add_user_with_directory(root: &Client, name: &str, password: Option<&str>, directory: &str) {
    add_user(root, name, password).await.expect("a user");
    add_role(root, name).await.expect("a role");
    let permission = AuthRoleGrantPermissionRequest {
        name: name.to_owned(),
        perm: Some(Permission {
            perm_type: permission::Type::Readwrite.into(),
            key: format!("{directory}/").into(),
            range_end: format!("{directory}0").into(),
        }),
    };
    let mut auth = root.auth.clone();
    auth.role_grant_permission(permission).await.expect("a permission");
    let grant = AuthUserGrantRoleRequest {
        user: name.to_owned(),
        role: name.to_owned(),
    };
    auth.user_grant_role(grant).await.expect("a grant");
}

async fn log_in(client: &Client, name: &str) -> String {
    let request = AuthenticateRequest {
        name: name.to_owned(),
        password: PASSWORD.to_owned(),
    };
    let response = client.auth.clone().authenticate(request).await;
    response.expect("a token").into_inner().token
}

async fn add_and_delete_applications(root: &Client) {
    for number in 0..10 {
        let name = format!("new{number}");
        add_application(root, &name, None).await;
        let deletion = AuthUserDeleteRequest { name };
        root.auth.clone().user_delete(deletion).await.expect("deleted");
    }
}

/// Repeats `steady` until `neighbour` has ended, and once more while its result exists.
async fn beside<T>(neighbour: impl Future<Output = T>, steady: impl AsyncFn()) {
    let has_ended = AtomicBool::new(false);
    let disturb = async {
        let held = neighbour.await;
        has_ended.store(true, Ordering::Relaxed);
        held
    };
    let repeat = async {
        while !has_ended.load(Ordering::Relaxed) {
            steady().await;
        }
    };
    let (_held, ()) = tokio::join!(disturb, repeat);
    steady().await;
}

/// One of each of an application's calls, on a new connection.
async fn use_store(member: &Member) {
    let client = client_of(member, Identity::Steady);
    let mut session = WatchSession::open(&client, watch("/steady/0", "", 0)).await;
    let created = session.created().await;
    assert!(!created.canceled, "{}", created.cancel_reason);

    let lease = client.grant_lease(0, 600).await.expect("a lease").id;
    for number in 0..5 {
        let put = client.put_with_lease(format!("/steady/{number}"), vec![0; VALUE_BYTES], lease);
        put.await.expect("a put");
    }
    assert_eq!(session.next().await.events.len(), 1);
    let list = client.range(requests::range("/steady/", "/steady0")).await;
    assert_eq!(list.expect("a list").kvs.len(), 5);
    client.revoke_lease(lease).await.expect("a revocation");
}

async fn leak_watchers(member: &Member) -> WatchSession {
    let long_key = format!("/neighbour/{}", "k".repeat(10_000));
    let mut session = WatchSession::open(&client_of(member, Identity::Neighbour), watch(&long_key, "", 0)).await;
    loop {
        let response = session.created().await;
        if response.canceled {
            assert!(response.cancel_reason.contains("too many watchers: user neighbour"));
            break;
        }
        session.create(watch(&long_key, "", 0));
    }
    // Small ones take the rest.
    session.create(watch("/neighbour/", "", 0));
    while !session.created().await.canceled {
        session.create(watch("/neighbour/", "", 0));
    }
    session
}

/// Requests lists of 10 MB and does not read them, until a further one has had to wait for the end of a connection.
async fn pause_readers(member: &Member) -> impl Sized {
    let writer = client_of(member, Identity::Neighbour);
    for number in 0..10 {
        let put = writer.put(format!("/neighbour/{number}"), vec![0; 1_000_000]);
        put.await.expect("a put");
    }
    // These are "/neighbour/" and "/neighbour0".
    let list = json!({"key": "L25laWdoYm91ci8=", "range_end": "L25laWdoYm91cjA="});
    let mut unread = Vec::new();
    for _ in 0..3 {
        let connection = DynamicClient::connect_as(&member.endpoint(), Identity::Neighbour).await;
        let response = connection.start_call(&Call::new("etcdserverpb.KV/Range", &list)).await;
        assert!(!response.headers().contains_key("grpc-status"), "{response:?}");
        unread.push((connection, response));
    }
    unread
}

/// Begins a message of 1.4 MB on each of many connections, until one is refused.
async fn leave_requests_unfinished(member: &Member) -> impl Sized {
    let headers = [("content-type", "application/grpc"), ("te", "trailers")];
    let start = Bytes::from([&[0], &1_400_000_u32.to_be_bytes()[..], &[0; 1000]].concat());
    let (mut bodies, mut responses) = (Vec::new(), Vec::new());
    for _ in 0..20 {
        let connection = DynamicClient::connect_as(&member.endpoint(), Identity::Neighbour).await;
        let opened = connection.open_stream("/etcdserverpb.KV/Put", &headers).await;
        let (response, mut body) = opened.expect("a stream");
        body.send_data(start.clone(), false).expect("sent");
        responses.push(response);
        bodies.push(body);
    }
    let (refused, _, waiting) = select_all(responses).await;
    assert_eq!(refused.expect("a response").headers()["grpc-status"], "8");
    (bodies, waiting)
}

/// More clients than the member has memory for begin their handshakes, before any of them continues.
fn connect_in_a_wave(address: &str) {
    let begin = |_| {
        let name = "127.0.0.1".try_into().expect("an address");
        let mut tls = rustls::ClientConnection::new(pki::client_config(Identity::Neighbour), name).expect("a client");
        let mut socket = TcpStream::connect(address).expect("the server listens");
        socket.set_read_timeout(Some(CALL_TIMEOUT)).expect("a timeout");
        tls.write_tls(&mut socket).expect("the hello is sent");
        rustls::StreamOwned::new(tls, socket)
    };
    for mut stream in (0..250).map(begin).collect::<Vec<_>>() {
        let request = b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n";
        stream.write_all(request).expect("the handshake succeeds");
        let mut start = [0; 12];
        stream.read_exact(&mut start).expect("a response");
        assert_eq!(&start, b"HTTP/1.1 200");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and unshare"]
async fn steady_application_is_served_beside_each_greedy_one() {
    require!(Need::Root, "unshare");
    let fixture = PRODUCTION.single_member("the limits are those of one process");
    let mut member = fixture.prepare(Product::Holdfast, MemberDir::new(), &["--bcrypt-cost=4"]);
    member.limit_memory(128 << 20);
    member.launch();
    member.wait_until_ready().await;
    let root = member.client();
    for name in ["steady", "neighbour"] {
        add_application(&root, name, None).await;
    }
    let steady = async || {
        use_store(&member).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    let expect_named = async |message: &str, subject: &str| {
        member.wait_for_log_line(subject, 0).await;
        let log = member.log();
        let mut lines = log.lines().filter(|line| line.contains(message));
        assert!(lines.all(|line| line.contains("user neighbour")), "{log}");
    };

    beside(add_and_delete_applications(&root), steady).await;
    beside(leak_watchers(&member), steady).await;
    expect_named("used up its share", r#""subject":"watchers""#).await;
    beside(leave_requests_unfinished(&member), steady).await;
    expect_named("used up its share", r#""subject":"unfinished requests""#).await;
    beside(pause_readers(&member), steady).await;
    expect_named("has not read its response", "has not read its response").await;
    let address = member.address();
    let wave = async {
        tokio::task::spawn_blocking(move || connect_in_a_wave(&address))
            .await
            .unwrap();
    };
    beside(wave, steady).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_of_other_users_fails_no_write_but_a_new_password_does() {
    let member = PRODUCTION.start_with(Product::Holdfast, &["--bcrypt-cost=4"]).await;
    let root = member.client();
    add_application(&root, "steady", Some(PASSWORD)).await;
    let (certified, anonymous) = (
        client_of(&member, Identity::Steady),
        client_of(&member, Identity::Anonymous),
    );
    let token = log_in(&anonymous, "steady").await;

    // A compressed call does not take the fast path.
    let compressed = anonymous
        .kv
        .clone()
        .send_compressed(tonic::codec::CompressionEncoding::Gzip);
    let compressed = compressed.accept_compressed(tonic::codec::CompressionEncoding::Gzip);
    let callers = [(&certified.kv, ""), (&anonymous.kv, &token), (&compressed, &token)];
    let put_as_each = async || {
        let put = async |(kv, token): (&proto::etcdserverpb::kv_client::KvClient<_>, &str)| {
            let response = kv.clone().put(with_token(requests::put("/steady/k", ""), token)).await;
            response.map(drop).map_err(|status| status.message().to_owned())
        };
        join_all(callers.map(put)).await
    };
    let steady = async || assert_eq!(put_as_each().await, [Ok(()), Ok(()), Ok(())]);
    beside(add_and_delete_applications(&member.peer_client()), steady).await;

    // The follower may not have applied the change yet.
    let change = AuthUserChangePasswordRequest {
        name: "steady".to_owned(),
        password: "another password".to_owned(),
        ..Default::default()
    };
    let changed = member.peer_client().auth.user_change_password(change).await;
    changed.expect("a new password");
    let accepted: Vec<bool> = put_as_each().await.iter().map(Result::is_ok).collect();
    assert_eq!(accepted, [true, false, false]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denied_writes_do_not_reach_the_log() {
    const ATTEMPTS: u64 = 30;
    let member = PRODUCTION.start(Product::Holdfast).await;
    let root = member.client();
    add_application(&root, "neighbour", None).await;
    let lease = root.grant_lease(0, 600).await.expect("a lease").id;
    root.put_with_lease("/steady/k", "", lease).await.expect("a put");

    let neighbour = client_of(&member, Identity::Neighbour);
    let before = root.status().await.raft_index;
    for _ in 0..ATTEMPTS {
        let txn = requests::txn(vec![
            requests::op_put("/neighbour/k", ""),
            requests::op_put("/steady/k", ""),
        ]);
        for result in [
            neighbour.put("/steady/k", "").await.map(drop),
            neighbour.delete("/neighbour/", "/steady0").await.map(drop),
            neighbour.txn(txn).await.map(drop),
            neighbour.put_with_lease("/neighbour/k", "", lease).await.map(drop),
            neighbour.revoke_lease(lease).await.map(drop),
        ] {
            assert_eq!(result.expect_err("denied").code(), Code::PermissionDenied);
        }
    }
    for _ in 0..ATTEMPTS {
        let without_lease = LockRequest {
            name: "/steady/lock".into(),
            lease: 0,
        };
        let denial = neighbour.lock.clone().lock(without_lease).await.expect_err("denied");
        assert_eq!(denial.message(), "etcdserver: permission denied");
    }
    assert!(root.status().await.raft_index < before + ATTEMPTS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn name_that_the_database_cannot_store_is_refused() {
    let member = PRODUCTION.start(Product::Holdfast).await;
    let root = member.client();
    for (bytes, code) in [(32_769, Some(Code::InvalidArgument)), (32_768, None)] {
        let name = "n".repeat(bytes);
        for result in [add_user(&root, &name, None).await, add_role(&root, &name).await] {
            assert_eq!(result.err().map(|status| status.code()), code);
        }
    }
    root.defragment().await.expect("the names are in the file");
}
