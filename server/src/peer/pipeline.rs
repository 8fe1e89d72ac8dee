//! POST requests and probes to other members: messages while no stream is open (etcd's pipeline), snapshots, and health
//! probes.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::{Bytes, BytesMut};
use consensus::{Envelope, NodeId, write_length_prefixed};
use futures_util::stream;
use http::header::{CONTENT_TYPE, HOST};
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::body::Frame;
use hyper::client::conn::http1::SendRequest;
use storage::{BackupReader, Committed};
use tokio::sync::{Mutex, mpsc, watch};

use super::connect::{DialError, DialFailure, authority};
use super::streams::{describe_error, next_backoff, with_raft_headers};
use super::transport::{Peer, TransportState};
use super::{BoxBody, BoxError, full_body};
use crate::sys::clock;
use crate::telemetry::logging::format_size;
use crate::telemetry::metrics::InFlightGuard;

/// Timeout for a POST request; etcd's value for connections.
const POST_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between probes; etcd's value.
const PROBE_INTERVAL: Duration = Duration::from_secs(4);
/// Clock differences above this are logged; etcd's value.
const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(1);
/// Minimum interval between such log lines; etcd's value.
const CLOCK_WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum size of the response to a probe, which is a line of JSON.
const PROBE_BYTES_MAX: usize = 4 << 10;
/// Maximum number of snapshots sent concurrently; etcd's value.
pub(super) const SNAPSHOTS_MAX: usize = 16;
/// A snapshot is sent in chunks of this size, and only a few are buffered.
const CHUNK_BYTES: usize = 1 << 20;
const BUFFERED_CHUNKS_MAX: usize = 4;
/// Rate limit for a snapshot in bytes per second, to spare disk and network.
const SNAPSHOT_BYTES_PER_SECOND: u64 = 256 << 20;

/// Posts messages one at a time.
pub(super) async fn run_pipeline(
    shared: Arc<TransportState>,
    peer: Arc<Peer>,
    queue: Arc<Mutex<mpsc::Receiver<Envelope>>>,
) {
    let mut connection = None;
    let mut pause = next_backoff(None, Duration::ZERO);
    loop {
        let envelope = queue.lock().await.recv().await;
        let Some(envelope) = envelope else {
            return;
        };
        let Some(url) = peer.url() else {
            continue;
        };
        let sent = post_one(&shared, &mut connection, &url, &envelope);
        let sent = tokio::time::timeout(POST_TIMEOUT, sent).await;
        let sent = sent.unwrap_or_else(|_| Err("no answer".to_owned().into()));
        let reason = sent.as_ref().err().map(|error| error.reason);
        if let Err(error) = sent {
            let why = error.to_string();
            connection = None;
            tracing::debug!(peer = %peer.id, url, why, "cannot post a message");
            shared.settings.metrics.peers.record_send_failure(peer.id);
            peer.mark_url_failed(&url);
            shared.handler.report_unreachable(peer.id);
        }
        pause = next_backoff(reason, pause);
        if reason == Some(DialFailure::Rejected) {
            tokio::time::sleep(pause).await;
        }
    }
}

async fn post_one(
    shared: &TransportState,
    connection: &mut Option<SendRequest<BoxBody>>,
    url: &str,
    envelope: &Envelope,
) -> Result<(), DialError> {
    let mut open = match connection.take() {
        Some(open) if !open.is_closed() => open,
        _ => shared.dialer.connect(url).await?,
    };
    let body = envelope.encode();
    shared
        .settings
        .metrics
        .peers
        .record_sent(envelope.to(), body.len());
    let request = with_raft_headers(shared, Request::post("/raft"), url)
        .header(CONTENT_TYPE, "application/protobuf")
        .body(full_body(body))
        .map_err(|error| error.to_string())?;
    let response = open.send_request(request).await?;
    match response.status() {
        StatusCode::NO_CONTENT => {
            *connection = Some(open);
            Ok(())
        }
        status => {
            check_removed(shared, status);
            Err(describe_error(status, response).await.into())
        }
    }
}

/// In etcd's protocol, 403 means that the sender was removed from the cluster.
fn check_removed(shared: &TransportState, status: StatusCode) {
    if status == StatusCode::FORBIDDEN {
        shared.handler.report_removed();
    }
}

