//! Tests two connected transports, and the responses to invalid requests.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consensus::{ConfState, Envelope, EnvelopeKind, NodeId, SnapshotMark, write_sized};
use http::{Request, Response};
use http_body_util::BodyExt;
use storage::disk::Disk;
use storage::disk::real::RealDisk;
use storage::disk::simulated::SimulatedDisk;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};

use super::*;
use crate::http::{ConnectionLimits, ConnectionSlots, Encryption, Listener, Listening};

const CLUSTER: u64 = 0xabc;
const PATIENCE: Duration = Duration::from_secs(20);
/// Write timeout; the other tests read immediately.
const STALL_MAX: Duration = Duration::from_millis(500);

/// Records all calls of the handler.
#[derive(Default)]
struct Inbox {
    stepped: Mutex<Vec<Envelope>>,
    unreachable: Mutex<Vec<NodeId>>,
    snapshots: Mutex<Vec<(NodeId, bool)>>,
    removed: Mutex<Vec<NodeId>>,
    told_removed: Mutex<bool>,
    changed: Notify,
}

impl Inbox {
    /// Waits until `condition` holds.
    async fn until(&self, what: &str, is_so: impl Fn(&Inbox) -> bool) {
        let waiting = async {
            loop {
                let changed = self.changed.notified();
                if is_so(self) {
                    return;
                }
                let _ = tokio::time::timeout(Duration::from_millis(100), changed).await;
            }
        };
        let waited = tokio::time::timeout(PATIENCE, waiting).await;
        assert!(waited.is_ok(), "{what}");
    }
}

impl Handler for Inbox {
    fn step(&self, envelopes: Vec<Envelope>) {
        self.stepped.lock().unwrap().extend(envelopes);
        self.changed.notify_waiters();
    }

    fn unreachable(&self, id: NodeId) {
        self.unreachable.lock().unwrap().push(id);
    }

    fn gone(&self, _: NodeId) {}

    fn snapshot_sent(&self, id: NodeId, success: bool) {
        self.snapshots.lock().unwrap().push((id, success));
        self.changed.notify_waiters();
    }

    fn removed(&self) {
        *self.told_removed.lock().unwrap() = true;
    }

    fn is_removed(&self, id: NodeId) -> bool {
        self.removed.lock().unwrap().contains(&id)
    }

    fn answer(&self, request: Request<Bytes>) -> BoxFuture<'_, Response<Bytes>> {
        let path = request.uri().path().to_owned();
        Box::pin(async move { Response::new(path.into()) })
    }
}

/// The peer endpoint of a member.
struct Side {
    id: NodeId,
    url: String,
    transport: Transport,
    inbox: Arc<Inbox>,
    stop: watch::Sender<bool>,
    served: tokio::task::JoinHandle<()>,
    folder: tempfile::TempDir,
}

impl Side {
    async fn start(id: u64) -> Side {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        Side::start_on(id, listener)
    }

    fn start_on(id: u64, listener: TcpListener) -> Side {
        Side::start_with(id, listener, PATIENCE, Arc::new(RealDisk))
    }

    fn start_with(
        id: u64,
        listener: TcpListener,
        snapshot_patience: Duration,
        disk: Arc<dyn Disk>,
    ) -> Side {
        let url = format!("http://{}", listener.local_addr().unwrap());
        let folder = tempfile::tempdir().unwrap();
        let inbox = Arc::new(Inbox::default());
        let settings = Settings {
            id: NodeId(id),
            cluster: CLUSTER,
            peer_urls: vec![url.clone()],
            tls: None,
            dial_timeout: Duration::from_secs(2),
            local_address: None,
            snapshot_patience,
            snapshot_folder: folder.path().to_owned(),
            disk,
            metrics: Arc::new(Metrics::new()),
        };
        let runtime = tokio::runtime::Handle::current();
        let transport = Transport::start(settings, inbox.clone(), runtime);
        let (stop, mut stopped) = watch::channel(false);
        let listening = Listening {
            listener: Listener::Port(listener),
            encryption: Encryption::Off,
            slots: ConnectionSlots::new(100),
            limits: ConnectionLimits {
                streams: 10,
                keepalive_interval: Duration::ZERO,
                keepalive_timeout: Duration::from_secs(5),
                write_stall_max: Some(STALL_MAX),
            },
            lanes: None,
        };
        let served = tokio::spawn(serve(listening, transport.clone(), async move {
            let _ = stopped.wait_for(|stop| *stop).await;
        }));
        Side {
            id: NodeId(id),
            url,
            transport,
            inbox,
            stop,
            served,
            folder,
        }
    }

