//! Large reads and unread responses neither delay other calls nor exceed the member's memory.

use bytes::Bytes;
use holdfast_tests::client::Client;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::raw_grpc::{DATA, HEADERS, RawGrpc};
use holdfast_tests::requests::{self, get};
use holdfast_tests::watch_session::watch;
use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{
    CompactionRequest, Compare, LeaseKeepAliveRequest, RangeRequest, RequestOp, TxnRequest, WatchRequest,
};

const FIXTURE: Fixture = PRODUCTION
    .single_member("the tests exhaust the resources of one process")
    .plaintext("the tests write to raw sockets");

const MIB: usize = 1 << 20;
/// A flow-control window that no response fills.
const LARGE_WINDOW: u32 = 1 << 30;

/// A member with keys below `k/`.
async fn member_with(keys: usize, value_bytes: usize, flags: &[&str]) -> (Member, Client) {
    let flags = [flags, &["--max-txn-ops=5000"]].concat();
    let member = FIXTURE.start_with(Product::Holdfast, &flags).await;
    let client = member.client();
    let value = Bytes::from(vec![b'v'; value_bytes]);
    let numbers: Vec<usize> = (0..keys).collect();
    for chunk in numbers.chunks((MIB / value_bytes.max(1)).clamp(1, 5_000)) {
        let puts = chunk.iter().map(|number| put(format!("k/{number}"), value.clone()));
        client.txn(txn(puts)).await.expect("puts");
    }
    (member, client)
}

fn put(key: impl Into<Bytes>, value: Bytes) -> Operation {
    Operation::RequestPut(requests::put(key, value))
}

fn txn(operations: impl IntoIterator<Item = Operation>) -> TxnRequest {
    let operations = operations.into_iter().map(Some);
    requests::txn(operations.map(|request| RequestOp { request }).collect())
}

fn list() -> RangeRequest {
    RangeRequest {
        range_end: "k0".into(),
        ..get("k/")
    }
}

/// Deletes the keys; returns the revision of the deletion.
async fn delete_all(client: &Client) -> i64 {
    let response = client.delete(list().key, list().range_end).await;
    let header = response.expect("a deletion").header;
    header.expect("a header").revision
}

/// [W11] The list is far larger than the socket's buffers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_range_response_does_not_block_keepalives_or_watch_events() {
    let (member, client) = member_with(48, MIB, &[]).await;
    client.grant_lease(7, 600).await.expect("a lease");
    let mut raw = RawGrpc::connect(&member.endpoint(), LARGE_WINDOW);
    let (renewals, events) = (raw.open("Lease/LeaseKeepAlive", &[]), raw.open("Watch/Watch", &[]));
    let request_union = Some(RequestUnion::CreateRequest(watch("w", "", 0)));
    raw.send(events, &WatchRequest { request_union });
    raw.wait_for(DATA, events);
    let listing = raw.call("KV/Range", &list());
    raw.wait_for(DATA, listing);
    client.put("w", "").await.expect("a put");
    raw.send(renewals, &LeaseKeepAliveRequest { id: 7 });
    let mut missing = vec![renewals, events, raw.call("KV/Range", &get("w"))];
    while !missing.is_empty() {
        let frame = raw.next_frame();
        assert!(
            !(frame.stream == listing && frame.is_last),
            "{missing:?} waited for the list"
        );
        if frame.kind == DATA {
            missing.retain(|stream| *stream != frame.stream);
        }
        // The sleep simulates a slow link.
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
}

