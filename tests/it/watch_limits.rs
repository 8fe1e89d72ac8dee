//! The size of watch responses, their compression, and the memory that they take.

use std::time::Duration;

use bytes::BytesMut;
use holdfast_tests::dynamic_client::{DynamicClient, framed, read_more};
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::watch_session::{WatchSession, watch};
use prost::Message;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{WatchRequest, WatchResponse};
use tonic::codec::CompressionEncoding::Gzip;

const FIXTURE: Fixture = PRODUCTION.single_member("the tests exhaust the resources of one process");

/// The default message size limit of gRPC clients.
const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// A member whose key `k` has this many revisions.
async fn member_with_history(flags: &[&str], revisions: usize, value_bytes: usize) -> Member {
    let member = FIXTURE.start_with(Product::Holdfast, flags).await;
    let client = member.client();
    for _ in 0..revisions {
        let put = client.put("k", vec![b'v'; value_bytes]).await;
        put.expect("a put");
    }
    member
}

fn replay() -> WatchRequest {
    WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(watch("k", "", 1))),
    }
}

/// Replays the history on a new connection.
async fn raw_replay(member: &Member, encoding: &str) -> (DynamicClient, h2::RecvStream) {
    let connection = DynamicClient::connect(&member.endpoint()).await;
    let headers = [
        ("content-type", "application/grpc"),
        ("te", "trailers"),
        ("grpc-encoding", encoding),
    ];
    let request = framed(0, &replay().encode_to_vec());
    let response = connection.try_send("/etcdserverpb.Watch/Watch", &headers, request);
    let body = response.await.expect("a response").into_body();
    (connection, body)
}

/// Like `raw_replay`, but stops reading within the first events.
async fn stalled_replay(member: &Member, encoding: &str) -> (DynamicClient, h2::RecvStream) {
    let (connection, mut body) = raw_replay(member, encoding).await;
    let mut received = BytesMut::new();
    while received.len() < 1000 {
        assert!(read_more(&mut body, &mut received).await);
    }
    (connection, body)
}

fn revisions(response: &WatchResponse) -> impl Iterator<Item = i64> {
    response
        .events
        .iter()
        .map(|event| event.kv.as_ref().expect("a pair").mod_revision)
}

/// [WA-24]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn catch_up_responses_fit_the_default_message_limit() {
    let member = member_with_history(&[], 6, 1_000_000).await;
    let mut stream = WatchSession::open(&member.client(), watch("k", "", 1)).await;
    let mut received = Vec::new();
    while received.len() < 6 {
        let response = stream.next().await;
        assert!(response.encoded_len() <= MESSAGE_BYTES_MAX);
        received.extend(revisions(&response));
    }
    assert_eq!(received, [2, 3, 4, 5, 6, 7]);
}

/// [X4]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_unsynced_watchers_respect_memory_limit_and_do_not_block_others() {
    const REVISIONS: usize = 300;
    let member = member_with_history(&["--answer-memory-bytes=8388608"], REVISIONS, 10_000).await;
    let before = member.resident_bytes();
    let mut stalled = Vec::new();
    for _ in 0..60 {
        stalled.push(stalled_replay(&member, "identity").await);
    }
    // Without the limit, the stalled replays take 180 MB.
    let more = member.resident_bytes().saturating_sub(before);
    assert!(more < 100 << 20, "{more} more bytes");
    let mut stream = WatchSession::open(&member.client(), watch("k", "", 1)).await;
    let mut received = Vec::new();
    while received.len() < REVISIONS {
        received.extend(revisions(&stream.next().await));
    }
    assert!(received.into_iter().eq((2..).take(REVISIONS)));
}

/// [X4] A stream with gzip runs in a task of its own, as the gateway's streams do.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn stalled_unsynced_watcher_releases_memory_budget_to_a_waiting_watcher() {
    let check = async |encoding| {
        let flags = ["--answer-memory-bytes=1048576", "--max-request-bytes=6000000"];
        // The value is too large to be compressed.
        let member = member_with_history(&flags, 1, 5_000_000).await;
        let _stalled = stalled_replay(&member, encoding).await;
        let mut stream = WatchSession::open(&member.client(), watch("k", "", 1)).await;
        stream.created().await;
        let response = stream.next_within(Duration::from_secs(90)).await;
        assert!(revisions(&response.expect("the events")).eq([2]));
        member.wait_for_log_line("too slowly while others wait", 0).await;
    };
    tokio::join!(check("identity"), check("gzip"));
}

/// [GR-2]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_are_compressed_for_a_client_that_sends_gzip() {
    const VALUE_BYTES: usize = 500_000;
    let member = member_with_history(&[], 1, VALUE_BYTES).await;
    let mut client = member.client().watch.send_compressed(Gzip).accept_compressed(Gzip);
    let mut responses = client
        .watch(tokio_stream::once(replay()))
        .await
        .expect("a stream")
        .into_inner();
    let mut next = async || responses.message().await.expect("no error").expect("open");
    assert!(next().await.created);
    let pair = next().await.events.remove(0).kv.expect("a pair");
    assert_eq!(pair.value, vec![b'v'; VALUE_BYTES]);

    let (_connection, mut body) = raw_replay(&member, "gzip").await;
    let mut received = BytesMut::new();
    // The first message confirms the watcher, and is shorter than 256 bytes.
    let second_flag = |bytes: &[u8]| bytes.get(5 + usize::from(*bytes.get(4)?)).copied();
    while second_flag(&received).is_none() {
        assert!(read_more(&mut body, &mut received).await);
    }
    assert_eq!(second_flag(&received), Some(1));
}
