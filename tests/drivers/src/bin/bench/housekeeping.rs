//! The latency of clients during compaction, space reclamation and a backup. Each phase
//! runs next to the same small load of puts and gets, which is also measured alone first.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use holdfast_tests::client::Client;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::tools::EtcdVersion;
use proto::etcdserverpb::{CompactionRequest, DefragmentRequest, PutRequest, RangeRequest, SnapshotRequest};

use crate::SINGLE;

/// Bytes of each value that fills the file.
const VALUE_BYTES: usize = 4_096;
/// The compaction keeps one in this many revisions.
const ROUNDS: u64 = 8;
/// Puts in flight while the file is filled.
const FILLED_AT_ONCE: usize = 256;
/// Callers of each kind that run next to a phase.
const CALLERS: usize = 8;
/// The pause between two calls of a background caller: the load measures latency and must not saturate the host.
const CALLER_PAUSE: Duration = Duration::from_millis(5);
/// How long the load runs alone, as a baseline.
pub(crate) const BASELINE_DURATION: Duration = Duration::from_secs(10);
/// Server flags: a quota of 16 GiB, and a quiet log.
pub(crate) const FLAGS: [&str; 4] = ["--quota-backend-bytes", "17179869184", "--log-level", "warn"];

/// Latencies of the load during a phase.
pub(crate) struct PhaseLatencies {
    took: Duration,
    puts: Vec<Duration>,
    gets: Vec<Duration>,
}

/// On each server, fills a file with `mebibytes` MiB of history, then measures the phases.
pub(crate) async fn run(mebibytes: u64) {
    let ours = Product::subject();
    let theirs = Product::Etcd(EtcdVersion::V3_5);
    print_header();
    for (product, extra, automatic) in [
        (theirs, None, false),
        (ours, Some("--space-return=false"), false),
        (ours, None, true),
    ] {
        let mut flags = FLAGS.to_vec();
        flags.extend(extra);
        let member = SINGLE.start_on(product, MemberDir::new(), &flags).await;
        measure_phases(&member, mebibytes, automatic).await;
    }
}

