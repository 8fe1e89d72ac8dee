//! A change that takes read access away ends the streams that would reveal keys, and no others.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::client::Client;
use holdfast_tests::cluster::SMALL_LOG;
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::offline_tool::run;
use holdfast_tests::requests::with_token;
use holdfast_tests::watch_session::{WatchSession, watch};
use holdfast_tests::{http, requests};
use nix::sys::signal::Signal;
use proto::etcdserverpb::{AuthenticateRequest, WatchCreateRequest};
use proto::holdfastpb::PastLogRequest;
use proto::holdfastpb::past_client::PastClient;
use proto::v3electionpb::LeaderRequest;
use proto::v3lockpb::LockRequest;

use crate::membership::{PUTS_BEYOND_WINDOW, wait_until_considered_inactive};

const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
const FLAGS: [&str; 1] = ["--bcrypt-cost=4"];
const SECRET: i64 = 1;
const OWN: i64 = 2;

/// Runs commands of `holdfast` as root.
fn administer(member: &Member, lines: &[&str]) {
    for line in lines {
        run(["--endpoints", &member.endpoint()].into_iter().chain(line.split(' '))).success();
    }
}

/// The user `ann` may use `own/` through one role, and `secret/` through another.
fn add_ann(member: &Member) {
    administer(
        member,
        &[
            "user add ann:password",
            "role add own",
            "role grant-permission own readwrite own/ --prefix",
            "user grant-role ann own",
            "role add secret",
            "role grant-permission secret readwrite secret/ --prefix",
            "user grant-role ann secret",
        ],
    );
}

async fn login(client: &Client) -> String {
    let request = AuthenticateRequest {
        name: "ann".into(),
        password: "password".into(),
    };
    let response = client.auth.clone().authenticate(request).await;
    response.expect("a login").into_inner().token
}

/// Opens a stream with the watchers [`SECRET`] and [`OWN`].
async fn watch_both(client: &Client, token: &str) -> WatchSession {
    let create = |watch_id, name: &str| WatchCreateRequest {
        watch_id,
        ..watch(&format!("{name}/"), &format!("{name}0"), 0)
    };
    let mut stream = WatchSession::open_with(client, token, create(SECRET, "secret")).await;
    stream.create(create(OWN, "own"));
    for _ in 0..2 {
        assert_eq!(stream.created().await.cancel_reason, "");
    }
    stream
}

/// Reads until [`SECRET`] is cancelled and [`OWN`] has received `own_events` events. No value of the former may be
/// "after", and the latter must miss nothing.
async fn expect_only_secret_cancelled(stream: &mut WatchSession, own_events: usize) {
    let (mut is_cancelled, mut own) = (false, 0);
    while !is_cancelled || own < own_events {
        let response = stream.next().await;
        if response.watch_id == OWN {
            assert!(!response.canceled, "{response:?}");
            own += response.events.len();
            continue;
        }
        assert!(!is_cancelled, "a response after the cancellation");
        let mut pairs = response.events.iter().flat_map(|event| &event.kv);
        assert!(pairs.all(|pair| pair.value != "after"));
        if response.canceled {
            assert_eq!(response.cancel_reason, DENIED);
            is_cancelled = true;
        }
    }
    assert_eq!(own, own_events);
}

/// [WA-5]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_loss_of_read_permission_cancels_only_its_watchers_on_every_member() {
    let cluster = PRODUCTION.cluster(&[Product::Holdfast; 3], &FLAGS).await;
    let (admin, root) = (&cluster.members[0], cluster.members[0].client());
    add_ann(admin);
    let token = login(&root).await;
    let grant = "role grant-permission secret readwrite secret/ --prefix";
    let changes: [(&str, &[&str]); 4] = [
        ("role revoke-permission secret secret/ --prefix", &[grant]),
        ("role grant-permission secret write secret/ --prefix", &[grant]),
        ("user revoke-role ann secret", &["user grant-role ann secret"]),
        ("role delete secret", &[]),
    ];
    for (revocation, repair) in changes {
        let mut streams = Vec::new();
        for client in cluster.clients() {
            client
                .range(requests::get("applied"))
                .await
                .expect("a linearizable read");
            streams.push(watch_both(&client, &token).await);
        }
        administer(admin, &[revocation]);

        // An idle watcher is cancelled too, without an event that wakes its stream.
        for stream in &mut streams {
            expect_only_secret_cancelled(stream, 0).await;
        }
        root.put("secret/a", "after").await.expect("a put");
        root.put("own/a", "after").await.expect("a put");
        for stream in &mut streams {
            let response = stream.next().await;
            assert_eq!((response.watch_id, response.events.len()), (OWN, 1), "{revocation}");
        }
        administer(admin, repair);
    }
}

/// [WA-5] The client reads nothing until the end, so its watchers fall behind, and continue from history.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_watcher_gets_no_write_that_follows_the_revocation() {
    const ROUNDS: usize = 12;
    let member = PRODUCTION
        .single_member("the backlog is local")
        .start_with(Product::Holdfast, &FLAGS)
        .await;
    let root = member.client();
    add_ann(&member);
    let token = login(&root).await;
    let mut live = watch_both(&member.client(), &token).await;
    for _ in 0..ROUNDS {
        root.put("secret/a", vec![0; 1 << 20]).await.expect("a put");
        root.put("own/a", "before").await.expect("a put");
    }
    let from_history = WatchCreateRequest {
        watch_id: SECRET,
        ..watch("secret/a", "", 1)
    };
    let mut unsynced = WatchSession::open_with(&member.client(), &token, from_history).await;
    assert!(!unsynced.created().await.canceled);

    administer(&member, &["user revoke-role ann secret"]);
    root.put("secret/a", "after").await.expect("a put");
    root.put("own/a", "after").await.expect("a put");
    expect_only_secret_cancelled(&mut live, ROUNDS + 1).await;
    expect_only_secret_cancelled(&mut unsynced, 0).await;
}

