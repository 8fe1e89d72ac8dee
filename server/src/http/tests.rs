//! Tests the listeners over real connections.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty};
use hyper::client::conn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use proto::grpc::health::v1::health_client::HealthClient;
use proto::grpc::health::v1::health_server::{Health, HealthServer};
use proto::grpc::health::v1::{
    HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse,
    health_check_response::ServingStatus,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;
use tokio_stream::Stream;

use super::endpoints::ListenerKind;
use super::*;
use crate::sys::memory_budget::{BufferMemory, MemoryBudget, Owner};
use crate::telemetry::metrics::Metrics;

/// Timeout for each step of a test. Steps normally take much less time.
const DEADLINE: Duration = Duration::from_secs(20);

/// A member whose state the test sets.
#[derive(Default)]
pub(super) struct FakeMember {
    metrics: Metrics,
    leaderless: AtomicBool,
    learner: AtomicBool,
    no_space: AtomicBool,
    corrupt: AtomicBool,
    unreadable: AtomicBool,
    no_quorum: AtomicBool,
    unversioned: AtomicBool,
}

fn fail_if(fault: &AtomicBool, error: &str) -> Result<(), String> {
    if fault.load(Ordering::Relaxed) {
        return Err(error.to_owned());
    }
    Ok(())
}

impl StatusProvider for FakeMember {
    fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    fn request_memory(&self, _: &http::HeaderMap, _: &http::Extensions) -> BufferMemory {
        BufferMemory::new(MemoryBudget::new("requests", 64 << 20, 0), Owner::Address(None))
    }

    fn refresh_metrics(&self) {
        self.metrics.server.has_leader.set(i64::from(self.has_leader()));
    }

    fn has_leader(&self) -> bool {
        !self.leaderless.load(Ordering::Relaxed)
    }

    fn call_limits(&self) -> CallLimits {
        CallLimits {
            message_bytes: 4 << 20,
            slow_threshold: Duration::from_millis(300),
        }
    }

    fn is_auth_enabled(&self) -> bool {
        false
    }

    fn variables(&self) -> String {
        "{}".to_owned()
    }

    fn is_learner(&self) -> bool {
        self.learner.load(Ordering::Relaxed)
    }

    fn alarms(&self) -> Alarms {
        Alarms {
            no_space: self.no_space.load(Ordering::Relaxed),
            corrupt: self.corrupt.load(Ordering::Relaxed),
        }
    }

    fn serializable_read(&self) -> CheckFuture<'_> {
        Box::pin(async { fail_if(&self.unreadable, "disk \"gone\"") })
    }

    fn linearizable_read(&self) -> CheckFuture<'_> {
        Box::pin(async {
            tokio::task::yield_now().await;
            fail_if(&self.no_quorum, "etcdserver: request timed out")
        })
    }

    fn versions(&self) -> Versions {
        if self.unversioned.load(Ordering::Relaxed) {
            return Versions::default();
        }
        Versions {
            cluster: Some("3.6.0".into()),
            storage: Some("3.6.0".into()),
        }
    }
}

/// A health service with one known name and one call that never returns.
#[derive(Default)]
struct FakeHealth {
    entered: Arc<Notify>,
}

type ResponseStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, tonic::Status>> + Send>>;

#[tonic::async_trait]
impl Health for FakeHealth {
    async fn check(
        &self,
        request: tonic::Request<HealthCheckRequest>,
    ) -> Result<tonic::Response<HealthCheckResponse>, tonic::Status> {
        match request.into_inner().service.as_str() {
            "" => Ok(tonic::Response::new(serving())),
            "stuck" => {
                self.entered.notify_one();
                std::future::pending().await
            }
            _ => Err(tonic::Status::not_found("unknown service")),
        }
    }

    async fn list(
        &self,
        _: tonic::Request<HealthListRequest>,
    ) -> Result<tonic::Response<HealthListResponse>, tonic::Status> {
        Ok(tonic::Response::new(HealthListResponse::default()))
    }

    type WatchStream = ResponseStream;

