//! The database file shrinks automatically while clients continue to work.

use std::time::Duration;

use bytes::Bytes;
use holdfast_tests::client::Client;
use holdfast_tests::cluster::retry;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::http;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::requests;
use holdfast_tests::tools::EtcdVersion;
use holdfast_tests::watch_session::{WatchSession, watch};
use prerequisites::require;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{AlarmRequest, AlarmType, DefragmentRequest, StatusResponse};
use tonic::Status;

const FIXTURE: Fixture = PRODUCTION.single_member("the tests measure one member's database file");

const KEYS: u32 = 2_000;
const VALUE_BYTES: usize = 4_000;
/// Calls in flight while the data is written.
const IN_FLIGHT: usize = 64;

fn key(number: u32) -> String {
    format!("k/{number:08}")
}

fn value(number: u32, round: u32) -> Bytes {
    let mut value = format!("{number} {round} ").into_bytes();
    value.resize(VALUE_BYTES, b'.');
    value.into()
}

/// Writes every key once in each round.
async fn write(client: &Client, rounds: std::ops::Range<u32>) {
    for round in rounds {
        let mut running = tokio::task::JoinSet::new();
        for number in 0..KEYS {
            if running.len() == IN_FLIGHT {
                running.join_next().await.expect("some").expect("no panic");
            }
            let mut kv = client.kv.clone();
            running.spawn(async move {
                let put = requests::put(key(number), value(number, round));
                kv.put(put).await.expect("a put");
            });
        }
        running.join_all().await;
    }
}

async fn compact(client: &Client) {
    let revision = client.all_keys().await.header.expect("a header").revision;
    client.compact(revision).await.expect("compacted");
}

/// Waits until the database file has fewer free bytes than the server would reclaim.
async fn wait_until_small(client: &Client) -> StatusResponse {
    const RECLAIMED_BYTES_MIN: i64 = 4 << 20;
    retry(async || match client.status().await {
        status if status.db_size - status.db_size_in_use < RECLAIMED_BYTES_MIN => Ok(status),
        status => Err(Status::unknown(format!("the file is large: {status:?}"))),
    })
    .await
}

/// Waits until the file on disk is smaller than `size`: freed space at its end is truncated in steps.
async fn wait_until_truncated(member: &Member, size: u64) {
    retry(async || {
        let file = std::fs::metadata(member.dir().database());
        match file.expect("there").len() {
            on_disk if on_disk < size => Ok(()),
            on_disk => Err(Status::unknown(format!("{on_disk} bytes are on disk"))),
        }
    })
    .await;
}

fn metric(member: &Member, name: &str) -> f64 {
    let page = http::request("GET", &member.endpoint(), "/metrics");
    let line = page
        .body
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    let value = line.unwrap_or_else(|| panic!("no metric {name}"));
    value.parse().expect("a number")
}

