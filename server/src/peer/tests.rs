//! Tests two connected transports, and the responses to invalid requests.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consensus::{ConfState, Envelope, EnvelopeKind, NodeId, SnapshotMark, write_length_prefixed};
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::client::conn::http1::SendRequest;
use storage::Store;
use storage::disk::Disk;
use storage::disk::real::RealDisk;
use storage::disk::simulated::SimulatedDisk;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};

use super::*;
use crate::http::{ConnectionLimits, ConnectionSlots, Encryption, Listener, ListenerConfig};

const CLUSTER: u64 = 0xabc;
const TIMEOUT: Duration = Duration::from_secs(20);
/// The write timeout. It can be short, because the tests that do not stall on purpose read immediately.
const STALL_MAX: Duration = Duration::from_millis(500);

/// Records all calls of the handler.
#[derive(Default)]
struct RecordingHandler {
    stepped: Mutex<Vec<Envelope>>,
    unreachable: Mutex<Vec<NodeId>>,
    snapshots: Mutex<Vec<(NodeId, bool)>>,
    removed: Mutex<Vec<NodeId>>,
    is_notified_of_removal: Mutex<bool>,
    changed: Notify,
}

impl TransportHandler for RecordingHandler {
    fn step(&self, envelopes: Vec<Envelope>) {
        self.stepped.lock().unwrap().extend(envelopes);
        self.changed.notify_waiters();
    }

    fn report_unreachable(&self, id: NodeId) {
        self.unreachable.lock().unwrap().push(id);
    }

    fn report_down(&self, _: NodeId, _: consensus::DeathEvidence) {}

    fn report_snapshot(&self, id: NodeId, success: bool) {
        self.snapshots.lock().unwrap().push((id, success));
        self.changed.notify_waiters();
    }

    fn report_removed(&self) {
        *self.is_notified_of_removal.lock().unwrap() = true;
    }

    fn is_removed(&self, id: NodeId) -> bool {
        self.removed.lock().unwrap().contains(&id)
    }

    fn handle_request(&self, request: Request<Bytes>) -> BoxFuture<'_, Response<Bytes>> {
        let path = request.uri().path().to_owned();
        Box::pin(async move { Response::new(path.into()) })
    }
}

/// The peer endpoint of a member.
struct TestPeer {
    url: String,
    transport: Transport,
    handler: Arc<RecordingHandler>,
    stop: watch::Sender<bool>,
    served: tokio::task::JoinHandle<()>,
    dir: tempfile::TempDir,
}

impl TestPeer {
    async fn start(id: u64) -> TestPeer {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        TestPeer::start_on(id, listener)
    }

    fn start_on(id: u64, listener: TcpListener) -> TestPeer {
        TestPeer::start_with(id, listener, TIMEOUT, Arc::new(RealDisk))
    }

    fn start_with(id: u64, listener: TcpListener, snapshot_timeout: Duration, disk: Arc<dyn Disk>) -> TestPeer {
        let url = format!("http://{}", listener.local_addr().unwrap());
        let dir = tempfile::tempdir().unwrap();
        let handler = Arc::new(RecordingHandler::default());
        let settings = TransportSettings {
            origin: None,
            id: NodeId(id),
            cluster: CLUSTER,
            peer_urls: vec![url.clone()],
            tls: None,
            dial_timeout: Duration::from_secs(2),
            local_address: None,
            snapshot_timeout,
            verifies_checksums: true,
            snapshot_dir: dir.path().to_owned(),
            disk,
            metrics: Arc::new(Metrics::new()),
        };
        let runtime = tokio::runtime::Handle::current();
        let transport = Transport::start(settings, handler.clone(), runtime.clone(), runtime);
        let (stop, mut stopped) = watch::channel(false);
        let listening = ListenerConfig {
            listener: Listener::Port(listener),
            encryption: Encryption::Off,
            slots: ConnectionSlots::new(100),
            limits: ConnectionLimits {
                streams: 10,
                keepalive_interval: Duration::ZERO,
                keepalive_timeout: Duration::from_secs(5),
                write_stall_max: Some(STALL_MAX),
            },
            workers: None,
            refuses_http2: false,
        };
        let served = tokio::spawn(serve(listening, transport.clone(), async move {
            let _ = stopped.wait_for(|stop| *stop).await;
        }));
        TestPeer {
            url,
            transport,
            handler,
            stop,
            served,
            dir,
        }
    }

