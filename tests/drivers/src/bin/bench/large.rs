//! The life of a large database in a cluster of three: each phase runs while clients put and get keys, without retries.

use std::time::{Duration, Instant};

use holdfast_tests::client::Client;
use holdfast_tests::cluster::{Cluster, retry};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::requests;
use proto::etcdserverpb::{CompactionRequest, MemberPromoteRequest, MemberRemoveRequest, SnapshotRequest};
use tokio::task::JoinSet;

use crate::PLAINTEXT;
use crate::bulk;
use crate::housekeeping::newest_revision;
use crate::measurement::percentile;

/// With its key and its headers, a record takes this much of the file.
const RECORD_BYTES: u64 = 4_096;
const VALUE_BYTES: usize = 3_950;
/// Each member that is not being restarted gets a put and a get in each interval.
const INTERVAL: Duration = Duration::from_millis(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PHASE_TIMEOUT: Duration = Duration::from_secs(3600);

/// Fills the database to `mebibytes` MiB, with two versions of each key, and prints a row for each phase.
#[expect(clippy::print_stdout, reason = "a program that reports figures")]
pub(crate) async fn run(mebibytes: u64) {
    let quota = format!("--quota-backend-bytes={}", mebibytes << 21);
    let flags = [quota.as_str(), "--log-level=warn"];
    let mut cluster = PLAINTEXT.cluster(&[Product::subject(); 3], &flags).await;
    // The last member is the one that is restarted and replaced.
    cluster.make_leader(0).await;
    let puts = (mebibytes << 20) / RECORD_BYTES;
    println!(
        "\n| {mebibytes} MiB, {} keys | seconds | p99 ms | longest ms | failed calls | elections | file MiB | heap MiB |\n|---|{}",
        puts / 2,
        "--:|".repeat(7)
    );

    phase("fill", &mut cluster, 3, async |it| {
        bulk::fill(&it.members[0], puts, puts / 2, VALUE_BYTES).await;
    })
    .await;
    phase("back up", &mut cluster, 3, async |it| {
        back_up(&it.members[1]).await;
    })
    .await;
    phase("stop and start a member", &mut cluster, 2, async |it| {
        it.members[2].terminate_async().await;
        relaunch(&mut it.members[2]).await;
    })
    .await;
    phase("kill and start a member", &mut cluster, 2, async |it| {
        it.members[2].kill_process();
        relaunch(&mut it.members[2]).await;
    })
    .await;
    let (leader, id) = (cluster.members[0].client(), cluster.members[2].id().await);
    retry(async || leader.cluster.clone().member_remove(MemberRemoveRequest { id }).await).await;
    cluster.members.pop();
    phase("add a member", &mut cluster, 2, add_member).await;
    phase("compact", &mut cluster, 3, async |it| {
        let request = CompactionRequest {
            revision: newest_revision(&leader).await,
            physical: true,
        };
        let mut kv = Client::with_timeout(&it.members[0].url(), PHASE_TIMEOUT).kv;
        kv.compact(request).await.expect("compacted");
    })
    .await;
    // The automatic reclamation is far slower while clients write.
    phase("defragment all three", &mut cluster, 3, async |it| {
        for member in &it.members {
            let client = Client::with_timeout(&member.url(), PHASE_TIMEOUT);
            client.defragment().await.expect("defragmented");
        }
    })
    .await;
}

/// Runs `work` while the first `loaded` members get requests, and prints a row.
#[expect(clippy::print_stdout, reason = "a program that reports figures")]
#[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
async fn phase(name: &str, cluster: &mut Cluster, loaded: usize, work: impl AsyncFnOnce(&mut Cluster)) {
    let clients = &cluster.clients()[..loaded];
    let term = clients[0].status().await.raft_term;
    let (started, mut calls) = (Instant::now(), JoinSet::new());
    let load = async {
        let mut ticks = tokio::time::interval(INTERVAL);
        for number in 0..u64::MAX {
            let due = ticks.tick().await;
            for client in clients {
                let (writer, reader) = (client.clone(), client.clone());
                calls.spawn(async move {
                    writer
                        .put(format!("load/{}", number % 1000), "v")
                        .await
                        .map(|_| due.elapsed())
                });
                calls.spawn(async move {
                    reader
                        .range(requests::get(bulk::key(number)))
                        .await
                        .map(|_| due.elapsed())
                });
            }
        }
    };
    tokio::select! {
        () = load => unreachable!("the load never ends"),
        () = work(cluster) => {}
    }
    let seconds = started.elapsed().as_secs_f64();
    let results = calls.join_all().await;
    let mut latencies: Vec<Duration> = results.iter().flatten().copied().collect();
    latencies.sort_unstable();
    let status = clients[0].status().await;
    println!(
        "| {name} | {seconds:.1} | {:.0} | {:.0} | {} | {} | {} | {} |",
        percentile(&latencies, 99),
        percentile(&latencies, 100),
        results.len() - latencies.len(),
        status.raft_term - term,
        status.db_size >> 20,
        cluster.members.iter().map(Member::anonymous_bytes).max().unwrap_or(0) >> 20,
    );
}

/// Receives a whole snapshot, and discards it.
async fn back_up(member: &Member) {
    let mut client = member.client();
    let size = client.status().await.db_size;
    let response = client.maintenance.snapshot(SnapshotRequest {}).await;
    let (mut stream, mut received) = (response.expect("a snapshot").into_inner(), 0);
    while let Some(chunk) = stream.message().await.expect("a chunk") {
        received += chunk.blob.len();
    }
    assert!(received as i64 > size / 10 * 9, "the snapshot is complete");
}

async fn relaunch(member: &mut Member) {
    member.launch();
    member.wait_until_ready().await;
}

async fn add_member(cluster: &mut Cluster) {
    let (member, id) = cluster.join_as_learner(Product::subject()).await;
    let leader = cluster.members[0].client();
    poll(async || {
        leader
            .cluster
            .clone()
            .member_promote(MemberPromoteRequest { id })
            .await
            .is_ok()
    })
    .await;
    poll(async || member.client().is_serving().await).await;
    cluster.members.push(member);
}

async fn poll(is_done: impl AsyncFn() -> bool) {
    let polling = async {
        while !is_done().await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(PHASE_TIMEOUT, polling)
        .await
        .expect("the phase ends");
}
