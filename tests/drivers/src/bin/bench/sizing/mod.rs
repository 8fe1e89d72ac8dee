//! Compares the predictions of `provision size` with the sizes that a real server reaches, with time scaled down.
//!
//! A load first runs on one member, which `provision size` observes. It then runs on a new member, at the stated growth and
//! up to the horizon of the advice. That member has the least quota that is advised, and no quota guard to help it.

mod loads;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use holdfast_tests::client::Client;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::tools;
use serde_json::Value;
use tokio::task::JoinSet;

use self::loads::{FITTED, HELD_OUT, Load, RETENTION};
use crate::{Options, SINGLE};

const GROWTH: u64 = 2;
/// Long enough for two compactions by Kubernetes, and for the first leases to expire.
const WARM_UP: Duration = Duration::from_secs(11);
const OBSERVATION: Duration = Duration::from_secs(6);
const IN_FLIGHT: usize = 128;
/// The writes per second to which the load of a Kubernetes cluster is sped up.
const KUBERNETES_RATE: f64 = 3_000.0;
/// After this many compactions, most pods have been rewritten, and lie between the gaps of deleted leases.
const KUBERNETES_COMPACTIONS: u32 = 6;
const MIB: f64 = (1 << 20) as f64;

/// What a member has reached under a load.
#[derive(Default)]
struct Outcome {
    file_bytes: u64,
    heap_bytes: u64,
    failed_writes: u64,
    /// By how much the last write was late.
    lag: Duration,
}

#[expect(clippy::print_stdout, reason = "the tables are the output")]
pub(crate) async fn run(options: &Options) {
    let is_selected = |load: &Load| format!("sizing: {}", load.name()).contains(&options.only);
    let loads = Vec::from_iter(FITTED.into_iter().chain(HELD_OUT).filter(is_selected));
    let columns = "quota MiB | predicted MiB | largest MiB | error | heap MiB | failed writes | lag s |";
    let rule = "|---|--:|--:|--:|--:|--:|--:|--:|";
    if !loads.is_empty() {
        println!("\n| load, at {GROWTH}x | {columns}\n{rule}");
    }
    for load in loads {
        let advice = observe(load).await;
        let quota = number(&advice, "/database/least_quota_bytes");
        let duration = WARM_UP + OBSERVATION + Duration::from_secs(number(&advice, "/horizon_seconds"));
        let outcome = drive(&start(load, quota).await, load, GROWTH, duration).await;
        println!("| {} | {}", load.name(), cells(&advice, quota, &outcome));
    }

    if !options.sized_nodes.is_empty() {
        println!("\n| nodes | {columns}\n{rule}");
    }
    for nodes in options.sized_nodes.iter().copied() {
        let advice = size(&["--kubernetes-nodes", &nodes.to_string()]).await;
        let speed = (KUBERNETES_RATE / (nodes as f64 * 0.12)).clamp(1.0, 60.0);
        let load = Load::Kubernetes { nodes, speed };
        let duration = load.kubernetes_interval().expect("it compacts") * KUBERNETES_COMPACTIONS;
        let quota = number(&advice, "/database/quota_bytes");
        let outcome = drive(&start(load, quota).await, load, 1, duration).await;
        println!("| {nodes} | {}", cells(&advice, quota, &outcome));
    }
}

fn cells(advice: &Value, quota: u64, outcome: &Outcome) -> String {
    let (predicted, largest) = (number(advice, "/database/file_bytes") as f64, outcome.file_bytes as f64);
    format!(
        "{:.0} | {:.1} | {:.1} | {:+.0} % | {:.0} | {} | {:.1} |",
        quota as f64 / MIB,
        predicted / MIB,
        largest / MIB,
        (largest / predicted - 1.0) * 100.0,
        outcome.heap_bytes as f64 / MIB,
        outcome.failed_writes,
        outcome.lag.as_secs_f64()
    )
}

/// The advice for a running load.
async fn observe(load: Load) -> Value {
    let member = start(load, 2 << 30).await;
    fill(&member.client(), load, 1).await;
    let advice = async {
        tokio::time::sleep(WARM_UP).await;
        let (growth, observation) = (format!("{GROWTH}x"), format!("{}s", OBSERVATION.as_secs()));
        size(&[
            "--endpoint",
            &member.url(),
            "--growth",
            &growth,
            "--observe",
            &observation,
        ])
        .await
    };
    let advice = tokio::select! {
        advice = advice => advice,
        _ = sustain(&member, load, 1, Duration::from_hours(1)) => panic!("provision size does not end"),
    };
    assert_eq!(
        advice["compaction"]["is_change"], false,
        "the second run keeps the compaction"
    );
    advice
}