    fn meets(&self, other: &Side) {
        self.transport
            .add_peer(other.id, std::slice::from_ref(&other.url));
    }

    async fn end(self) {
        self.transport.stop();
        let _ = self.stop.send(true);
        self.served.await.unwrap();
    }

    async fn request(&self, request: Request<BoxBody>) -> (u16, String) {
        let dialer = connect::Dialer::new(None, PATIENCE);
        let mut connection = dialer.connect(&self.url).await.unwrap();
        let response = connection.send_request(request).await.unwrap();
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, String::from_utf8_lossy(&body).into_owned())
    }
}

/// `MsgHeartbeat` as bytes, with `number` as its commit index, to tell messages apart.
fn heartbeat(from: u64, to: u64, number: u8) -> Envelope {
    let bytes = [
        8, 8, 0x10, to as u8, 0x18, from as u8, 0x20, 1, 0x40, number,
    ];
    Envelope::decode(Bytes::copy_from_slice(&bytes)).unwrap()
}

/// `MsgApp` with one entry after `index`.
fn append(from: u64, to: u64, index: u8) -> Envelope {
    let entry = [0x10, 1, 0x18, index + 1, 0x22, 1, b'x'];
    let mut bytes = vec![
        8, 3, 0x10, to as u8, 0x18, from as u8, 0x20, 1, 0x28, 1, 0x30, index,
    ];
    bytes.extend([0x3a, entry.len() as u8]);
    bytes.extend(entry);
    Envelope::decode(bytes.into()).unwrap()
}

async fn two() -> (Side, Side) {
    meet(Side::start(1).await, Side::start(2).await).await
}

