//! Protocol behaviour that gRPC libraries expect from a server, beyond the etcd API.

use holdfast_tests::dynamic_client::{DynamicClient, framed};
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::Product;
use holdfast_tests::raw_grpc::{DATA, HEADERS, RawGrpc};
use holdfast_tests::requests;
use holdfast_tests::test_both_products;
use nix::sys::signal::Signal;
use prost::Message;
use proto::etcdserverpb::{LeaseGrantRequest, PutRequest, RangeRequest, StatusRequest};
use proto::holdfastpb::PastLogRequest;
use tonic::codec::CompressionEncoding::Gzip;

const FIXTURE: Fixture = PRODUCTION
    .single_member("a listener does not depend on other members")
    .plaintext("the tests write to raw sockets");

fn put(value_bytes: usize) -> PutRequest {
    requests::put("k", vec![b'v'; value_bytes])
}

fn get() -> RangeRequest {
    requests::get("k")
}

/// Makes a call with one extra metadata field and returns the response.
async fn call_with(
    connection: &DynamicClient,
    path: &str,
    field: (&str, &str),
    message: &impl Message,
) -> http::Response<h2::RecvStream> {
    let headers = [("content-type", "application/grpc"), ("te", "trailers"), field];
    let response = connection.try_send(path, &headers, framed(0, &message.encode_to_vec()));
    response.await.expect("a response")
}

/// [GR-10] gRPC's C library sends its whole target string as the `:authority`.
async fn any_authority_is_accepted_and_calls_need_no_half_close(product: Product) {
    let member = FIXTURE.start(product).await;
    for authority in ["127.0.0.1:1,127.0.0.1:2", "run%2Fetcd.sock", "#initially=[a]"] {
        let mut raw = RawGrpc::connect(&member.endpoint(), 1 << 20);
        raw.authority = authority.to_owned();
        let stream = raw.open("KV/Put", &[]);
        raw.send(stream, &put(1));
        raw.wait_for(DATA, stream);
        let stream = raw.open("Maintenance/Status", &[]);
        raw.send(stream, &StatusRequest {});
        raw.wait_for(DATA, stream);
    }
}
test_both_products!(
    any_authority_is_accepted_and_calls_need_no_half_close,
    EtcdVersion::V3_7
);

/// [GR-11]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_end_at_their_deadline() {
    let cluster = FIXTURE
        .with_size(2, "pausing one member ends the quorum")
        .cluster(&[Product::Holdfast; 2], &[])
        .await;
    let (member, timeout) = (&cluster.members[0], ("grpc-timeout", "50m"));
    member.client().put("k", vec![b'v'; 100_000]).await.expect("a put");
    // Streams, and a response that the client does not read.
    let mut raw = RawGrpc::connect(&member.endpoint(), 1_000);
    for method in ["Watch/Watch", "Lease/LeaseKeepAlive"] {
        let stream = raw.open(method, &[timeout]);
        assert!(!raw.wait_for(HEADERS, stream).is_last);
        assert!(raw.wait_for(HEADERS, stream).is_last);
    }
    let stream = raw.open("KV/Range", &[("grpc-timeout", "1S")]);
    raw.send(stream, &get());
    let last = std::iter::repeat_with(|| raw.next_frame()).find(|it| it.stream == stream && it.is_last);
    assert_ne!(last.expect("a frame").kind, DATA);
    // Without a quorum and without a deadline, these calls would fail only after the member's own timeout, with
    // `Unavailable`.
    cluster.members[1].signal(Signal::SIGSTOP);
    let connection = DynamicClient::connect(&member.endpoint()).await;
    let grant = LeaseGrantRequest { id: 0, ttl: 5 };
    let responses = [
        call_with(&connection, "/etcdserverpb.KV/Put", timeout, &put(1)).await,
        call_with(&connection, "/etcdserverpb.KV/Range", timeout, &get()).await,
        call_with(&connection, "/etcdserverpb.Lease/LeaseGrant", timeout, &grant).await,
    ];
    cluster.members[1].signal(Signal::SIGCONT);
    for response in responses {
        assert_eq!(response.headers()["grpc-status"], "4");
    }
}

/// [GR-11]
async fn malformed_or_expired_timeout_is_rejected(product: Product) {
    let member = FIXTURE.start(product).await;
    let connection = DynamicClient::connect(&member.endpoint()).await;
    for (timeout, http, grpc) in [("1x", 400, "13"), ("123456789S", 400, "13"), ("0S", 200, "4")] {
        let field = ("grpc-timeout", timeout);
        let response = call_with(&connection, "/etcdserverpb.KV/Put", field, &put(1)).await;
        assert_eq!(response.status(), http, "{product:?}, {timeout}");
        assert_eq!(response.headers()["grpc-status"], grpc, "{product:?}, {timeout}");
    }
    assert_eq!(member.client().value_of("k").await, None);
}
test_both_products!(malformed_or_expired_timeout_is_rejected, EtcdVersion::V3_7);

/// [GR-12]
async fn responses_are_compressed_if_the_request_is(product: Product) {
    let member = FIXTURE.start(product).await;
    let client = member.client();
    client.kv.clone().put(put(1 << 20)).await.expect("a put");
    let mut accepting = client.kv.accept_compressed(Gzip);
    let plain = accepting.range(get()).await.expect("a get");
    assert!(!plain.metadata().contains_key("grpc-encoding"), "{product:?}");
    let mut compressing = accepting.send_compressed(Gzip);
    let compressed = compressing.range(get()).await.expect("a get");
    assert!(compressed.metadata().contains_key("grpc-encoding"), "{product:?}");
    assert_eq!(compressed.into_inner(), plain.into_inner());
    let chunks = compressing.range_stream(get()).await.expect("a stream");
    assert!(chunks.metadata().contains_key("grpc-encoding"), "{product:?}");
    let chunk = chunks.into_inner().message().await.expect("a piece");
    assert_eq!(chunk.and_then(|it| it.range_response).map(|it| it.count), Some(1));
    let mut maintenance = client.maintenance.accept_compressed(Gzip).send_compressed(Gzip);
    let status = maintenance.status(StatusRequest {}).await.expect("a status");
    assert!(status.metadata().contains_key("grpc-encoding"), "{product:?}");
}
test_both_products!(responses_are_compressed_if_the_request_is, EtcdVersion::V3_7);

/// [X6]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_metadata_fails_only_its_own_call() {
    let member = FIXTURE.start(Product::Holdfast).await;
    let connection = DynamicClient::connect(&member.endpoint()).await;
    let large = "~".repeat(100_000);
    let response = call_with(&connection, "/etcdserverpb.KV/Put", ("x-large", &large), &put(1)).await;
    assert_eq!(response.status(), 431);
    let response = call_with(&connection, "/etcdserverpb.KV/Put", ("x-small", "1"), &put(1)).await;
    assert_eq!(response.status(), 200);
}

/// [X6]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_log_stream_starting_after_index_u64_max_does_not_panic() {
    let member = FIXTURE.start(Product::Holdfast).await;
    let connection = DynamicClient::connect(&member.endpoint()).await;
    let request = PastLogRequest {
        after_index: u64::MAX,
        after_term: u64::MAX,
        after_checksum: 0,
    };
    let response = call_with(&connection, "/holdfastpb.Past/Log", ("grpc-timeout", "1S"), &request).await;
    let mut body = response.into_body();
    while let Some(data) = body.data().await {
        data.expect("the stream is not reset");
    }
    assert!(!member.log().contains("panicked"), "{}", member.log());
}