async fn size(arguments: &[&str]) -> Value {
    let mut command = std::process::Command::new(tools::provision());
    command.args(["size", "--json"]).args(arguments);
    let output = tokio::task::spawn_blocking(move || command.output()).await;
    let output = output.expect("no panic").expect("provision starts");
    assert!(output.status.success(), "{output:?}");
    let last = output.stdout.trim_ascii_end().rsplit(|byte| *byte == b'\n').next();
    serde_json::from_slice::<Value>(last.unwrap_or_default()).expect("JSON")["result"].take()
}

fn number(advice: &Value, pointer: &str) -> u64 {
    advice.pointer(pointer).and_then(Value::as_u64).expect(pointer)
}

async fn start(load: Load, quota: u64) -> Member {
    let retention = if load.kubernetes_interval().is_some() {
        Duration::from_hours(1)
    } else {
        RETENTION
    };
    let quota = format!("--quota-backend-bytes={quota}");
    let retention = format!("--auto-compaction-retention={}s", retention.as_secs());
    SINGLE
        .start_with(Product::subject(), &[&quota, &retention, "--log-level=warn"])
        .await
}

async fn drive(member: &Member, load: Load, growth: u64, duration: Duration) -> Outcome {
    fill(&member.client(), load, growth).await;
    sustain(member, load, growth, duration).await
}

#[expect(clippy::disallowed_methods, reason = "the load has a fixed rate")]
async fn fill(client: &Client, load: Load, growth: u64) {
    let failed = execute(
        client,
        load,
        growth,
        (0..load.initial_steps(growth)).map(|step| (step, Instant::now())),
    )
    .await;
    assert_eq!(failed, 0, "the initial data fits");
}

#[expect(clippy::disallowed_methods, reason = "the load has a fixed rate")]
async fn sustain(member: &Member, load: Load, growth: u64, duration: Duration) -> Outcome {
    let (client, started) = (member.client(), Instant::now());
    let times = (0..)
        .map(|step| load.due(step, growth))
        .take_while(|due| *due < duration);
    let steps = (load.initial_steps(growth)..).zip(times.map(|due| started + due));

    let (file_bytes, heap_bytes) = (AtomicU64::new(0), AtomicU64::new(0));
    let watch_sizes = async {
        loop {
            file_bytes.fetch_max(client.status().await.db_size.cast_unsigned(), Ordering::Relaxed);
            heap_bytes.fetch_max(member.anonymous_bytes(), Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let failed_writes = tokio::select! {
        failed = execute(&client, load, growth, steps) => failed,
        () = watch_sizes => unreachable!("it never ends"),
        () = compact_like_kubernetes(&client, load) => unreachable!("it never ends"),
    };
    Outcome {
        file_bytes: file_bytes.load(Ordering::Relaxed),
        heap_bytes: heap_bytes.load(Ordering::Relaxed),
        failed_writes,
        lag: started.elapsed().saturating_sub(duration),
    }
}

/// Starts each step at its time. Returns the number of those that have failed.
#[expect(clippy::disallowed_methods, reason = "the load has a fixed rate")]
async fn execute(client: &Client, load: Load, growth: u64, steps: impl Iterator<Item = (u64, Instant)>) -> u64 {
    let (mut running, mut failed) = (JoinSet::new(), 0);
    for (step, due) in steps {
        if due > Instant::now() {
            tokio::time::sleep_until(due.into()).await;
        }
        if running.len() == IN_FLIGHT {
            failed += running.join_next().await.expect("some run").expect("no panic");
        }
        let client = client.clone();
        running.spawn(async move { u64::from(load.execute(&client, step, growth).await.is_err()) });
    }
    failed + running.join_all().await.into_iter().sum::<u64>()
}

/// As kube-apiserver does: writes the revision of the previous round into its key, and compacts there.
async fn compact_like_kubernetes(client: &Client, load: Load) {
    let Some(interval) = load.kubernetes_interval() else {
        return std::future::pending().await;
    };
    let (mut rounds, mut previous) = (tokio::time::interval(interval), 0);
    loop {
        rounds.tick().await;
        let written = client
            .put("compact_rev_key", previous.to_string())
            .await
            .expect("a put");
        if previous > 0 {
            client.compact(previous).await.expect("a compaction");
        }
        previous = written.header.expect("a header").revision;
    }
}
