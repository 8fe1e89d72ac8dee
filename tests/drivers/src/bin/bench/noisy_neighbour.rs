//! The latency of gets and lease renewals in a cluster of three while another client lists and deletes very many keys.
//!
//! The quiet client is open-loop: it sends at a fixed rate, and latency counts from when a request was due. This avoids
//! coordinated omission, where a stall of seconds is recorded as one slow request.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use holdfast_tests::client::Client;
use holdfast_tests::cluster::{Cluster, retry};
use holdfast_tests::member::Product;
use holdfast_tests::tools::EtcdVersion;
use prost::Message;
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, RangeRequest};
use tokio::task::JoinSet;
use tonic::Status;

use crate::Options;
use crate::PLAINTEXT;
use crate::calls::{RANGE, txn_of_puts};
use crate::connection::{self, Caller, ServerAddress};
use crate::measurement::percentile;

const NAME: &str = "noisy neighbour";
const PREFIX: &str = "noise/";
const PREFIX_END: &str = "noise0";
const VALUE_BYTES: usize = 32;
/// Puts in each transaction that loads the keys.
const PUTS: u64 = 5_000;
/// Whether each of the concurrent lists is sorted.
const LISTS: [bool; 4] = [false, false, true, true];
/// The quiet client sends one get and one renewal in each interval.
const INTERVAL: Duration = Duration::from_millis(5);
/// The number of leases; each is renewed twice a second.
const LEASES: i64 = 100;
const LEASE_SECONDS: i64 = 5;
/// The pause before a failed request is repeated, and between two checks for the end of the delete.
const PAUSE: Duration = Duration::from_millis(20);

/// The quiet client's measurements, over all rounds.
#[derive(Default)]
struct QuietClientStats {
    gets: Vec<Duration>,
    renewals: Vec<Duration>,
    elections: u64,
    expired: usize,
}

/// Measures both products, in alternation, on a new cluster for each round.
pub(crate) async fn run(options: &Options) {
    if !NAME.contains(&options.only) {
        return;
    }
    let products = [Product::subject(), Product::Etcd(EtcdVersion::V3_7)];
    let mut observed = [QuietClientStats::default(), QuietClientStats::default()];
    for round in 0..options.rounds {
        for turn in 0..products.len() {
            let which = (turn + round) % products.len();
            measure_once(products[which], options, &mut observed[which]).await;
        }
    }
    print(options.noisy_keys, &mut observed);
}

async fn measure_once(product: Product, options: &Options, observed: &mut QuietClientStats) {
    let operations = format!("--max-txn-ops={PUTS}");
    let flags = [&operations, "--quota-backend-bytes=8589934592", "--log-level=warn"];
    let cluster = PLAINTEXT.cluster(&[product; 3], &flags).await;
    load(&cluster.leader().await.client(), options.noisy_keys).await;
    wait_for_all(&cluster, options.noisy_keys - 1, true).await;

    let quiet = cluster.leader().await.client();
    retry(async || quiet.put("quiet", "value").await).await;
    for id in 1..=LEASES {
        let ttl = LEASE_SECONDS;
        let request = LeaseGrantRequest { id, ttl };
        let granted = quiet.lease.clone().lease_grant(request).await;
        granted.expect("a lease");
    }
    let term = quiet.status().await.raft_term;
    let (mut gets, mut renewals) = (JoinSet::new(), JoinSet::new());
    let requests = async {
        let mut ticks = tokio::time::interval(INTERVAL);
        for id in (1..=LEASES).cycle() {
            let due = ticks.tick().await;
            let (getter, renewer) = (quiet.clone(), quiet.clone());
            gets.spawn(async move {
                while getter.range(get("quiet".to_owned(), false)).await.is_err() {
                    tokio::time::sleep(PAUSE).await;
                }
                due.elapsed()
            });
            renewals.spawn(async move {
                loop {
                    match renew(&renewer, id).await {
                        Ok(is_alive) => return (due.elapsed(), (!is_alive).then_some(id)),
                        Err(_) => tokio::time::sleep(PAUSE).await,
                    }
                }
            });
        }
    };
    tokio::select! {
        () = requests => {}
        () = run_noisy_client(&cluster, options) => {}
    }
    observed.gets.extend(gets.join_all().await);
    let (latencies, expired): (Vec<_>, Vec<_>) = renewals.join_all().await.into_iter().unzip();
    observed.renewals.extend(latencies);
    observed.expired += expired.into_iter().flatten().collect::<BTreeSet<_>>().len();
    observed.elections += cluster.leader().await.client().status().await.raft_term - term;
}