/// Connects both members and waits for their streams.
async fn meet(one: Side, two: Side) -> (Side, Side) {
    one.meets(&two);
    two.meets(&one);
    for (side, other) in [(&one, &two), (&two, &one)] {
        let is_active = |_: &Inbox| side.transport.active_for(other.id).is_some();
        side.inbox.until("a stream", is_active).await;
    }
    (one, two)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_of_each_kind_arrive_in_order() {
    let (one, two) = two().await;
    for number in 1..100 {
        one.transport
            .send(vec![append(1, 2, number), heartbeat(1, 2, number)]);
        two.transport.send(vec![heartbeat(2, 1, number)]);
    }
    two.inbox
        .until("all arrive", |inbox| {
            inbox.stepped.lock().unwrap().len() == 198
        })
        .await;
    one.inbox
        .until("all arrive", |inbox| {
            inbox.stepped.lock().unwrap().len() == 99
        })
        .await;
    let stepped = two.inbox.stepped.lock().unwrap().clone();
    let (appends, others): (Vec<_>, Vec<_>) = stepped
        .into_iter()
        .partition(|envelope| envelope.kind() == EnvelopeKind::Append);
    let sent: Vec<_> = (1..100).map(|number| append(1, 2, number)).collect();
    assert_eq!(appends, sent);
    let sent: Vec<_> = (1..100).map(|number| heartbeat(1, 2, number)).collect();
    assert_eq!(others, sent);
    one.end().await;
    two.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_comes_back_is_dialed_again() {
    let (one, two) = two().await;
    let address = two.url.trim_start_matches("http://").to_owned();
    two.end().await;
    one.inbox
        .until("it is missed", |_| {
            one.transport.active_for(NodeId(2)).is_none()
        })
        .await;
    one.inbox
        .until("the loss is reported", |inbox| {
            // A message that is still queued on the broken stream is lost without a report.
            one.transport.send(vec![heartbeat(1, 2, 1)]);
            inbox.unreachable.lock().unwrap().contains(&NodeId(2))
        })
        .await;

    let back = Side::start_on(2, TcpListener::bind(address).await.unwrap());
    back.meets(&one);
    one.inbox
        .until("it is back", |_| {
            one.transport.active_for(NodeId(2)).is_some()
        })
        .await;
    let arrived = |inbox: &Inbox| {
        // Messages on the broken stream are lost; consensus sends them again, and so does this test.
        one.transport.send(vec![heartbeat(1, 2, 2)]);
        !inbox.stepped.lock().unwrap().is_empty()
    };
    back.inbox.until("a message arrives", arrived).await;
    one.end().await;
    back.end().await;
}

/// [M1] Only the removed member is notified of its removal.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member_is_told() {
    let (one, two) = two().await;
    one.inbox.removed.lock().unwrap().push(NodeId(2));
    one.transport.remove_peer(NodeId(2));
    two.inbox
        .until("it is notified", |inbox| {
            *inbox.told_removed.lock().unwrap()
        })
        .await;
    assert!(!*one.inbox.told_removed.lock().unwrap());
    one.end().await;
    two.end().await;
}

/// [M1] The responses of etcd 3.5.30 to the same requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn odd_requests_get_etcds_answers() {
    let (one, two) = two().await;
    let check = async |method: &str,
                       path: &str,
                       change: &[(&str, &str)],
                       body: Bytes,
                       expected: (u16, &str)| {
        let mut request = Request::builder().method(method).uri(path);
        let mut headers = vec![
            ("host", "x"),
            ("x-server-from", "2"),
            ("x-server-version", "3.5.30"),
            ("x-min-cluster-version", "3.0.0"),
            ("x-etcd-cluster-id", "abc"),
            ("x-raft-to", "1"),
        ];
        headers.retain(|(name, _)| !change.iter().any(|(changed, _)| changed == name));
        for (name, value) in headers.into_iter().chain(change.iter().copied()) {
            if !value.is_empty() {
                request = request.header(name, value);
            }
        }
        let (status, text) = one.request(request.body(whole(body)).unwrap()).await;
        assert_eq!(
            (status, text.trim_end()),
            expected,
            "{method} {path} {change:?}"
        );
    };
    let nothing = Bytes::new();
    let good = heartbeat(2, 1, 1).encode();
    let wrong = heartbeat(2, 3, 1).encode();
    let raft = "/raft";
    check(
        "GET",
        raft,
        &[],
        nothing.clone(),
        (405, "Method Not Allowed"),
    )
    .await;
    check(
        "POST",
        raft,
        &[("x-server-version", "2.3.0")],
        good.clone(),
        (412, "incompatible version"),
    )
    .await;
    check(
        "POST",
        raft,
        &[("x-server-version", "")],
        good.clone(),
        (412, "incompatible version"),
    )
    .await;
    check(
        "POST",
        raft,
        &[("x-min-cluster-version", "9.0.0")],
        good.clone(),
        (412, "incompatible version"),
    )
    .await;
    check(
        "POST",
        raft,
        &[("x-etcd-cluster-id", "abd")],
        good.clone(),
        (412, "cluster ID mismatch"),
    )
    .await;
    check(
        "POST",
        raft,
        &[],
        Bytes::from_static(b"\xff\xff"),
        (400, "error unmarshalling raft message"),
    )
    .await;
    check(
        "POST",
        raft,
        &[],
        wrong,
        (500, "error processing raft message"),
    )
    .await;
    check("POST", raft, &[], good, (204, "")).await;
    // etcd would accept it.
    check(
        "POST",
        raft,
        &[],
        snapshot_for(1).encode(),
        (400, "wrong raft message type"),
    )
    .await;
    let stream = "/raft/stream/";
    check(
        "POST",
        &format!("{stream}message/2"),
        &[],
        nothing.clone(),
        (405, "Method Not Allowed"),
    )
    .await;
    check(
        "GET",
        &format!("{stream}other/2"),
        &[],
        nothing.clone(),
        (404, "invalid path"),
    )
    .await;
    check(
        "GET",
        &format!("{stream}message/x"),
        &[],
        nothing.clone(),
        (404, "invalid from"),
    )
    .await;
    check(
        "GET",
        &format!("{stream}msgapp/7"),
        &[],
        nothing.clone(),
        (404, "error sender not found"),
    )
    .await;
    check(
        "GET",
        &format!("{stream}message/2"),
        &[("x-raft-to", "5")],
        nothing.clone(),
        (412, "to field mismatch"),
    )
    .await;
    let snapshot = "/raft/snapshot";
    check(
        "POST",
        snapshot,
        &[],
        nothing.clone(),
        (400, "failed to decode raft message (EOF)"),
    )
    .await;
    let mut no_snapshot = BytesMut::new();
    write_sized(&heartbeat(2, 1, 1), &mut no_snapshot);
    check(
        "POST",
        snapshot,
        &[],
        no_snapshot.freeze(),
        (400, "wrong raft message type"),
    )
    .await;
    check("GET", "/members", &[], nothing, (200, "/members")).await;
    let probe = Request::get("/raft/probing").header("host", "x");
    let dialer = connect::Dialer::new(None, PATIENCE);
    let mut connection = dialer.connect(&one.url).await.unwrap();
    let probed = connection.send_request(probe.body(whole(Bytes::new())).unwrap());
    let headers = probed.await.unwrap().headers().clone();
    assert_eq!(headers["content-type"], "text/plain; charset=utf-8");
    one.inbox.removed.lock().unwrap().push(NodeId(7));
    check(
        "GET",
        &format!("{stream}msgapp/7"),
        &[],
        Bytes::new(),
        (410, "removed member"),
    )
    .await;
    one.end().await;
    two.end().await;
}

