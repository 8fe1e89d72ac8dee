//! Clusters with slow or stalled disks. A stall lasts until the test ends it, so a request that succeeds meanwhile has
//! not waited for that disk.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use consensus::Limits;
use holdfast_tests::acknowledged::{WriteLedger, Writers};
use holdfast_tests::client::Client;
use holdfast_tests::cluster::{Cluster, ClusterOptions, retry};
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::http;
use holdfast_tests::lossy_file_system::LossyFileSystem;
use holdfast_tests::member::{Member, Product, subject_and};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::tools::EtcdVersion;
use proto::etcdserverpb::RangeRequest;
use storage::disk::simulated::PowerLoss;
use tonic::{Code, Status};

use crate::lease_failover::renew;

/// The member with the fault.
const VICTIM: usize = 0;
/// Longer than any test waits, but a failed test still ends.
const STALL: Duration = Duration::from_secs(120);
/// The election timeout is longer than the pauses of a loaded machine, so that such a pause causes no election.
const TIMEOUTS: [&str; 4] = ["--heartbeat-interval", "100", "--election-timeout", "3000"];
const LEASE: i64 = 1;
const VALUE_BYTES_MAX: u64 = 200;

/// Three members, and the disks of the first ones. The members are dropped first.
struct Fixture {
    cluster: Cluster,
    disks: Vec<LossyFileSystem>,
}

impl Fixture {
    async fn start(leader: usize, disks: usize) -> Option<Fixture> {
        let disks: Option<Vec<_>> = (0..disks).map(|_| LossyFileSystem::new()).collect();
        let mut disks = disks?;
        let data: Vec<PathBuf> = disks.iter().map(|it| it.path().join("data")).collect();
        let options = ClusterOptions {
            data: &data,
            ..ClusterOptions::default()
        };
        let mut cluster = PRODUCTION.cluster_in(&[Product::Holdfast; 3], &TIMEOUTS, options).await;
        if disks.len() == cluster.members.len() {
            // After a transfer, a leader would keep leading for a minute, whatever its disk does.
            let elected = cluster.leader_index().await;
            cluster.members.swap(elected, leader);
            disks.swap(elected, leader);
        } else {
            cluster.make_leader(leader).await;
        }
        for client in cluster.clients() {
            retry(async || client.put("first", "").await).await;
            retry(async || client.delete("first", "").await).await;
        }
        Some(Fixture { cluster, disks })
    }

