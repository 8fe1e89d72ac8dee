//! Floods and decompression bombs: requests that use much memory or time. Each is rejected or ended, memory use stays
//! bounded, and other clients are served.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use fastrand::Rng;
use holdfast_tests::client::Client;
use holdfast_tests::curl::curl;
use holdfast_tests::dynamic_client::{Call, CallProtocol, DynamicClient, all_methods, framed, read_more};
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::http::request;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::ports::free_port;
use holdfast_tests::random::{self, Choices};
use holdfast_tests::raw_grpc::{HEADERS, RawGrpc};
use holdfast_tests::requests;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use prerequisites::require;
use prost::Message;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::tls::{Certificates, TlsMember};

const FIXTURE: Fixture = PRODUCTION
    .single_member("the tests exhaust the resources of one process")
    .plaintext("the tests write to raw sockets");

/// Allowed growth of the server's memory use.
const MEMORY_BYTES_MAX: u64 = 64 << 20;
/// Longer than any timeout of the server.
const TIMEOUT: Duration = Duration::from_secs(90);
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const GRPC: [(&str, &str); 2] = [("content-type", "application/grpc"), ("te", "trailers")];

async fn start(flags: &[&str]) -> (Member, DynamicClient) {
    let member = FIXTURE.start_with(Product::Holdfast, flags).await;
    member.client().put("a", "1").await.expect("a put");
    let connection = DynamicClient::connect(&member.endpoint()).await;
    (member, connection)
}

fn connect(endpoint: &str) -> TcpStream {
    let stream = TcpStream::connect(endpoint).expect("the server listens");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a time-out");
    stream.set_write_timeout(Some(TIMEOUT)).expect("a time-out");
    stream
}

/// Reads until the server closes the connection; returns what it sent.
fn read_to_end(mut stream: TcpStream) -> Vec<u8> {
    let mut data = Vec::new();
    match stream.read_to_end(&mut data) {
        Ok(_) => data,
        Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => data,
        Err(error) => panic!("the server does not close: {error}"),
    }
}

/// The status code of a failed call, from its headers or trailers.
async fn status_of(response: http::Response<h2::RecvStream>) -> String {
    let (head, mut body) = response.into_parts();
    let mut headers = head.headers;
    if !headers.contains_key("grpc-status") {
        while read_more(&mut body, &mut BytesMut::new()).await {}
        let trailers = body.trailers().await.expect("the trailers of a response");
        headers = trailers.expect("trailers");
    }
    let status = headers.get("grpc-status").expect("a status");
    status.to_str().expect("text").to_owned()
}

/// [X1]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn stalled_handshakes_do_not_block_other_clients() {
    const CONNECTIONS: usize = 10_000;
    require!("curl", "openssl");
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("a limit");
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).expect("a higher limit");
    assert!(hard > 11_000, "ulimit -n leaves too few files for this test");
    let certificates = Certificates::new();
    certificates.issue("server", "ca", "server");
    let [certificate, key] = ["server.crt", "server.key"].map(|name| certificates.path(name));
    let secure = TlsMember::start(Product::Holdfast, &["--cert-file", &certificate, "--key-file", &key]);
    let trusting = certificates.curl_tls_args("ca", None);
    secure.request_with_retry(&trusting, "/version").await;
    let before = secure.member.resident_bytes();
    let endpoint = secure.url.trim_start_matches("https://").to_owned();
    let mut silent = Vec::new();
    for number in 1..=CONNECTIONS {
        silent.push(connect(&endpoint));
        if number % 2_000 == 0 {
            let response = secure.request(&trusting, "/version").expect("served");
            assert_eq!(response.status, 200, "after {number} connections");
        }
    }
    let more = secure.member.resident_bytes().saturating_sub(before);
    // A handshake takes 29 KiB, so all of them would take 280 MiB.
    assert!(more < MEMORY_BYTES_MAX, "{more} more bytes for idle connections");
    // The server closes a silent connection, although no later one has displaced it.
    let last = silent.pop().expect("many");
    assert_eq!(read_to_end(last), b"");
}