/// [M5], [M6] A database is received completely or not at all.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_is_stored_before_its_message_counts() {
    let (one, two) = two().await;
    let source = tempfile::tempdir().unwrap();
    let store = database(&source.path().join("db"));
    let envelope = snapshot_for(2);
    one.transport
        .send_snapshot(envelope.clone(), store.committed().clone());
    one.inbox
        .until("it is sent", |inbox| {
            inbox.snapshots.lock().unwrap().contains(&(NodeId(2), true))
        })
        .await;
    assert_eq!(
        *two.inbox.stepped.lock().unwrap(),
        std::slice::from_ref(&envelope)
    );
    let received = two.folder.path().join("0000000000000009.snap.db");
    let size = std::fs::metadata(&received).unwrap().len();
    assert_eq!(size, store.committed().size());
    storage::Store::open(Arc::new(RealDisk), &received).unwrap();

    // The connection fails in the middle.
    let mut head = BytesMut::new();
    write_sized(
        &envelope.with_snapshot(
            &SnapshotMark {
                index: consensus::Index(10),
                ..snapshot_mark()
            },
            Bytes::new(),
        ),
        &mut head,
    );
    let pieces = futures_util::stream::iter([
        Ok(hyper::body::Frame::data(head.freeze())),
        Ok(hyper::body::Frame::data(Bytes::from(vec![7; 3 << 20]))),
        Err(BoxError::from("broken")),
    ]);
    let request = Request::post("/raft/snapshot")
        .header("host", "x")
        .header("x-server-version", "3.5.30")
        .header("x-min-cluster-version", "3.0.0")
        .header("x-etcd-cluster-id", "abc")
        .body(http_body_util::StreamBody::new(pieces).boxed_unsync())
        .unwrap();
    let dialer = connect::Dialer::new(None, PATIENCE);
    let mut connection = dialer.connect(&two.url).await.unwrap();
    assert!(connection.send_request(request).await.is_err());
    two.inbox
        .until("nothing is left of it", |_| {
            names(two.folder.path()) == ["0000000000000009.snap.db"]
        })
        .await;
    assert_eq!(two.inbox.stepped.lock().unwrap().len(), 1);
    one.end().await;
    two.end().await;
}

/// [D19] If the disk is too full for a leader's database, no partial file remains; once there is space, the next one is
/// received completely.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_takes_no_part_of_a_snapshot() {
    let disk = SimulatedDisk::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let two = Side::start_with(2, listener, PATIENCE, Arc::new(disk.clone()));
    let (one, two) = meet(Side::start(1).await, two).await;
    member::make_folder(&disk, two.folder.path()).unwrap();
    let source = tempfile::tempdir().unwrap();
    let store = database(&source.path().join("db"));
    for (has_room, expected) in [(false, &[][..]), (true, &["0000000000000009.snap.db"])] {
        match has_room {
            false => disk.no_space_from(disk.writes() + 3),
            true => disk.resume(),
        }
        one.transport
            .send_snapshot(snapshot_for(2), store.committed().clone());
        let told = (NodeId(2), has_room);
        one.inbox
            .until("the result is reported", |inbox| {
                inbox.snapshots.lock().unwrap().contains(&told)
            })
            .await;
        let names = disk.list(two.folder.path()).unwrap();
        assert_eq!(names, expected);
        let stepped = two.inbox.stepped.lock().unwrap().len();
        assert_eq!(stepped, usize::from(has_room));
    }
    one.end().await;
    two.end().await;
}

/// [M5] The receiver would continue after entries that its database does not have.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_without_a_database_does_not_count() {
    let (one, two) = two().await;
    one.transport.send(vec![snapshot_for(2)]);
    let malformed = "etcd_network_peer_received_failures_total";
    two.inbox
        .until("it is refused", |_| {
            let text = two.transport.shared.settings.metrics.text();
            text.lines()
                .any(|line| line.starts_with(malformed) && line.ends_with(" 1"))
        })
        .await;
    assert!(two.inbox.stepped.lock().unwrap().is_empty());
    one.end().await;
    two.end().await;
}

