//! A fourth member joins a large cluster under sustained writes, with mutual TLS and authentication.

use std::time::Duration;

use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::Product;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::housekeeping::fill;
use crate::{Options, products};

const NAME: &str = "a member joins 2 GiB under 5 MB/s";
const DATABASE_BYTES: u64 = 2 << 30;
const FILL_BYTES: usize = 64 << 10;
const WRITE_BYTES: usize = 10_000;
const WRITE_INTERVAL: Duration = Duration::from_millis(2);

#[expect(clippy::print_stdout, reason = "a program that reports figures")]
pub(crate) async fn run(options: &Options) {
    if !NAME.contains(&options.only) {
        return;
    }
    println!("\n| {NAME} | seconds until it serves | snapshots | MB/s acknowledged | failed puts |");
    println!("|---|--:|--:|--:|--:|");
    for (name, product) in ["Holdfast", "etcd 3.7"].into_iter().zip(products()) {
        println!("| {name} | {} |", measure(product).await);
    }
}

async fn measure(product: Product) -> String {
    let mut cluster = PRODUCTION
        .cluster(&[product; 3], &["--quota-backend-bytes=8589934592"])
        .await;
    let client = cluster.leader().await.client();
    let pair = |number| (format!("bulk/{number:08}"), vec![b'v'; FILL_BYTES]);
    fill(&client, DATABASE_BYTES / FILL_BYTES as u64, pair).await;
    let count_snapshots = |members: &[holdfast_tests::member::Member]| -> usize {
        members
            .iter()
            .map(|it| it.log().matches("sending database snapshot").count())
            .sum()
    };
    let snapshots_before = count_snapshots(&cluster.members);

    let (started, mut puts) = (Instant::now(), JoinSet::new());
    let write = async {
        let mut ticks = tokio::time::interval(WRITE_INTERVAL);
        loop {
            ticks.tick().await;
            let client = client.clone();
            puts.spawn(async move { client.put("written", vec![b'v'; WRITE_BYTES]).await.is_ok() });
        }
    };
    tokio::select! {
        () = cluster.join(product) => {}
        () = write => {}
    }
    let seconds = started.elapsed().as_secs_f64();
    let results = puts.join_all().await;
    let failed = results.iter().filter(|is_ok| !**is_ok).count();
    let rate = ((results.len() - failed) * WRITE_BYTES) as f64 / 1e6 / seconds;
    let snapshots = count_snapshots(&cluster.members) - snapshots_before;
    format!("{seconds:.1} | {snapshots} | {rate:.1} | {failed}")
}