    async fn watch(
        &self,
        _: tonic::Request<HealthCheckRequest>,
    ) -> Result<tonic::Response<ResponseStream>, tonic::Status> {
        let responses = tokio_stream::iter([Ok(serving()), Ok(serving()), Ok(serving())]);
        Ok(tonic::Response::new(Box::pin(responses)))
    }
}

fn serving() -> HealthCheckResponse {
    HealthCheckResponse {
        status: ServingStatus::Serving as i32,
    }
}

/// A running listener. Dropping `stop` also stops it.
struct TestServer {
    address: SocketAddr,
    member: Arc<FakeMember>,
    entered: Arc<Notify>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

fn listener_config(listener: TcpListener) -> ListenerConfig {
    ListenerConfig {
        listener: Listener::Port(listener),
        encryption: Encryption::Off,
        slots: ConnectionSlots::new(8),
        limits: ConnectionLimits {
            streams: 1000,
            keepalive_interval: Duration::ZERO,
            keepalive_timeout: Duration::from_secs(20),
            write_stall_max: None,
        },
        workers: Some(ConnectionWorkers::start(tokio::runtime::Handle::current()).unwrap()),
        refuses_http2: false,
    }
}

fn permissive_policy() -> HttpPolicy {
    HttpPolicy {
        protocols: Protocols::All,
        origins: vec!["*".to_owned()],
        hosts: vec!["*".to_owned()],
        gateway: false,
        status_page: false,
    }
}

async fn start_client_listener() -> TestServer {
    start(ListenerKind::Clients).await
}

async fn start(kind: ListenerKind) -> TestServer {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let address = listener.local_addr().expect("address");
    let member = Arc::new(FakeMember::default());
    let (stop, stopped) = oneshot::channel::<()>();
    let shutdown = async move {
        let _ = stopped.await;
    };
    let health = FakeHealth::default();
    let entered = health.entered.clone();
    let (config, provider) = (listener_config(listener), member.clone());
    let task = match kind {
        ListenerKind::Clients => {
            let (service, policy) = (HealthServer::new(health), permissive_policy());
            tokio::spawn(serve(config, service, None, provider, policy, shutdown))
        }
        ListenerKind::Monitoring => tokio::spawn(serve_metrics(config, provider, shutdown)),
    };
    TestServer {
        address,
        member,
        entered,
        stop,
        task,
    }
}

impl TestServer {
    async fn request(&self, method: Method, path: &str) -> Response<Bytes> {
        with_timeout(async {
            let stream = TcpStream::connect(self.address).await.expect("connect");
            let handshake = conn::http1::handshake(TokioIo::new(stream));
            let (mut sender, connection) = handshake.await.expect("handshake");
            tokio::spawn(connection);
            let request = Request::builder()
                .method(method)
                .uri(path)
                .header("host", "holdfast.test")
                .body(Empty::<Bytes>::new())
                .expect("a request");
            let (parts, body) = sender.send_request(request).await.unwrap().into_parts();
            Response::from_parts(parts, body.collect().await.expect("a body").to_bytes())
        })
        .await
    }

    /// Status and body of a GET.
    async fn get(&self, path: &str) -> (u16, String) {
        let response = self.request(Method::GET, path).await;
        let body = String::from_utf8(response.body().to_vec()).expect("UTF-8");
        (response.status().as_u16(), body)
    }

    async fn assert_get(&self, path: &str, status: u16, body: &str) {
        assert_eq!(self.get(path).await, (status, body.to_owned()), "{path}");
    }

    async fn health_client(&self) -> HealthClient<Http2Channel> {
        let origin = format!("http://{}", self.address).parse().expect("URL");
        HealthClient::with_origin(Http2Channel::connect(self.address).await, origin)
    }

