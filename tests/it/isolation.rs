//! Peer traffic, health checks and metrics are served while clients use up a member's CPU or connections.

use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use holdfast_tests::folder::Folder;
use holdfast_tests::http;
use holdfast_tests::member::{Member, Product, free_port};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

fn has_response(stream: &TcpStream) -> bool {
    stream.set_nonblocking(true).expect("a socket option");
    stream.peek(&mut [0]).is_ok()
}

/// [HT-19]
#[tokio::test]
async fn probes_overtake_queued_client_requests() {
    let [peer, metrics] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    let flags = [
        format!("--listen-peer-urls=http://{peer}"),
        format!("--listen-metrics-urls=http://{metrics}"),
    ];
    let flags = flags.each_ref().map(String::as_str);
    let one_worker = [("TOKIO_WORKER_THREADS", "1")];
    let mut member = Member::spawn_in(Product::Holdfast, Folder::new(), &flags, &one_worker);
    member.wait_until_ready().await;

    // Parsing each of these takes the only worker much longer than all probes together need.
    let txn = format!(r#"{{"success":[{}{{}}]}}"#, "{},".repeat(90_000));
    let length = txn.len();
    let request =
        format!("POST /v3/kv/txn HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n{txn}");
    let send = |_| {
        let mut stream = TcpStream::connect(member.endpoint()).expect("the server listens");
        stream.write_all(request.as_bytes()).expect("sent");
        stream
    };
    let queued: Vec<TcpStream> = (0..100).map(send).collect();
    while !queued.iter().any(has_response) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    for (endpoint, path) in [
        (&peer, "/version"),
        (&metrics, "/readyz"),
        (&member.endpoint(), "/health"),
        (&member.endpoint(), "/metrics"),
    ] {
        assert_eq!(http::request("GET", endpoint, path).status, 200, "{path}");
        assert!(!queued.iter().all(has_response), "{path} has waited");
    }
}