/// Sends a snapshot and reports the result.
pub(super) async fn send_snapshot(
    shared: Arc<TransportState>,
    peer: Arc<Peer>,
    envelope: Envelope,
    database: Committed,
) {
    let index = envelope.snapshot_index().map_or(0, |index| index.0);
    let size = database.size();
    let human_size = format_size(size);
    tracing::info!(
        "snapshot-index" = index,
        "remote-peer-id" = %peer.id,
        bytes = size,
        size = human_size,
        "sending database snapshot"
    );
    let mut transfer = SnapshotTransfer::start(&shared, peer.id);
    let url = peer.url().unwrap_or_default();
    let sent = post_snapshot(&shared, &url, &envelope, database).await;
    transfer.success = sent.is_ok();
    let took = clock::monotonic() - transfer.started;
    match &sent {
        Ok(()) => tracing::info!(
            "snapshot-index" = index,
            "remote-peer-id" = %peer.id,
            bytes = size,
            size = human_size,
            ?took,
            "sent database snapshot"
        ),
        Err(why) => {
            tracing::warn!(
                "snapshot-index" = index,
                "remote-peer-id" = %peer.id,
                bytes = size,
                size = human_size,
                url,
                error = why,
                "failed to send database snapshot"
            );
            peer.mark_url_failed(&url);
            shared.handler.report_unreachable(peer.id);
        }
    }
}

/// A snapshot that is being sent. Reports the result on drop, even if the member is removed: otherwise the leader would
/// wait forever.
struct SnapshotTransfer<'s> {
    shared: &'s TransportState,
    to: NodeId,
    /// Dropped before the result is reported, so that the metrics are up to date by then.
    inflight: Option<InFlightGuard>,
    started: Instant,
    success: bool,
}

impl SnapshotTransfer<'_> {
    fn start(shared: &TransportState, to: NodeId) -> SnapshotTransfer<'_> {
        SnapshotTransfer {
            shared,
            to,
            inflight: Some(shared.settings.metrics.peers.start_snapshot_send(to)),
            started: clock::monotonic(),
            success: false,
        }
    }
}

impl Drop for SnapshotTransfer<'_> {
    fn drop(&mut self) {
        let took = clock::monotonic() - self.started;
        let metrics = &self.shared.settings.metrics.peers;
        metrics.record_snapshot_sent(self.to, self.success, took);
        drop(self.inflight.take());
        self.shared.handler.report_snapshot(self.to, self.success);
    }
}

async fn post_snapshot(
    shared: &TransportState,
    url: &str,
    envelope: &Envelope,
    database: Committed,
) -> Result<(), String> {
    let Ok(_permit) = shared.snapshots().try_acquire_owned() else {
        return Err("too many snapshots are being sent".to_owned());
    };
    let connected = shared.dialer.connect(url).await;
    let mut connection = connected.map_err(|error| error.to_string())?;
    let mut head = BytesMut::new();
    write_length_prefixed(envelope, &mut head);
    let (chunks, receiver) = mpsc::channel(BUFFERED_CHUNKS_MAX);
    let read = tokio::task::spawn_blocking(move || read_chunks(&database, head.freeze(), &chunks));
    let (progress, mut progressed) = watch::channel(());
    let body = stream::unfold((receiver, progress), |(mut receiver, progress)| async {
        progress.send_replace(());
        let chunk: Result<Bytes, BoxError> = receiver.recv().await?;
        Some((chunk.map(Frame::data), (receiver, progress)))
    });
    let request = with_raft_headers(shared, Request::post("/raft/snapshot"), url)
        .header(CONTENT_TYPE, "application/octet-stream")
        .body(StreamBody::new(body).boxed_unsync())
        .map_err(|error| error.to_string())?;
    let timeout = shared.settings.snapshot_timeout;
    let response = tokio::select! {
        response = connection.send_request(request) => response,
        () = wait_for_stall(&mut progressed, timeout) => {
            return Err(format!("no progress within {timeout:?}"));
        }
    };
    drop(read);
    let response = response.map_err(|error| error.to_string())?;
    match response.status() {
        StatusCode::NO_CONTENT => Ok(()),
        status => {
            check_removed(shared, status);
            Err(describe_error(status, response).await)
        }
    }
}

/// Returns when there was no progress for `timeout`.
async fn wait_for_stall(progressed: &mut watch::Receiver<()>, timeout: Duration) {
    loop {
        match tokio::time::timeout(timeout, progressed.changed()).await {
            Ok(Ok(())) => {}
            // Everything was sent; only the response is missing.
            Ok(Err(_)) => return tokio::time::sleep(timeout).await,
            Err(_) => return,
        }
    }
}