async fn measure_phases(member: &Member, mebibytes: u64, automatic: bool) {
    let client = member.client();
    let keys = (mebibytes << 20) / VALUE_BYTES as u64 / ROUNDS;
    for round in 0..ROUNDS {
        fill(&client, keys, |number| {
            (format!("fill/{number:08}"), vec![round as u8; VALUE_BYTES])
        })
        .await;
    }
    let label = if automatic { "by itself" } else { "" };
    let alone = with_background_load(member, tokio::time::sleep(BASELINE_DURATION)).await;
    print_phase(member, label, "load alone", &alone).await;

    let revision = newest_revision(&client).await;
    let compaction = async {
        compact_at(&client, revision).await;
        while automatic && !is_small(&client).await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let compacted = with_background_load(member, compaction).await;
    let what = if automatic {
        "compaction, space return"
    } else {
        "compaction"
    };
    print_phase(member, label, what, &compacted).await;
    if automatic {
        // The worst latency is comparable only between runs with the same number of calls.
        let alone = with_background_load(member, tokio::time::sleep(compacted.took)).await;
        print_phase(member, label, "load alone, as long", &alone).await;
        return;
    }
    let mut maintenance = client.maintenance.clone();
    let snapshot = async {
        let response = maintenance.snapshot(SnapshotRequest {}).await;
        let mut stream = response.expect("a snapshot").into_inner();
        while stream.message().await.expect("a chunk").is_some() {}
    };
    let result = with_background_load(member, snapshot).await;
    print_phase(member, label, "snapshot", &result).await;
    let defragmentation = async {
        let response = maintenance.defragment(DefragmentRequest {}).await;
        response.expect("defragmented");
    };
    let result = with_background_load(member, defragmentation).await;
    print_phase(member, label, "defragmentation", &result).await;
}

pub(crate) async fn newest_revision(client: &Client) -> i64 {
    let newest = client.put("newest", "").await.expect("a put");
    newest.header.expect("a header").revision
}

pub(crate) async fn compact_at(client: &Client, revision: i64) {
    let request = CompactionRequest {
        revision,
        physical: true,
    };
    client.kv.clone().compact(request).await.expect("compacted");
}

async fn is_small(client: &Client) -> bool {
    let status = client.status().await;
    status.db_size <= status.db_size_in_use * 115 / 100
}

/// Puts `keys` pairs and retries rejected puts.
pub(crate) async fn fill(client: &Client, keys: u64, pair: impl Fn(u64) -> (String, Vec<u8>)) {
    let mut running = tokio::task::JoinSet::new();
    for number in 0..keys {
        if running.len() >= FILLED_AT_ONCE {
            running.join_next().await.expect("some").expect("no panic");
        }
        let (key, value) = pair(number);
        let client = client.clone();
        running.spawn(async move {
            // etcd rejects requests while too many are waiting.
            let put = PutRequest {
                key: key.into(),
                value: value.into(),
                ..Default::default()
            };
            while client.kv.clone().put(put.clone()).await.is_err() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
    }
    running.join_all().await;
}

/// Runs the load until `phase` ends.
#[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
pub(crate) async fn with_background_load(member: &Member, phase: impl Future<Output = ()>) -> PhaseLatencies {
    let stop = Arc::new(AtomicBool::new(false));
    let callers: Vec<_> = (0..2 * CALLERS)
        .map(|caller| tokio::spawn(call(member.client(), caller, stop.clone())))
        .collect();
    let start = Instant::now();
    phase.await;
    let took = start.elapsed();
    stop.store(true, Ordering::Relaxed);
    let mut result = PhaseLatencies {
        took,
        puts: Vec::new(),
        gets: Vec::new(),
    };
    for (caller, running) in callers.into_iter().enumerate() {
        let latencies = running.await.expect("a caller does not panic");
        let list = if caller.is_multiple_of(2) {
            &mut result.puts
        } else {
            &mut result.gets
        };
        list.extend(latencies);
    }
    result.puts.sort_unstable();
    result.gets.sort_unstable();
    result
}

#[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
async fn call(client: Client, caller: usize, stop: Arc<AtomicBool>) -> Vec<Duration> {
    let mut latencies = Vec::new();
    let mut number = caller as u64;
    while !stop.load(Ordering::Relaxed) {
        let start = Instant::now();
        if caller.is_multiple_of(2) {
            let _ = client.put(format!("load/{}", number % 1000), vec![b'l'; 100]).await;
        } else {
            let request = RangeRequest {
                key: format!("fill/{:08}", number % 1000).into(),
                ..Default::default()
            };
            let _ = client.range(request).await;
        }
        latencies.push(start.elapsed());
        number += 17;
        tokio::time::sleep(CALLER_PAUSE).await;
    }
    latencies
}

#[expect(clippy::print_stdout, reason = "a program that reports figures")]
pub(crate) fn print_header() {
    println!(
        "{:<14} {:<10} {:<26} {:>7} | put {:>7} {:>8} {:>8} | get {:>7} {:>8} {:>8} | {:>8} {:>8}",
        "server", "", "phase", "s", "p50 ms", "p99 ms", "max ms", "p50 ms", "p99 ms", "max ms", "file MiB", "RSS MiB"
    );
}

#[expect(clippy::print_stdout, reason = "a program that reports figures")]
pub(crate) async fn print_phase(member: &Member, label: &str, phase: &str, result: &PhaseLatencies) {
    let at = |list: &[Duration], part: f64| {
        let index = ((list.len().saturating_sub(1)) as f64 * part) as usize;
        list.get(index).map_or(0.0, |latency| latency.as_secs_f64() * 1e3)
    };
    let (puts, gets) = (&result.puts, &result.gets);
    println!(
        "{:<14} {label:<10} {phase:<26} {:>7.2} |     {:>7.2} {:>8.2} {:>8.2} |     {:>7.2} {:>8.2} {:>8.2} | {:>8} {:>8}",
        format!("{:?}", member.product()),
        result.took.as_secs_f64(),
        at(puts, 0.5),
        at(puts, 0.99),
        at(puts, 1.0),
        at(gets, 0.5),
        at(gets, 0.99),
        at(gets, 1.0),
        member.client().status().await.db_size >> 20,
        member.resident_bytes() >> 20,
    );
}