/// Rejected messages must release their share of the connection's flow-control window.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_messages_release_flow_control_window() {
    let (_member, connection) = start(&[]).await;
    let refused = framed(0, &[0; 16_000]);
    let all = async {
        // The messages add up to twice the flow-control window.
        for _ in 0..2_200 {
            let path = "/etcdserverpb.Lease/LeaseKeepAlive";
            let response = connection.try_send(path, &GRPC, refused.clone()).await;
            assert_eq!(response.expect("an answer").status(), 200);
        }
    };
    let ended = tokio::time::timeout(Duration::from_secs(60), all).await;
    ended.expect("the connection still takes requests");
}

/// The fast path buffers the message, and passes it on because it is longer than announced. Only then are all headers
/// parsed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_with_an_invalid_header_release_flow_control_window() {
    let (member, _) = start(&[]).await;
    let mut connection = RawGrpc::connect(&member.endpoint(), 1 << 16);
    let message = vec![0_u8; 16_000];

    // The messages add up to more than the window. The server closes a connection that exceeds it.
    for _ in 0..1_200 {
        let stream = connection.open("KV/Put", &[("note", "a\x7fb")]);
        connection.announce(stream, 1);
        connection.send(stream, &message);
        assert!(connection.wait_for(HEADERS, stream).is_last);
    }
}

/// [X2]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn incomplete_requests_time_out() {
    let (member, connection) = start(&[]).await;
    let endpoint = member.endpoint();
    let send = |data: &[u8]| {
        let mut stream = connect(&endpoint);
        stream.write_all(data).expect("sent");
        stream
    };
    let nothing = send(b"");
    let preface = send(&PREFACE[..10]);
    let headers = send(b"POST /v3/kv/range HTTP/1.1\r\nHost: x\r\n");
    let body = send(b"POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: 99\r\n\r\n{");
    let stream = send(b"POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: 99\r\n\r\n{");
    let part: Bytes = framed(0, &[0; 100]).slice(..50);
    let unfinished = connection.try_send_part("/etcdserverpb.KV/Put", &GRPC, part.clone());
    let of_stream = connection.try_send_part("/etcdserverpb.Watch/Watch", &GRPC, part);
    let (unfinished, of_stream) = tokio::join!(unfinished, of_stream);
    assert_eq!(status_of(unfinished.expect("a response")).await, "4");
    assert_eq!(status_of(of_stream.expect("a response")).await, "4");
    tokio::task::spawn_blocking(move || {
        assert_eq!(read_to_end(nothing), b"");
        assert_eq!(read_to_end(preface), b"");
        read_to_end(headers);
        let data = read_to_end(body);
        let data = String::from_utf8_lossy(&data);
        assert!(data.starts_with("HTTP/1.1 504 "), "{data}");
        read_to_end(stream);
    })
    .await
    .expect("no panic");
    member.client().put("a", "2").await.expect("a put");
}

