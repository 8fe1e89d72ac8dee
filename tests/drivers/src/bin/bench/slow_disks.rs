//! What clients notice while disks of a cluster of three are slow, or its leader is lost. Each member has its own FUSE file system, so this
//! needs root. Calls start at fixed times, whether or not earlier ones have ended.

use std::path::PathBuf;
use std::time::Duration;

use holdfast_tests::client::Client;
use holdfast_tests::cluster::{ClusterOptions, retry};
use holdfast_tests::lossy_file_system::LossyFileSystem;
use holdfast_tests::member::Product;
use holdfast_tests::tools::EtcdVersion;
use nix::sys::signal::Signal;
use proto::etcdserverpb::RangeRequest;
use tokio::task::JoinSet;

use crate::Options;
use crate::PLAINTEXT;
use crate::measurement::percentile;
use crate::noisy_neighbour::renew;

const NAME: &str = "slow disks";
/// The puts a second of each table, spread over the members. There are as many gets.
const RATES: [u32; 2] = [60, 2000];
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Each member renews one lease, every third of its TTL.
const LEASE_SECONDS: u64 = 3;
/// Members by their index, the leader first.
const LEADER: &[usize] = &[0];
const FOLLOWER: &[usize] = &[1];
const ALL: &[usize] = &[0, 1, 2];
const STALL: Effect = Effect::SyncMillis(60_000);

#[derive(Clone, Copy)]
enum Effect {
    SyncMillis(u64),
    Signal(Signal),
}

/// The name, the affected members, the effect, and its duration in seconds.
type Fault = (&'static str, &'static [usize], Effect, u64);

const FAULTS: [Fault; 10] = [
    ("none", LEADER, Effect::SyncMillis(0), 3),
    ("leader: syncs of 200 ms", LEADER, Effect::SyncMillis(200), 6),
    ("follower: syncs of 200 ms", FOLLOWER, Effect::SyncMillis(200), 6),
    ("leader: stall of 6 s", LEADER, STALL, 6),
    ("follower: stall of 6 s", FOLLOWER, STALL, 6),
    ("all: syncs of 20 ms", ALL, Effect::SyncMillis(20), 3),
    ("all: stall of 3 s", ALL, STALL, 3),
    ("leader: SIGTERM", LEADER, Effect::Signal(Signal::SIGTERM), 3),
    ("leader: killed", LEADER, Effect::Signal(Signal::SIGKILL), 4),
    ("leader: frozen", LEADER, Effect::Signal(Signal::SIGSTOP), 4),
];

struct Call {
    is_affected: bool,
    is_put: bool,
    latency: Duration,
    has_failed: bool,
}

pub(crate) async fn run(options: &Options) {
    for rate in RATES {
        let is_selected = |fault: &Fault| format!("{NAME} at {rate}, {}", fault.0).contains(&options.only);
        let faults: Vec<Fault> = FAULTS.into_iter().filter(is_selected).collect();
        if !faults.is_empty() {
            print_table(rate, faults).await;
        }
    }
}

#[expect(clippy::print_stdout, reason = "a program that reports figures")]
async fn print_table(rate: u32, faults: Vec<Fault>) {
    println!(
        "\n| fault, at {rate} puts/s | server | others: put | others: get | affected: put | affected: get | elections | expired leases |\n\
         |---|---|--:|--:|--:|--:|--:|--:|"
    );
    let etcd = Product::Etcd(EtcdVersion::V3_7);
    for fault in faults {
        for (name, product) in [("Holdfast", Product::subject()), ("etcd 3.7", etcd)] {
            let Some(cells) = measure(product, fault, rate).await else {
                return;
            };
            println!("| {} | {name} | {} |", fault.0, cells.join(" | "));
        }
    }
}

