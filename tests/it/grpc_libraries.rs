//! Tests our HTTP/2 server with the Go, Java and Python gRPC libraries, aborting calls at arbitrary points.
//!
//! Each library has a driver in `tests/clients/grpc`, which reads lines such as:
//!
//! ```text
//! /etcdserverpb.KV/Put unary deadline 100 2500
//! ```
//!
//! The driver makes one concurrent call per number, sending the content of the file `message`. A `stream` stays open
//! after its message. The number is the time in microseconds until the call hits its `deadline` or is aborted with
//! `cancel`. When all calls have ended, the driver prints each call's status code and response size, such as `4:0
//! 0:28`.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use holdfast_tests::client::Client;
use holdfast_tests::cluster::retry;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::http;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::requests::{self, range};
use holdfast_tests::tools::{checkout, grpc_client};
use prerequisites::{Need, require};
use prost::Message;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{LeaseKeepAliveRequest, WatchCreateRequest, WatchRequest};
use proto::v3lockpb::LockRequest;
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tonic::{Code, Status};

const FIXTURE: Fixture = PRODUCTION
    .single_member("leaks are measured on one process")
    .plaintext("the libraries' test programs take no certificates");

const PUT: &str = "/etcdserverpb.KV/Put unary";
const RANGE: &str = "/etcdserverpb.KV/Range unary";
const LOCK: &str = "/v3lockpb.Lock/Lock unary";
const WATCH: &str = "/etcdserverpb.Watch/Watch stream";
const RENEW: &str = "/etcdserverpb.Lease/LeaseKeepAlive stream";

/// Number of concurrent calls. This many large values exceed the connection's flow-control window.
const CALLS: u32 = 48;
const LARGE_BYTES: usize = 512 << 10;
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn aborted_grpc_go_calls_leak_nothing() {
    require!(Need::GrpcClients);
    check(Command::new(grpc_client("go/caller"))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn aborted_grpc_java_calls_leak_nothing() {
    require!(Need::GrpcClients, "java");
    let classes = format!("{0}:{0}/*", grpc_client("java").display());
    let mut java = Command::new("java");
    java.args(["-cp", &classes, "Caller"]);
    check(java).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn aborted_grpc_python_calls_leak_nothing() {
    require!(Need::Clients);
    let mut python = Command::new(checkout().join("target/clients/python/bin/python"));
    python.arg(checkout().join("tests/clients/grpc/caller.py"));
    check(python).await;
}

/// [ERR-2]
async fn check(program: Command) {
    let member = FIXTURE.start(Product::subject()).await;
    let client = member.client();
    let (unary, endless) = (unary_calls(), endless_calls(&client).await);
    let mut caller = ClientDriver::start(program, single_connection_proxy(&member).await);
    caller.expect_responses(&unary);

    // Abort times range from before the request is sent until after the response arrives: up to a second, mostly early.
    let early: Vec<_> = (1..=CALLS)
        .map(|number| Duration::from_micros(9) * number.pow(3))
        .collect();
    for (ending, expected) in [("deadline", Code::DeadlineExceeded), ("cancel", Code::Cancelled)] {
        for (method, message, bytes_min) in &unary {
            for (code, bytes) in caller.call(method, message, ending, &early) {
                let is_complete = code == Code::Ok && bytes >= *bytes_min;
                assert!(
                    is_complete || code == expected,
                    "{method}, {ending}: {code:?} with {bytes} bytes"
                );
            }
        }
        for (method, message) in &endless {
            for (code, _) in caller.call(method, message, ending, &early) {
                assert_eq!(code, expected, "{method}, {ending}");
            }
        }
        caller.expect_responses(&unary);
        retry(async || check_no_leaks(&member, &client).await).await;
    }
}

/// Methods and request messages, with the minimum response size.
fn unary_calls() -> [(&'static str, Vec<u8>, usize); 5] {
    let put = |key: &'static str, bytes| requests::put(key, vec![b'v'; bytes]);
    [
        (PUT, put("key/small", 100).encode_to_vec(), 1),
        (PUT, put("key/large", LARGE_BYTES).encode_to_vec(), 1),
        (RANGE, range("key/small", "").encode_to_vec(), 100),
        (RANGE, range("key/large", "").encode_to_vec(), LARGE_BYTES),
        (RANGE, range("key/", "key0").encode_to_vec(), LARGE_BYTES),
    ]
}

/// Methods and messages of calls that the server never ends. `client` takes the lock that one of them waits for.
async fn endless_calls(client: &Client) -> [(&'static str, Vec<u8>); 3] {
    let (holder, waiter) = (1, 2);
    for id in [holder, waiter] {
        let granted = client.grant_lease(id, 3600).await;
        granted.expect("a lease");
    }
    let lock = |lease| LockRequest {
        name: "lock".into(),
        lease,
    };
    let locked = client.lock.clone().lock(lock(holder)).await;
    locked.expect("the lock is free");
    let watch = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "key/small".into(),
            start_revision: 1,
            ..Default::default()
        })),
    };
    [
        (WATCH, watch.encode_to_vec()),
        (RENEW, LeaseKeepAliveRequest { id: holder }.encode_to_vec()),
        (LOCK, lock(waiter).encode_to_vec()),
    ]
}

/// Fails while the member still holds resources for any call.
async fn check_no_leaks(member: &Member, client: &Client) -> Result<(), Status> {
    let candidates = client.range(range("lock/", "lock0")).await?.count;
    let page = http::request("GET", &member.endpoint(), "/metrics").body;
    let sum = |name: &str| {
        page.lines()
            .filter(|line| line.starts_with(name))
            .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
            .reduce(|sum, value| sum + value)
            .expect(name) as i64
    };
    let calls = sum("grpc_server_started_total") - sum("grpc_server_handled_total");
    let left = [
        ("calls", calls),
        ("proposals", sum("etcd_server_proposals_pending")),
        ("streams", sum("etcd_debugging_mvcc_watch_stream_total")),
        ("watchers", sum("etcd_debugging_mvcc_watcher_total")),
        ("candidates for the lock", candidates - 1),
    ];
    if left.iter().all(|(_, count)| *count == 0) {
        Ok(())
    } else {
        Err(Status::unknown(format!("left: {left:?}")))
    }
}

/// A proxy to the member that accepts a single connection. Otherwise libraries would hide a broken connection by
/// reconnecting.
async fn single_connection_proxy(member: &Member) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let endpoint = member.endpoint();
    tokio::spawn(async move {
        let (mut client, _) = listener.accept().await?;
        drop(listener);
        let mut server = TcpStream::connect(endpoint).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        tokio::io::copy_bidirectional(&mut client, &mut server).await
    });
    address
}