/// Checks that all keys have the values of a round.
async fn assert_values(client: &Client, round: u32) {
    let found = client.all_keys().await.kvs;
    assert_eq!(found.len(), KEYS as usize);
    for (number, pair) in (0..).zip(found) {
        assert_eq!(pair.key, key(number));
        assert_eq!(pair.value, value(number, round), "{}", key(number));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn file_shrinks_automatically_after_compaction() {
    require!(EtcdVersion::reference());
    let member = FIXTURE.start(Product::Holdfast).await;
    let client = member.client();
    write(&client, 0..6).await;
    let large = client.status().await.db_size;
    // A watcher that reads history, or that waits, does not keep old pages in use for long.
    let mut watching = WatchSession::open(&client, watch("k/", "k0", 0)).await;
    watching.created().await;
    compact(&client).await;
    let status = wait_until_small(&client).await;
    assert!(status.db_size < large / 3, "{large} became {}", status.db_size);
    wait_until_truncated(&member, large as u64).await;
    assert!(metric(&member, "holdfast_space_return_moved_pages_total") > 0.0);
    assert!(metric(&member, "holdfast_space_return_cut_bytes_total") >= (large / 2) as f64);
    assert!(metric(&member, "holdfast_space_return_bytes_to_go") < (large / 8) as f64);
    assert_values(&client, 5).await;
    let hash = client.hash_kv(0).await;

    // The result is an intact file that etcd can open, with the same content.
    member.lower_for_reference_etcd().await;
    let dir = member.stop();
    let etcd = FIXTURE.start_on(Product::reference(), dir, &[]).await;
    assert_eq!(etcd.client().hash_kv(0).await.hash, hash.hash);
    assert_values(&etcd.client(), 5).await;
}

/// Writes small keys, ten per page, deletes one in `one_in`, and compacts: then no page is free, and none is full.
/// Returns the file size before the compaction.
async fn fragment_pages(client: &Client, keys: u32, one_in: usize) -> i64 {
    const KEYS_IN_A_TXN: usize = 100;
    let numbers: Vec<u32> = (0..keys).collect();
    let txn = async |operations| {
        client.txn(requests::txn(operations)).await.expect("a txn");
    };
    for some in numbers.chunks(KEYS_IN_A_TXN) {
        let put = |number: &u32| requests::op_put(key(*number), vec![b'v'; 400]);
        txn(some.iter().map(put).collect()).await;
    }
    for some in numbers.chunks(KEYS_IN_A_TXN * one_in) {
        let delete = |number: &u32| requests::op_delete(key(*number), "");
        txn(some.iter().step_by(one_in).map(delete).collect()).await;
    }
    let large = client.status().await.db_size;
    compact(client).await;
    large
}

async fn wait_until_below(client: &Client, bytes: i64) {
    let started = tokio::time::Instant::now();
    while client.status().await.db_size > bytes {
        assert!(started.elapsed().as_secs() < 90, "the file stays large");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn half_empty_pages_are_packed_automatically() {
    const SMALL_KEYS: u32 = 60_000;
    let member = FIXTURE.start(Product::Holdfast).await;
    let client = member.client();
    let large = fragment_pages(&client, SMALL_KEYS, 2).await;
    wait_until_below(&client, large * 7 / 10).await;
    assert_eq!(client.all_keys().await.kvs.len() as u32, SMALL_KEYS / 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn nospace_alarm_triggers_page_packing_even_at_low_fragmentation() {
    const SMALL_KEYS: u32 = 119_000;
    // Including the unusable rest of each page, 22 % of the space is then free; automatic packing starts at 25 %.
    const ONE_IN: u32 = 7;
    let member = FIXTURE.start(Product::Holdfast).await;
    let client = member.client();
    fragment_pages(&client, SMALL_KEYS, ONE_IN as usize).await;
    // Free pages may be reclaimed at any time, but the size in use shrinks only when pages are packed.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let in_use = client.status().await.db_size_in_use;
    let request = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: 1,
        alarm: AlarmType::Nospace.into(),
    };
    client.maintenance.clone().alarm(request).await.expect("a raised alarm");
    wait_until_below(&client, in_use * 19 / 20).await;
    assert_eq!(
        client.all_keys().await.kvs.len() as u32,
        SMALL_KEYS / ONE_IN * (ONE_IN - 1)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn reclaiming_space_under_load_loses_no_writes() {
    let member = FIXTURE.start(Product::Holdfast).await;
    let client = member.client();
    write(&client, 0..4).await;
    let mut sizes = Vec::new();
    for round in 4..8 {
        compact(&client).await;
        let writer = client.clone();
        let writing = tokio::spawn(async move { write(&writer, round..round + 1).await });
        let request = DefragmentRequest {};
        let mut maintenance = client.maintenance.clone();
        maintenance.defragment(request).await.expect("defragmented");
        writing.await.expect("no panic");
        sizes.push(client.status().await.db_size);
    }
    assert_values(&client, 7).await;
    // [D3]
    let dir = member.kill();
    let member = FIXTURE.start_on(Product::Holdfast, dir, &[]).await;
    assert_values(&member.client(), 7).await;
    let live = i64::from(KEYS) * 4_096;
    assert!(sizes.iter().all(|size| *size < 8 * live), "{sizes:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn defragment_returns_after_the_file_has_shrunk() {
    let flags = ["--space-return=false"];
    let member = FIXTURE.start_with(Product::Holdfast, &flags).await;
    let client = member.client();
    write(&client, 0..4).await;
    let large = client.status().await.db_size;
    compact(&client).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let unchanged = client.status().await;
    assert!(
        unchanged.db_size > large * 9 / 10,
        "the space was reclaimed although that is disabled: {unchanged:?}"
    );
    client.defragment().await.expect("defragmented");
    let status = client.status().await;
    assert!(status.db_size <= status.db_size_in_use * 11 / 10, "{status:?}");
    assert!(status.db_size < large / 2, "{large} became {}", status.db_size);
    assert_values(&client, 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_reclaim_is_reported_with_its_cause_and_survives_a_restart() {
    let record = |member: &Member| {
        ["timestamp_seconds", "bytes", "requested"]
            .map(|name| metric(member, &format!("holdfast_space_return_last_{name}")))
    };
    for is_automatic in [true, false] {
        let flag = format!("--space-return={is_automatic}");
        let mut member = FIXTURE.start_with(Product::Holdfast, &[flag.as_str()]).await;
        assert_eq!(record(&member), [0.0; 3]);

        // The last value stays at the end of the file, so only a defrag pass can shrink it.
        let client = member.client();
        for _ in 0..16 {
            let put = requests::put("big", vec![7; 1_000_000]);
            client.kv.clone().put(put).await.expect("a put");
        }
        compact(&client).await;
        if !is_automatic {
            client.defragment().await.expect("defragmented");
        }
        let reported = retry(async || match record(&member) {
            [time, bytes, requested] if time > 0.0 && bytes > 8e6 && (requested == 0.0) == is_automatic => Ok(time),
            other => Err(Status::unknown(format!("the record is {other:?}"))),
        })
        .await;

        member.restart().await;
        let [time, bytes, _] = record(&member);
        assert!(time >= reported && bytes > 8e6, "{bytes} bytes at {time}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nospace_alarm_auto_disarms_only_if_enabled() {
    for wanted in [true, false] {
        let quota = (30 << 20).to_string();
        let disarm = format!("--nospace-auto-disarm={wanted}");
        let flags = ["--quota-backend-bytes", quota.as_str(), disarm.as_str()];
        let member = FIXTURE.start_with(Product::Holdfast, &flags).await;
        let client = member.client();
        let full = loop {
            let put = requests::put("big", vec![7; 1_000_000]);
            if let Err(status) = client.kv.clone().put(put).await {
                break status;
            }
        };
        assert_eq!(full.message(), "etcdserver: mvcc: database space exceeded");
        compact(&client).await;
        wait_until_small(&client).await;
        let alarms = async || {
            let response = client.maintenance.clone().alarm(AlarmRequest::default()).await;
            response.expect("alarms").into_inner().alarms
        };
        let started = tokio::time::Instant::now();
        while wanted && !alarms().await.is_empty() {
            assert!(started.elapsed().as_secs() < 30, "the alarm was not cleared");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        if wanted {
            client.put("again", "1").await.expect("a put");
            assert!(metric(&member, "holdfast_nospace_alarms_cleared_total") >= 1.0);
            member.wait_for_log_line("the alarm NOSPACE was cleared", 0).await;
        } else {
            tokio::time::sleep(Duration::from_secs(3)).await;
            assert_eq!(alarms().await.len(), 1, "the alarm must stay");
        }
    }
}