fn key(number: u64) -> String {
    format!("{PREFIX}{number:08}")
}

fn get(key: String, serializable: bool) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        serializable,
        ..Default::default()
    }
}

async fn load(client: &Client, keys: u64) {
    for first in (0..keys).step_by(PUTS as usize) {
        let puts = (first..keys.min(first + PUTS)).map(|number| {
            // The values sort in a different order than their keys.
            let value = number.reverse_bits().to_be_bytes().repeat(VALUE_BYTES / 8);
            (key(number), value)
        });
        let transaction = txn_of_puts(puts);
        retry(async || client.kv.clone().txn(transaction.clone()).await).await;
    }
}

/// Waits until a key exists on every member, or on none.
async fn wait_for_all(cluster: &Cluster, number: u64, exists: bool) {
    for client in cluster.clients() {
        let read = async || client.range(get(key(number), true)).await;
        while retry(read).await.kvs.is_empty() == exists {
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Renews a lease, and returns whether the lease still exists.
pub(crate) async fn renew(client: &Client, id: i64) -> Result<bool, Status> {
    let request = tokio_stream::once(LeaseKeepAliveRequest { id });
    let mut responses = client.lease.clone().lease_keep_alive(request).await?.into_inner();
    let response = responses
        .message()
        .await?
        .ok_or_else(|| Status::unavailable("no response"))?;
    // The stream is read to its end, because dropping it earlier would reset it.
    while let Ok(Some(_)) = responses.message().await {}
    Ok(response.ttl > 0)
}

/// Lists all keys on the leader for the given time, and then deletes them.
#[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
async fn run_noisy_client(cluster: &Cluster, options: &Options) {
    let leader = cluster.leader().await;
    let address = ServerAddress::Plain(leader.endpoint());
    let end = Instant::now() + Duration::from_secs(options.seconds);
    let bytes_min = options.noisy_keys as usize * VALUE_BYTES;
    let mut lists = LISTS.map(|is_sorted| List { is_sorted, bytes_min });
    let listed = tokio::task::spawn_blocking(move || connection::run(&address, &mut lists, end));
    listed.await.expect("no list fails");
    let delete = DeleteRangeRequest {
        key: PREFIX.into(),
        range_end: PREFIX_END.into(),
        prev_kv: false,
    };
    let client = leader.client();
    retry(async || client.kv.clone().delete_range(delete.clone()).await).await;
    wait_for_all(cluster, 0, false).await;
    // Every lease is renewed once more, which shows whether it has expired.
    tokio::time::sleep(INTERVAL * LEASES as u32).await;
}

/// Lists all keys again and again, without decoding the responses.
struct List {
    is_sorted: bool,
    bytes_min: usize,
}

impl Caller for List {
    fn next(&mut self) -> (&'static str, Vec<u8>) {
        let mut request = RangeRequest {
            range_end: PREFIX_END.into(),
            // The read is serializable, because a linearizable read would fail during an election.
            ..get(PREFIX.to_owned(), true)
        };
        if self.is_sorted {
            request.set_sort_target(SortTarget::Value);
            request.set_sort_order(SortOrder::Descend);
        }
        (RANGE, request.encode_to_vec())
    }

    fn on_response(&mut self, response: &[u8]) -> bool {
        assert!(response.len() > self.bytes_min, "all keys exist");
        true
    }
}

#[expect(clippy::print_stdout, reason = "a program that reports figures")]
fn print(keys: u64, observed: &mut [QuietClientStats; 2]) {
    for server in observed.iter_mut() {
        server.gets.sort_unstable();
        server.renewals.sort_unstable();
    }
    let [ours, theirs] = observed;
    let p99 = |ours: &[Duration], theirs: &[Duration]| {
        let (ours, theirs) = (percentile(ours, 99), percentile(theirs, 99));
        format!("{ours:.1} | {theirs:.1} | **{:.1}x**", theirs / ours)
    };
    println!(
        "\n| load | get p99 ms | etcd 3.7 | better | renewal p99 ms | etcd 3.7 | better | elections | etcd 3.7 | expired leases | etcd 3.7 |"
    );
    println!("|---|{}", "--:|".repeat(10));
    println!(
        "| {NAME}, {keys} keys | {} | {} | {} | {} | {} | {} |",
        p99(&ours.gets, &theirs.gets),
        p99(&ours.renewals, &theirs.renewals),
        ours.elections,
        theirs.elections,
        ours.expired,
        theirs.expired,
    );
}