/// [X2]: a request that announces a too large size is rejected before its body is sent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_bodies_are_rejected_early() {
    let peer = format!("127.0.0.1:{}", free_port());
    let peer_url = format!("http://{peer}");
    let (member, _) = start(&["--listen-peer-urls", &peer_url]).await;
    let before = member.resident_bytes();
    let status = member.client().status().await;
    let cluster = status.header.expect("a header").cluster_id;
    let of_peer = |path: &str, length: u64| {
        format!(
            "POST {path} HTTP/1.1\r\nHost: x\r\nX-Etcd-Cluster-ID: {cluster:x}\r\n\
             X-Server-Version: 3.5.0\r\nX-Min-Cluster-Version: 3.0.0\r\n\
             Content-Length: {length}\r\n\r\n"
        )
    };
    let tebibyte = 1u64 << 40;
    let json = format!("POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: {tebibyte}\r\n\r\n");
    let mut snapshot = of_peer("/raft/snapshot", tebibyte).into_bytes();
    snapshot.extend(tebibyte.to_be_bytes());
    let cases = [
        (member.endpoint(), json.into_bytes(), "429"),
        (peer.clone(), of_peer("/raft", tebibyte).into_bytes(), "400"),
        (peer, snapshot, "400"),
    ];
    for (endpoint, data, expected) in cases {
        let mut stream = connect(&endpoint);
        stream.write_all(&data).expect("sent");
        let mut response = [0; 12];
        stream.read_exact(&mut response).expect("a response");
        let response = String::from_utf8_lossy(&response).into_owned();
        assert_eq!(response, format!("HTTP/1.1 {expected}"));
    }
    let more = member.resident_bytes().saturating_sub(before);
    assert!(more < MEMORY_BYTES_MAX, "{more} bytes");
}

/// Some clients end a request with a separate frame, and large messages span several frames.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_can_be_split_across_frames() {
    let (member, connection) = start(&[]).await;
    let client = member.client();
    for (bytes, cuts) in [(20, 40), (200_000, 3)] {
        for cut in 0..cuts {
            let value = vec![b'a' + cut as u8; bytes];
            let put = requests::put("pieces", value.clone());
            let body = framed(0, &put.encode_to_vec());
            let at = body.len().min(cut * bytes / 20);
            let chunks = [body.slice(..at), body.slice(at..)];
            let response = connection
                .try_send_chunks("/etcdserverpb.KV/Put", &GRPC, &chunks)
                .await
                .expect("an answer");
            assert_eq!(status_of(response).await, "0", "{bytes} bytes cut at {at}");
            let found = client.value_of("pieces").await;
            assert_eq!(found.as_deref(), Some(&value[..]), "cut at {at}");
        }
    }
}

/// An HTTP/2 frame.
fn frame(kind: u8, flags: u8, stream: u32, content: &[u8]) -> Vec<u8> {
    let length = u32::try_from(content.len()).expect("small").to_be_bytes();
    let head = [&length[1..], &[kind, flags], &stream.to_be_bytes()].concat();
    [&head, content].concat()
}

/// Sends frames until the server closes the connection; returns whether it did so before all were sent.
fn flood(endpoint: &str, frames: impl Iterator<Item = Vec<u8>>) -> bool {
    let mut stream = connect(endpoint);
    let settings = frame(4, 0, 0, &[]);
    stream.write_all(&[PREFACE, &settings].concat()).expect("sent");
    // Discards the server's output, so that the server never blocks on writing.
    let mut reading = stream.try_clone().expect("a second handle");
    let reader = std::thread::spawn(move || {
        let mut bytes = [0; 65_536];
        while reading.read(&mut bytes).is_ok_and(|read| read > 0) {}
    });
    let mut is_refused = false;
    for frame in frames {
        is_refused = stream.write_all(&frame).is_err();
        if is_refused {
            break;
        }
    }
    drop(stream.shutdown(std::net::Shutdown::Both));
    reader.join().expect("no panic");
    is_refused
}

