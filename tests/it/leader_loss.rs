//! Losing the leader fails no request through the other members, and a short absence needs no snapshot.

use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::SinkExt;
use holdfast_tests::client::Client;
use holdfast_tests::cluster::{Cluster, ClusterOptions, retry};
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::network::Network;
use holdfast_tests::requests::get;
use nix::sys::signal::Signal;
use proto::etcdserverpb::MemberRemoveRequest;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_tungstenite::tungstenite::Message;
use tonic::{Request, Status};

use crate::lease_failover::renew;

const THREE: [Product; 3] = [Product::Holdfast; 3];
const LEASE: i64 = 1;
const CLIENTS_PER_MEMBER: usize = 4;
/// A machine that stalls can make a call time out. A fault after which that happens is repeated.
const ATTEMPTS: usize = 4;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Freeze,
    Partition,
}

#[test]
#[ignore = "slow"]
fn no_call_fails_and_no_write_is_repeated_when_the_leader_is_lost() {
    let Some(network) = Network::new(THREE.len()) else {
        return;
    };
    let run = || {
        network.enter();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(lose_leaders(&network));
    };
    // The test runs on a separate thread, because that thread moves to another network namespace.
    if let Err(panic) = std::thread::scope(|scope| scope.spawn(run).join()) {
        std::panic::resume_unwind(panic);
    }
}

async fn lose_leaders(network: &Network) {
    let options = ClusterOptions {
        network: Some(network),
        ..ClusterOptions::default()
    };
    let mut cluster = PRODUCTION.cluster_in(&THREE, &["--unsafe-no-fsync"], options).await;
    let client = cluster.members[0].client();
    retry(async || client.grant_lease(LEASE, 600).await).await;
    let keys = Arc::new(AtomicU64::new(0));
    for fault in [Fault::Kill, Fault::Freeze, Fault::Partition, Fault::Kill] {
        for attempt in 1.. {
            let failures = lose_leader(&mut cluster, network, fault, &keys).await;
            if failures.is_empty() {
                break;
            }
            let is_timeout =
                |it: &Status| ["etcdserver: request timed out", "context deadline exceeded"].contains(&it.message());
            assert!(
                attempt < ATTEMPTS && failures.iter().all(is_timeout),
                "{fault:?}: {failures:?}"
            );
        }
    }
    cluster.wait_for_same_hash().await;
    let stored = cluster.members[0].client().all_keys().await.kvs;
    assert!(stored.len() >= 4 * 2 * CLIENTS_PER_MEMBER);
    assert_eq!(stored.iter().find(|pair| pair.version != 1), None);
}

/// Returns the errors of the calls through the other members.
async fn lose_leader(cluster: &mut Cluster, network: &Network, fault: Fault, keys: &Arc<AtomicU64>) -> Vec<Status> {
    let leader = cluster.leader_index().await;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let witness = cluster.members[others[0]].client();
    let before = witness.status().await;
    let stop = Arc::new(AtomicBool::new(false));
    let (mut connected, mut deposed) = (JoinSet::new(), JoinSet::new());
    for _ in 0..CLIENTS_PER_MEMBER {
        for other in others {
            connected.spawn(call_until(stop.clone(), cluster.members[other].client(), keys.clone()));
        }
        // These calls may fail, but their writes must not be applied twice either.
        deposed.spawn(call_until(stop.clone(), cluster.members[leader].client(), keys.clone()));
    }
    let wait_for_entries = async |count: u64, term_min: u64| {
        let first = witness.status().await.raft_index;
        retry(async || {
            let status = witness.try_status().await?;
            let has_progressed = status.raft_index >= first + count && status.raft_term >= term_min;
            has_progressed
                .then_some(())
                .ok_or_else(|| Status::unknown("no progress"))
        })
        .await;
    };
    wait_for_entries(30, 0).await;
    match fault {
        Fault::Kill => cluster.members[leader].kill_process(),
        Fault::Freeze => cluster.members[leader].signal(Signal::SIGSTOP),
        Fault::Partition => others.iter().for_each(|other| {
            network.cut(leader, *other);
            network.cut(*other, leader);
        }),
    }
    wait_for_entries(30, before.raft_term + 1).await;
    match fault {
        Fault::Kill => cluster.members[leader].launch(),
        Fault::Freeze => cluster.members[leader].signal(Signal::SIGCONT),
        Fault::Partition => network.heal(),
    }
    cluster.wait_until_ready().await;
    stop.store(true, Ordering::Relaxed);
    deposed.join_all().await;
    connected.join_all().await.into_iter().filter_map(Result::err).collect()
}

