//! POST requests and probes to other members: messages while no stream is open (etcd's pipeline), snapshots, and health
//! probes.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::{Bytes, BytesMut};
use consensus::{Envelope, NodeId, write_sized};
use futures_util::stream;
use http::header::{CONTENT_TYPE, HOST};
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::body::Frame;
use hyper::client::conn::http1::SendRequest;
use storage::{Committed, Copy};
use tokio::sync::{Mutex, mpsc, watch};

use super::connect::{DialError, Reason, authority};
use super::streams::{headers, pause_after, told};
use super::transport::{Peer, Shared};
use super::{BoxBody, BoxError, whole};
use crate::clock;
use crate::logging::size_text;
use crate::metrics::InFlight;

/// Timeout for a POST request; etcd's value for connections.
const POST_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between probes; etcd's value.
const PROBE_INTERVAL: Duration = Duration::from_secs(4);
/// Clock differences above this are logged; etcd's value.
const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(1);
/// Minimum interval between such log lines; etcd's value.
const TELL_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum size of the response to a probe, which is a line of JSON.
const PROBE_BYTES_MAX: usize = 4 << 10;
/// Maximum number of snapshots sent concurrently; etcd's value.
pub(super) const SNAPSHOTS_MAX: usize = 16;
/// A snapshot is sent in chunks of this size, and only a few are buffered.
const PIECE_BYTES: usize = 1 << 20;
const PIECES_WAITING_MAX: usize = 4;
/// Rate limit for a snapshot in bytes per second, to spare disk and network.
const SNAPSHOT_PACE: u64 = 256 << 20;

/// Posts messages one at a time.
pub(super) async fn post(
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    waiting: Arc<Mutex<mpsc::Receiver<Envelope>>>,
) {
    let mut connection = None;
    let mut pause = pause_after(None, Duration::ZERO);
    loop {
        let envelope = waiting.lock().await.recv().await;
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
            shared.settings.metrics.peers.lost(peer.id);
            peer.failed_at(&url);
            shared.handler.unreachable(peer.id);
        }
        pause = pause_after(reason, pause);
        if reason == Some(Reason::Rejected) {
            tokio::time::sleep(pause).await;
        }
    }
}

async fn post_one(
    shared: &Shared,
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
        .sent(envelope.to(), body.len());
    let request = headers(shared, Request::post("/raft"), url)
        .header(CONTENT_TYPE, "application/protobuf")
        .body(whole(body))
        .map_err(|error| error.to_string())?;
    let response = open.send_request(request).await?;
    match response.status() {
        StatusCode::NO_CONTENT => {
            *connection = Some(open);
            Ok(())
        }
        status => {
            note_removal(shared, status);
            Err(told(status, response).await.into())
        }
    }
}

/// In etcd's protocol, 403 means that the sender was removed from the cluster.
fn note_removal(shared: &Shared, status: StatusCode) {
    if status == StatusCode::FORBIDDEN {
        shared.handler.removed();
    }
}

/// Sends a snapshot and reports the result.
pub(super) async fn send_snapshot(
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    envelope: Envelope,
    database: Committed,
) {
    let index = envelope.snapshot_index().map_or(0, |index| index.0);
    let size = database.size();
    let told = size_text(size);
    tracing::info!(
        "snapshot-index" = index,
        "remote-peer-id" = %peer.id,
        bytes = size,
        size = told,
        "sending database snapshot"
    );
    let mut sending = Sending::begin(&shared, peer.id);
    let url = peer.url().unwrap_or_default();
    let sent = post_snapshot(&shared, &url, &envelope, database).await;
    sending.success = sent.is_ok();
    let took = clock::monotonic() - sending.started;
    match &sent {
        Ok(()) => tracing::info!(
            "snapshot-index" = index,
            "remote-peer-id" = %peer.id,
            bytes = size,
            size = told,
            ?took,
            "sent database snapshot"
        ),
        Err(why) => {
            tracing::warn!(
                "snapshot-index" = index,
                "remote-peer-id" = %peer.id,
                bytes = size,
                size = told,
                url,
                error = why,
                "failed to send database snapshot"
            );
            peer.failed_at(&url);
            shared.handler.unreachable(peer.id);
        }
    }
}