/// [X3]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frame_floods_close_the_connection() {
    const HEADERS: u8 = 1;
    const RESET: u8 = 3;
    const CONTINUATION: u8 = 9;
    const END_HEADERS: u8 = 4;
    /// The headers: POST, http, /, and an authority.
    const BLOCK: &[u8] = b"\x83\x86\x84\x41\x01x";
    let (member, _) = start(&[]).await;
    let before = member.resident_bytes();
    let streams = || (0u32..).map(|number| 2 * number + 1);
    // A thousand frames in each write, so that they arrive together.
    let rapid = (0..1_000u32).map(|batch| {
        let streams = streams().skip(batch as usize * 1_000).take(1_000);
        streams
            .flat_map(|stream| {
                let begun = frame(HEADERS, END_HEADERS, stream, BLOCK);
                let canceled = frame(RESET, 0, stream, &8u32.to_be_bytes());
                [begun, canceled].concat()
            })
            .collect()
    });
    let begun = || std::iter::once(frame(HEADERS, 0, 1, BLOCK));
    // An 8 kB header that is not added to the compression table.
    let large = [&b"\x00\x01x\x7f\xc1\x3e"[..], &[b'y'; 8_128]].concat();
    let large = begun().chain(std::iter::repeat_n(frame(CONTINUATION, 0, 1, &large), 20_000));
    let empty = begun().chain(std::iter::repeat_n(frame(CONTINUATION, 0, 1, &[]), 10_000_000));
    let endpoint = member.endpoint();
    assert!(flood(&endpoint, rapid), "a million streams were reset");
    assert!(flood(&endpoint, large), "the server read 160 MB of headers");
    assert!(flood(&endpoint, empty), "the server read endless headers");
    let more = member.resident_bytes().saturating_sub(before);
    assert!(more < MEMORY_BYTES_MAX, "{more} more bytes after floods");
    member.client().put("a", "2").await.expect("a put");
}

/// [X4]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn large_responses_wait_for_memory_budget() {
    const VALUE_BYTES: usize = 512 << 10;
    const VALUES: usize = 8;
    /// One client's share is enough for two responses, but not for three.
    const BUDGET_BYTES: u64 = 15 << 20;
    let budget = BUDGET_BYTES.to_string();
    let (member, _) = start(&["--answer-memory-bytes", &budget]).await;
    let client = member.client();
    for number in 0..VALUES {
        let value = vec![b'v'; VALUE_BYTES];
        client.put(format!("k{number}"), value).await.expect("a put");
    }
    let all = json!({"key": "aw==", "range_end": "bA=="});
    // Loads the database into memory before the measurement.
    let connection = DynamicClient::connect(&member.endpoint()).await;
    assert!(connection.call(&Call::new("etcdserverpb.KV/Range", &all)).await.is_ok);
    let txn = json!({"success": [{"request_range": all}]});
    let before = member.resident_bytes();
    let cases = [
        (CallProtocol::Grpc, 100, "etcdserverpb.KV/Range", &all),
        (CallProtocol::Grpc, 100, "etcdserverpb.KV/Txn", &txn),
        (CallProtocol::Json, 100, "etcdserverpb.KV/Range", &all),
    ];
    for (protocol, readers, method, request) in cases {
        let peak = read_slowly(&member, protocol, readers, method, request).await;
        let more = peak.saturating_sub(before);
        // In addition, one response may be encoded while another is being sent.
        let bound = BUDGET_BYTES + 2 * MEMORY_BYTES_MAX;
        assert!(
            more < bound,
            "{more} more bytes for {readers} readers of {method}, {protocol:?}"
        );
    }
}

/// [X4] If a stalled reader kept its share of the memory budget, a stalled or malicious client would block the large
/// reads of all other clients.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn stalled_reader_releases_memory_budget_to_waiting_readers() {
    let (member, _) = start(&["--answer-memory-bytes", &(4 << 20).to_string()]).await;
    let client = member.client();
    for number in 0..6 {
        let value = vec![b'v'; 1 << 20];
        client.put(format!("k{number}"), value).await.expect("a put");
    }
    let all = json!({"key": "aw==", "range_end": "bA=="});
    for protocol in [CallProtocol::Grpc, CallProtocol::Json] {
        let mut call = Call::new("etcdserverpb.KV/Range", &all);
        call.protocol = protocol;
        let stalled = DynamicClient::connect(&member.endpoint()).await;
        let untaken = stalled.start_call(&call).await;
        let other = DynamicClient::connect(&member.endpoint()).await;
        assert!(other.call(&call).await.is_ok, "{protocol:?}");
        drop(untaken);
    }
    member.wait_for_log_line("too slowly while others wait", 0).await;
}