    fn victim(&self) -> &Member {
        &self.cluster.members[VICTIM]
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn every_member_serves_while_the_disk_of_a_follower_stalls() {
    check_stalled_disk(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn every_member_serves_while_the_disk_of_the_leader_stalls() {
    check_stalled_disk(VICTIM).await;
}

async fn check_stalled_disk(leader: usize) {
    let Some(fixture) = Fixture::start(leader, 3).await else {
        return;
    };
    let (cluster, victim) = (&fixture.cluster, fixture.victim());
    let clients = cluster.clients();
    clients[1].grant_lease(LEASE, 60).await.expect("a lease");
    fixture.disks[VICTIM].slow_down(STALL);
    for (index, writer) in clients.iter().enumerate() {
        writer.put("key", index.to_string()).await.expect("a put");
        for reader in &clients {
            assert_eq!(reader.value_of("key").await, Some(index.to_string().into()));
        }
        assert_eq!(renew(writer, &[LEASE]).await.expect("a renewal"), [60]);
    }

    // The operator learns which disk it is, and leadership moves away without a failed request.
    wait_for_metric(victim, "holdfast_disk_slow 1").await;
    victim.wait_for_log_line("disk is slow", 0).await;
    let victim_id = victim.id().await;
    retry(async || {
        clients[2].put("key", "moving").await.expect("a put");
        let has_moved = clients[2].status().await.leader != victim_id;
        has_moved.then_some(()).ok_or(Status::unknown("it leads"))
    })
    .await;
    clients[1].put("key", "moved").await.expect("a put");
    assert_eq!(renew(&clients[1], &[LEASE]).await.expect("a renewal"), [60]);

    fixture.disks[VICTIM].slow_down(Duration::ZERO);
    retry(async || {
        // Without writes, the disk would count as slow for half a minute.
        clients[1].put("key", "recovered").await?;
        check_metric(victim, "holdfast_disk_slow 0")
    })
    .await;
    cluster.wait_for_same_hash().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn reads_continue_and_writes_wait_while_all_disks_stall() {
    let Some(fixture) = Fixture::start(VICTIM, 3).await else {
        return;
    };
    let clients = fixture.cluster.clients();
    clients[1].put("key", "before").await.expect("a put");
    let term = clients[1].status().await.raft_term;
    fixture.disks.iter().for_each(|it| it.slow_down(STALL));
    let impatient = Client::with_timeout(&fixture.victim().url(), Duration::from_secs(4));
    impatient.put("key", "during").await.expect_err("no quorum");
    for client in &clients {
        assert_eq!(client.value_of("key").await, Some("before".into()));
        assert_eq!(client.status().await.raft_term, term);
    }
    for disk in &fixture.disks {
        disk.slow_down(Duration::ZERO);
    }
    retry(async || clients[2].put("key", "after").await).await;
    fixture.cluster.wait_for_same_hash().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn member_that_cannot_keep_up_is_not_ready_and_refuses() {
    let Some(fixture) = Fixture::start(1, 1).await else {
        return;
    };
    let (victim, clients) = (fixture.victim(), fixture.cluster.clients());
    fixture.disks[VICTIM].slow_down(STALL);
    for _ in 0..=Limits::DEFAULT.unsynced_bytes >> 20 {
        retry(async || clients[1].put("key", vec![b'v'; 1 << 20]).await).await;
    }
    victim.wait_for_log_line("refusing writes", 0).await;
    let read = RangeRequest {
        key: "key".into(),
        ..RangeRequest::default()
    };
    let refused = clients[VICTIM].range(read).await.expect_err("it lags");
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    let refused = clients[VICTIM].put("key", "").await.expect_err("it lags");
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    let ready = http::request("GET", &victim.endpoint(), "/readyz");
    assert_eq!(ready.status, 503, "{}", ready.body);
    clients[2].put("key", "other").await.expect("a put");

    fixture.disks[VICTIM].slow_down(Duration::ZERO);
    retry(async || clients[VICTIM].put("key", "again").await).await;
    fixture.cluster.wait_for_same_hash().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn failed_log_sync_ends_a_member_whose_raft_snapshot_is_due() {
    let Some(mut fixture) = Fixture::start(1, 1).await else {
        return;
    };
    let client = fixture.cluster.members[1].client();
    let victim = &mut fixture.cluster.members[VICTIM];
    // With this interval, only a raft snapshot starts a commit.
    victim.add_flags(&["--snapshot-count=50", "--backend-batch-interval=1h"]);
    victim.restart().await;
    fixture.disks[VICTIM].slow_down(STALL);
    for _ in 0..60 {
        client.put("key", "value").await.expect("a put");
    }
    assert_eq!(victim.client().value_of("key").await, Some("value".into()));
    fixture.disks[VICTIM].lose_power_at_next_sync();
    fixture.disks[VICTIM].slow_down(Duration::ZERO);
    assert_eq!(victim.wait_for_exit(60).code(), Some(3));
    assert!(victim.log().contains("a thread has failed"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn leader_that_refuses_requests_still_renews_leases() {
    let Some(fixture) = Fixture::start(VICTIM, 3).await else {
        return;
    };
    let (leader, client) = (fixture.victim(), fixture.victim().client());
    client.grant_lease(LEASE, 600).await.expect("a lease");
    fixture.disks.iter().for_each(|it| it.slow_down(STALL));
    let (writer, mut puts) = (leader.client(), tokio::task::JoinSet::new());
    while !leader.log().contains("refusing writes") {
        assert!(
            puts.len() < 4 * (Limits::DEFAULT.unsynced_bytes >> 20),
            "it never refuses"
        );
        let writer = writer.clone();
        puts.spawn(async move { writer.put("key", vec![b'v'; 1 << 20]).await });
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let renewed = renew(&client, &[LEASE]).await;
    fixture.disks.iter().for_each(|it| it.slow_down(Duration::ZERO));
    assert_eq!(renewed.expect("a renewal"), [600]);
}

/// The logs are on healthy disks, so only the commits of one database stall. Its member leads at first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn member_whose_database_stalls_reports_it_and_refuses_once_it_cannot_apply() {
    let logs = tempfile::tempdir().expect("a directory");
    let Some(mut fixture) = Fixture::start(1, 1).await else {
        return;
    };
    let (victim, log) = (&mut fixture.cluster.members[VICTIM], logs.path().join("wal"));
    assert!(victim.terminate_async().await.success());
    let old_log = victim.dir().data().join("member/wal");
    let moved = Command::new("mv").args([&old_log, &log]).status();
    assert!(moved.expect("mv runs").success());
    victim.add_flags(&[&format!("--wal-dir={}", log.display())]);
    victim.launch();
    victim.wait_until_ready().await;
    fixture.cluster.make_leader(VICTIM).await;
    let (victim, clients) = (fixture.victim(), fixture.cluster.clients());
    fixture.disks[VICTIM].slow_down(STALL);
    clients[VICTIM].put("key", "").await.expect("a put");
    victim.wait_for_log_line("a commit of its database", 0).await;
    wait_for_metric(victim, "holdfast_disk_slow 1").await;
    clients[VICTIM].put("key", "").await.expect("a put");

    for _ in 0..=mvcc::RECENT_BYTES_MAX >> 20 {
        retry(async || clients[1].put("key", vec![b'v'; 1 << 20]).await).await;
    }
    victim.wait_for_log_line("refusing writes", 0).await;
    victim.wait_for_log_line("transferring leadership", 0).await;
    let refused = clients[VICTIM].put("key", "").await.expect_err("it lags");
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    let ready = http::request("GET", &victim.endpoint(), "/readyz");
    assert_eq!(ready.status, 503, "{}", ready.body);
    retry(async || clients[2].put("key", "other").await).await;

    fixture.disks[VICTIM].slow_down(Duration::ZERO);
    retry(async || clients[VICTIM].put("key", "again").await).await;
    wait_for_metric(victim, "holdfast_disk_slow 0").await;
}

/// Nobody reads the pipe, and each request is logged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_serves_while_its_log_output_stalls() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("log");
    nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).expect("a pipe");
    let pipe = File::options().read(true).write(true).open(&path);
    let pipe = BufReader::new(pipe.expect("the pipe opens"));
    let outputs = format!("--log-outputs={}", path.display());
    let flags = [&outputs, "--warning-unary-request-duration=1ns"];
    let mut member = PRODUCTION
        .single_member("the test blocks one process's log output")
        .spawn(Product::Holdfast, MemberDir::new(), &flags);
    assert_eq!(member.wait_until_ready_or_exit().await, None);
    let client = member.client();
    // A line has about 400 bytes, and the pipe takes 64 KiB.
    for number in 0..400 {
        client.put(format!("key-{number}"), "").await.expect("a put");
    }
    let mut lines = pipe.lines().map(|line| line.expect("a line"));
    assert!(lines.any(|line| line.contains("key-399")));
}

/// The leader has applied writes that never reach its disk. Each server then opens all three directories.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn power_loss_of_all_members_with_one_disk_behind_loses_no_acknowledged_write() {
    for product in subject_and(EtcdVersion::V3_7) {
        let Some(mut fixture) = Fixture::start(VICTIM, 3).await else {
            return;
        };
        let mut ledger = WriteLedger::default();
        let header = fixture.victim().client().all_keys().await.header;
        ledger.add_others(header.expect("a header").revision - 1);
        let writers = Writers::start(&fixture.cluster.members[1], "0", VALUE_BYTES_MAX);
        writers.wait_for(50).await;
        fixture.disks[VICTIM].slow_down(STALL);
        writers.wait_for(400).await;
        for disk in &fixture.disks {
            disk.lose_power_at_next_sync();
        }
        // A process that waits for a sync cannot be killed.
        fixture.disks[VICTIM].slow_down(Duration::ZERO);
        let members = &mut fixture.cluster.members;
        members.iter_mut().for_each(Member::kill_process);
        ledger.add(writers.join().await);
        for (member, disk) in members.iter_mut().zip(&mut fixture.disks) {
            disk.crash_and_remount(PowerLoss::NothingKept);
            member.set_product(product);
            member.launch();
        }
        fixture.cluster.wait_until_ready().await;
        for client in fixture.cluster.clients() {
            ledger.check(&client.all_keys().await, &format!("{product:?}"));
        }
        fixture.cluster.wait_for_same_hash().await;
    }
}

async fn wait_for_metric(member: &Member, line: &str) {
    retry(async || check_metric(member, line)).await;
}

fn check_metric(member: &Member, line: &str) -> Result<(), Status> {
    let page = http::request("GET", &member.endpoint(), "/metrics").body;
    let is_there = page.lines().any(|it| it == line);
    is_there.then_some(()).ok_or(Status::unknown(line))
}