/// A server that accepts connections and never sends anything.
struct Silent {
    listener: TcpListener,
    url: String,
}

impl Silent {
    async fn start() -> Silent {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        Silent { listener, url }
    }

    /// Accepts connections until one starts with `prefix`.
    async fn until_asked(&self, beginning: &str) -> TcpStream {
        let mut open = Vec::new();
        loop {
            let (mut stream, _) = self.listener.accept().await.unwrap();
            let mut said = vec![0; beginning.len()];
            stream.read_exact(&mut said).await.unwrap();
            if said == beginning.as_bytes() {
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
        conf_state: ConfState {
            voters: vec![NodeId(1), NodeId(2)],
            learners: vec![],
        },
    }
}

fn snapshot_for(to: u64) -> Envelope {
    // `MsgSnap` from 1 in term 1.
    let bytes = Bytes::copy_from_slice(&[8, 7, 0x10, to as u8, 0x18, 1, 0x20, 1]);
    let envelope = Envelope::decode(bytes).unwrap();
    envelope.with_snapshot(&snapshot_mark(), Bytes::from_static(b"tree"))
}

/// Removing a member or stopping the transport aborts its snapshot and reports the failure to consensus.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_end_with_the_peer_they_are_for() {
    let one = Side::start(1).await;
    let source = tempfile::tempdir().unwrap();
    let store = database(&source.path().join("db"));
    let metric = |line: &str| {
        let text = one.transport.shared.settings.metrics.text();
        text.lines().any(|found| found == line)
    };
    let inflight = "etcd_network_snapshot_send_inflights_total{To=\"2\"}";
    let known = "etcd_network_known_peers{Local=\"1\",Remote=\"2\"}";
    for round in 1..=2 {
        let silent = Silent::start().await;
        one.transport
            .add_peer(NodeId(2), std::slice::from_ref(&silent.url));
        assert!(metric(&format!("{known} 1")));
        one.transport
            .send_snapshot(snapshot_for(2), store.committed().clone());
        let mut asked = silent.until_asked("POST /raft/snapshot").await;
        assert!(metric(&format!("{inflight} 1")));
        match round {
            1 => {
                one.transport.remove_peer(NodeId(2));
                assert!(metric(&format!("{known} 0")));
            }
            _ => one.transport.stop(),
        }
        one.inbox
            .until("the failure is reported", |inbox| {
                *inbox.snapshots.lock().unwrap() == vec![(NodeId(2), false); round]
            })
            .await;
        assert!(metric(&format!("{inflight} 0")));
        // Read the data in flight, then the end.
        let mut rest = Vec::new();
        let ended = tokio::time::timeout(PATIENCE, asked.read_to_end(&mut rest)).await;
        assert!(ended.is_ok(), "the connection stays open");
    }
    // No snapshot is started for a peer that was just removed.
    one.transport
        .send_snapshot(snapshot_for(2), store.committed().clone());
    assert_eq!(one.inbox.snapshots.lock().unwrap().len(), 2);
    one.end().await;
}

/// Consensus sends no other snapshot before this one has ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_ends_whose_receiver_neither_reads_nor_answers() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let one = Side::start_with(1, listener, STALL_MAX, Arc::new(RealDisk));
    let source = tempfile::tempdir().unwrap();
    let store = database(&source.path().join("db"));
    let silent = Silent::start().await;
    one.transport
        .add_peer(NodeId(2), std::slice::from_ref(&silent.url));
    for reads in [false, true] {
        one.transport
            .send_snapshot(snapshot_for(2), store.committed().clone());
        let mut asked = silent.until_asked("POST /raft/snapshot").await;
        if reads {
            let _ = tokio::io::copy(&mut asked, &mut tokio::io::sink()).await;
        }
        one.inbox
            .until("the failure is reported", |inbox| {
                *inbox.snapshots.lock().unwrap() == vec![(NodeId(2), false); 1 + usize::from(reads)]
            })
            .await;
    }
    one.end().await;
}

#[tokio::test]
async fn a_connection_notices_that_the_other_host_is_gone() {
    use nix::sys::socket::{getsockopt, sockopt};
    let silent = Silent::start().await;
    let address = silent.url.trim_start_matches("http://");
    let stream = TcpStream::connect(address).await.unwrap();
    connect::prepare(&stream).unwrap();
    assert!(getsockopt(&stream, sockopt::KeepAlive).unwrap());
    let idle = getsockopt(&stream, sockopt::TcpKeepIdle).unwrap();
    let longest = getsockopt(&stream, sockopt::TcpUserTimeout).unwrap();
    assert_eq!(
        (idle, longest),
        (connect::KEEPALIVE_SECONDS, connect::UNACKNOWLEDGED_MS_MAX)
    );
}

