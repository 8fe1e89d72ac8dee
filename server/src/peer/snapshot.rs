//! Sends a snapshot to another member in a POST request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use consensus::{Envelope, NodeId, write_length_prefixed};
use futures_util::stream;
use http::header::CONTENT_TYPE;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use storage::{BackupReader, Committed};
use tokio::sync::{mpsc, watch};

use super::BoxError;
use super::pipeline::check_removed;
use super::streams::{describe_error, with_raft_headers};
use super::transport::{Peer, TransportState};
use crate::sys::clock;
use crate::telemetry::logging::format_size;
use crate::telemetry::metrics::InFlightGuard;

/// Maximum number of snapshots sent concurrently; etcd's value.
pub(super) const SNAPSHOTS_MAX: usize = 16;
/// A snapshot is sent in chunks of this size. Only a few chunks are buffered at a time.
const CHUNK_BYTES: usize = 1 << 20;
const BUFFERED_CHUNKS_MAX: usize = 4;
/// Rate limit for a snapshot in bytes per second, to limit the load on the disk and the network.
const SNAPSHOT_BYTES_PER_SECOND: u64 = 256 << 20;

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
        Ok(()) => {
            shared.metrics().sent_bytes(peer.id).inc_by(size);
            tracing::info!(
                "snapshot-index" = index,
                "remote-peer-id" = %peer.id,
                bytes = size,
                size = human_size,
                ?took,
                "sent database snapshot"
            );
        }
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
            shared.metrics().record_send_failure(peer.id);
            peer.url_health.record_failure(&url);
            shared.handler.report_unreachable(peer.id);
        }
    }
}

/// A snapshot that is being sent. Dropping this value reports the result, even if the receiving member has been
/// removed: otherwise the leader would wait for the result forever.
struct SnapshotTransfer<'s> {
    shared: &'s TransportState,
    to: NodeId,
    /// Counts the snapshot as in flight. The guard is dropped before the result is reported, so that the metrics are up
    /// to date by then.
    inflight: Option<InFlightGuard>,
    started: Instant,
    success: bool,
}

impl SnapshotTransfer<'_> {
    fn start(shared: &TransportState, to: NodeId) -> SnapshotTransfer<'_> {
        SnapshotTransfer {
            shared,
            to,
            inflight: Some(shared.metrics().start_snapshot_send(to)),
            started: clock::monotonic(),
            success: false,
        }
    }
}

impl Drop for SnapshotTransfer<'_> {
    fn drop(&mut self) {
        let took = clock::monotonic() - self.started;
        let metrics = self.shared.metrics();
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
    let Ok(_permit) = shared.snapshots.try_acquire() else {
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
            // The whole snapshot was sent, so the receiver now has `timeout` to respond.
            Ok(Err(_)) => return tokio::time::sleep(timeout).await,
            Err(_) => return,
        }
    }
}

/// Sends `head` and then the database to `chunks`, rate-limited to reduce the load on the disk. Stops at the end of the
/// database, or when the channel is closed.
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
