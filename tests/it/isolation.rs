//! Peer traffic, health checks and metrics are served while clients use up a member's CPU or connections.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::http;
use holdfast_tests::member::Product;
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::ports::free_port;

use crate::configuration::Server;

const FIXTURE: Fixture = PRODUCTION
    .single_member("the tests exhaust the resources of one process")
    .plaintext("the tests write to raw sockets");

const POLL_INTERVAL: Duration = Duration::from_millis(10);

fn has_response(stream: &TcpStream) -> bool {
    stream.set_nonblocking(true).expect("a socket option");
    stream.peek(&mut [0]).is_ok()
}

/// [HT-19]
#[tokio::test]
async fn health_probes_are_not_blocked_by_queued_client_requests() {
    let [peer, metrics] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    let flags = [
        format!("--listen-peer-urls=http://{peer}"),
        format!("--listen-metrics-urls=http://{metrics}"),
    ];
    let flags = flags.each_ref().map(String::as_str);
    let one_worker = [("TOKIO_WORKER_THREADS", "1")];
    let mut member = FIXTURE.spawn_in(Product::Holdfast, MemberDir::new(), &flags, &one_worker);
    member.wait_until_ready().await;

    // The only worker thread needs much longer to parse all these requests than the probes take in total.
    let txn = format!(r#"{{"success":[{}{{}}]}}"#, "{},".repeat(90_000));
    let length = txn.len();
    let request = format!("POST /v3/kv/txn HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n{txn}");
    let send = |_| {
        let mut stream = TcpStream::connect(member.endpoint()).expect("the server listens");
        stream.write_all(request.as_bytes()).expect("sent");
        stream
    };
    let queued: Vec<TcpStream> = (0..100).map(send).collect();
    while !queued.iter().any(has_response) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    // With a shared runtime, a single probe might get through, but not many in a row.
    let probes = [
        (&peer, "/version"),
        (&metrics, "/readyz"),
        (&member.endpoint(), "/health"),
        (&member.endpoint(), "/metrics"),
    ];
    for (endpoint, path) in probes.repeat(25) {
        assert_eq!(http::request("GET", endpoint, path).status, 200, "{path}");
        assert!(!queued.iter().all(has_response), "{path} has waited");
    }
}

/// A connection that has received a response; `None` if the server has refused or closed it.
fn served_connection(endpoint: &str, request: &str) -> Option<TcpStream> {
    let mut stream = TcpStream::connect(endpoint).ok()?;
    let timeout = Some(Duration::from_secs(60));
    stream.set_read_timeout(timeout).expect("a socket option");
    stream.write_all(request.as_bytes()).ok()?;
    let read = stream.read_exact(&mut [0]).map_err(|error| error.kind());
    assert_ne!(read, Err(ErrorKind::WouldBlock), "neither served nor refused");
    read.ok().map(|()| stream)
}

/// [GR-9]
#[test]
fn connection_limit_refuses_clients_but_not_peers_or_monitoring() {
    exceed_connection_limit("GET /version HTTP/1.1\r\nHost: x\r\n\r\n");
}

#[test]
fn websockets_count_as_connections() {
    exceed_connection_limit(
        "GET /v3/watch HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n",
    );
}

fn exceed_connection_limit(request: &str) {
    const FILES: usize = 200;
    let dir = MemberDir::new();
    let [client, peer, metrics] = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let log = dir.sibling_path("log");
    let mut command = Command::new("sh");
    command
        .args(["-c", &format!("ulimit -n {FILES} && exec \"$@\""), "-"])
        .arg(Product::Holdfast.program())
        .arg("--data-dir")
        .arg(dir.data())
        .arg(format!("--listen-client-urls=http://{client}"))
        .arg(format!("--advertise-client-urls=http://{client}"))
        .arg(format!("--listen-peer-urls=http://{peer}"))
        .arg(format!("--listen-metrics-urls=http://{metrics}"))
        .stderr(File::create(&log).expect("a file"));
    let mut server = Server(command.spawn().expect("the server can be run"));
    let logged = || fs::read_to_string(&log).expect("a log");
    let mut wait_until_served = || {
        loop {
            if let Some(stream) = served_connection(&client, request) {
                return stream;
            }
            let ended = server.0.try_wait().expect("the exit status of a child");
            assert_eq!(ended, None, "{}", logged());
            std::thread::sleep(POLL_INTERVAL);
        }
    };

    let mut held = vec![wait_until_served()];
    held.extend((0..FILES).filter_map(|_| served_connection(&client, request)));
    assert!(held.len() < FILES / 2, "{} connections", held.len());
    for _ in 0..3 {
        assert_eq!(http::request("GET", &metrics, "/livez").status, 200);
        assert_eq!(http::request("GET", &peer, "/version").status, 200);
    }
    let warnings = logged().matches("too many connections").count();
    assert!((1..FILES / 4).contains(&warnings), "{}", logged());

    held.clear();
    wait_until_served();
}
