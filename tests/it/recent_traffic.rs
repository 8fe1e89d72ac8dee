//! What a member reports about the recent service of its clients, and about its links.

use std::path::Path;
use std::time::Duration;

use certificates::TrustStore;
use holdfast_tests::client::{CALL_TIMEOUT, Client};
use holdfast_tests::cluster::retry;
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::Product;
use holdfast_tests::requests::get;
use holdfast_tests::watch_session::{WatchSession, watch};
use nix::sys::signal::Signal;
use prerequisites::require;
use proto::authpb::UserAddOptions;
use proto::etcdserverpb::auth_client::AuthClient;
use proto::etcdserverpb::{AuthUserAddRequest, RangeRequest};
use proto::holdfastpb::ConditionsResponse;
use tonic::Status;

use crate::quota_guard::conditions;

async fn wait_for(client: &Client, is_reached: impl Fn(&ConditionsResponse) -> bool) -> ConditionsResponse {
    retry(async || {
        let reported = conditions(client).await;
        if is_reached(&reported) {
            Ok(reported)
        } else {
            Err(Status::unavailable(format!("{reported:?}")))
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn requests_fail_only_through_a_fault_of_the_cluster() {
    let mut cluster = PRODUCTION.cluster(&[Product::Holdfast; 3], &[]).await;
    let client = cluster.members[0].client();
    let has_both_links = |reported: &ConditionsResponse| {
        let peers = reported.traffic[0].peers.iter();
        peers.filter(|peer| peer.segments > peer.retransmitted).count() == 2
    };
    wait_for(&client, has_both_links).await;
    let counts = async || {
        let long = conditions(&client).await.traffic.remove(0);
        (long.requests, long.failed)
    };
    let (requests, failed) = counts().await;

    let of_the_future = RangeRequest {
        revision: 1000,
        serializable: true,
        ..get("k")
    };
    client.range(of_the_future).await.expect_err("no such revision");
    client.range(get("health")).await.expect("a probe");
    assert_eq!(counts().await, (requests + 1, failed));

    for member in &mut cluster.members[1..] {
        member.kill_process();
    }
    client.put("k", "v").await.expect_err("no quorum");
    assert_eq!(counts().await, (requests + 2, failed + 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn time_in_which_the_server_does_not_run_is_reported() {
    let cluster = PRODUCTION.cluster(&[Product::Holdfast; 3], &[]).await;
    let (member, client) = (&cluster.members[0], cluster.members[0].client());
    wait_for(&client, |reported| reported.traffic[0].seconds > 0).await;

    member.signal(Signal::SIGSTOP);
    tokio::time::sleep(Duration::from_secs(2)).await;
    member.signal(Signal::SIGCONT);
    wait_for(&client, |reported| reported.traffic[0].paused_millis >= 1000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl and openssl"]
async fn denials_and_rejected_certificates_are_reported() {
    require!("curl", "openssl");
    let (files, server) = crate::client_certificates::start().await;
    let connect = |name: &str, ca: &str| {
        files.issue(name, ca, name);
        let [ca, certificate, key] =
            ["ca.crt", &format!("{name}.crt"), &format!("{name}.key")].map(|it| files.path(it));
        let trust = TrustStore::from_file(Path::new(&ca)).expect("a CA");
        let config = certificates::client_config(trust, Some((Path::new(&certificate), Path::new(&key))));
        Client::with_tls(&server.url, CALL_TIMEOUT, Some(config.expect("valid files")))
    };
    let (root, web) = (connect("root", "ca"), connect("web", "ca"));
    retry(async || root.enable_auth().await).await;
    let add = AuthUserAddRequest {
        name: "web".into(),
        options: Some(UserAddOptions { no_password: true }),
        ..AuthUserAddRequest::default()
    };
    AuthClient::new(root.channel.clone())
        .user_add(add)
        .await
        .expect("a user");
    let last = async |name: &str| {
        let of_name = |reported: &ConditionsResponse| reported.refused.iter().find(|it| it.name == name).cloned();
        let refused = of_name(&wait_for(&root, |reported| of_name(reported).is_some()).await);
        refused.map(|it| (it.count, it.last)).expect("reported")
    };

    web.put("/a\n", "secret").await.expect_err("denied");
    assert_eq!(last("web").await, (1, r"Put /a\n".to_owned()));
    web.range(get("health")).await.expect_err("denied");
    web.range(get("/b")).await.expect_err("denied");
    assert_eq!(last("web").await, (2, "Range /b".to_owned()));
    web.delete("/c", "/d").await.expect_err("denied");
    assert_eq!(last("web").await, (3, "DeleteRange [/c, /d)".to_owned()));
    let _session = WatchSession::open(&web, watch("/e", "", 0)).await;
    wait_for(&root, |reported| {
        reported.refused.iter().any(|it| it.last == "Watch /e")
    })
    .await;

    files.create_ca("other");
    connect("stranger", "other").put("k", "v").await.expect_err("rejected");
    let (_, cause) = last("stranger").await;
    assert!(cause.contains("unknown authority"), "{cause}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl and openssl"]
async fn user_is_served_by_requests_and_by_an_idle_watch() {
    require!("curl", "openssl");
    let (files, server) = crate::client_certificates::start().await;
    let connect = |name: &str| {
        files.issue(name, "ca", name);
        let [ca, certificate, key] =
            ["ca.crt", &format!("{name}.crt"), &format!("{name}.key")].map(|it| files.path(it));
        let trust = TrustStore::from_file(Path::new(&ca)).expect("a CA");
        let config = certificates::client_config(trust, Some((Path::new(&certificate), Path::new(&key))));
        Client::with_tls(&server.url, CALL_TIMEOUT, Some(config.expect("valid files")))
    };
    let (observer, job, watcher) = (connect("observer"), connect("job"), connect("watcher"));
    retry(async || job.put("k", "v").await).await;
    let mut session = WatchSession::open(&watcher, watch("other", "", 0)).await;
    session.created().await;

    // The job's connection stays open, but it has no call.
    let silence = |reported: &ConditionsResponse, name: &str| {
        let user = reported.served.iter().find(|user| user.name == name);
        user.map(|user| user.silent_seconds)
    };
    conditions(&observer).await;
    let reported = wait_for(&observer, |reported| {
        let both = silence(reported, "job").zip(silence(reported, "watcher"));
        both.is_some_and(|(job, watcher)| job >= watcher + 5)
    })
    .await;
    assert_eq!(silence(&reported, "app"), None, "it has only asked for the version");

    let mut post = files.curl_tls_args("ca", Some("app"));
    post.extend(["--data", r#"{"key": "aw=="}"#].map(str::to_owned));
    server.request_with_retry(&post, "/v3/kv/range").await;
    let reported = wait_for(&observer, |reported| silence(reported, "app").is_some()).await;
    let on_gateway = reported
        .served
        .iter()
        .filter(|user| user.gateway_silent_seconds.is_some());
    assert_eq!(Vec::from_iter(on_gateway.map(|user| &user.name)), ["app"]);
}