    fn add_peer(&self, id: u64, url: &str) {
        self.transport.add_peer(NodeId(id), &[url.to_owned()]);
    }

    /// Whether the stream from member `id` is open.
    fn is_active(&self, id: u64) -> bool {
        self.transport.active_for(NodeId(id)).is_some()
    }

    fn send_snapshot(&self, to: u64, store: &Store) {
        let database = store.committed().clone();
        self.transport.send_snapshot(snapshot_for(to), database);
    }

    /// Waits until `condition` holds; `expected` describes it for the failure message.
    async fn wait_until(&self, expected: &str, condition: impl Fn(&RecordingHandler) -> bool) {
        let waiting = async {
            loop {
                let changed = self.handler.changed.notified();
                if condition(&self.handler) {
                    return;
                }
                let _ = tokio::time::timeout(Duration::from_millis(100), changed).await;
            }
        };
        let waited = tokio::time::timeout(TIMEOUT, waiting).await;
        assert!(waited.is_ok(), "{expected}");
    }

    async fn shutdown(self) {
        self.transport.stop();
        let _ = self.stop.send(true);
        self.served.await.unwrap();
    }

    async fn connect(&self) -> SendRequest<BoxBody> {
        let dialer = connect::Dialer::new(None, TIMEOUT);
        dialer.connect(&self.url).await.unwrap()
    }
}

/// A request such as `POST /raft`, with the headers that member 2 sends to member 1 if it runs etcd 3.5.30. `overrides`
/// replaces headers; an empty value removes one.
fn raft_request(line: &str, overrides: &[(&str, &str)], body: BoxBody) -> Request<BoxBody> {
    let mut headers = BTreeMap::from([
        ("host", "x"),
        ("x-server-from", "2"),
        ("x-server-version", "3.5.30"),
        ("x-min-cluster-version", "3.0.0"),
        ("x-etcd-cluster-id", "abc"),
        ("x-raft-to", "1"),
    ]);
    headers.extend(overrides.iter().copied());
    let (method, path) = line.split_once(' ').unwrap();
    let mut request = Request::builder().method(method).uri(path);
    for (name, value) in headers.into_iter().filter(|(_, value)| !value.is_empty()) {
        request = request.header(name, value);
    }
    request.body(body).unwrap()
}

/// `MsgHeartbeat` as bytes, with `number` as its commit index, to tell messages apart.
fn heartbeat(from: u64, to: u64, number: u8) -> Envelope {
    let bytes = [8, 8, 0x10, to as u8, 0x18, from as u8, 0x20, 1, 0x40, number];
    Envelope::decode(Bytes::copy_from_slice(&bytes)).unwrap()
}

/// `MsgApp` with one entry after `index`.
fn append(from: u64, to: u64, index: u8) -> Envelope {
    let entry = [0x10, 1, 0x18, index + 1, 0x22, 1, b'x'];
    let mut bytes = vec![8, 3, 0x10, to as u8, 0x18, from as u8, 0x20, 1, 0x28, 1, 0x30, index];
    bytes.extend([0x3a, entry.len() as u8]);
    bytes.extend(entry);
    Envelope::decode(bytes.into()).unwrap()
}

async fn connected_pair() -> (TestPeer, TestPeer) {
    connect_pair(TestPeer::start(1).await, TestPeer::start(2).await).await
}