/// A snapshot that is being sent. Reports the result on drop, even if the member is removed: otherwise the leader would
/// wait forever.
struct Sending<'s> {
    shared: &'s Shared,
    to: NodeId,
    /// Dropped before the result is reported, so that the metrics are up to date by then.
    inflight: Option<InFlight>,
    started: Instant,
    success: bool,
}

impl Sending<'_> {
    fn begin(shared: &Shared, to: NodeId) -> Sending<'_> {
        Sending {
            shared,
            to,
            inflight: Some(shared.settings.metrics.peers.snapshot_send_begins(to)),
            started: clock::monotonic(),
            success: false,
        }
    }
}

impl Drop for Sending<'_> {
    fn drop(&mut self) {
        let took = clock::monotonic() - self.started;
        let metrics = &self.shared.settings.metrics.peers;
        metrics.snapshot_sent(self.to, self.success, took);
        drop(self.inflight.take());
        self.shared.handler.snapshot_sent(self.to, self.success);
    }
}

async fn post_snapshot(
    shared: &Shared,
    url: &str,
    envelope: &Envelope,
    database: Committed,
) -> Result<(), String> {
    let Ok(_turn) = shared.snapshots().try_acquire_owned() else {
        return Err("too many snapshots are being sent".to_owned());
    };
    let connected = shared.dialer.connect(url).await;
    let mut connection = connected.map_err(|error| error.to_string())?;
    let mut head = BytesMut::new();
    write_sized(envelope, &mut head);
    let (pieces, receiver) = mpsc::channel(PIECES_WAITING_MAX);
    let read = tokio::task::spawn_blocking(move || read_pieces(&database, head.freeze(), &pieces));
    let (progress, mut progressed) = watch::channel(());
    let body = stream::unfold((receiver, progress), |(mut receiver, progress)| async {
        progress.send_replace(());
        let piece: Result<Bytes, BoxError> = receiver.recv().await?;
        Some((piece.map(Frame::data), (receiver, progress)))
    });
    let request = headers(shared, Request::post("/raft/snapshot"), url)
        .header(CONTENT_TYPE, "application/octet-stream")
        .body(StreamBody::new(body).boxed_unsync())
        .map_err(|error| error.to_string())?;
    let patience = shared.settings.snapshot_patience;
    let response = tokio::select! {
        response = connection.send_request(request) => response,
        () = standstill(&mut progressed, patience) => {
            return Err(format!("no progress within {patience:?}"));
        }
    };
    drop(read);
    let response = response.map_err(|error| error.to_string())?;
    match response.status() {
        StatusCode::NO_CONTENT => Ok(()),
        status => {
            note_removal(shared, status);
            Err(told(status, response).await)
        }
    }
}

/// Returns when there was no progress for `timeout`.
async fn standstill(progressed: &mut watch::Receiver<()>, patience: Duration) {
    loop {
        match tokio::time::timeout(patience, progressed.changed()).await {
            Ok(Ok(())) => {}
            // Everything was sent; only the response is missing.
            Ok(Err(_)) => return tokio::time::sleep(patience).await,
            Err(_) => return,
        }
    }
}