/// The cells of one row, or `None` if FUSE is not available.
async fn measure(product: Product, (_, affected, effect, seconds): Fault, rate: u32) -> Option<Vec<String>> {
    let disks: Option<Vec<_>> = ALL.iter().map(|_| LossyFileSystem::new()).collect();
    let disks = disks?;
    let data: Vec<PathBuf> = disks.iter().map(|it| it.path().join("data")).collect();
    let options = ClusterOptions {
        data: &data,
        ..ClusterOptions::default()
    };
    let cluster = PLAINTEXT.cluster_in(&[product; 3], &[], options).await;
    // A transfer would start the pause between two transfers, so the elected leader stays.
    let leader = cluster.leader_index().await;
    let index = |nth: usize| (leader + nth) % ALL.len();
    let client = |nth| Client::with_timeout(&cluster.members[index(nth)].url(), CALL_TIMEOUT);
    let is_stopped = |nth: &usize| matches!(effect, Effect::Signal(_)) && affected.contains(nth);
    let clients: Vec<(Client, bool)> = ALL
        .iter()
        .filter(|nth| !is_stopped(nth))
        .map(|nth| (client(*nth), affected.contains(nth)))
        .collect();
    let mut renewers = JoinSet::new();
    for (id, (client, _)) in (1..).zip(clients.clone()) {
        retry(async || client.grant_lease(id, LEASE_SECONDS as i64).await).await;
        renewers.spawn(async move {
            while renew(&client, id).await.unwrap_or(true) {
                tokio::time::sleep(Duration::from_secs(LEASE_SECONDS) / 3).await;
            }
        });
    }
    let witness = client(2);
    let term = witness.status().await.raft_term;

    for member in affected.iter().map(|nth| index(*nth)) {
        match effect {
            Effect::SyncMillis(millis) => disks[member].slow_down(Duration::from_millis(millis)),
            Effect::Signal(signal) => cluster.members[member].signal(signal),
        }
    }
    let calls = send_calls(&clients, rate, Duration::from_secs(seconds)).await;
    disks.iter().for_each(|it| it.slow_down(Duration::ZERO));
    let calls = calls.join_all().await;
    // Each renewer ends at its next renewal if its lease has expired.
    tokio::time::sleep(Duration::from_secs(LEASE_SECONDS) / 2).await;

    let kinds = [(false, true), (false, false), (true, true), (true, false)];
    let mut cells = kinds.map(|kind| summary(&calls, kind)).to_vec();
    cells.push((witness.status().await.raft_term - term).to_string());
    let expired = std::iter::from_fn(|| renewers.try_join_next()).count();
    cells.push(expired.to_string());
    Some(cells)
}

/// Starts calls at even intervals for `duration`.
async fn send_calls(clients: &[(Client, bool)], rate: u32, duration: Duration) -> JoinSet<Call> {
    let turns = clients.iter().flat_map(|it| [(it, true), (it, false)]);
    let gap = Duration::from_secs(1) / (2 * rate);
    let count = duration.div_duration_f64(gap) as usize;
    let (mut ticks, mut calls) = (tokio::time::interval(gap), JoinSet::new());
    for (target, is_put) in turns.cycle().take(count) {
        ticks.tick().await;
        let (client, is_affected) = target.clone();
        calls.spawn(async move {
            let started = tokio::time::Instant::now();
            let get = RangeRequest {
                key: "key".into(),
                ..RangeRequest::default()
            };
            let has_failed = if is_put {
                client.put("key", "value").await.is_err()
            } else {
                client.range(get).await.is_err()
            };
            Call {
                is_affected,
                is_put,
                latency: started.elapsed(),
                has_failed,
            }
        });
    }
    calls
}

/// The median and the longest latency in milliseconds, and the number of failures if there are any.
fn summary(calls: &[Call], kind: (bool, bool)) -> String {
    let calls = calls.iter().filter(|it| (it.is_affected, it.is_put) == kind);
    let mut latencies: Vec<Duration> = calls.clone().map(|it| it.latency).collect();
    if latencies.is_empty() {
        return String::new();
    }
    latencies.sort_unstable();
    let (median, longest) = (percentile(&latencies, 50), percentile(&latencies, 100));
    match calls.filter(|it| it.has_failed).count() {
        0 => format!("{median:.1} / {longest:.0}"),
        failed => format!("{median:.1} / {longest:.0}, {failed} failed"),
    }
}