/// Connects both members and waits for their streams.
async fn connect_pair(one: TestPeer, two: TestPeer) -> (TestPeer, TestPeer) {
    one.add_peer(2, &two.url);
    two.add_peer(1, &one.url);
    one.wait_until("a stream opens", |_| one.is_active(2)).await;
    two.wait_until("a stream opens", |_| two.is_active(1)).await;
    (one, two)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_of_each_kind_arrive_in_order() {
    let (one, two) = connected_pair().await;
    for number in 1..100 {
        one.transport.send(vec![append(1, 2, number), heartbeat(1, 2, number)]);
        two.transport.send(vec![heartbeat(2, 1, number)]);
    }
    for (peer, count) in [(&two, 198), (&one, 99)] {
        let arrived = |handler: &RecordingHandler| handler.stepped.lock().unwrap().len() == count;
        peer.wait_until("all messages arrive", arrived).await;
    }
    let stepped = two.handler.stepped.lock().unwrap().clone();
    let (appends, others): (Vec<_>, Vec<_>) = stepped
        .into_iter()
        .partition(|envelope| envelope.kind() == EnvelopeKind::Append);
    let sent: Vec<_> = (1..100).map(|number| append(1, 2, number)).collect();
    assert_eq!(appends, sent);
    let sent: Vec<_> = (1..100).map(|number| heartbeat(1, 2, number)).collect();
    assert_eq!(others, sent);
    one.shutdown().await;
    two.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_peer_is_redialed() {
    let (one, two) = connected_pair().await;
    let address = two.url.trim_start_matches("http://").to_owned();
    two.shutdown().await;
    one.wait_until("it is inactive", |_| !one.is_active(2)).await;
    one.wait_until("the loss is reported", |handler| {
        // A message that is still queued on the broken stream is lost without a report.
        one.transport.send(vec![heartbeat(1, 2, 1)]);
        handler.unreachable.lock().unwrap().contains(&NodeId(2))
    })
    .await;

    let back = TestPeer::start_on(2, TcpListener::bind(address).await.unwrap());
    back.add_peer(1, &one.url);
    one.wait_until("it is active", |_| one.is_active(2)).await;
    let arrived = |handler: &RecordingHandler| {
        // Messages on the broken stream are lost; consensus sends them again, and so does this test.
        one.transport.send(vec![heartbeat(1, 2, 2)]);
        !handler.stepped.lock().unwrap().is_empty()
    };
    back.wait_until("a message arrives", arrived).await;
    one.shutdown().await;
    back.shutdown().await;
}

/// [M1] Only the removed member is notified of its removal.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_member_is_notified() {
    let (one, two) = connected_pair().await;
    one.handler.removed.lock().unwrap().push(NodeId(2));
    one.transport.remove_peer(NodeId(2));
    two.wait_until("it is notified", |handler| {
        *handler.is_notified_of_removal.lock().unwrap()
    })
    .await;
    assert!(!*one.handler.is_notified_of_removal.lock().unwrap());
    one.shutdown().await;
    two.shutdown().await;
}

/// [M1] The expected responses are those of etcd 3.5.30 to the same requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_requests_get_same_responses_as_etcd() {
    let (one, two) = connected_pair().await;
    let check = async |line: &str, overrides: &[(&str, &str)], body: &[u8], expected: &str| {
        let request = raft_request(line, overrides, full_body(body.to_vec()));
        let mut connection = one.connect().await;
        let response = connection.send_request(request).await.unwrap();
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        let found = format!("{status} {}", String::from_utf8_lossy(&body));
        assert_eq!(found.trim_end(), expected, "{line} {overrides:?}");
    };
    let valid = heartbeat(2, 1, 1).encode();
    for (header, expected) in [
        (("x-server-version", "2.3.0"), "412 incompatible version"),
        (("x-server-version", ""), "412 incompatible version"),
        (("x-min-cluster-version", "9.0.0"), "412 incompatible version"),
        (("x-etcd-cluster-id", "abd"), "412 cluster ID mismatch"),
    ] {
        check("POST /raft", &[header], &valid, expected).await;
    }
    let malformed = Bytes::from_static(b"\xff\xff");
    let misaddressed = heartbeat(2, 3, 1).encode();
    for (body, expected) in [
        (malformed, "400 error unmarshalling raft message"),
        (misaddressed, "500 error processing raft message"),
        (valid, "204"),
        // Unlike Holdfast, etcd would accept this snapshot message without a database.
        (snapshot_for(1).encode(), "400 wrong raft message type"),
    ] {
        check("POST /raft", &[], &body, expected).await;
    }
    for (line, expected) in [
        ("GET /raft", "405 Method Not Allowed"),
        ("POST /raft/stream/message/2", "405 Method Not Allowed"),
        ("GET /raft/stream/other/2", "404 invalid path"),
        ("GET /raft/stream/message/x", "404 invalid from"),
        ("GET /raft/stream/msgapp/7", "404 error sender not found"),
        ("POST /raft/snapshot", "400 failed to decode raft message (EOF)"),
        ("GET /members", "200 /members"),
    ] {
        check(line, &[], b"", expected).await;
    }
    let (line, header) = ("GET /raft/stream/message/2", ("x-raft-to", "5"));
    check(line, &[header], b"", "412 to field mismatch").await;
    let mut no_snapshot = BytesMut::new();
    write_length_prefixed(&heartbeat(2, 1, 1), &mut no_snapshot);
    let expected = "400 wrong raft message type";
    check("POST /raft/snapshot", &[], &no_snapshot, expected).await;
    let probe = Request::get("/raft/probing").header("host", "x");
    let mut connection = one.connect().await;
    let probed = connection.send_request(probe.body(full_body(Bytes::new())).unwrap());
    let headers = probed.await.unwrap().headers().clone();
    assert_eq!(headers["content-type"], "text/plain; charset=utf-8");
    one.handler.removed.lock().unwrap().push(NodeId(7));
    check("GET /raft/stream/msgapp/7", &[], b"", "410 removed member").await;
    one.shutdown().await;
    two.shutdown().await;
}