/// Starts readers that read nothing until two of them have a response; then all continue. Returns the highest memory
/// use of the server.
async fn read_slowly(
    member: &Member,
    protocol: CallProtocol,
    readers: usize,
    method: &'static str,
    request: &Value,
) -> u64 {
    let (begun, mut begins) = tokio::sync::mpsc::unbounded_channel();
    let go = std::sync::Arc::new(tokio::sync::Notify::new());
    let mut reading = JoinSet::new();
    for _ in 0..readers {
        let connection = DynamicClient::connect(&member.endpoint()).await;
        let (request, begun, go) = (request.clone(), begun.clone(), go.clone());
        reading.spawn(async move {
            let mut call = Call::new(method, &request);
            call.protocol = protocol;
            let response = connection.start_call(&call).await;
            begun.send(()).expect("the receiver exists");
            go.notified().await;
            go.notify_one();
            // On a slow machine, the last readers exceed the server's time limit for waiting.
            let is_refused = response.status() == http::StatusCode::TOO_MANY_REQUESTS
                || response.headers().get("grpc-status").is_some_and(|code| code == "8");
            let mut body = response.into_body();
            let mut bytes = 0;
            let mut chunk = BytesMut::new();
            while read_more(&mut body, &mut chunk).await {
                bytes += chunk.len();
                chunk.clear();
            }
            (!is_refused).then_some(bytes)
        });
    }
    for _ in 0..2 {
        begins.recv().await.expect("a response");
    }
    // Small requests are served while large responses wait.
    member.client().put("a", "3").await.expect("a put");
    let mut peak = member.resident_bytes();
    go.notify_one();
    let mut whole = 0;
    while let Some(bytes) = reading.join_next().await {
        peak = peak.max(member.resident_bytes());
        let Some(bytes) = bytes.expect("no panic") else {
            continue;
        };
        assert!(bytes > 4 << 20, "{bytes} bytes of a response");
        whole += 1;
    }
    // The budget holds two responses, so the others have waited.
    assert!(whole > 4, "only {whole} of {readers} readers were served");
    peak
}

/// A transaction with `count` empty operations of two bytes each.
fn empty_operations(count: usize) -> Bytes {
    framed(0, &[0x12, 0].repeat(count))
}

/// [X5]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn txn_limits_are_checked_before_decoding() {
    const DEPTH_MAX: usize = 40;
    let (mut member, connection) = start(&[]).await;
    let put = json!({"request_put": {"key": "eA==", "value": "eQ=="}});
    let nested = |depth: usize| {
        (0..depth).fold(
            json!({"success": [put]}),
            |txn, _| json!({"success": [{"request_txn": txn}]}),
        )
    };
    for protocol in [CallProtocol::Grpc, CallProtocol::Json] {
        let ask = async |request: &Value| {
            let mut call = Call::new("etcdserverpb.KV/Txn", request);
            call.protocol = protocol;
            connection.call(&call).await
        };
        let deep = ask(&nested(DEPTH_MAX)).await;
        assert!(deep.is_ok, "{protocol:?}: {}", deep.text);
        let refused = ask(&nested(DEPTH_MAX + 1)).await;
        assert!(
            refused.text.contains("too many operations in txn request"),
            "{protocol:?}: {}",
            refused.text
        );
        let list: Vec<&Value> = vec![&put; 100];
        let wide: Vec<Value> = vec![json!({"request_txn": {"failure": list}}); 100];
        let refused = ask(&json!({"success": wide})).await;
        assert!(
            refused.text.contains("too many operations in txn request"),
            "{protocol:?}: {}",
            refused.text
        );
    }
    let before = member.resident_bytes();
    let mut calls = JoinSet::new();
    for _ in 0..20 {
        let connection = DynamicClient::connect(&member.endpoint()).await;
        calls.spawn(async move {
            let many = empty_operations(1_000_000);
            let response = connection.try_send("/etcdserverpb.KV/Txn", &GRPC, many).await;
            assert_eq!(status_of(response.expect("a response")).await, "3");
            let many = format!(r#"{{"success":[{}{{}}]}}"#, "{},".repeat(1_000_000));
            let json = [("content-type", "application/json")];
            let response = connection.try_send("/v3/kv/txn", &json, many.into()).await;
            assert_eq!(response.expect("a response").status(), 400);
        });
    }
    while let Some(done) = calls.join_next().await {
        done.expect("no panic");
    }
    let more = member.resident_bytes().saturating_sub(before);
    assert!(more < 3 * MEMORY_BYTES_MAX, "{more} more bytes for rejected requests");
    // Every accepted request can be read from the log again.
    member.kill_process();
    member.launch();
    member.wait_until_ready().await;
    let value = member.client().value_of("x").await;
    assert_eq!(value.as_deref(), Some(&b"y"[..]));
}

