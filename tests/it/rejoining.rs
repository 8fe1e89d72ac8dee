//! A member gets back into its cluster, or stops and says why.

use std::net::TcpListener;
use std::process::Command;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::cluster::retry;
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::http;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::raft_proposal::propose_request;
use holdfast_tests::requests::get;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_ahead_of_a_rolled_back_majority_stops_serving_and_keeps_its_data() {
    let fixture = PRODUCTION.plaintext("the test reads the health endpoints");
    let mut cluster = fixture.cluster(&[Product::Holdfast; 3], &[]).await;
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
    let (ahead, majority) = cluster.members.split_first_mut().expect("members");
    for (member, snapshot) in majority.iter_mut().zip(&snapshots) {
        member.add_flags(&[&format!("--data-dir={}", snapshot.data().display())]);
    }
    loop {
        majority.iter_mut().for_each(Member::launch);
        majority[0].wait_until_ready().await;
        if majority[0].client().status().await.raft_term >= term {
            break;
        }
        majority.iter_mut().for_each(Member::kill_process);
    }

    // At its second start, the member has no leader from which it could learn the conflict.
    for _start in 0..2 {
        ahead.launch();
        retry(async || match client.range(get("key")).await.expect_err("no read") {
            status if status.message().contains("has diverged") => Ok(()),
            status => Err(tonic::Status::unavailable(status.message())),
        })
        .await;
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