/// [M5], [M6] A database is received completely or not at all.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_is_stored_before_its_message_is_stepped() {
    let (one, two) = connected_pair().await;
    let (_dir, store) = database();
    let envelope = snapshot_for(2);
    one.send_snapshot(2, &store);
    one.wait_until("it is sent", |handler| {
        let results = handler.snapshots.lock().unwrap();
        results.contains(&(NodeId(2), true))
    })
    .await;
    assert_eq!(*two.handler.stepped.lock().unwrap(), [snapshot_for(2)]);
    let received = two.dir.path().join("0000000000000009.snap.db");
    let size = std::fs::metadata(&received).unwrap().len();
    assert_eq!(size, store.committed().size());
    Store::open(Arc::new(RealDisk), &received).unwrap();

    // The connection fails in the middle.
    let mut head = BytesMut::new();
    let mut mark = snapshot_mark();
    mark.index = consensus::Index(10);
    write_length_prefixed(&envelope.with_snapshot(&mark, Bytes::new()), &mut head);
    let chunks = futures_util::stream::iter([
        Ok(hyper::body::Frame::data(head.freeze())),
        Ok(hyper::body::Frame::data(Bytes::from(vec![7; 3 << 20]))),
        Err(BoxError::from("broken")),
    ]);
    let body = http_body_util::StreamBody::new(chunks).boxed_unsync();
    let request = raft_request("POST /raft/snapshot", &[], body);
    let mut connection = two.connect().await;
    assert!(connection.send_request(request).await.is_err());
    two.wait_until("the partial file is removed", |_| {
        names(two.dir.path()) == ["0000000000000009.snap.db"]
    })
    .await;
    assert_eq!(two.handler.stepped.lock().unwrap().len(), 1);
    one.shutdown().await;
    two.shutdown().await;
}

/// [D19] If the disk is too full for a leader's database, no partial file remains. Once there is space, the next
/// database is received completely.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_leaves_no_partial_snapshot() {
    let disk = SimulatedDisk::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let two = TestPeer::start_with(2, listener, TIMEOUT, Arc::new(disk.clone()));
    let (one, two) = connect_pair(TestPeer::start(1).await, two).await;
    member::create_dir_durably(&disk, two.dir.path()).unwrap();
    let (_dir, store) = database();
    for (has_space, expected) in [(false, &[][..]), (true, &["0000000000000009.snap.db"])] {
        if has_space {
            disk.resume();
        } else {
            disk.no_space_from(disk.writes() + 3);
        }
        one.send_snapshot(2, &store);
        let result = (NodeId(2), has_space);
        one.wait_until("the result is reported", |handler| {
            handler.snapshots.lock().unwrap().contains(&result)
        })
        .await;
        let names = disk.list(two.dir.path()).unwrap();
        assert_eq!(names, expected);
        let stepped = two.handler.stepped.lock().unwrap().len();
        assert_eq!(stepped, usize::from(has_space));
    }
    one.shutdown().await;
    two.shutdown().await;
}

/// [M5] If a snapshot message were accepted without a database, the receiver would skip entries that its own database
/// does not have.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_message_without_database_is_rejected() {
    let (one, two) = connected_pair().await;
    one.transport.send(vec![snapshot_for(2)]);
    let malformed = "etcd_network_peer_received_failures_total";
    two.wait_until("it is refused", |_| {
        let text = two.transport.shared.settings.metrics.text();
        text.lines()
            .any(|line| line.starts_with(malformed) && line.ends_with(" 1"))
    })
    .await;
    assert!(two.handler.stepped.lock().unwrap().is_empty());
    one.shutdown().await;
    two.shutdown().await;
}