/// Bytes that look like a message, with random fields.
fn random_message(rng: &mut Rng, depth: u32) -> Vec<u8> {
    let mut message = Vec::new();
    for _ in 0..rng.u64(..5) {
        let field = rng.pick(&[1u8, 2, 3, 4, 5, 6, 7, 11, 15]);
        match rng.u64(..6) {
            0..2 => {
                message.push(field << 3);
                let number = rng.pick(&[0, 1, 2, 9, 77, u64::MAX, 1 << 31, 1 << 63]);
                prost::encoding::encode_varint(number, &mut message);
            }
            2..5 => {
                let inner = match rng.u64(..3) {
                    0 if depth > 0 => random_message(rng, depth - 1),
                    1 => b"\xff\xfe\0".to_vec(),
                    _ => b"name".to_vec(),
                };
                message.push(field << 3 | 2);
                prost::encoding::encode_varint(inner.len() as u64, &mut message);
                message.extend(inner);
            }
            _ => {
                message.push(field << 3 | rng.pick(&[1, 3, 5, 6, 7]));
                message.extend([0xff; 8]);
            }
        }
    }
    message
}

/// The metric series that count calls.
fn call_series(member: &Member) -> Vec<String> {
    let metrics = request("GET", &member.endpoint(), "/metrics").body;
    let names = metrics
        .lines()
        .filter_map(|line| line.rsplit_once(' '))
        .map(|(name, _)| name.to_owned());
    names
        .filter(|name| name.contains('{') && !name.contains("client_api_version"))
        // These series start with the first request of each kind.
        .filter(|name| !name.starts_with("etcd_server_request_duration_seconds"))
        .filter(|name| !name.starts_with("etcd_server_apply_duration_seconds"))
        // Keys are counted by prefix some time after they were written.
        .filter(|name| !name.starts_with("holdfast_prefix"))
        .collect()
}

