//! Compares consistent reads through kube-apiserver on three members of Holdfast and of etcd, beside the writes of many
//! nodes. `tests/kubernetes/reads.go` makes the reads.
//!
//! The writes go directly to the members. Through the API server they would saturate a machine with two cores.

use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::process::{ChildStdout, Stdio};
use std::time::Duration;

use holdfast_tests::client::Client;
use holdfast_tests::cluster::Cluster;
use holdfast_tests::member::{Member, Product, cpu_time};
use holdfast_tests::ports::free_port;
use holdfast_tests::random;
use holdfast_tests::tools::EtcdVersion;
use serde_json::json;
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{KillOnDrop, Options, PLAINTEXT, load_command, programs, start_server};

const STORES: [(&str, Product); 2] = [
    ("Holdfast", Product::Holdfast),
    ("etcd 3.7", Product::Etcd(EtcdVersion::V3_7)),
];
/// As kubeadm and `kubernetes = true` set it.
const STORE_FLAGS: [&str; 1] = ["--watch-progress-notify-interval=5s"];

/// What each node writes, as in the sustained load of `bench`: a prefix, the size of a value, and the seconds between two writes.
const WRITES: [(&str, usize, f64); 2] = [("/nodes/leases/", 500, 10.0), ("/nodes/pods/", 10_000, 50.0)];

/// A verb, the number of resources, and the reads a second of each.
type Reads = (&'static str, u32, u32);

const READS: [Reads; 4] = [("get", 1, 40), ("list", 1, 40), ("list", 20, 2), ("list", 20, 10)];

/// Three members, their API server, and its client.
struct ControlPlane {
    client: KillOnDrop,
    responses: Lines<BufReader<ChildStdout>>,
    server: KillOnDrop,
    cluster: Cluster,
    _dir: TempDir,
}

/// The sum of all rounds.
#[derive(Default)]
struct Measurement {
    millis: Vec<f64>,
    store_time: Duration,
    server_time: Duration,
}

impl ControlPlane {
    async fn start(release: &str, product: Product, options: &Options) -> ControlPlane {
        let cluster = PLAINTEXT.cluster(&[product; 3], &STORE_FLAGS).await;
        let urls: Vec<String> = cluster.members.iter().map(Member::url).collect();
        let (dir, port) = (tempfile::tempdir().expect("a temporary directory"), free_port());
        let server = start_server(&programs(release), dir.path(), &urls.join(","), port, "5m");

        let mut command = load_command(release, port, options);
        command.arg("--reads").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut client = KillOnDrop(command.spawn().expect("the program was built"));
        let mut responses = BufReader::new(client.0.stdout.take().expect("a pipe")).lines();
        responses.next().expect("the objects are created").expect("readable");
        ControlPlane {
            client,
            responses,
            server,
            cluster,
            _dir: dir,
        }
    }

    async fn measure(&mut self, (verb, resources, rate): Reads, options: &Options, total: &mut Measurement) {
        let store_time = || self.cluster.members.iter().map(Member::cpu_time).sum::<Duration>();
        let server_time = || cpu_time(self.server.0.id());
        let (store_before, server_before) = (store_time(), server_time());

        let clients: Vec<Client> = self.cluster.members.iter().map(Member::client).collect();
        let (nodes, length) = (options.nodes, Duration::from_secs(options.seconds));
        let writers = WRITES.map(|kind| tokio::spawn(write(clients.clone(), kind, nodes, length)));
        let request = json!({ "verb": verb, "resources": resources, "rate": rate, "seconds": options.seconds });
        writeln!(self.client.0.stdin.as_mut().expect("a pipe"), "{request}").expect("the client runs");
        let response = self.responses.next().expect("no call fails").expect("readable");
        for writer in writers {
            writer.await.expect("no write fails");
        }

        let millis: Vec<f64> = serde_json::from_str(&response).expect("latencies");
        total.millis.extend(millis);
        total.store_time += store_time() - store_before;
        total.server_time += server_time() - server_before;
    }
}

/// Writes the keys of all nodes in turn, as a Poisson process: no write waits for another.
async fn write(clients: Vec<Client>, (prefix, bytes, interval): (&str, usize, f64), nodes: u32, length: Duration) {
    let (start, mut rng) = (Instant::now(), random::generator(bytes as u64));
    let (mut due, mut calls) = (start, JoinSet::new());
    for (node, client) in (0..nodes).cycle().zip(clients.into_iter().cycle()) {
        due += Duration::from_secs_f64((1.0 - rng.f64()).ln().abs() * interval / f64::from(nodes));
        if due > start + length {
            break;
        }
        tokio::time::sleep_until(due).await;
        let key = format!("{prefix}{node}");
        calls.spawn(async move { client.put(key, vec![b'v'; bytes]).await.expect("a put") });
    }
    calls.join_all().await;
}

/// Measures both stores in alternation, and prints a table.
#[expect(clippy::print_stdout, reason = "a program that reports")]
pub(crate) async fn compare(release: &str, rounds: usize, options: &Options) {
    let mut planes = Vec::new();
    for (_, product) in STORES {
        planes.push(ControlPlane::start(release, product, options).await);
    }
    println!(
        "kube-apiserver {release}, beside the writes of {} nodes\n",
        options.nodes
    );
    println!("| reads | store | p50 ms | p99 ms | cores of the store | of the API server | together |");
    println!("|---|---|--:|--:|--:|--:|--:|");

    for reads @ (verb, resources, rate) in READS {
        let mut totals = STORES.map(|_| Measurement::default());
        for round in 0..rounds {
            for turn in 0..STORES.len() {
                let which = (round + turn) % STORES.len();
                planes[which].measure(reads, options, &mut totals[which]).await;
            }
        }
        for ((store, _), mut total) in STORES.into_iter().zip(totals) {
            total.millis.sort_by(f64::total_cmp);
            let [p50, p99] = [50, 99].map(|percent| total.millis[total.millis.len() * percent / 100]);
            let seconds = options.seconds as f64 * rounds as f64;
            let [of_store, of_server] = [total.store_time, total.server_time].map(|time| time.as_secs_f64() / seconds);
            println!(
                "| {verb}, {resources} x {rate} a second | {store} | {p50:.1} | {p99:.1} | {of_store:.2} | {of_server:.2} | {:.2} |",
                of_store + of_server
            );
        }
    }
}