/// A server that accepts connections and never sends anything.
struct SilentServer {
    listener: TcpListener,
    url: String,
}

impl SilentServer {
    async fn start() -> SilentServer {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        SilentServer { listener, url }
    }

    /// Accepts connections until one starts with `prefix`.
    async fn accept_request(&self, prefix: &str) -> TcpStream {
        let mut open = Vec::new();
        loop {
            let (mut stream, _) = self.listener.accept().await.unwrap();
            let mut received = vec![0; prefix.len()];
            stream.read_exact(&mut received).await.unwrap();
            if received == prefix.as_bytes() {
                return stream;
            }
            open.push(stream);
        }
    }
}

fn snapshot_mark() -> SnapshotMark {
    SnapshotMark {
        index: consensus::Index(9),
        term: consensus::Term(1),
        conf_state: ConfState::new(vec![NodeId(1), NodeId(2)], vec![]),
    }
}

fn snapshot_for(to: u64) -> Envelope {
    // `MsgSnap` from member 1 in term 1.
    let bytes = Bytes::copy_from_slice(&[8, 7, 0x10, to as u8, 0x18, 1, 0x20, 1]);
    let envelope = Envelope::decode(bytes).unwrap();
    envelope.with_snapshot(&snapshot_mark(), Bytes::from_static(b"tree"))
}

/// Removing a member or stopping the transport aborts its snapshot and reports the failure to consensus.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_peer_aborts_its_snapshot() {
    let one = TestPeer::start(1).await;
    let (_dir, store) = database();
    let metric = |line: &str| {
        let text = one.transport.shared.settings.metrics.text();
        text.lines().any(|found| found == line)
    };
    let inflight = "etcd_network_snapshot_send_inflights_total{To=\"2\"}";
    let known = "etcd_network_known_peers{Local=\"1\",Remote=\"2\"}";
    for round in 1..=2 {
        let silent = SilentServer::start().await;
        one.add_peer(2, &silent.url);
        assert!(metric(&format!("{known} 1")));
        one.send_snapshot(2, &store);
        let mut stream = silent.accept_request("POST /raft/snapshot").await;
        assert!(metric(&format!("{inflight} 1")));
        match round {
            1 => {
                one.transport.remove_peer(NodeId(2));
                assert!(metric(&format!("{known} 0")));
            }
            _ => one.transport.stop(),
        }
        one.wait_until("the failure is reported", |handler| {
            *handler.snapshots.lock().unwrap() == vec![(NodeId(2), false); round]
        })
        .await;
        assert!(metric(&format!("{inflight} 0")));
        // Read the data that is still in flight, until the connection is closed.
        let mut rest = Vec::new();
        let ended = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut rest)).await;
        assert!(ended.is_ok(), "the connection was not closed");
    }
    // No snapshot is started for a peer that was just removed.
    one.send_snapshot(2, &store);
    assert_eq!(one.handler.snapshots.lock().unwrap().len(), 2);
    one.shutdown().await;
}

/// A stalled snapshot must time out, because raft sends no other snapshot until the current transfer has ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_to_stalled_receiver_times_out() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let one = TestPeer::start_with(1, listener, STALL_MAX, Arc::new(RealDisk));
    let (_dir, store) = database();
    let silent = SilentServer::start().await;
    one.add_peer(2, &silent.url);
    for reads in [false, true] {
        one.send_snapshot(2, &store);
        let mut stream = silent.accept_request("POST /raft/snapshot").await;
        if reads {
            let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
        }
        one.wait_until("the failure is reported", |handler| {
            *handler.snapshots.lock().unwrap() == vec![(NodeId(2), false); 1 + usize::from(reads)]
        })
        .await;
    }
    one.shutdown().await;
}

#[tokio::test]
async fn peer_sockets_have_keepalive_and_user_timeout() {
    use nix::sys::socket::{getsockopt, sockopt};
    let silent = SilentServer::start().await;
    let address = silent.url.trim_start_matches("http://");
    let stream = TcpStream::connect(address).await.unwrap();
    connect::set_socket_options(&stream, connect::TCP_USER_TIMEOUT_MS).unwrap();
    assert!(getsockopt(&stream, sockopt::KeepAlive).unwrap());
    let idle = getsockopt(&stream, sockopt::TcpKeepIdle).unwrap();
    let user_timeout = getsockopt(&stream, sockopt::TcpUserTimeout).unwrap();
    assert_eq!(idle, connect::KEEPALIVE_SECONDS);
    assert_eq!(user_timeout, connect::TCP_USER_TIMEOUT_MS);
}