/// Writes new keys, reads them and renews a lease, until a call fails or `stop` is set.
async fn call_until(stop: Arc<AtomicBool>, client: Client, keys: Arc<AtomicU64>) -> Result<(), Status> {
    while !stop.load(Ordering::Relaxed) {
        let key = format!("key-{}", keys.fetch_add(1, Ordering::Relaxed));
        client.put(key.clone(), "").await?;
        let mut read = Request::new(get(key));
        read.metadata_mut().insert("hasleader", "true".parse().expect("text"));
        assert_eq!(client.kv.clone().range(read).await?.into_inner().count, 1);
        assert_eq!(renew(&client, &[LEASE]).await?, [600]);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn absent_member_gets_large_values_from_the_log_of_a_new_leader() {
    let mut cluster = PRODUCTION.cluster(&THREE, &["--unsafe-no-fsync"]).await;
    let absent = cluster.leader_index().await;
    let mut returning = cluster.members.remove(absent);
    returning.kill_process();
    let client = cluster.members[0].client();
    // Twice as much as a member keeps in memory.
    for number in 0..32 {
        retry(async || client.put(format!("{number}"), vec![b'x'; 512 << 10]).await).await;
    }
    let follower = 1 - cluster.leader_index().await;
    cluster.make_leader(follower).await;
    returning.launch();
    returning.wait_until_ready().await;
    assert!(!returning.log().contains("receiving database snapshot"));
    assert!(!cluster.members[follower].log().contains("log is damaged"));
    cluster.members.push(returning);
    cluster.wait_for_same_hash().await;
}

async fn wait_for_metric(member: &Member, sample: &str) {
    retry(async || {
        let metrics = holdfast_tests::http::request("GET", &member.endpoint(), "/metrics").body;
        let is_found = metrics.lines().any(|line| line == sample);
        is_found
            .then_some(())
            .ok_or_else(|| Status::unknown(format!("no {sample}")))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn write_of_a_disconnected_client_is_not_repeated_on_any_protocol() {
    let fixture = PRODUCTION.plaintext("the test writes to sockets");
    let mut cluster = fixture.cluster(&THREE, &["--unsafe-no-fsync"]).await;
    let leader = cluster.leader_index().await;
    let [member, third] = [1, 2].map(|offset| (leader + offset) % 3);
    // There is no election before the third member continues.
    cluster.members[third].signal(Signal::SIGSTOP);
    cluster.members[leader].signal(Signal::SIGSTOP);

    // Each protocol writes a key of its own.
    let endpoint = cluster.members[member].endpoint();
    let connect = async || TcpStream::connect(&endpoint).await.expect("it listens");
    let mut http1 = connect().await;
    let put = "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 14\r\n\r\n{\"key\":\"aDE=\"}";
    http1.write_all(put.as_bytes()).await.expect("sent");

    let opened = tokio_tungstenite::client_async(format!("ws://{endpoint}/v3/kv/put"), connect().await);
    let (mut websocket, _) = opened.await.expect("a WebSocket");
    websocket.send(Message::text(r#"{"key":"d3M="}"#)).await.expect("sent");

    let mut tasks = JoinSet::new();
    let (mut http2, connection) = h2::client::handshake(connect().await).await.expect("HTTP/2");
    tasks.spawn(async move { drop(connection.await) });
    let head = http::Request::post(format!("http://{endpoint}/v3/kv/put")).body(());
    let (_response, mut body) = http2.send_request(head.expect("valid"), false).expect("sent");
    body.send_data(r#"{"key":"aDI="}"#.into(), true).expect("sent");

    let grpc = cluster.members[member].client();
    tasks.spawn(async move { drop(grpc.put("grpc", "").await) });
    wait_for_metric(&cluster.members[member], "etcd_server_proposals_pending 4").await;

    // Only the HTTP/1 call goes on, because its client may have closed just the sending side.
    drop((http1, websocket));
    tasks.shutdown().await;
    wait_for_metric(&cluster.members[member], "etcd_server_proposals_pending 1").await;

    cluster.members[leader].kill_process();
    cluster.members[third].signal(Signal::SIGCONT);
    let client = cluster.members[member].client();
    // A repeated write would precede the second of these.
    for _ in 0..2 {
        retry(async || client.put("later", "").await).await;
    }
    let keys: Vec<_> = client.all_keys().await.kvs.into_iter().map(|pair| pair.key).collect();
    assert_eq!(keys, ["later"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn removed_leader_hands_over_and_the_last_member_survives_a_crash() {
    // The request goes through the leader, and then through the other member.
    for offset in [0, 1] {
        let mut cluster = PRODUCTION
            .with_size(2, "only the last of two voters can be stranded")
            .cluster(&THREE[..2], &["--strict-reconfig-check=false"])
            .await;
        let leader = cluster.leader_index().await;
        let id = cluster.members[leader].id().await;
        let mut client = cluster.members[(leader + offset) % 2].client();
        let term = client.status().await.raft_term;
        let removed = client.cluster.member_remove(MemberRemoveRequest { id }).await;
        cluster.members.iter_mut().for_each(Member::kill_process);
        let removed = removed.expect("removed").into_inner();
        assert_eq!(removed.members.len(), 1);
        assert!(removed.header.expect("a header").raft_term > term);

        let remaining = &mut cluster.members[1 - leader];
        remaining.launch();
        remaining.wait_until_ready().await;
        remaining.client().put("key", "").await.expect("it serves alone");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn leader_reports_damage_in_its_log_and_sends_a_snapshot() {
    let fixture = PRODUCTION.plaintext("the test reads the metrics");
    let mut cluster = fixture.cluster(&THREE, &["--unsafe-no-fsync"]).await;
    let absent = cluster.leader_index().await;
    let mut returning = cluster.members.remove(absent);
    returning.kill_process();
    let client = cluster.members[0].client();
    for number in 0..32 {
        retry(async || client.put(format!("{number}"), vec![b'x'; 512 << 10]).await).await;
    }

    // A member that has been a follower has only the last half of these entries in memory.
    let leader = 1 - cluster.leader_index().await;
    cluster.make_leader(leader).await;
    let leader = &cluster.members[leader];
    let segment = std::fs::File::options().write(true).open(&leader.dir().segments()[0]);
    segment
        .expect("a segment")
        .write_all_at(b"damage", 1 << 20)
        .expect("written");

    returning.launch();
    returning.wait_until_ready().await;
    wait_for_metric(leader, "holdfast_wal_damage 1").await;
    leader.wait_for_log_line("the write-ahead log is damaged", 0).await;
    cluster.members.push(returning);
    cluster.wait_for_same_hash().await;
}
