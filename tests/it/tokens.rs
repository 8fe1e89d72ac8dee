//! Auth tokens: on lagging members, on streams that outlive them, and where they must not appear.

use std::time::Duration;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::client::Client;
use holdfast_tests::etcdctl::etcdctl;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::Product;
use holdfast_tests::pki::Identity;
use holdfast_tests::requests::with_token;
use holdfast_tests::tools::EtcdVersion;
use holdfast_tests::watch_session::{WatchSession, watch};
use holdfast_tests::{http, offline_tool, requests};
use nix::sys::signal::Signal;
use prerequisites::require;
use proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserGrantRoleRequest,
    AuthenticateRequest, LeaseGrantRequest, LeaseKeepAliveRequest, RangeRequest,
};
use proto::holdfastpb::PastLogRequest;
use proto::holdfastpb::past_client::PastClient;
use tempfile::NamedTempFile;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

const FIXTURE: Fixture = PRODUCTION.without_auth("the tests enable it, and log in with passwords");

const INVALID_TOKEN: &str = "etcdserver: invalid auth token";

/// A file with a secret, and the flags for simple tokens and for JWT with this lifetime.
fn token_flags(seconds: u32) -> (NamedTempFile, [String; 2]) {
    let secret = NamedTempFile::new().expect("a temporary file");
    std::fs::write(secret.path(), "the secret of these tests").expect("written");
    let key = secret.path().display();
    let flags = [
        format!("--auth-token-ttl={seconds}"),
        format!("--auth-token=jwt,sign-method=HS256,priv-key={key},ttl={seconds}s"),
    ];
    (secret, flags)
}

async fn enable_auth(client: &Client) {
    let mut auth = client.auth.clone();
    let user = AuthUserAddRequest {
        name: "root".into(),
        password: "secret".into(),
        ..Default::default()
    };
    auth.user_add(user).await.expect("a user");
    let grant = AuthUserGrantRoleRequest {
        user: "root".into(),
        role: "root".into(),
    };
    auth.user_grant_role(grant).await.expect("a grant");
    auth.auth_enable(AuthEnableRequest {}).await.expect("auth");
}

async fn login(client: &Client) -> String {
    let request = AuthenticateRequest {
        name: "root".into(),
        password: "secret".into(),
    };
    let response = client.auth.clone().authenticate(request).await;
    response.expect("a login").into_inner().token
}

async fn add_role(client: &Client, token: &str, name: String) {
    let request = with_token(AuthRoleAddRequest { name }, token);
    client.auth.clone().role_add(request).await.expect("a role");
}

fn get(serializable: bool) -> RangeRequest {
    RangeRequest {
        key: "k".into(),
        serializable,
        ..Default::default()
    }
}

/// [AU-19] In the first round, the paused member has not even seen authentication being enabled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn new_token_works_on_a_lagging_member() {
    require!(EtcdVersion::V3_7);
    let (_secret, [simple, jwt]) = token_flags(600);
    let etcd = Product::Etcd(EtcdVersion::V3_7);
    for (flag, issuer) in [(&simple, Product::Holdfast), (&simple, etcd), (&jwt, Product::Holdfast)] {
        let products = [issuer, Product::Holdfast, Product::Holdfast];
        let cluster = FIXTURE.cluster(&products, &[flag, "--bcrypt-cost=4"]).await;
        let lagging = &cluster.members[if cluster.leader_index().await == 1 { 2 } else { 1 }];
        let (first, second) = (cluster.members[0].client(), lagging.client());
        second.status().await;
        for round in 0..4 {
            lagging.signal(Signal::SIGSTOP);
            if round == 0 {
                enable_auth(&first).await;
            }
            add_role(&first, &login(&first).await, round.to_string()).await;
            let token = login(&first).await;
            let put = requests::put("k", "");
            let (mut writer, mut reader) = (second.kv.clone(), second.kv.clone());
            let mut lease = second.lease.clone();
            let (put, get, grant, mut watching, ()) = tokio::join!(
                writer.put(with_token(put, &token)),
                reader.range(with_token(get(round % 2 == 0), &token)),
                lease.lease_grant(with_token(LeaseGrantRequest { id: 0, ttl: 60 }, &token)),
                WatchSession::open_with(&second, &token, watch("w", "", 0)),
                async {
                    // The sleep lets the requests reach the socket before the paused member resumes.
                    tokio::time::sleep(Duration::from_millis(30)).await;
                    lagging.signal(Signal::SIGCONT);
                },
            );
            let errors = [put.err(), get.err(), grant.err()];
            assert!(errors.iter().all(Option::is_none), "{flag}, {issuer:?}: {errors:?}");
            assert_eq!(watching.next().await.cancel_reason, "");
        }
        // A token with a forged index is rejected after one round trip, not after a timeout.
        let forged = with_token(get(true), "abcdefghijklmnop.99999999");
        let status = second.kv.clone().range(forged).await.expect_err("invented");
        assert_eq!(status.message(), INVALID_TOKEN);
    }
}