/// If a peer stops reading, the messages to that peer must not be blocked forever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_closes_when_peer_stops_reading() {
    let one = TestPeer::start(1).await;
    // As long as this socket lives, its port refuses connections.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let dead_url = format!("http://{}", socket.local_addr().unwrap());
    one.add_peer(2, &dead_url);
    let mut connection = one.connect().await;
    let request = raft_request("GET /raft/stream/message/2", &[], full_body(Bytes::new()));
    let unread = connection.send_request(request).await.unwrap();
    assert_eq!(unread.status(), 200);
    // Send more data than any buffer can hold, as `MsgHeartbeat` messages with a context of one mebibyte.
    const LENGTH: u32 = 1 << 20;
    let mut large = vec![8, 8, 0x10, 2, 0x18, 1, 0x20, 1, 0x62];
    large.extend([0x80, 0x80, 0x40]);
    large.resize(large.len() + LENGTH as usize, 0);
    let large = Envelope::decode(large.into()).unwrap();
    one.transport.send(vec![large; 64]);
    one.wait_until("messages sent by POST are reported as lost", |handler| {
        one.transport.send(vec![heartbeat(1, 2, 1)]);
        handler.unreachable.lock().unwrap().contains(&NodeId(2))
    })
    .await;
    drop(unread);
    one.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn probe_measures_clock_difference() {
    let one = TestPeer::start(1).await;
    let shared = &one.transport.shared;
    let own = probe::probe_one(shared, &one.url).await.unwrap();
    assert!(own.clock_difference < Duration::from_secs(60));

    let silent = SilentServer::start().await;
    let respond = async {
        let mut stream = silent.accept_request("GET /raft/probing").await;
        let body = "{\"OK\":true,\"Now\":\"2001-02-03T04:05:06.789Z\"}\n";
        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        stream.write_all(head.as_bytes()).await.unwrap();
        stream
    };
    let (late, _) = tokio::join!(probe::probe_one(shared, &silent.url), respond);
    let years = late.unwrap().clock_difference.as_secs() / (365 * 24 * 3600);
    assert!(years > 20, "{years}");
    one.shutdown().await;
}

/// A database of about 5 MB, in a temporary directory.
fn database() -> (tempfile::TempDir, Store) {
    let dir = tempfile::tempdir().unwrap();
    let mut store = Store::create(Arc::new(RealDisk), &dir.path().join("db")).unwrap();
    let mut batch = storage::Batch::new();
    batch.create_bucket("key");
    for number in 0..1000_u32 {
        let key = Bytes::copy_from_slice(&number.to_be_bytes());
        batch.put("key", key, Bytes::from(vec![1; 5000]));
    }
    store.commit(batch).unwrap();
    (dir, store)
}

fn names(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).unwrap();
    entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect()
}

#[tokio::test(start_paused = true)]
async fn incoming_stream_triggers_immediate_redial() {
    const LONG: Duration = Duration::from_secs(5);
    let outbound = streams::OutboundStream::default();
    let started = tokio::time::Instant::now();
    outbound.wait_for_redial(started + LONG).await;
    assert_eq!(started.elapsed(), LONG);

    let opened = async {
        tokio::time::sleep(Duration::from_millis(10)).await;
        outbound.attach()
    };
    let started = tokio::time::Instant::now();
    let ((), _stream) = tokio::join!(outbound.wait_for_redial(started + LONG), opened);
    assert_eq!(started.elapsed(), Duration::from_millis(10));
}

/// [GR-9] The listener has 100 slots, yet each of 150 connections that stay idle after a lease call gets its response.
#[tokio::test]
async fn connections_idle_after_a_lease_call_do_not_exhaust_the_peer_connection_limit() {
    let peer = TestPeer::start(1).await;
    let mut idle = Vec::new();
    for _ in 0..150 {
        let mut stream = TcpStream::connect(&peer.url["http://".len()..]).await.unwrap();
        let request = b"POST /leases HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n";
        stream.write_all(request).await.unwrap();
        assert_eq!(stream.read_u8().await.expect("a response"), b'H');
        idle.push(stream);
    }
    drop(idle);
    peer.shutdown().await;
}