/// Reads the database in chunks with a rate limit that spares the disk, until the end or until the receiver is closed.
fn read_pieces(database: &Committed, head: Bytes, pieces: &mpsc::Sender<Result<Bytes, BoxError>>) {
    if pieces.blocking_send(Ok(head)).is_err() {
        return;
    }
    let mut copy = match Copy::of(database) {
        Ok(copy) => copy,
        Err(fault) => return drop(pieces.blocking_send(Err(fault.into()))),
    };
    let started = clock::monotonic();
    let mut sent = 0;
    loop {
        let piece = match copy.read(PIECE_BYTES) {
            Ok(piece) if piece.is_empty() => return,
            // Copy the bytes, so that the pages are read from disk here and not in the task that writes the stream.
            Ok(piece) => Bytes::copy_from_slice(&piece),
            Err(fault) => return drop(pieces.blocking_send(Err(fault.into()))),
        };
        sent += piece.len() as u64;
        if pieces.blocking_send(Ok(piece)).is_err() {
            return;
        }
        let due = started + Duration::from_micros(sent * 1_000_000 / SNAPSHOT_PACE);
        std::thread::sleep(due.saturating_duration_since(clock::monotonic()));
    }
}

/// Probes a member periodically to measure the round-trip time and the clock difference.
pub(super) async fn probe(shared: Arc<Shared>, peer: Arc<Peer>) {
    let mut told: Option<Instant> = None;
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        let Some(url) = peer.url() else {
            continue;
        };
        let asked = tokio::time::timeout(POST_TIMEOUT, probe_one(&shared, &url)).await;
        let Ok(Some(probed)) = asked else {
            shared.set_clock_offset(&peer, 0);
            continue;
        };
        // The error of the measurement grows with the round-trip time.
        if probed.round_trip < CLOCK_DIFFERENCE_MAX {
            shared.set_clock_offset(&peer, probed.clock_offset());
        }
        let metrics = &shared.settings.metrics.peers;
        metrics.round_trip(peer.id, probed.round_trip);
        let is_told = told.is_some_and(|told| clock::monotonic() - told < TELL_INTERVAL);
        if probed.clock_difference > CLOCK_DIFFERENCE_MAX && !is_told {
            told = Some(clock::monotonic());
            tracing::warn!(
                peer = %peer.id,
                difference = ?probed.clock_difference,
                round_trip = ?probed.round_trip,
                "the clock of a peer differs from this member's; synchronize both, for example \
                 with NTP"
            );
        }
    }
}

/// The result of a probe.
pub(super) struct Probed {
    pub(super) round_trip: Duration,
    /// The difference between its clock and this member's.
    pub(super) clock_difference: Duration,
    /// Whether the peer's clock is ahead.
    is_ahead: bool,
}

impl Probed {
    /// Milliseconds by which its clock is ahead.
    fn clock_offset(&self) -> i64 {
        let offset = i64::try_from(self.clock_difference.as_millis()).unwrap_or(i64::MAX);
        if self.is_ahead { offset } else { -offset }
    }
}

pub(super) async fn probe_one(shared: &Shared, url: &str) -> Option<Probed> {
    let mut connection = shared.dialer.connect(url).await.ok()?;
    let request = Request::get("/raft/probing")
        .header(HOST, authority(url))
        .body(whole(Bytes::new()));
    let (started, wall) = (clock::monotonic(), clock::wall());
    let response = connection.send_request(request.ok()?).await.ok()?;
    let round_trip = clock::monotonic() - started;
    if !response.status().is_success() {
        return None;
    }
    let body = Limited::new(response.into_body(), PROBE_BYTES_MAX);
    let answered = time_told(&body.collect().await.ok()?.to_bytes())?;
    // Assume that both directions take the same time.
    Some(Probed {
        round_trip,
        clock_difference: difference(wall + round_trip / 2, answered),
        is_ahead: answered > wall + round_trip / 2,
    })
}

/// The time in the response to a probe.
fn time_told(answer: &[u8]) -> Option<SystemTime> {
    #[derive(serde::Deserialize)]
    struct Answer {
        #[serde(rename = "Now")]
        now: String,
    }
    let answer: Answer = serde_json::from_slice(answer).ok()?;
    let format = &time::format_description::well_known::Rfc3339;
    let now = time::OffsetDateTime::parse(&answer.now, format).ok()?;
    Some(now.into())
}

fn difference(one: SystemTime, other: SystemTime) -> Duration {
    match one.duration_since(other) {
        Ok(later) => later,
        Err(earlier) => earlier.duration(),
    }
}
