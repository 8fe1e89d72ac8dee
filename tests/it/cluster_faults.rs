//! Clusters in which one member's disk is full, or whose clocks jump.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use holdfast_tests::client::Client;
use holdfast_tests::clocks::FakeClocks;
use holdfast_tests::cluster::{Cluster, ClusterOptions, retry};
use holdfast_tests::file_system::FileSystem;
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::{Member, Product};
use proto::etcdserverpb::{LeaseTimeToLiveRequest, MoveLeaderRequest};

use crate::faults::{EXIT_SECONDS_MAX, NO_SPACE_MESSAGE, exit_code_for, wait_for_next_segment};

const THREE: [Product; 3] = [Product::Holdfast; 3];
/// The member with the fault.
const VICTIM: usize = 0;
const OTHERS: [usize; 2] = [1, 2];
/// Enough space for the database to grow once or twice, but not for a segment of the log.
const FREE_BYTES: u64 = 8 << 20;
/// The size of the member's disk. It is far more than a member writes while it starts, even on a slow machine.
const DISK_MEBIBYTES: u64 = 4096;
const WRITERS: usize = 8;
const VALUE_BYTES: usize = 40_000;
/// The interval between retries of a put that failed because there was no leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// [D19]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn follower_exits_on_full_disk_and_later_catches_up() {
    check_full_disk(1).await;
}

/// [D19]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn leader_exits_on_full_disk_and_later_catches_up() {
    check_full_disk(VICTIM).await;
}

async fn check_full_disk(leader: usize) {
    let images = tempfile::tempdir().expect("a temporary directory");
    let Some(disk) = FileSystem::ext4(&images.path().join("image"), DISK_MEBIBYTES) else {
        return;
    };
    let data = disk.path().join("data");
    let options = ClusterOptions {
        data: std::slice::from_ref(&data),
        ..ClusterOptions::default()
    };
    let mut cluster = PRODUCTION.cluster_in(&THREE, &[], options).await;
    make_leader(&cluster, leader).await;
    wait_for_next_segment(&data.join("member/wal")).await;
    let filler = disk.fill_up_to(FREE_BYTES);
    let load = Load::start(&OTHERS.map(|other| cluster.members[other].client()));

    // The member logs the cause and exits.
    let victim = &mut cluster.members[VICTIM];
    while victim.client().try_status().await.is_ok() {
        load.wait_for_more(1).await;
    }
    let ended = victim.wait_for_exit(EXIT_SECONDS_MAX).code();
    let log = victim.log();
    let last = log.lines().last().expect("the log has the cause");
    assert_eq!(ended, Some(exit_code_for(last)), "{last}");
    for expected in [
        "the member has stopped",
        data.to_str().expect("plain"),
        NO_SPACE_MESSAGE,
    ] {
        assert!(last.contains(expected), "{expected}: {last}");
    }

    // The other members continue and get far ahead.
    load.wait_for_more(200).await;
    std::fs::remove_file(filler).expect("the filler exists");
    cluster.members[VICTIM].launch();
    cluster.wait_until_ready().await;
    load.wait_for_more(100).await;
    let written = load.stop().await;
    cluster.wait_for_same_hash().await;
    for client in cluster.clients() {
        let found = client.all_keys().await.kvs;
        let found: Vec<&[u8]> = found.iter().map(|pair| &pair.key[..]).collect();
        let lost = written.iter().find(|key| found.binary_search(&key.as_bytes()).is_err());
        assert_eq!(lost, None);
        assert_eq!(found.len(), written.len());
    }
}

/// [E8] The members' clocks are a day ahead or behind, and then change. Leases must expire neither early nor late,
/// there must be no election, and all members must keep serving.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn wall_clock_jumps_do_not_affect_leases_or_leader() {
    /// The shortest TTL that the timeouts below allow.
    const SHORT_SECONDS: i64 = 8;
    const HOUR_SECONDS: i64 = 3600;
    let Some(clocks) = FakeClocks::new(THREE.len()) else {
        return;
    };
    let options = ClusterOptions {
        clocks: Some(&clocks),
        ..ClusterOptions::default()
    };
    // The election timeout is longer than the pauses of a loaded machine, so that such a pause causes no election.
    let long_timeouts = ["--heartbeat-interval", "100", "--election-timeout", "5000"];
    let cluster = PRODUCTION.cluster_in(&THREE, &long_timeouts, options).await;
    let clients = cluster.clients();
    let leader = cluster.leader_index().await;
    let term = clients[leader].status().await.raft_term;
    grant(&clients[0], 1, HOUR_SECONDS).await;
    put_on(&clients[0], "long", 1).await;

    for days in [[1, 0, -1], [-1, 1, 0], [0, -1, 1], [1, 1, 1], [0, 0, 0]] {
        let short = 2;
        grant(&clients[1], short, SHORT_SECONDS).await;
        put_on(&clients[1], "short", short).await;
        for (member, days) in days.iter().enumerate() {
            clocks.set(member, *days);
        }
        assert_clock_order(&cluster.members, days).await;
        for (client, key) in clients.iter().zip(["a", "b", "c"]) {
            client.put(key, "served").await.expect("a put");
        }
        let gone = async || match time_to_live(&clients[2], short).await {
            -1 => Ok(()),
            left => Err(tonic::Status::unknown(format!("{left} s are left"))),
        };
        retry(gone).await;
        for client in &clients {
            assert_eq!(client.value_of("short").await, None, "{days:?}");
            assert!(client.value_of("long").await.is_some(), "{days:?}");
            let left = time_to_live(client, 1).await;
            assert!((HOUR_SECONDS / 2..=HOUR_SECONDS).contains(&left), "{days:?}: {left} s");
        }
    }
    assert_eq!(cluster.leader_index().await, leader);
    assert_eq!(clients[leader].status().await.raft_term, term);
    cluster.wait_for_same_hash().await;
}