/// Reads the database in chunks with a rate limit that spares the disk, until the end or until the receiver is closed.
fn read_chunks(database: &Committed, head: Bytes, chunks: &mpsc::Sender<Result<Bytes, BoxError>>) {
    if chunks.blocking_send(Ok(head)).is_err() {
        return;
    }
    let mut copy = match BackupReader::new(database) {
        Ok(copy) => copy,
        Err(error) => return drop(chunks.blocking_send(Err(error.into()))),
    };
    let started = clock::monotonic();
    let mut sent = 0;
    loop {
        let chunk = match copy.read(CHUNK_BYTES) {
            Ok(chunk) if chunk.is_empty() => return,
            // Copy the bytes, so that the pages are read from disk here and not in the task that writes the stream.
            Ok(chunk) => Bytes::copy_from_slice(&chunk),
            Err(error) => return drop(chunks.blocking_send(Err(error.into()))),
        };
        sent += chunk.len() as u64;
        if chunks.blocking_send(Ok(chunk)).is_err() {
            return;
        }
        let due = started + Duration::from_micros(sent * 1_000_000 / SNAPSHOT_BYTES_PER_SECOND);
        std::thread::sleep(due.saturating_duration_since(clock::monotonic()));
    }
}

/// Probes a member periodically to measure the round-trip time and the clock difference.
pub(super) async fn probe(shared: Arc<TransportState>, peer: Arc<Peer>) {
    let mut last_warning: Option<Instant> = None;
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        let Some(url) = peer.url() else {
            continue;
        };
        let result = tokio::time::timeout(POST_TIMEOUT, probe_one(&shared, &url)).await;
        let Ok(Some(probe_result)) = result else {
            shared.set_clock_offset(&peer, 0);
            continue;
        };
        // The error of the measurement grows with the round-trip time.
        if probe_result.round_trip < CLOCK_DIFFERENCE_MAX {
            shared.set_clock_offset(&peer, probe_result.clock_offset());
        }
        let metrics = &shared.settings.metrics.peers;
        metrics.record_round_trip(peer.id, probe_result.round_trip);
        let has_warned =
            last_warning.is_some_and(|at| clock::monotonic() - at < CLOCK_WARNING_INTERVAL);
        if probe_result.clock_difference > CLOCK_DIFFERENCE_MAX && !has_warned {
            last_warning = Some(clock::monotonic());
            tracing::warn!(
                peer = %peer.id,
                difference = ?probe_result.clock_difference,
                round_trip = ?probe_result.round_trip,
                "the clock of a peer differs from this member's; synchronize both, for example \
                 with NTP"
            );
        }
    }
}

/// The result of a probe.
pub(super) struct ProbeResult {
    pub(super) round_trip: Duration,
    /// The difference between its clock and this member's.
    pub(super) clock_difference: Duration,
    /// Whether the peer's clock is ahead.
    is_ahead: bool,
}

impl ProbeResult {
    /// Milliseconds by which its clock is ahead.
    fn clock_offset(&self) -> i64 {
        let offset = i64::try_from(self.clock_difference.as_millis()).unwrap_or(i64::MAX);
        if self.is_ahead { offset } else { -offset }
    }
}

pub(super) async fn probe_one(shared: &TransportState, url: &str) -> Option<ProbeResult> {
    let mut connection = shared.dialer.connect(url).await.ok()?;
    let request = Request::get("/raft/probing")
        .header(HOST, authority(url))
        .body(full_body(Bytes::new()));
    let (started, wall) = (clock::monotonic(), clock::wall());
    let response = connection.send_request(request.ok()?).await.ok()?;
    let round_trip = clock::monotonic() - started;
    if !response.status().is_success() {
        return None;
    }
    let body = Limited::new(response.into_body(), PROBE_BYTES_MAX);
    let peer_time = parse_probe_time(&body.collect().await.ok()?.to_bytes())?;
    // Assume that both directions take the same time.
    Some(ProbeResult {
        round_trip,
        clock_difference: difference(wall + round_trip / 2, peer_time),
        is_ahead: peer_time > wall + round_trip / 2,
    })
}

/// The time in the response to a probe.
fn parse_probe_time(response: &[u8]) -> Option<SystemTime> {
    #[derive(serde::Deserialize)]
    struct ProbeResponse {
        #[serde(rename = "Now")]
        now: String,
    }
    let response: ProbeResponse = serde_json::from_slice(response).ok()?;
    let format = &time::format_description::well_known::Rfc3339;
    let now = time::OffsetDateTime::parse(&response.now, format).ok()?;
    Some(now.into())
}

fn difference(one: SystemTime, other: SystemTime) -> Duration {
    match one.duration_since(other) {
        Ok(later) => later,
        Err(earlier) => earlier.duration(),
    }
}