    async fn stop(self) {
        let _ = self.stop.send(());
        with_timeout(self.task).await.expect("the listener ends");
    }
}

async fn with_timeout<F: Future>(future: F) -> F::Output {
    tokio::time::timeout(DEADLINE, future)
        .await
        .expect("within the deadline")
}

/// One HTTP/2 connection as a tower service.
#[derive(Clone)]
struct Http2Channel(conn::http2::SendRequest<tonic::body::Body>);

impl Http2Channel {
    async fn connect(address: SocketAddr) -> Http2Channel {
        let stream = TcpStream::connect(address).await.expect("connect");
        let handshake = conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
        let (sender, connection) = handshake.await.expect("handshake");
        tokio::spawn(connection);
        Http2Channel(sender)
    }
}

impl tower_service::Service<Request<tonic::body::Body>> for Http2Channel {
    type Response = Response<hyper::body::Incoming>;
    type Error = hyper::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, hyper::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<tonic::body::Body>) -> Self::Future {
        Box::pin(self.0.send_request(request))
    }
}

fn check_request(service: &str) -> HealthCheckRequest {
    HealthCheckRequest {
        service: service.into(),
    }
}

async fn check(
    client: &mut HealthClient<Http2Channel>,
    service: &str,
) -> tonic::Result<tonic::Response<HealthCheckResponse>> {
    with_timeout(client.check(check_request(service))).await
}

fn set(state: &AtomicBool) {
    state.store(true, Ordering::Relaxed);
}

#[tokio::test]
async fn version_response_has_no_trailing_newline() {
    let server = start_client_listener().await;
    let response = server.request(Method::GET, "/version").await;
    assert_eq!(response.headers()["content-type"], "application/json");
    let program = response.headers()["server"].to_str().expect("text");
    assert!(program.starts_with("holdfast/"), "{program}");
    assert_eq!(
        response.body(),
        "{\"etcdserver\":\"3.7.5\",\"etcdcluster\":\"3.6.0\",\"storage\":\"3.6.0\"}"
    );
    set(&server.member.unversioned);
    let (_, body) = server.get("/version").await;
    assert!(
        body.contains("\"etcdcluster\":\"not_decided\",\"storage\":\"unknown\""),
        "{body}"
    );
    server.stop().await;
}