/// Checks that the members' clocks are offset as `days` says. The members log the same event one after the other,
/// starting with the member whose clock is furthest ahead, so the timestamps must descend.
async fn assert_clock_order(members: &[Member], days: [i64; 3]) {
    let mut order: Vec<usize> = (0..days.len()).collect();
    order.sort_by_key(|member| -days[*member]);
    let mut times = Vec::new();
    for member in order {
        let before = members[member].log().len();
        members[member].client().defragment().await.expect("a defragmentation");
        let line = members[member].wait_for_log_line("", before).await;
        let line: serde_json::Value = serde_json::from_str(&line).expect("JSON");
        times.push((line["ts"].as_str().expect("a time").to_owned(), days[member]));
    }
    for pair in times.windows(2) {
        let is_falling = pair[0].0 > pair[1].0;
        assert_eq!(is_falling, pair[0].1 > pair[1].1, "{times:?}");
    }
}

/// Continuous puts through several members.
struct Load {
    tasks: Vec<tokio::task::JoinHandle<Vec<String>>>,
    done: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
}

impl Load {
    fn start(clients: &[Client]) -> Load {
        let (done, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let write = |number: usize| {
            let client = clients[number % clients.len()].clone();
            tokio::spawn(put_until(stop.clone(), number, client, done.clone()))
        };
        let tasks = (0..WRITERS).map(write).collect();
        Load { tasks, done, stop }
    }

    /// Waits for `count` more successful puts.
    async fn wait_for_more(&self, count: u64) {
        let before = self.done.load(Ordering::Relaxed);
        let more = async || match self.done.load(Ordering::Relaxed) - before {
            done if done >= count => Ok(()),
            done => Err(tonic::Status::unknown(format!("only {done} puts were acknowledged"))),
        };
        retry(more).await;
    }

    /// Stops the writers and returns the keys that were put.
    async fn stop(self) -> Vec<String> {
        self.stop.store(true, Ordering::Relaxed);
        let mut written = Vec::new();
        for task in self.tasks {
            written.extend(task.await.expect("a writer does not panic"));
        }
        written
    }
}

async fn put_until(stop: Arc<AtomicBool>, writer: usize, client: Client, done: Arc<AtomicU64>) -> Vec<String> {
    let mut written = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let key = format!("{writer}/{:06}", written.len());
        let value = vec![b'v'; VALUE_BYTES];
        while client.put(key.clone(), value.clone()).await.is_err() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        written.push(key);
        done.fetch_add(1, Ordering::Relaxed);
    }
    written
}

/// Transfers leadership to a member.
async fn make_leader(cluster: &Cluster, index: usize) {
    let target_id = cluster.members[index].id().await;
    let led = async || {
        let mut maintenance = cluster.leader().await.client().maintenance.clone();
        maintenance.move_leader(MoveLeaderRequest { target_id }).await
    };
    if cluster.leader_index().await != index {
        retry(led).await;
    }
    assert_eq!(cluster.leader_index().await, index);
}

async fn grant(client: &Client, id: i64, ttl: i64) {
    let granted = client.grant_lease(id, ttl).await;
    assert_eq!(granted.expect("a lease").ttl, ttl);
}

async fn put_on(client: &Client, key: &'static str, lease: i64) {
    client.put_with_lease(key, "", lease).await.expect("a put");
}

/// The remaining TTL of a lease in seconds, or -1 if it does not exist.
async fn time_to_live(client: &Client, id: i64) -> i64 {
    let request = LeaseTimeToLiveRequest { id, keys: false };
    let left = client.lease.clone().lease_time_to_live(request).await;
    left.expect("a response").into_inner().ttl
}
