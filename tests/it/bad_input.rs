//! Invalid requests: they get a clear response, memory stays bounded, and the server keeps running.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use bytes::Bytes;
use holdfast_tests::curl::curl;
use holdfast_tests::dynamic_client::framed;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::requests;
use holdfast_tests::test_both_products;
use prerequisites::require;

const FIXTURE: Fixture = PRODUCTION
    .single_member("a listener does not depend on other members")
    .plaintext("the tests write to raw sockets");

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Allowed growth of the server's memory use.
const MEMORY_BYTES_MAX: u64 = 64 << 20;

/// A gRPC call with a raw message. The response may arrive, and the stream may be reset, before the whole body is sent.
async fn try_call(
    member: &Member,
    path: &str,
    body: &[u8],
    header: (&str, &str),
) -> Result<http::Response<h2::RecvStream>, h2::Error> {
    let connection = tokio::net::TcpStream::connect(member.endpoint()).await;
    let handshake = h2::client::handshake(connection.expect("the server listens")).await;
    let (client, connection) = handshake.expect("the server speaks HTTP/2");
    tokio::spawn(connection);
    let request = http::Request::post(format!("{}{path}", member.url()))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header(header.0, header.1)
        .body(())
        .expect("a request");
    let (response, mut sending) = client.ready().await?.send_request(request, false)?;
    drop(sending.send_data(Bytes::copy_from_slice(body), true));
    response.await
}

/// Like [`try_call`]; returns the status and its message.
async fn call(member: &Member, path: &str, body: &[u8], header: (&str, &str)) -> (String, String) {
    let response = try_call(member, path, body, header)
        .await
        .unwrap_or_else(|error| panic!("no response from {path}: {error}"));
    assert_eq!(response.status(), 200, "{path}");
    let (head, mut body) = response.into_parts();
    let mut headers = head.headers;
    if !headers.contains_key("grpc-status") {
        while let Some(data) = body.data().await {
            data.expect("the rest of the response");
        }
        let trailers = body.trailers().await.expect("the trailers of a response");
        headers = trailers.expect("trailers");
    }
    let text = |name| {
        headers
            .get(name)
            .map(|value| value.to_str().expect("text"))
            .unwrap_or("")
            .to_owned()
    };
    let message = text("grpc-message").replace("%20", " ").replace("%22", "\"");
    (text("grpc-status"), message)
}

/// [GR-2], [GR-6], [GR-1]
async fn malformed_calls_return_a_clear_status(product: Product) {
    let member = FIXTURE.start(product).await;
    let plain = ("x-nothing", "1");
    let put = "/etcdserverpb.KV/Put";
    let unknown = call(&member, "/etcdserverpb.KV/Nonsense", &framed(0, b""), plain).await;
    let text = "unknown method Nonsense for service etcdserverpb.KV";
    assert_eq!(unknown, ("12".to_owned(), text.to_owned()), "{product:?}");
    let unknown = call(&member, "/nonsense.Service/Put", &framed(0, b""), plain).await;
    let text = "unknown service nonsense.Service";
    assert_eq!(unknown, ("12".to_owned(), text.to_owned()), "{product:?}");
    let zstd = ("grpc-encoding", "zstd");
    let encoded = call(&member, put, &framed(0, b""), zstd).await;
    let text = "grpc: Decompressor is not installed for grpc-encoding \"zstd\"";
    assert_eq!(encoded, ("12".to_owned(), text.to_owned()), "{product:?}");
    let (code, _) = call(&member, put, &framed(0, b"\xff\xff\xff"), plain).await;
    assert_eq!(code, "13", "{product:?}: no message at all");
    let large = [&[0][..], &(64u32 << 20).to_be_bytes(), &[0; 1000]].concat();
    let refused = call(&member, put, &large, plain).await;
    let text = "grpc: received message larger than max (67108864 vs. 2097152)";
    assert_eq!(refused, ("8".to_owned(), text.to_owned()), "{product:?}");
    member.client().put("still", "there").await.expect("a put");
}
test_both_products!(malformed_calls_return_a_clear_status);