/// [X11] Each of these reads visits all keys, although its response may be small.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_ranges_do_not_block_a_get_on_the_same_connection() {
    let (member, client) = member_with(30_000, 1, &[]).await;
    let revision = client
        .range(get("x"))
        .await
        .expect("a get")
        .header
        .expect("a header")
        .revision;
    let compare = TxnRequest {
        compare: vec![Compare {
            key: list().key,
            range_end: list().range_end,
            result: 1,
            ..Default::default()
        }],
        ..txn([Operation::RequestRange(RangeRequest { revision, ..get("x") })])
    };
    let sorted = RangeRequest {
        limit: 1,
        sort_order: 2,
        sort_target: 3,
        ..list()
    };
    let check = |what: &str, long_read: &dyn Fn(&mut RawGrpc) -> u32| {
        let mut raw = RawGrpc::connect(&member.endpoint(), LARGE_WINDOW);
        let last = (0..8).map(|_| long_read(&mut raw)).max();
        let quick = raw.call("KV/Range", &get("x"));
        let mut streams = std::iter::repeat_with(|| raw.next_frame().stream);
        let first = streams.find(|stream| *stream == quick || Some(*stream) == last);
        assert_eq!(first, Some(quick), "the get waited for {what}");
    };
    check("sorted lists", &|raw| raw.call("KV/Range", &sorted));
    check("compares", &|raw| raw.call("KV/Txn", &compare));
    delete_all(&client).await;
    let deleted = RangeRequest { revision, ..list() };
    check("lists of deleted keys", &|raw| raw.call("KV/Range", &deleted));
}

/// [X4]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_responses_wait_for_memory_budget() {
    let (member, client) = member_with(10, MIB, &["--answer-memory-bytes=33554432"]).await;
    client.all_keys().await;
    let before = member.resident_bytes();
    let mut raw = RawGrpc::connect(&member.endpoint(), 0);
    let page = RangeRequest { limit: 500, ..list() };
    let request = txn([Operation::RequestRange(page), put("p", Bytes::new())]);
    for _ in 0..60 {
        raw.call("KV/Txn", &request);
    }
    // This last transaction is applied, and its response is built, after all the others.
    let last = raw.call("KV/Txn", &txn([put("last", Bytes::new())]));
    raw.wait_for(HEADERS, last);
    let more = member.resident_bytes().saturating_sub(before);
    assert!(more < 200 << 20, "{more} bytes for 60 unread responses of 10 MiB");
}

/// [X4]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_fail_once_a_clients_unread_small_responses_exceed_the_memory_budget() {
    let (member, client) = member_with(1, 15_000, &["--answer-memory-bytes=1048576"]).await;
    // The second kind of call has a task of its own.
    for metadata in [&[][..], &[("grpc-encoding", "gzip")]] {
        let noise: Vec<u8> = (0..15_000_u32).map(|it| (it.wrapping_mul(it) % 65_521) as u8).collect();
        client.put("k/0", noise).await.expect("a put");
        let mut raw = RawGrpc::connect(&member.endpoint(), 0);
        for _ in 0..400 {
            raw.call_with("KV/Range", metadata, &get("k/0"));
        }
        // With a flow-control window of zero, only errors can end a call.
        let mut frames = std::iter::repeat_with(|| raw.next_frame());
        let error_frame = frames.find(|frame| frame.is_last).expect("a frame");
        assert_eq!(error_frame.kind, HEADERS);
        assert!(client.value_of("k/0").await.is_some(), "others are served");
    }
}

/// [X4]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_range_stream_does_not_prevent_database_shrinking() {
    let (member, mut client) = member_with(200, 100_000, &[]).await;
    client.defragment().await.expect("the keys are in the file");
    let mut raw = RawGrpc::connect(&member.endpoint(), 1_000);
    let stream = raw.call("KV/RangeStream", &list());
    raw.wait_for(DATA, stream);
    let compaction = CompactionRequest {
        revision: delete_all(&client).await,
        physical: true,
    };
    client.kv.compact(compaction).await.expect("a compaction");
    client.defragment().await.expect("a defragmentation");
    let size = client.status().await.db_size;
    assert!(size < 5 << 20, "{size} bytes");
}

/// [X5] Without the limit, every member would hold 100 million pairs while it applies the entry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn txn_over_read_limit_applies_its_writes_but_returns_error() {
    // The request timeout grows with the election timeout.
    let (_member, mut client) = member_with(25_000, 1, &["--election-timeout=20000"]).await;
    let ranges = vec![Operation::RequestRange(list()); 4_000];
    let with_put = [&ranges[..], &[put("written", Bytes::new())]].concat();
    for operations in [ranges, with_put] {
        let status = client.kv.txn(txn(operations)).await.expect_err("too large");
        assert_eq!(status.code(), tonic::Code::ResourceExhausted, "{status}");
    }
    assert!(client.value_of("written").await.is_some());
}
