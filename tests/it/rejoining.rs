//! A member gets back into its cluster, or stops and says why.

use std::error::Error as _;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::cluster::{Cluster, retry};
use holdfast_tests::curl::curl;
use holdfast_tests::etcdctl::etcdctl;
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::ports::free_port;
use holdfast_tests::raft_proposal::propose_request;
use holdfast_tests::tools::EtcdVersion;
use holdfast_tests::{http, offline_tool, pki};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use prerequisites::{Need, require};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_an_older_directory_exits_with_advice() {
    let mut cluster = PRODUCTION
        .cluster(&[Product::Holdfast; 3], &["--election-timeout=3000"])
        .await;
    let leader = cluster.leader_index().await;
    let (victim, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.members[victim].kill_process();
    let older = cluster.members[victim].dir().copy();
    cluster.members[victim].restart().await;
    // Without the other follower, a put proves that the leader has the victim's acknowledgement.
    cluster.members[other].signal(Signal::SIGSTOP);
    let client = cluster.members[leader].client();
    retry(async || client.put("key", "").await).await;
    cluster.members[other].signal(Signal::SIGCONT);

    let victim = &mut cluster.members[victim];
    victim.kill_process();
    victim.add_flags(&[&format!("--data-dir={}", older.data().display())]);
    for _attempt in 0..2 {
        victim.launch();
        assert_eq!(victim.wait_for_exit(60).code(), Some(3));
    }
    assert_contains(&victim.log(), "provision recover");
}

/// Puts the disks of all members but the first back in time, so that the first one diverges at its next start. Returns the
/// directories on which the others now run.
pub(crate) async fn roll_back_majority(cluster: &mut Cluster) -> Vec<MemberDir> {
    let mut snapshots = Vec::new();
    for member in &mut cluster.members[1..] {
        member.terminate_async().await;
        snapshots.push(member.dir().copy());
        member.restart().await;
    }
    let client = cluster.members[0].client();
    for _ in 0..50 {
        retry(async || client.put("key", "acknowledged").await).await;
    }
    let term = client.status().await.raft_term;

    // With a lower term, the majority's leader would be deposed, and either side could be the one that stops.
    cluster.members.iter_mut().for_each(Member::kill_process);
    let majority = &mut cluster.members[1..];
    for (member, snapshot) in majority.iter_mut().zip(&snapshots) {
        member.add_flags(&[&format!("--data-dir={}", snapshot.data().display())]);
    }
    loop {
        majority.iter_mut().for_each(Member::launch);
        majority[0].wait_until_ready().await;
        if majority[0].client().status().await.raft_term >= term {
            return snapshots;
        }
        majority.iter_mut().for_each(Member::kill_process);
    }
}

/// Waits until our client reports that the member has diverged.
pub(crate) async fn wait_until_diverged(member: &Member) {
    retry(async || {
        let arguments = ["get", "key", "--endpoints", &member.endpoint()].map(str::to_owned);
        // The members may reach each other through a proxy on this runtime.
        let read = tokio::task::spawn_blocking(|| offline_tool::run(arguments));
        match read.await.expect("no panic").stderr {
            error if error.contains("has diverged") => Ok(()),
            error => Err(tonic::Status::unavailable(error)),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_ahead_of_a_rolled_back_majority_stops_serving_and_keeps_its_data() {
    let fixture = PRODUCTION.plaintext("the test reads the health endpoints");
    let mut cluster = fixture.cluster(&[Product::Holdfast; 3], &[]).await;
    let _directories = roll_back_majority(&mut cluster).await;
    let (ahead, majority) = cluster.members.split_first_mut().expect("members");

    // At its second start, the member has no leader from which it could learn the conflict.
    for _start in 0..2 {
        ahead.launch();
        wait_until_diverged(ahead).await;
        let page = |path| http::request("GET", &ahead.endpoint(), path);
        assert_contains(&page("/health?serializable=true").body, "DIVERGED");
        assert_contains(&page("/metrics").body, "holdfast_server_diverged 1");
        assert_eq!(page("/readyz").status, 503);
        assert!(ahead.terminate_async().await.success());
        majority.iter_mut().for_each(Member::kill_process);
    }

    ahead.add_flags(&["--force-new-cluster"]);
    ahead.restart().await;
    assert_eq!(ahead.client().value_of("key").await, Some("acknowledged".into()));
    assert!(!ahead.dir().data().join("member/diverged").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcdctl and curl"]
async fn diverged_member_fails_no_write_of_etcdctl_and_answers_probes_that_offer_http2() {
    require!(EtcdVersion::reference(), "curl");
    let mut cluster = PRODUCTION.cluster(&[Product::Holdfast; 3], &[]).await;
    let _directories = roll_back_majority(&mut cluster).await;
    cluster.members[0].launch();
    wait_until_diverged(&cluster.members[0]).await;

    // Each process connects anew, and takes any member whose connection is ready.
    let endpoints = Vec::from_iter(cluster.members.iter().map(Member::url)).join(",");
    for _ in 0..20 {
        let put = ["--command-timeout=60s", "--dial-timeout=60s", "put", "key", ""];
        etcdctl(EtcdVersion::reference(), &endpoints, put);
    }

    let file = |name| pki::directory().join(name).display().to_string();
    let (ca, certificate, key) = (file("ca.crt"), file("client.crt"), file("client.key"));
    for (path, text) in [("/health", "DIVERGED"), ("/metrics", "holdfast_server_diverged 1")] {
        let url = cluster.members[0].url() + path;
        let page = curl(&["--http2", "--cacert", &ca, "--cert", &certificate, "--key", &key, &url]);
        assert_contains(page.text(), text);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_member_sends_no_http2_settings_but_our_client_shows_the_reason() {
    let with_tls = PRODUCTION.single_member("the marker makes it diverged");
    let plaintext = with_tls.plaintext("the test speaks HTTP/2 itself");
    let http_urls = format!("--listen-client-http-urls=http://127.0.0.1:{}", free_port());
    for (fixture, flags) in [(with_tls, &[][..]), (plaintext, &[]), (plaintext, &[&http_urls[..]])] {
        let mut member = fixture.start_with(Product::Holdfast, flags).await;
        member.terminate();
        std::fs::write(member.dir().data().join("member/diverged"), "the conflict\n").expect("written");
        member.launch();
        wait_until_diverged(&member).await;

        let endpoint = member.endpoint();
        let commands = [
            "put key value",
            "health",
            "status",
            "member list",
            "status --user=root:secret",
        ];
        for command in commands {
            let arguments = command.split(' ').chain(["--endpoints", &endpoint]);
            assert_contains(&offline_tool::run(arguments).stderr, "does not serve: the conflict");
        }

        let status = member.client().try_status().await.expect_err("no response");
        assert!(status.source().is_some(), "the member has responded: {status}");
        if endpoint == member.address() {
            let mut socket = TcpStream::connect(&endpoint).expect("the member listens");
            let preface_and_settings = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
            socket.write_all(preface_and_settings).expect("written");
            assert_eq!(socket.read(&mut [0]).expect("an orderly close"), 0);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_starts_with_an_unapplied_deeply_nested_transaction() {
    let field = |number: u32, content: Vec<u8>| {
        let mut bytes = Vec::new();
        prost::encoding::bytes::encode(number, &content, &mut bytes);
        bytes
    };
    // `TxnRequest.success`, `RequestOp.request_txn`, and `InternalRaftRequest.txn`.
    let txn = (0..2500).fold(Vec::new(), |inner, _| field(2, field(4, inner)));
    let mut member = PRODUCTION.start(Product::Holdfast).await;
    propose_request(&member, &field(6, txn)).await;
    retry(async || member.client().put("key", "after").await).await;
    member.kill_process();
    // Without a database, the whole log is applied again.
    std::fs::remove_file(member.dir().database()).expect("a database");
    member.restart().await;
    assert_eq!(member.client().value_of("key").await, Some("after".into()));
}

#[test]
#[ignore = "needs root and unshare"]
fn sigterm_ends_process_1_while_it_waits_for_another_member() {
    require!(Need::Root, "unshare");
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let (dir, other) = (MemberDir::new(), silent.local_addr().expect("an address"));
    let mut unshare = Command::new("unshare")
        .args(["--pid", "--fork", "--kill-child"])
        .arg(Product::Holdfast.program())
        .args(["--name=one", "--initial-cluster-state=existing"])
        .arg(format!("--data-dir={}", dir.data().display()))
        .arg(format!("--initial-advertise-peer-urls={}", dir.peer_url()))
        .arg(format!("--initial-cluster=one={},two=http://{other}", dir.peer_url()))
        .spawn()
        .expect("unshare runs");
    let _query = silent.accept().expect("a connection");
    let children = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", unshare.id()));
    let server = children.expect("a process").trim().parse().expect("one child");
    kill(Pid::from_raw(server), Signal::SIGTERM).expect("it runs");
    // If the signal were lost, the query would time out, and the exit code would be 1.
    assert_eq!(unshare.wait().expect("it ends").code(), Some(0));
}