/// A running driver from `tests/clients/grpc`.
struct ClientDriver {
    child: Child,
    output: BufReader<ChildStdout>,
    dir: TempDir,
}

impl ClientDriver {
    fn start(mut program: Command, address: SocketAddr) -> ClientDriver {
        let dir = TempDir::new().expect("a directory");
        program.arg(address.to_string()).current_dir(&dir);
        let mut child = program
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the caller runs: `make clients grpc-clients` installs it");
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        ClientDriver { child, output, dir }
    }

    /// Makes one call for each of `times`. Returns the status codes and response sizes.
    fn call(&mut self, method: &str, message: &[u8], ending: &str, times: &[Duration]) -> Vec<(Code, usize)> {
        fs::write(self.dir.path().join("message"), message).expect("a file");
        let words: Vec<_> = times.iter().map(|it| it.as_micros().to_string()).collect();
        let input = self.child.stdin.as_mut().expect("a pipe");
        writeln!(input, "{method} {ending} {}", words.join(" ")).expect("the caller reads");
        let mut line = String::new();
        self.output.read_line(&mut line).expect("a line");
        let results: Vec<_> = line
            .split_whitespace()
            .filter_map(|word| {
                let (code, bytes) = word.split_once(':')?;
                Some((Code::from_i32(code.parse().ok()?), bytes.parse().ok()?))
            })
            .collect();
        assert_eq!(results.len(), times.len(), "{method}: {line:?}");
        results
    }

    /// Asserts that calls with a long deadline get complete responses.
    fn expect_responses(&mut self, calls: &[(&str, Vec<u8>, usize)]) {
        for (method, message, bytes_min) in calls {
            let times = [TIMEOUT; CALLS as usize];
            for (code, bytes) in self.call(method, message, "deadline", &times) {
                assert_eq!(code, Code::Ok, "{method}");
                assert!(bytes >= *bytes_min, "{method}: {bytes} bytes");
            }
        }
    }
}

impl Drop for ClientDriver {
    fn drop(&mut self) {
        // The driver may have exited already, so the error is ignored.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