/// [AU-20]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_stays_authenticated_until_the_password_changes() {
    let (_secret, [simple, jwt]) = token_flags(3);
    tokio::join!(outlive_token(&simple), outlive_token(&jwt));
}

async fn outlive_token(flag: &str) {
    let flags = [flag, "--bcrypt-cost=4"];
    let member = FIXTURE.start_with(Product::Holdfast, &flags).await;
    let mut client = member.client();
    let grant = LeaseGrantRequest { id: 7, ttl: 600 };
    client.lease.lease_grant(grant).await.expect("a lease");
    enable_auth(&client).await;
    let token = login(&client).await;
    let mut watching = WatchSession::open_with(&client, &token, watch("a", "", 0)).await;
    watching.created().await;
    let (renew, requests) = tokio::sync::mpsc::channel(1);
    let requests = with_token(ReceiverStream::new(requests), &token);
    let mut renewals = client
        .lease
        .lease_keep_alive(requests)
        .await
        .expect("a stream")
        .into_inner();
    let mut renew = async || {
        let sent = renew.send(LeaseKeepAliveRequest { id: 7 }).await;
        sent.expect("the stream is open");
        renewals.message().await
    };
    // Polling would refresh a simple token, so the test sleeps until the token has expired.
    tokio::time::sleep(Duration::from_millis(4_100)).await;
    let expired = client.kv.range(with_token(get(true), &token)).await;
    assert_eq!(expired.expect_err("expired").message(), INVALID_TOKEN);
    add_role(&client, &login(&client).await, "other".into()).await;
    watching.create(watch("b", "", 0));
    assert_eq!(watching.next().await.cancel_reason, "", "{flag}");
    assert_eq!(renew().await.expect("a renewal").map(|it| it.ttl), Some(600));

    let change = AuthUserChangePasswordRequest {
        name: "root".into(),
        password: "another".into(),
        ..Default::default()
    };
    let change = with_token(change, &login(&client).await);
    client.auth.user_change_password(change).await.expect("a new password");
    assert_eq!(
        watching.try_next().await.expect_err("ended").message(),
        INVALID_TOKEN,
        "{flag}"
    );
    assert_eq!(renew().await.expect_err("refused").code(), Code::Unauthenticated);
}

