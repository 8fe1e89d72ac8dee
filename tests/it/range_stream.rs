//! RangeStream, which etcd has from 3.7 on: the combined messages must equal the response of Range.

use holdfast_tests::client::Client;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::requests;
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::{CompactionRequest, RangeRequest, RangeResponse};
use tonic::{Code, Status};

const FIXTURE: Fixture = PRODUCTION.single_member("streams are read locally, from a store that is slow to fill");

async fn stream_chunks(client: &Client, request: RangeRequest) -> Result<Vec<RangeResponse>, Status> {
    let mut stream = client.kv.clone().range_stream(request).await?.into_inner();
    let mut chunks = Vec::new();
    while let Some(chunk) = stream.message().await? {
        chunks.push(chunk.range_response.expect("a piece"));
    }
    Ok(chunks)
}

fn all() -> RangeRequest {
    requests::range("k", "l")
}

async fn populated_member() -> (Member, Client) {
    let member = FIXTURE.start(Product::Holdfast).await;
    let client = member.client();
    for number in 0..500 {
        let value = "v".repeat(number * 20);
        client.put(format!("k{number:03}"), value).await.expect("a put");
    }
    (member, client)
}

/// [KV-19], [KV-20], [KV-21]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chunks_add_up_to_the_range_response() {
    let (_member, client) = populated_member().await;
    let variants: [fn(&mut RangeRequest); 10] = [
        |_| {},
        |request| request.limit = 7,
        |request| request.limit = 100,
        |request| request.keys_only = true,
        |request| request.count_only = true,
        |request| request.revision = 250,
        |request| request.key = "k499".into(),
        |request| request.range_end = "k".into(),
        |request| request.sort_target = SortTarget::Value.into(),
        |request| {
            request.sort_target = SortTarget::Version.into();
            request.limit = 100;
        },
    ];
    for (number, vary) in variants.into_iter().enumerate() {
        let mut request = all();
        vary(&mut request);
        let whole = client.range(request.clone()).await.expect("a range");
        let chunks = stream_chunks(&client, request).await.expect("pieces");
        let (last, before) = chunks.split_last().expect("one at least");
        for chunk in before {
            assert!(chunk.header.is_none() && !chunk.more && chunk.count == 0, "{number}");
            assert!(!chunk.kvs.is_empty(), "{number}");
        }
        let kvs: Vec<_> = chunks.iter().flat_map(|chunk| chunk.kvs.clone()).collect();
        assert_eq!(kvs, whole.kvs, "{number}");
        assert_eq!((last.more, last.count), (whole.more, whole.count), "{number}");
        assert_eq!(
            last.header.expect("a header").revision,
            whole.header.expect("a header").revision,
            "{number}"
        );
    }
    let several = stream_chunks(&client, all()).await.expect("pieces");
    assert_eq!(several[0].kvs.len(), 10);
    assert!(several.len() > 3, "{} pieces", several.len());
}

/// A sort target without an order sorts in ascending order. etcd sorts each message separately, so this compares ranges
/// that fit into one message, without a limit.
///
/// [KV-18]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn chunk_sort_order_matches_etcd() {
    require!(EtcdVersion::V3_7);
    let mut results = Vec::new();
    for product in [Product::Holdfast, Product::Etcd(EtcdVersion::V3_7)] {
        let member = FIXTURE.start(product).await;
        let client = member.client();
        for (key, value) in [("k1", "c"), ("k2", "b"), ("k3", "d"), ("k2", "a")] {
            client.put(key, value).await.expect("a put");
        }
        let mut result = Vec::new();
        for target in [
            SortTarget::Key,
            SortTarget::Version,
            SortTarget::Create,
            SortTarget::Mod,
            SortTarget::Value,
        ] {
            for keys_only in [false, true] {
                let request = RangeRequest {
                    sort_target: target.into(),
                    keys_only,
                    ..all()
                };
                let chunks = stream_chunks(&client, request).await.expect("pieces");
                let whole: Vec<_> = chunks
                    .into_iter()
                    .map(|chunk| (chunk.kvs, chunk.more, chunk.count))
                    .collect();
                result.push((target, keys_only, whole));
            }
        }
        results.push(result);
    }
    assert_eq!(results[0], results[1]);
}

/// [KV-8], [KV-9], [KV-18]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsupported_stream_requests_are_rejected() {
    let (_member, client) = populated_member().await;
    let order = "RangeStream does not support custom sort orders";
    let filter = "RangeStream does not support revision filters";
    let future = "etcdserver: mvcc: required revision is a future revision";
    type Vary = fn(&mut RangeRequest);
    let refused: [(Vary, Code, &str); 6] = [
        (
            |r| r.key.clear(),
            Code::InvalidArgument,
            "etcdserver: key is not provided",
        ),
        (|r| r.sort_order = SortOrder::Descend.into(), Code::Unimplemented, order),
        (
            |r| {
                r.sort_order = SortOrder::Ascend.into();
                r.sort_target = SortTarget::Mod.into();
            },
            Code::Unimplemented,
            order,
        ),
        (|r| r.min_create_revision = 1, Code::Unimplemented, filter),
        (
            |r| r.sort_order = 7,
            Code::InvalidArgument,
            "etcdserver: invalid sort option",
        ),
        (|r| r.revision = 10_000, Code::OutOfRange, future),
    ];
    for (vary, code, text) in refused {
        let mut request = all();
        vary(&mut request);
        let status = stream_chunks(&client, request).await.expect_err("an error");
        assert_eq!((status.code(), status.message()), (code, text));
    }
}

/// [KV-21]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn compaction_aborts_a_running_stream() {
    let (_member, client) = populated_member().await;
    for number in 0..500 {
        // More data than the connection and the queue can hold.
        client
            .put(format!("k{number:03}"), vec![b'v'; 50_000])
            .await
            .expect("a put");
    }
    let mut kv = client.kv.clone();
    let mut stream = kv.range_stream(all()).await.expect("a stream").into_inner();
    stream.message().await.expect("no error").expect("a piece");
    let now = client
        .put("x", "")
        .await
        .expect("a put")
        .header
        .expect("a header")
        .revision;
    let request = CompactionRequest {
        revision: now,
        physical: false,
    };
    kv.compact(request).await.expect("a compaction");
    let ended = loop {
        match stream.message().await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("the stream was complete"),
            Err(status) => break status,
        }
    };
    assert_eq!(ended.code(), Code::OutOfRange);
}