/// [GR-3], [GR-4], [GR-8]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_and_garbage_connections_do_not_affect_others() {
    let member = FIXTURE.start(Product::subject()).await;
    member.client().put("a", "1").await.expect("a put");
    let before = member.resident_bytes();
    let mut held = Vec::new();
    for number in 0..300 {
        let mut stream = TcpStream::connect(member.endpoint()).expect("the server listens");
        match number % 4 {
            // An idle connection.
            0 => {}
            // An incomplete request.
            1 => stream.write_all(PREFACE).expect("sent"),
            2 => stream
                .write_all(b"POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: 99999\r\n\r\n{")
                .expect("sent"),
            _ => stream.write_all(&[0xff; 1000]).expect("sent"),
        }
        held.push(stream);
    }
    member.client().put("a", "2").await.expect("a put");
    let more = member.resident_bytes().saturating_sub(before);
    assert!(more < MEMORY_BYTES_MAX, "{more} more bytes for 300 connections");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn header_and_byte_floods_are_rejected() {
    let member = FIXTURE.start(Product::subject()).await;
    member.client().put("a", "1").await.expect("a put");
    let before = member.resident_bytes();
    for _ in 0..20 {
        let mut stream = TcpStream::connect(member.endpoint()).expect("the server listens");
        stream
            .set_write_timeout(Some(Duration::from_secs(5)))
            .expect("a time-out");
        stream
            .set_read_timeout(Some(Duration::from_secs(5)))
            .expect("a time-out");
        stream.write_all(b"GET /version HTTP/1.1\r\nHost: x\r\n").expect("sent");
        let line = format!("X-Flood: {}\r\n", "y".repeat(8000));
        // The server must stop reading or close the connection long before 100 MB.
        let sent = (0..12_500)
            .take_while(|_| stream.write_all(line.as_bytes()).is_ok())
            .count();
        assert!(sent < 12_500, "the server read the whole flood");
        let _ = stream.read(&mut [0; 1]);
    }
    let huge = "x".repeat(200_000);
    let header = ("x-huge", huge.as_str());
    let response = try_call(&member, "/etcdserverpb.KV/Put", &framed(0, b""), header).await;
    // The server either responds with 431 or closes the connection.
    let refused = response.map_or(true, |response| response.status() == 431);
    assert!(refused, "a header of 200 kB is rejected");
    let more = member.resident_bytes().saturating_sub(before);
    assert!(more < MEMORY_BYTES_MAX, "{more} more bytes after the flood");
    member.client().put("a", "2").await.expect("a put");
}

/// [KV-45]: the request is a transaction filled with ranges, none of which is executed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_of_very_many_ranges_is_refused() {
    let member = FIXTURE.start(Product::subject()).await;
    let client = member.client();
    let range = requests::op_range("a", "");
    let request = |count: usize| requests::txn(vec![range.clone(); count]);
    let refused = client.txn(request(200_000)).await.expect_err("too many");
    assert_eq!(refused.message(), "etcdserver: too many operations in txn request");
    let refused = client.txn(request(1_000_000)).await.expect_err("too large");
    assert_eq!(refused.code(), tonic::Code::ResourceExhausted, "{refused:?}");
    client.put("a", "1").await.expect("a put");
}

/// Deeply nested JSON, and bodies without an end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn gateway_rejects_malformed_json() {
    require!("curl");
    let member = FIXTURE.start(Product::subject()).await;
    let url = format!("{}/v3/kv/txn", member.url());
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let deep = format!(
        "{}{}",
        r#"{"success":[{"request_txn":"#.repeat(50_000),
        "}]}".repeat(50_000)
    );
    for body in [deep, "[".repeat(1_000_000), "\"".to_owned(), "\u{0}".to_owned()] {
        std::fs::write(file.path(), &body).expect("written");
        let data = format!("@{}", file.path().display());
        let response = curl(&["--data-binary", &data, &url]);
        assert_eq!(response.status, 400, "{:.40}", body);
        assert_eq!(response.json()["code"], 3, "{:.40}", body);
    }
    member.client().put("a", "1").await.expect("a put");
}

/// [GR-1]
async fn grpc_calls_require_post_and_grpc_content_type(product: Product) {
    let member = FIXTURE.start(product).await;
    let connection = tokio::net::TcpStream::connect(member.endpoint()).await;
    let handshake = h2::client::handshake(connection.expect("the server listens")).await;
    let (client, connection) = handshake.expect("the server speaks HTTP/2");
    tokio::spawn(connection);
    for (method, content_type, expected) in [
        ("GET", "application/grpc", 405),
        ("POST", "application/grpc-web", 415),
        ("POST", "application/grpc+proto", 200),
    ] {
        let request = http::Request::builder()
            .method(method)
            .uri(format!("{}/etcdserverpb.Maintenance/Status", member.url()))
            .header("content-type", content_type)
            .body(())
            .expect("a request");
        let mut client = client.clone().ready().await.expect("a connection");
        let (response, mut body) = client.send_request(request, false).expect("sent");
        drop(body.send_data(framed(0, b""), true));
        let status = response.await.expect("a response").status();
        assert_eq!(status, expected, "{product:?}: {method} {content_type}");
    }
}
test_both_products!(grpc_calls_require_post_and_grpc_content_type);