/// A member that stops reading must not block its messages forever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_ends_that_its_reader_has_left() {
    let one = Side::start(1).await;
    // As long as this socket lives, its port refuses connections.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let nobody = format!("http://{}", socket.local_addr().unwrap());
    one.transport.add_peer(NodeId(2), &[nobody]);
    let dialer = connect::Dialer::new(None, PATIENCE);
    let mut connection = dialer.connect(&one.url).await.unwrap();
    let request = Request::get("/raft/stream/message/2")
        .header("host", "x")
        .header("x-server-from", "2")
        .header("x-server-version", "3.5.30")
        .header("x-min-cluster-version", "3.0.0")
        .header("x-etcd-cluster-id", "abc")
        .header("x-raft-to", "1")
        .body(whole(Bytes::new()))
        .unwrap();
    let unread = connection.send_request(request).await.unwrap();
    assert_eq!(unread.status(), 200);
    // More than any buffer can hold: `MsgHeartbeat` with a context of one mebibyte.
    const LENGTH: u32 = 1 << 20;
    let mut large = vec![8, 8, 0x10, 2, 0x18, 1, 0x20, 1, 0x62];
    large.extend([0x80, 0x80, 0x40]);
    large.resize(large.len() + LENGTH as usize, 0);
    let large = Envelope::decode(large.into()).unwrap();
    one.transport.send(vec![large; 64]);
    one.inbox
        .until("messages sent by POST are reported as lost", |inbox| {
            one.transport.send(vec![heartbeat(1, 2, 1)]);
            inbox.unreachable.lock().unwrap().contains(&NodeId(2))
        })
        .await;
    drop(unread);
    one.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_probe_shows_how_far_clocks_differ() {
    let one = Side::start(1).await;
    let shared = &one.transport.shared;
    let own = posts::probe_one(shared, &one.url).await.unwrap();
    assert!(own.clock_difference < Duration::from_secs(60));

    let silent = Silent::start().await;
    let answer = async {
        let mut asked = silent.until_asked("GET /raft/probing").await;
        let body = "{\"OK\":true,\"Now\":\"2001-02-03T04:05:06.789Z\"}\n";
        let head = format!(
            "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        asked.write_all(head.as_bytes()).await.unwrap();
        asked
    };
    let (late, _) = tokio::join!(posts::probe_one(shared, &silent.url), answer);
    let years = late.unwrap().clock_difference.as_secs() / (365 * 24 * 3600);
    assert!(years > 20, "{years}");
    one.end().await;
}

fn database(path: &Path) -> storage::Store {
    let mut store = storage::Store::create(Arc::new(RealDisk), path).unwrap();
    let mut batch = storage::Batch::new();
    batch.create_bucket("key");
    for number in 0..1000_u32 {
        let key = Bytes::copy_from_slice(&number.to_be_bytes());
        batch.put("key", key, Bytes::from(vec![1; 5000]));
    }
    store.commit(batch).unwrap();
    store
}

fn names(folder: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(folder).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.collect()
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_opens_its_stream_is_dialed_at_once() {
    const LONG: Duration = Duration::from_secs(5);
    let outlet = streams::Outlet::default();
    let begun = tokio::time::Instant::now();
    outlet.pause(begun + LONG).await;
    assert_eq!(begun.elapsed(), LONG);

    let opened = async {
        tokio::time::sleep(Duration::from_millis(10)).await;
        outlet.attach()
    };
    let begun = tokio::time::Instant::now();
    let ((), _stream) = tokio::join!(outlet.pause(begun + LONG), opened);
    assert_eq!(begun.elapsed(), Duration::from_millis(10));
}

/// [GR-9] The listener has 100 slots.
#[tokio::test]
async fn idle_connections_for_lease_calls_leave_slots_free() {
    let side = Side::start(1).await;
    let mut idle = Vec::new();
    for _ in 0..150 {
        let mut stream = TcpStream::connect(&side.url["http://".len()..])
            .await
            .unwrap();
        let request = b"POST /leases HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n";
        stream.write_all(request).await.unwrap();
        assert_eq!(stream.read_u8().await.expect("a response"), b'H');
        idle.push(stream);
    }
    drop(idle);
    side.end().await;
}
