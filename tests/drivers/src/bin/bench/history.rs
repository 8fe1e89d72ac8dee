//! A long history: the latency of clients while millions of revisions are compacted, and the disk and memory use after
//! an hour of updates with a compaction every few minutes.

use std::time::Duration;

use holdfast_tests::client::Client;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::tools::EtcdVersion;

use crate::SINGLE;
use crate::calls::txn_of_puts;
use crate::housekeeping::{
    BASELINE_DURATION, FLAGS, compact_at, fill, newest_revision, print_header, print_phase, with_background_load,
};

/// Bytes of each value.
const VALUE_BYTES: usize = 100;
/// The keys whose history grows.
const KEYS: u64 = 100_000;
/// Puts in one transaction; a server accepts at most 128.
const PUTS: u64 = 100;
/// Transactions in flight.
const FILLED_AT_ONCE: usize = 32;
/// A compaction of millions of revisions may take minutes.
const TIMEOUT: Duration = Duration::from_secs(3600);
/// The number of updates between two compactions, at a thousand updates per second and a compaction every five minutes.
const UPDATES_BETWEEN: u64 = 300_000;

/// On each server, compacts `revisions` records, then makes `updates` updates with compactions between them.
pub(crate) async fn run(revisions: u64, updates: u64) {
    print_header();
    for product in [Product::Etcd(EtcdVersion::V3_5), Product::subject()] {
        if revisions > 0 {
            let member = SINGLE.start_on(product, MemberDir::new(), &FLAGS).await;
            compact(&member, revisions).await;
        }
        if updates > 0 {
            let member = SINGLE.start_on(product, MemberDir::new(), &FLAGS).await;
            update(&member, updates).await;
        }
    }
}

async fn compact(member: &Member, revisions: u64) {
    let client = Client::with_timeout(&member.url(), TIMEOUT);
    fill_by_transactions(&client, revisions).await;
    let alone = with_background_load(member, tokio::time::sleep(BASELINE_DURATION)).await;
    print_phase(member, "", "load alone", &alone).await;
    let newest = newest_revision(&client).await;
    let compacted = with_background_load(member, compact_at(&client, newest)).await;
    let phase = format!("compaction of {revisions}");
    print_phase(member, "", &phase, &compacted).await;
    let after = with_background_load(member, tokio::time::sleep(BASELINE_DURATION)).await;
    print_phase(member, "", "after it", &after).await;
}

async fn update(member: &Member, updates: u64) {
    let client = Client::with_timeout(&member.url(), TIMEOUT);
    let mut before = None;
    let mut done = 0;
    let mut largest = 0;
    let hour = async {
        while done < updates {
            fill(&client, UPDATES_BETWEEN.min(updates - done), |number| {
                let key = format!("fill/{:08}", (done + number * 7_919) % KEYS);
                (key, vec![number as u8; VALUE_BYTES])
            })
            .await;
            done += UPDATES_BETWEEN;
            largest = largest.max(client.status().await.db_size);
            // Like periodic compaction: deletes everything older than the last interval.
            let newest = newest_revision(&client).await;
            if let Some(revision) = before.replace(newest) {
                compact_at(&client, revision).await;
            }
        }
    };
    let latencies = with_background_load(member, hour).await;
    print_phase(member, "", &format!("{updates} updates"), &latencies).await;
    print_largest(largest);
    let after = with_background_load(member, tokio::time::sleep(BASELINE_DURATION)).await;
    print_phase(member, "", "after it", &after).await;
}

#[expect(clippy::print_stdout, reason = "a program that reports figures")]
fn print_largest(bytes: i64) {
    println!("{:<25} largest file {} MiB", "", bytes >> 20);
}

/// Puts `records` values of [`KEYS`] keys in transactions, as fast as possible.
async fn fill_by_transactions(client: &Client, records: u64) {
    let mut running = tokio::task::JoinSet::new();
    for first in (0..records).step_by(PUTS as usize) {
        if running.len() >= FILLED_AT_ONCE {
            running.join_next().await.expect("some").expect("no panic");
        }
        let puts = (first..first + PUTS).map(|number| {
            let key = format!("fill/{:08}", number % KEYS);
            (key, vec![number as u8; VALUE_BYTES])
        });
        let transaction = txn_of_puts(puts);
        let client = client.clone();
        running.spawn(async move {
            // Holdfast and etcd both reject requests while too many are waiting, so the transaction is retried.
            while let Err(status) = client.kv.clone().txn(transaction.clone()).await {
                assert!(status.message().contains("too many"), "{status}");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
    }
    running.join_all().await;
}