#[tokio::test]
async fn health_reports_first_failure_reason() {
    let server = start_client_listener().await;
    let healthy = r#"{"health":"true","reason":""}"#;
    let serializable = "/health?serializable=true";
    let assert_unhealthy = async |path: &str, reason: &str| {
        let body = format!("{{\"health\":\"false\",\"reason\":\"{reason}\"}}\n");
        server.assert_get(path, 503, &body).await;
    };
    server.assert_get("/health", 200, healthy).await;

    set(&server.member.no_quorum);
    assert_unhealthy("/health", "RANGE ERROR:etcdserver: request timed out").await;
    server.assert_get(serializable, 200, healthy).await;

    set(&server.member.unreadable);
    assert_unhealthy(serializable, r#"RANGE ERROR:disk \"gone\""#).await;

    set(&server.member.leaderless);
    assert_unhealthy("/health", "RAFT NO LEADER").await;

    set(&server.member.corrupt);
    assert_unhealthy("/health", "ALARM CORRUPT").await;
    set(&server.member.no_space);
    assert_unhealthy("/health", "ALARM NOSPACE").await;
    assert_unhealthy("/health?exclude=NOSPACE", "ALARM CORRUPT").await;
    assert_unhealthy("/health?exclude=NOSPACE&exclude=CORRUPT", "RAFT NO LEADER").await;

    let response = server.request(Method::GET, "/health").await;
    assert_eq!(response.headers()["content-type"], "text/plain; charset=utf-8");
    assert_eq!(response.headers()["x-content-type-options"], "nosniff");
    let counts = &server.member.metrics.server;
    assert_eq!(counts.health_success.get(), 2);
    assert_eq!(counts.health_failures.get(), 8);
    server.stop().await;
}

#[tokio::test]
async fn livez_and_readyz_run_their_checks() {
    let server = start_client_listener().await;
    let ok = (200, "ok\n".to_owned());
    assert_eq!(server.get("/livez").await, ok);
    assert_eq!(server.get("/readyz").await, ok);
    let body = "[+]serializable_read ok\nok\n";
    server.assert_get("/livez?verbose", 200, body).await;
    let path = "/readyz?verbose=1&exclude=non_learner&exclude=nonsense";
    let body = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\nok\n";
    server.assert_get(path, 200, body).await;
    let path = "/readyz/linearizable_read?verbose";
    let body = "[+]linearizable_read ok\nok\n";
    server.assert_get(path, 200, body).await;
    assert_eq!(server.get("/livez/linearizable_read").await.0, 404);
    assert_eq!(server.get("/readyz/").await.0, 404);

    set(&server.member.no_space);
    assert_eq!(server.get("/readyz").await, ok);
    set(&server.member.corrupt);
    set(&server.member.no_quorum);
    set(&server.member.learner);
    assert_eq!(server.get("/livez").await, ok);
    let body = "[-]data_corruption failed: alarm activated: CORRUPT\n\
                [+]serializable_read ok\n\
                [-]linearizable_read failed: etcdserver: request timed out\n\
                [-]non_learner failed: not supported for learner\n\n";
    server.assert_get("/readyz", 503, body).await;
    let path = "/readyz?exclude=data_corruption&exclude=linearizable_read&exclude=non_learner";
    assert_eq!(server.get(path).await, ok);
    // Requesting the path of a single check runs that check even if the query excludes it.
    let path = "/readyz/data_corruption?exclude=data_corruption";
    assert_eq!(server.get(path).await.0, 503);
    server.stop().await;
}

#[tokio::test]
async fn metrics_are_refreshed_and_in_text_format() {
    let server = start_client_listener().await;
    server.get("/readyz").await;
    let response = server.request(Method::POST, "/metrics").await;
    assert_eq!(
        response.headers()["content-type"],
        "text/plain; version=0.0.4; charset=utf-8"
    );
    let text = String::from_utf8(response.body().to_vec()).expect("UTF-8");
    for line in [
        "etcd_server_has_leader 1",
        "etcd_server_healthcheck{type=\"readyz\",name=\"data_corruption\"} 1",
    ] {
        assert!(has_line(&text, line), "{line} in:\n{text}");
    }
    server.stop().await;
}

#[tokio::test]
async fn unknown_paths_and_methods_are_rejected_as_in_go() {
    let server = start_client_listener().await;
    for path in ["/", "/nothing", "/health/", "/v3/kv/range", "/metrics/x"] {
        server.assert_get(path, 404, "404 page not found\n").await;
    }
    for path in ["/health", "/version", "/livez", "/readyz/non_learner"] {
        let response = server.request(Method::POST, path).await;
        assert_eq!(response.status(), StatusCode::METHOD_NOT_ALLOWED, "{path}");
        assert_eq!(response.headers()["allow"], "GET");
        assert_eq!(response.body(), "Method Not Allowed\n");
    }
    assert_eq!(server.request(Method::HEAD, "/health").await.status(), 405);
    server.stop().await;
}

#[tokio::test]
async fn client_listener_allows_cors_requests() {
    let server = start_client_listener().await;
    let response = server.request(Method::OPTIONS, "/any/path").await;
    assert_eq!(response.status(), StatusCode::OK);
    assert!(response.body().is_empty());
    for path in ["/health", "/nothing"] {
        let response = server.request(Method::GET, path).await;
        assert_eq!(response.headers()["access-control-allow-origin"], "*");
        assert_eq!(
            response.headers()["access-control-allow-methods"],
            "POST, GET, OPTIONS, PUT, DELETE"
        );
    }
    server.stop().await;
}

/// [HT-18]
#[tokio::test]
async fn metrics_listener_serves_only_metrics_and_health() {
    let server = start(ListenerKind::Monitoring).await;
    for path in ["/metrics", "/health", "/livez", "/readyz", "/readyz/non_learner"] {
        assert_eq!(server.get(path).await.0, 200, "{path}");
    }
    assert_eq!(server.get("/version").await.0, 404);
    let response = server.request(Method::OPTIONS, "/health").await;
    assert_eq!(response.status(), 405);
    let response = server.request(Method::GET, "/health").await;
    assert_eq!(response.headers().get("access-control-allow-origin"), None);
    server.stop().await;
}

#[tokio::test]
async fn one_port_serves_grpc_and_http_over_http2() {
    let server = start_client_listener().await;
    let mut client = server.health_client().await;
    let response = check(&mut client, "").await.expect("serving");
    assert_eq!(response.into_inner(), serving());
    let status = check(&mut client, "other").await.expect_err("unknown");
    assert_eq!(status.code(), tonic::Code::NotFound);
    assert_eq!(status.message(), "unknown service");

    let Http2Channel(mut sender) = Http2Channel::connect(server.address).await;
    let request = Request::get(format!("http://{}/version", server.address))
        .body(tonic::body::Body::empty())
        .expect("a request");
    let response = with_timeout(sender.send_request(request)).await.unwrap();
    assert_eq!(response.headers()["content-type"], "application/json");
    server.stop().await;
}

#[tokio::test]
async fn calls_are_counted_by_method_code_message_and_byte() {
    let server = start_client_listener().await;
    let mut client = server.health_client().await;
    check(&mut client, "").await.expect("serving");
    check(&mut client, "other").await.expect_err("unknown");
    let response = with_timeout(client.watch(check_request(""))).await;
    let mut stream = response.expect("a stream").into_inner();
    while with_timeout(stream.message()).await.unwrap().is_some() {}
    drop(stream);
    let check = "grpc_method=\"Check\",grpc_service=\"grpc.health.v1.Health\",grpc_type=\"unary\"";
    let watch = "grpc_method=\"Watch\",grpc_service=\"grpc.health.v1.Health\",grpc_type=\"server_stream\"";
    // `status: SERVING` takes two bytes, `service: "other"` seven.
    wait_for_lines(
        &server,
        &[
            format!("grpc_server_started_total{{{check}}} 2"),
            format!("grpc_server_handled_total{{grpc_code=\"OK\",{check}}} 1"),
            format!("grpc_server_handled_total{{grpc_code=\"NotFound\",{check}}} 1"),
            format!("grpc_server_msg_received_total{{{check}}} 2"),
            format!("grpc_server_msg_sent_total{{{check}}} 1"),
            format!("grpc_server_handled_total{{grpc_code=\"OK\",{watch}}} 1"),
            format!("grpc_server_msg_sent_total{{{watch}}} 3"),
            "etcd_network_client_grpc_sent_bytes_total 8".to_owned(),
            "etcd_network_client_grpc_received_bytes_total 7".to_owned(),
            "etcd_server_client_requests_total{type=\"unary\",client_api_version=\"unknown\"} 2".to_owned(),
        ],
    )
    .await;
    server.stop().await;
}

fn has_line(text: &str, line: &str) -> bool {
    text.lines().any(|other| other == line)
}

/// Waits until the metrics contain `lines`. Waiting is needed because a client may receive the response before the
/// server has dropped and counted the call.
async fn wait_for_lines(server: &TestServer, lines: &[String]) {
    let mut text = String::new();
    let all = async {
        loop {
            text = server.member.metrics.text();
            if lines.iter().all(|line| has_line(&text, line)) {
                return;
            }
            tokio::task::yield_now().await;
        }
    };
    if tokio::time::timeout(DEADLINE, all).await.is_err() {
        panic!("not all of {lines:#?} in:\n{text}");
    }
}

#[tokio::test]
async fn abandoned_call_counts_as_canceled() {
    let server = start_client_listener().await;
    let mut client = server.health_client().await;
    let call = tokio::spawn(async move { client.check(check_request("stuck")).await });
    with_timeout(server.entered.notified()).await;
    call.abort();
    let check = "grpc_method=\"Check\",grpc_service=\"grpc.health.v1.Health\",grpc_type=\"unary\"";
    let line = format!("grpc_server_handled_total{{grpc_code=\"Canceled\",{check}}} 1");
    wait_for_lines(&server, &[line]).await;
    server.stop().await;
}

#[tokio::test]
async fn shutdown_closes_idle_connections_and_stuck_calls() {
    let server = start_client_listener().await;
    let mut silent = TcpStream::connect(server.address).await.expect("connect");
    let mut client = server.health_client().await;
    let call = tokio::spawn(async move { client.check(check_request("stuck")).await });
    with_timeout(server.entered.notified()).await;
    let address = server.address;
    server.stop().await;
    assert!(with_timeout(call).await.expect("the task ends").is_err());
    let mut rest = Vec::new();
    let _ = with_timeout(silent.read_to_end(&mut rest)).await;
    assert!(rest.is_empty());
    assert!(TcpStream::connect(address).await.is_err(), "the port is closed");
}

#[tokio::test]
async fn server_survives_rejecting_oversized_headers() {
    let server = start_client_listener().await;
    let mut stream = TcpStream::connect(server.address).await.expect("connect");
    let head = format!("GET /version HTTP/1.1\r\nhost: h\r\nx: {}\r\n\r\n", "y".repeat(200_000));
    // The server may close the connection before it has read everything, so a write error is ignored.
    let _ = with_timeout(stream.write_all(head.as_bytes())).await;
    let mut response = Vec::new();
    let _ = with_timeout(stream.read_to_end(&mut response)).await;
    let response = String::from_utf8_lossy(&response);
    assert!(!response.starts_with("HTTP/1.1 200"), "{response}");
    assert_eq!(server.get("/livez").await.0, 200);
    server.stop().await;
}

#[tokio::test]
async fn garbage_input_does_not_affect_other_clients() {
    let server = start_client_listener().await;
    let mut stream = TcpStream::connect(server.address).await.expect("connect");
    with_timeout(stream.write_all(&[0xff; 64])).await.unwrap();
    let mut response = Vec::new();
    let _ = with_timeout(stream.read_to_end(&mut response)).await;
    assert_eq!(server.get("/livez").await.0, 200);
    server.stop().await;
}

#[tokio::test]
async fn message_larger_than_a_frame_is_received() {
    let server = start_client_listener().await;
    let mut client = server.health_client().await;
    let status = check(&mut client, &"x".repeat(3 << 20)).await.expect_err("unknown");
    assert_eq!(status.code(), tonic::Code::NotFound, "{status}");
    server.stop().await;
}

/// An HTTP/2 frame.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a short payload");
    let mut frame = length.to_be_bytes()[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// A burst of cancellations is legitimate: clients cancel in bulk, and all their timeouts fire at once after a machine
/// was suspended.
#[tokio::test]
async fn burst_of_canceled_calls_keeps_connection_open() {
    const CALLS: u32 = 4_000;
    const HEADERS: u8 = 1;
    const RESET: u8 = 3;
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;
    const GO_AWAY: u8 = 7;
    let server = start_client_listener().await;
    let path = b"/grpc.health.v1.Health/Check";
    // The HPACK-encoded request head: method POST, scheme http, the path, and the content type.
    let mut head = vec![0x83, 0x86, 0x04, path.len() as u8];
    head.extend(path);
    head.extend([0x0f, 0x10, 16]);
    head.extend(b"application/grpc");
    let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    sent.extend(frame(SETTINGS, 0, 0, &[]));
    for call in 0..CALLS {
        let stream = 2 * call + 1;
        sent.extend(frame(HEADERS, 0x4, stream, &head));
        sent.extend(frame(RESET, 0, stream, &[0, 0, 0, 8]));
    }
    sent.extend(frame(PING, 0, 0, b"12345678"));
    let mut stream = TcpStream::connect(server.address).await.expect("connect");
    with_timeout(stream.write_all(&sent)).await.unwrap();
    loop {
        let mut head = [0; 9];
        with_timeout(stream.read_exact(&mut head)).await.unwrap();
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let mut payload = vec![0; length as usize];
        with_timeout(stream.read_exact(&mut payload)).await.unwrap();
        match head[3] {
            GO_AWAY => panic!("{}", String::from_utf8_lossy(&payload)),
            PING if payload == b"12345678" => break,
            _ => {}
        }
    }
    server.stop().await;
}