/// [AU-11]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_from_before_a_password_change_administers_nothing() {
    let (_secret, flags) = token_flags(600);
    for flag in flags {
        let mut member = FIXTURE.start_with(Product::Holdfast, &[&flag, "--bcrypt-cost=4"]).await;
        enable_auth(&member.client()).await;
        let token = login(&member.client()).await;
        let change = || {
            let request = AuthUserChangePasswordRequest {
                name: "root".into(),
                password: "another".into(),
                ..Default::default()
            };
            with_token(request, &token)
        };
        member
            .client()
            .auth
            .user_change_password(change())
            .await
            .expect("a new password");
        for restarts in [false, true] {
            if restarts {
                member.restart().await;
            }
            let refusal = member
                .client()
                .auth
                .user_change_password(change())
                .await
                .expect_err("an old token");
            assert!(
                [Code::Unauthenticated, Code::InvalidArgument].contains(&refusal.code()),
                "{refusal}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_and_pages_have_no_token_or_password() {
    let flags = [
        "--bcrypt-cost=4",
        "--log-level=debug",
        "--discovery-password=hunter2",
        "--prefix-budgets=/payroll/=1000000",
    ];
    let mut member = FIXTURE.start_with(Product::Holdfast, &flags).await;
    let client = member.client();
    enable_auth(&client).await;
    let token = login(&client).await;
    let (random_part, index) = token.split_once('.').expect("a simple token");
    let index: u64 = index.parse().expect("a log index");

    let request = with_token(PastLogRequest::default(), &token);
    let mut stream = PastClient::new(client.channel.clone())
        .log(request)
        .await
        .expect("a log")
        .into_inner();
    let mut entries: Vec<_> = Vec::new();
    while (entries.len() as u64) < index {
        entries.extend(stream.message().await.expect("no error").expect("more entries").entries);
    }
    let variables = http::request("GET", &member.endpoint(), "/debug/vars").body;
    assert_contains(&variables, "--discovery-password");
    assert!(!variables.contains("payroll"), "{variables}");
    drop(stream);
    member.terminate_async().await;
    let inspected =
        offline_tool::run(["inspect".into(), "--data-dir".into(), member.dir().data(), "log".into()]).success();
    for text in [format!("{entries:?}"), variables, inspected, member.log()] {
        for secret in [random_part, "hunter2", "\"secret\""] {
            assert!(!text.contains(secret), "{secret} in {text}");
        }
    }
}

/// [AU-19]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn tokens_are_interchangeable_with_etcd() {
    for release in EtcdVersion::selected() {
        let products = [Product::Holdfast, Product::Etcd(release), Product::Holdfast];
        let cluster = FIXTURE.cluster(&products, &["--bcrypt-cost=4"]).await;
        let [ours, theirs] = [0, 1].map(|index| cluster.members[index].client());
        enable_auth(&ours).await;
        for (issuer, other) in [(&ours, &theirs), (&theirs, &ours)] {
            let token = login(issuer).await;
            // etcd waits only for the entry before the login; a linearizable read waits for all committed entries.
            let response = other.kv.clone().range(with_token(get(false), &token)).await;
            response.unwrap_or_else(|status| panic!("{release:?}: {status}"));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_without_a_user_does_not_reach_the_log() {
    const ATTEMPTS: u64 = 100;
    let member = PRODUCTION.start(Product::Holdfast).await;
    let anonymous = Client::with_identity(&member.url(), Duration::from_secs(60), Identity::Anonymous);
    let before = member.client().status().await.raft_index;
    for _ in 0..ATTEMPTS {
        assert_eq!(
            anonymous.put("k", "v").await.expect_err("no user").message(),
            "etcdserver: permission denied"
        );
    }
    assert!(member.client().status().await.raft_index < before + ATTEMPTS);
}

/// [AU-20]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn streams_end_with_their_user() {
    require!(EtcdVersion::V3_7);
    let member = PRODUCTION.start_with(Product::Holdfast, &["--bcrypt-cost=4"]).await;
    let run = |line: &str| etcdctl(EtcdVersion::V3_7, &member.endpoint(), line.split(' '));
    run("user add ann:secret");
    run("user grant-role ann root");
    let mut client = member.client();
    let request = AuthenticateRequest {
        name: "ann".into(),
        password: "secret".into(),
    };
    let token = client
        .auth
        .authenticate(request)
        .await
        .expect("a login")
        .into_inner()
        .token;
    let mut watching = WatchSession::open_with(&client, &token, watch("k", "", 0)).await;
    watching.created().await;
    let request = with_token(PastLogRequest::default(), &token);
    let mut log = PastClient::new(client.channel.clone())
        .log(request)
        .await
        .expect("a log")
        .into_inner();

    run("user delete ann");
    run("put k afterwards");
    assert_eq!(watching.try_next().await.expect_err("ended").message(), INVALID_TOKEN);
    while let Ok(response) = log.message().await {
        assert!(!format!("{:?}", response.expect("an error ends it")).contains("afterwards"));
    }
}
