//! Clusters of three: the traffic between members for each put; the write outage after a leader is killed; the time a
//! new member needs to catch up.

use std::time::{Duration, Instant};

use holdfast_tests::client::Client;
use holdfast_tests::cluster::{Cluster, retry};
use holdfast_tests::fixture::FAST_ELECTIONS;
use holdfast_tests::http;
use holdfast_tests::member::{Member, Product};

use crate::calls::Call;
use crate::housekeeping::fill;
use crate::{CONNECTIONS_MAX, PLAINTEXT, products};

/// The number of leaders killed one after the other.
const FAILOVERS: usize = 20;
/// Bytes of each value that a new member must receive.
const VALUE_BYTES: usize = 64 << 10;

/// Measures the traffic between members, failovers, and the catch-up of a new member on `mebibytes` MiB.
pub(crate) async fn run_failover_and_join(mebibytes: u64) {
    for product in products() {
        let mut cluster = start(product).await;
        measure_peer_traffic(&cluster).await;
        failover(&mut cluster).await;
        catch_up(&mut cluster, mebibytes).await;
    }
}

async fn start(product: Product) -> Cluster {
    let flags = ["--quota-backend-bytes", "8589934592", "--log-level", "warn"];
    let cluster = PLAINTEXT
        .cluster(&[product; 3], &[&flags[..], &FAST_ELECTIONS].concat())
        .await;
    Call::prepare(&cluster.leader().await.client()).await;
    cluster
}

fn cpu_time(cluster: &Cluster) -> Duration {
    cluster.members.iter().map(Member::cpu_time).sum()
}

/// Measures the bytes that members send each other for each put.
#[expect(clippy::print_stdout, reason = "a program that reports figures")]
async fn measure_peer_traffic(cluster: &Cluster) {
    for in_flight in [1, 64] {
        let leader = cluster.leader().await;
        let count = in_flight.min(CONNECTIONS_MAX);
        let clients: Vec<Client> = (0..count).map(|_| leader.client()).collect();
        let before = sent_bytes(cluster);
        let mut puts = 0;
        for _ in 0..20 {
            let calls = (0..in_flight).map(|caller| {
                let client = clients[caller % clients.len()].clone();
                tokio::spawn(async move {
                    for _ in 0..20 {
                        let value = vec![b'v'; 100];
                        client.put("between", value).await.expect("a put");
                    }
                })
            });
            for call in calls.collect::<Vec<_>>() {
                call.await.expect("no panic");
                puts += 20;
            }
        }
        let bytes = sent_bytes(cluster) - before;
        println!(
            "{:<34} {:<18} {:>10.0} bytes between members per put",
            format!("3 members: put, {in_flight} in flight"),
            format!("{:?}", leader.product()),
            bytes / f64::from(puts)
        );
    }
}

fn sent_bytes(cluster: &Cluster) -> f64 {
    let mut sum = 0.0;
    for member in &cluster.members {
        let page = http::request("GET", &member.endpoint(), "/metrics").body;
        let lines = page.lines();
        sum += lines
            .filter(|line| line.starts_with("etcd_network_peer_sent_bytes_total{"))
            .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
            .sum::<f64>();
    }
    sum
}

/// Measures the time from the kill of a leader to the next acknowledged write.
#[expect(clippy::print_stdout, reason = "a program that reports figures")]
#[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
async fn failover(cluster: &mut Cluster) {
    let mut times = Vec::new();
    for round in 0..FAILOVERS {
        let index = cluster.leader_index().await;
        let other = cluster.members[(index + 1) % 3].client();
        let third = cluster.members[(index + 2) % 3].client();
        other.put("before", "x").await.expect("a put");
        third.put("before", "x").await.expect("a put");
        cluster.members[index].kill_process();
        let start = Instant::now();
        let again = |client: Client| async move {
            retry(async || client.put("after", format!("{round}")).await).await;
        };
        tokio::select! {
            () = again(other) => {}
            () = again(third) => {}
        }
        times.push(start.elapsed());
        cluster.members[index].launch();
        cluster.wait_until_ready().await;
    }
    times.sort_unstable();
    let milliseconds = |time: Duration| time.as_secs_f64() * 1e3;
    println!(
        "{:<34} {:<18} median {:.0} ms, best {:.0} ms, worst {:.0} ms (election timeout 200 ms)",
        "3 members: leader killed",
        format!("{:?}", cluster.members[0].product()),
        milliseconds(times[times.len() / 2]),
        milliseconds(times[0]),
        milliseconds(times[times.len() - 1]),
    );
}

/// Measures the time from the start of a new member until it has caught up.
#[expect(clippy::print_stdout, reason = "a program that reports figures")]
#[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
async fn catch_up(cluster: &mut Cluster, mebibytes: u64) {
    let client = cluster.leader().await.client();
    let count = (mebibytes << 20) / VALUE_BYTES as u64;
    fill(&client, count, |number| {
        (format!("bulk/{number:08}"), vec![number as u8; VALUE_BYTES])
    })
    .await;
    let product = cluster.members[0].product();
    let before = cpu_time(cluster);
    let start = Instant::now();
    cluster.join(product).await;
    let took = start.elapsed();
    let added = cluster.members.last().expect("the new member");
    println!(
        "{:<34} {:<18} {:.1} s for {mebibytes} MiB, CPU time {:.1} s of the others, {:.1} s of the new member",
        "4th member: start to vote",
        format!("{product:?}"),
        took.as_secs_f64(),
        (cpu_time(cluster) - added.cpu_time() - before).as_secs_f64(),
        added.cpu_time().as_secs_f64(),
    );
}
