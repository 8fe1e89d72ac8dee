//! A member gets back into its cluster, or stops and says why.

use std::net::TcpListener;
use std::process::Command;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::cluster::retry;
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::Product;
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::raft_proposal::propose_request;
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