/// [WA-5], [WA-23] The member never applies the entry of the revocation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn revocation_in_a_snapshot_cancels_watchers() {
    let flags = [&SMALL_LOG[..], &FLAGS].concat();
    let cluster = PRODUCTION.cluster(&[Product::Holdfast; 3], &flags).await;
    let index = cluster.leader_index().await;
    let (leader, lagging) = (&cluster.members[index], &cluster.members[(index + 1) % 3]);
    let root = leader.client();
    add_ann(leader);
    let mut stream = watch_both(&lagging.client(), &login(&root).await).await;

    lagging.signal(Signal::SIGSTOP);
    wait_until_considered_inactive().await;
    for _ in 0..PUTS_BEYOND_WINDOW {
        root.put("other", "").await.expect("a put");
    }
    administer(leader, &["user revoke-role ann secret"]);
    root.put("secret/a", "after").await.expect("a put");
    root.put("own/a", "after").await.expect("a put");
    for _ in 0..PUTS_BEYOND_WINDOW {
        root.put("other", "").await.expect("a put");
    }
    lagging.signal(Signal::SIGCONT);
    expect_only_secret_cancelled(&mut stream, 1).await;
    lagging.wait_for_log_line("applied snapshot", 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enabling_authentication_ends_only_the_watches_without_a_user() {
    let fixture = PRODUCTION
        .single_member("each member checks its own watchers")
        .without_auth("the test enables it");
    let member = fixture.start(Product::Holdfast).await;
    let root = Client::new(&member.url());
    let anonymous = member.client();
    let (mut of_root, mut of_nobody) = (watch_both(&root, "").await, watch_both(&anonymous, "").await);

    administer(
        &member,
        &[
            "user add root --no-password",
            "user grant-role root root",
            "auth enable",
        ],
    );
    root.put("secret/a", "after").await.expect("a put");
    assert!(of_nobody.try_next().await.is_err());
    assert_eq!(of_root.next().await.events.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_ends_observers_lock_waiters_log_streams_and_gateway_watches() {
    let fixture = PRODUCTION
        .single_member("each member checks its own streams")
        .plaintext("the test writes HTTP to a socket");
    let member = fixture.start_with(Product::Holdfast, &FLAGS).await;
    let mut client = member.client();
    administer(&member, &["user add root:password", "user grant-role root root"]);
    administer(
        &member,
        &[
            "user add ann:password",
            "user grant-role ann root",
            "put secret/1 before",
            "auth enable",
        ],
    );
    let token = login(&client).await;

    let election = with_token(LeaderRequest { name: "secret".into() }, &token);
    let mut leaders = client.election.observe(election).await.expect("a stream").into_inner();
    leaders.message().await.expect("no error").expect("a leader");
    let mut past = PastClient::new(client.channel.clone());
    let log = past.log(with_token(PastLogRequest::default(), &token)).await;
    let mut log = log.expect("a stream").into_inner();
    let (mut locks, name) = (client.lock.clone(), "secret".into());
    let lock = with_token(LockRequest { name, lease: 0 }, &token);
    let waiter = tokio::spawn(async move { locks.lock(lock).await });
    let mut socket = TcpStream::connect(member.endpoint()).expect("a listener");
    socket
        .set_read_timeout(Some(Duration::from_secs(60)))
        .expect("a timeout");
    // The key is `secret/1`.
    let body = r#"{"create_request":{"key":"c2VjcmV0LzE="}}"#;
    let head = format!(
        "POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nAuthorization: {token}\r\nContent-Length: {}",
        body.len()
    );
    write!(socket, "{head}\r\n\r\n{body}").expect("sent");
    let lines = BufReader::new(socket).lines().map(|line| line.expect("a line"));
    let mut results = lines.filter(|line| line.starts_with('{'));
    assert_contains(&results.next().expect("a response"), "created");

    // The observer, the waiter and the gateway have one watcher each.
    while !http::request("GET", &member.endpoint(), "/metrics")
        .body
        .contains("mvcc_watcher_total 3\n")
    {
        assert!(!waiter.is_finished());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    administer(
        &member,
        &[
            "--user=root:password user revoke-role ann root",
            "--user=root:password put secret/1 after",
        ],
    );
    assert_eq!(leaders.message().await.expect_err("ended").message(), DENIED);
    assert_eq!(waiter.await.expect("no panic").expect_err("ended").message(), DENIED);
    assert_contains(&results.next().expect("a response"), DENIED);
    let status = loop {
        match log.message().await {
            Ok(message) => {
                let entries = message.expect("an error ends it").entries;
                assert!(
                    entries
                        .iter()
                        .all(|entry| !entry.data.windows(5).any(|bytes| bytes == b"after"))
                );
            }
            Err(status) => break status,
        }
    };
    assert_eq!(status.message(), "etcdserver: permission denied");
}