/// [X6]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_messages_and_metadata_do_not_crash() {
    let (member, connection) = start(&["--bcrypt-cost", "4"]).await;
    let mut rng = random::generator(random::seed(20_261_127));
    let odd = [
        ("token", &b"\xff\xfe"[..]),
        ("authorization", b"Bearer \xff"),
        ("hasleader", b"\xff"),
        ("client-api-version", b"3.\xff"),
        ("client-api-version", b"of-nobody"),
        ("grpc-timeout", b"\xff"),
        ("grpc-encoding", b"\xff"),
        ("grpc-accept-encoding", b"\xff,,"),
        ("user-agent", b"\xff"),
        ("x-odd-bin", b"*not base64*"),
    ];
    let mut methods: Vec<String> = all_methods().into_iter().collect();
    methods.extend(["etcdserverpb.KV/Odd".to_owned(), "odd.Odd/Odd".to_owned()]);
    // These calls are left out, because they may legitimately block forever.
    methods.retain(|method| !["Lock", "Campaign"].iter().any(|end| method.ends_with(end)));
    let mut before = Vec::new();
    for round in 0..15 {
        for method in &methods {
            let message = framed(0, &random_message(&mut rng, 3));
            let mut headers: Vec<(&str, &[u8])> = vec![("te", b"trailers")];
            if !rng.one_in(20) {
                headers.push(("content-type", b"application/grpc"));
            }
            if rng.one_in(2) {
                headers.push(rng.pick(&odd));
            }
            let response = connection.try_send(&format!("/{method}"), &headers, message).await;
            response.unwrap_or_else(|error| panic!("{method}: {error}"));
        }
        if round == 0 {
            before = call_series(&member);
        }
    }
    assert_eq!(call_series(&member), before, "there are no new label values");
    assert!(!before.iter().any(|name| name.contains("Odd")));
    assert!(!member.log().contains("panic"), "{}", member.log());
    clear_alarms(&member.client()).await;
    member.client().put("a", "2").await.expect("a put");
}

/// Clears the alarms that random messages have raised.
async fn clear_alarms(client: &Client) {
    let mut maintenance = client.maintenance.clone();
    let listed = maintenance.alarm(proto::etcdserverpb::AlarmRequest::default());
    for alarm in listed.await.expect("listed").into_inner().alarms {
        let request = proto::etcdserverpb::AlarmRequest {
            action: proto::etcdserverpb::alarm_request::AlarmAction::Deactivate.into(),
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        };
        maintenance.alarm(request).await.expect("ended");
    }
}

/// [X9]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn decompression_bombs_are_rejected() {
    require!("curl");
    let packed = Command::new("sh")
        .args(["-c", "head -c 268435456 /dev/zero | gzip"])
        .output();
    let bomb = packed.expect("a shell can be run").stdout;
    assert!(bomb.len() < 1 << 20, "{}", bomb.len());
    let (member, _) = start(&[]).await;
    let before = member.resident_bytes();
    for method in all_methods() {
        let connection = DynamicClient::connect(&member.endpoint()).await;
        let headers = [GRPC[0], GRPC[1], ("grpc-encoding", "gzip")];
        let message = framed(1, &bomb);
        let response = connection.try_send(&format!("/{method}"), &headers, message).await;
        let status = status_of(response.expect("a response")).await;
        // The health service accepts no compressed messages.
        let expected = if method.starts_with("grpc.health") { "12" } else { "8" };
        assert_eq!(status, expected, "{method}");
    }
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(file.path(), &bomb).expect("written");
    let data = format!("@{}", file.path().display());
    let url = format!("{}/v3/kv/put", member.url());
    let packed = ["--header", "Content-Encoding: gzip", "--data-binary"];
    let response = curl(&[packed[0], packed[1], packed[2], &data, &url]);
    assert_eq!(response.status, 400, "compressed JSON is rejected");
    let more = member.resident_bytes().saturating_sub(before);
    assert!(more < MEMORY_BYTES_MAX, "{more} more bytes for decompression bombs");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_limits_are_logged_at_the_start() {
    let flags = ["--answer-memory-bytes=67108864"];
    let member = FIXTURE.start_with(Product::Holdfast, &flags).await;
    let line = member.wait_for_log_line("memory limits", 0).await;
    let limits: Value = serde_json::from_str(&line).expect("JSON");
    let available = limits["available-bytes"].as_u64().expect("a number");
    assert!(available < 1 << 50, "{line}");
    assert_eq!(limits["response-bytes"], 64 << 20);
    assert_eq!(limits["unfinished-request-bytes"], available / 8);
    assert_eq!(limits["handshake-bytes"], available / 8);
    assert_eq!(limits["watcher-bytes"], available / 4);
    assert_eq!(limits["snapshot-log-bytes"], (available / 4).max(512 << 20));
}
