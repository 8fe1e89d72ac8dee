//! Handles requests of other members: posted messages, snapshots and streams. Checks and responses are the same as in
//! etcd, in the same order.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use consensus::{Envelope, EnvelopeKind, NodeId};
use futures_util::FutureExt as _;
use http::header::{ALLOW, CONNECTION, CONTENT_TYPE, UPGRADE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Body;
use member::IncomingSnapshot;
use state_machine::version_numbers;
use storage::wal;

use super::streams::{STREAM_PROTOCOL, StreamKind, StreamWriter};
use super::transport::{Transport, TransportState};
use super::{
    BoxBody, BoxError, CLUSTER_ID, CLUSTER_ID_MISMATCH, MIN_CLUSTER_VERSION, ORIGIN, PEER_URLS, RAFT_TO, SERVER_FROM,
    SERVER_VERSION, TransportSettings, full_body,
};
use crate::config::ETCD_VERSION;
use crate::http::{
    ConnectionMonitor, HalfClose, ListenerConfig, Remote, RequestBody, UpgradeTask, accept_all, foreign_origin,
    plain_error, redirect,
};
use crate::sys::clock;
use crate::telemetry::logging::format_size;

/// Maximum size of a posted message. It is generous because other members may have a higher request limit than this
/// member.
const POST_BYTES_MAX: usize = 512 << 20;
/// Maximum size of the message that precedes a snapshot's database; etcd's value.
const SNAPSHOT_MESSAGE_BYTES_MAX: u64 = 64 << 20;
/// Approximate size of a write while receiving a database.
const CHUNK_BYTES: usize = 1 << 20;
/// Timeout for receiving a posted message.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Idle timeout while receiving a snapshot.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of requests other than raft messages.
const REQUEST_BYTES_MAX: usize = 64 << 10;
/// Minimum version of other members.
const VERSION_MIN: (u64, u64) = (3, 0);

/// Serves the other members until `shutdown` completes.
pub(crate) async fn serve(listener_config: ListenerConfig, transport: Transport, shutdown: impl Future<Output = ()>) {
    let slots = listener_config.slots.clone();
    let handle = move |request: Request<RequestBody>| {
        let is_stream = request.uri().path().starts_with("/raft/stream/");
        if request.method() == Method::GET && !is_stream {
            HalfClose::allow(&request);
        }
        // A follower that runs etcd keeps up to 1,024 idle connections for lease calls. When slots are scarce, such a
        // connection is closed after the response, so that raft connections still find a slot.
        let must_close = request.uri().path().starts_with("/leases") && slots.are_scarce();
        route(transport.clone(), request).map(move |mut response| {
            if must_close {
                response
                    .headers_mut()
                    .insert(CONNECTION, HeaderValue::from_static("close"));
            }
            response
        })
    };
    accept_all(listener_config, shutdown, handle, None, None).await;
}

async fn route(transport: Transport, mut request: Request<RequestBody>) -> Response<BoxBody> {
    let shared = &transport.shared;
    // Only browsers send this header, and no web page has any business with the peer protocol.
    if request.headers().contains_key(http::header::ORIGIN) {
        return foreign_origin().map(full_body);
    }
    if let Some(redirect) = redirect(request.uri()) {
        return redirect.map(full_body);
    }
    let path = request.uri().path();
    let allowed = match path {
        _ if path.starts_with("/raft/stream/") => "GET",
        "/raft" | "/raft/" | "/raft/snapshot" => "POST",
        "/raft/probing" => return handle_probe(),
        _ => return handle_non_raft(shared, request).await,
    };
    let is_get = allowed == "GET";
    if request.method() != allowed {
        let mut response = error_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
        let allowed = HeaderValue::from_static(allowed);
        response.headers_mut().insert(ALLOW, allowed);
        return response;
    }
    let mut response = match check_compatibility(&transport, request.headers()) {
        Err(why) => error_response(StatusCode::PRECONDITION_FAILED, &why),
        Ok(()) if is_get => handle_stream(&transport, &mut request),
        Ok(()) => {
            register_remote(&transport, request.headers());
            match path {
                "/raft/snapshot" => handle_snapshot(shared, request).await,
                _ => handle_message(shared, request).await,
            }
        }
    };
    let headers = response.headers_mut();
    let cluster = format!("{:x}", shared.settings.cluster);
    headers.insert(CLUSTER_ID, HeaderValue::try_from(cluster).expect("digits"));
    if is_get {
        headers.insert(SERVER_VERSION, HeaderValue::from_static(ETCD_VERSION));
    }
    response
}

/// Whether a request comes from a gRPC client. Members do not use gRPC with each other.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    header_value(headers, CONTENT_TYPE.as_str()).is_some_and(|kind| kind.starts_with("application/grpc"))
}

async fn handle_non_raft(shared: &TransportState, request: Request<RequestBody>) -> Response<BoxBody> {
    let (head, body) = request.into_parts();
    // The body of a streaming call does not end, so the handler must refuse the call without it.
    if is_grpc(&head.headers) {
        let request = Request::from_parts(head, Bytes::new());
        return shared.handler.handle_request(request).await.map(full_body);
    }

    let Ok(body) = Limited::new(body, REQUEST_BYTES_MAX).collect().await else {
        return error_response(StatusCode::PAYLOAD_TOO_LARGE, "request body too large");
    };
    let request = Request::from_parts(head, body.to_bytes());
    shared.handler.handle_request(request).await.map(full_body)
}

fn handle_probe() -> Response<BoxBody> {
    let now = clock::rfc3339();
    let mut response = Response::new(full_body(format!("{{\"OK\":true,\"Now\":\"{now}\"}}\n")));
    // etcd sends this content type, too, although the body is JSON.
    let plain = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, plain);
    response
}

/// Checks that the sender is in this cluster, has a compatible version, and began from the same data.
fn check_compatibility(transport: &Transport, headers: &HeaderMap) -> Result<(), String> {
    let shared = &transport.shared;
    let version = |name: &str| version_numbers(header_value(headers, name).unwrap_or("2.0.0"));
    let (theirs, needed) = (version(SERVER_VERSION), version(MIN_CLUSTER_VERSION));
    if theirs < Some(VERSION_MIN) || needed > version_numbers(ETCD_VERSION) {
        return Err("incompatible version".to_owned());
    }
    let cluster = format!("{:x}", shared.settings.cluster);
    if header_value(headers, CLUSTER_ID) != Some(&cluster) {
        return Err(CLUSTER_ID_MISMATCH.to_owned());
    }
    transport
        .check_origin(header_value(headers, ORIGIN))
        .inspect_err(|error| {
            tracing::warn!(peer = header_value(headers, SERVER_FROM), %error, "refused a peer");
        })
}

fn header_value<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    headers.get(name)?.to_str().ok()
}

/// Records the URLs announced by a sender that is not a known member, so that responses can reach it.
fn register_remote(transport: &Transport, headers: &HeaderMap) {
    let from = header_value(headers, SERVER_FROM).and_then(|from| u64::from_str_radix(from, 16).ok());
    let urls = header_value(headers, PEER_URLS).unwrap_or_default();
    if let Some(from) = from
        && !urls.is_empty()
        && !transport.shared.handler.is_removed(NodeId(from))
    {
        let urls: Vec<String> = urls.split(',').map(str::to_owned).collect();
        transport.add_remote(NodeId(from), &urls);
    }
}

fn handle_stream(transport: &Transport, request: &mut Request<RequestBody>) -> Response<BoxBody> {
    let shared = &transport.shared;
    let path = request.uri().path();
    let known = [StreamKind::Appends, StreamKind::Messages];
    let Some((kind, from)) = known
        .into_iter()
        .find_map(|kind| Some((kind, path.strip_prefix(kind.path())?)))
    else {
        return error_response(StatusCode::NOT_FOUND, "invalid path");
    };
    let Ok(from) = u64::from_str_radix(from, 16) else {
        return error_response(StatusCode::NOT_FOUND, "invalid from");
    };
    let from = NodeId(from);
    if shared.handler.is_removed(from) {
        return error_response(StatusCode::GONE, "removed member");
    }
    let Some(peer) = shared.find(from).filter(|peer| !peer.is_remote) else {
        register_remote(transport, request.headers());
        return error_response(StatusCode::NOT_FOUND, "error sender not found");
    };
    let own = shared.settings.id.to_string();
    if header_value(request.headers(), RAFT_TO) != Some(&own) {
        // Bitnami's startup script waits for this message of etcd.
        tracing::warn!(
            "local-member-id" = own,
            "remote-peer-id-header" = header_value(request.headers(), RAFT_TO),
            "remote-peer-id-from" = %from,
            "ignored streaming request; ID mismatch"
        );
        return error_response(StatusCode::PRECONDITION_FAILED, "to field mismatch");
    }
    if let Some(monitor) = request.extensions().get::<Arc<ConnectionMonitor>>() {
        monitor.identify(Remote::Peer(peer.segments.clone()));
    }
    let distrust = request.extensions().get().cloned().unwrap_or_default();
    let writer = StreamWriter::new(shared, &peer, kind, distrust);
    let wants_upgrade = header_value(request.headers(), UPGRADE.as_str()) == Some(STREAM_PROTOCOL);
    let (Some(task), true) = (request.extensions().get::<UpgradeTask>().cloned(), wants_upgrade) else {
        return Response::new(writer.into_body());
    };

    task.spawn(writer.write_upgraded(hyper::upgrade::on(request)));
    Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(CONNECTION, "upgrade")
        .header(UPGRADE, STREAM_PROTOCOL)
        .body(full_body(Bytes::new()))
        .expect("the headers are valid")
}

async fn handle_message(shared: &TransportState, request: Request<RequestBody>) -> Response<BoxBody> {
    let bad = |text| error_response(StatusCode::BAD_REQUEST, text);
    if request.body().size_hint().lower() > POST_BYTES_MAX as u64 {
        return bad("error reading raft message");
    }
    let body = Limited::new(request.into_body(), POST_BYTES_MAX);
    let Ok(Ok(body)) = tokio::time::timeout(MESSAGE_TIMEOUT, body.collect()).await else {
        return bad("error reading raft message");
    };
    let body = body.to_bytes();
    let length = body.len();
    let Ok(envelope) = Envelope::decode(body) else {
        return bad("error unmarshalling raft message");
    };
    if let Some(peer) = shared.find(envelope.from()) {
        shared.metrics().received_bytes(peer.id).inc_by(length as u64);
    }
    if envelope.kind() == EnvelopeKind::Snapshot {
        // A snapshot must not be applied without its database, so a snapshot message is rejected on this route.
        return bad("wrong raft message type");
    }
    if !is_acceptable(shared, &envelope) {
        let text = "error processing raft message";
        return error_response(StatusCode::INTERNAL_SERVER_ERROR, text);
    }
    shared.handler.step(vec![envelope]);
    no_content()
}

fn is_acceptable(shared: &TransportState, envelope: &Envelope) -> bool {
    envelope.to() == shared.settings.id && !shared.handler.is_removed(envelope.from())
}

/// Receives a snapshot from the leader. The database is stored and synced next to this member's own database before the
/// raft message is processed.
async fn handle_snapshot(shared: &TransportState, request: Request<RequestBody>) -> Response<BoxBody> {
    let mut body = request.into_body();
    let (envelope, rest) = match read_snapshot_message(&mut body).await {
        Ok(read) => read,
        Err(why) => {
            let text = format!("failed to decode raft message ({why})");
            return error_response(StatusCode::BAD_REQUEST, &text);
        }
    };
    let (EnvelopeKind::Snapshot, Some(index)) = (envelope.kind(), envelope.snapshot_index()) else {
        return error_response(StatusCode::BAD_REQUEST, "wrong raft message type");
    };
    let from = envelope.from();
    if !is_acceptable(shared, &envelope) {
        let text = "failed to process raft message (it is not for this member)";
        return error_response(StatusCode::INTERNAL_SERVER_ERROR, text);
    }
    tracing::info!(
        "remote-snapshot-sender-id" = %from,
        "incoming-snapshot-index" = index.0,
        "receiving database snapshot"
    );
    let started = clock::monotonic();
    let settings = &shared.settings;
    let inflight = settings.metrics.peers.start_snapshot_receive(from);
    let stored = store_database(settings, index, rest, body).await;
    let took = clock::monotonic() - started;
    drop(inflight);
    if let Some(peer) = shared.find(from) {
        let metrics = &settings.metrics.peers;
        metrics.record_snapshot_received(peer.id, stored.is_ok(), took);
        if let Ok(size) = &stored {
            metrics.received_bytes(peer.id).inc_by(*size);
        }
    }
    match stored {
        Ok(size) => {
            let metric = &settings.metrics.disk.snap_db_save_duration;
            metric.observe(took.as_secs_f64());
            tracing::info!(
                "remote-snapshot-sender-id" = %from,
                "incoming-snapshot-index" = index.0,
                "incoming-snapshot-size-bytes" = size,
                "incoming-snapshot-size" = format_size(size),
                "download-took" = ?took,
                "received and saved database snapshot"
            );
            shared.handler.step(vec![envelope]);
            no_content()
        }
        Err(why) => {
            tracing::warn!(
                "remote-snapshot-sender-id" = %from,
                "incoming-snapshot-index" = index.0,
                error = %why,
                "failed to save incoming database snapshot"
            );
            let text = format!("failed to save KV snapshot ({why})");
            error_response(StatusCode::INTERNAL_SERVER_ERROR, &text)
        }
    }
}

/// Reads the raft message at the start of a snapshot request. Also returns the first bytes of the database, if they
/// arrived together with the message.
async fn read_snapshot_message(body: &mut RequestBody) -> Result<(Envelope, BytesMut), String> {
    let mut received = BytesMut::new();
    loop {
        if received.len() >= size_of::<u64>() {
            let size = u64::from_be_bytes(received[..8].try_into().expect("eight bytes"));
            if size > SNAPSHOT_MESSAGE_BYTES_MAX {
                return Err(format!(
                    "message size {size} exceeds the limit {SNAPSHOT_MESSAGE_BYTES_MAX}"
                ));
            }
            let end = size_of::<u64>() + size as usize;
            if received.len() >= end {
                received.advance(size_of::<u64>());
                let message = received.split_to(size as usize).freeze();
                let envelope = Envelope::decode(message).map_err(|error| error.to_string())?;
                return Ok((envelope, received));
            }
        }
        let next = tokio::time::timeout(IDLE_TIMEOUT, body.frame()).await;
        match next.map_err(|_| "timed out while receiving".to_owned())? {
            None => return Err("EOF".to_owned()),
            Some(Err(error)) => return Err(error.to_string()),
            Some(Ok(frame)) => received.extend_from_slice(&frame.into_data().unwrap_or_default()),
        }
    }
}

/// Stores a database durably. Returns its size.
async fn store_database(
    settings: &TransportSettings,
    index: wal::Index,
    first: BytesMut,
    mut body: RequestBody,
) -> Result<u64, BoxError> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let (disk, dir) = (settings.disk.clone(), settings.snapshot_dir.clone());
    let mut receiving = blocking(move || IncomingSnapshot::create(disk, &dir, number)).await?;
    let mut chunk = first;
    while let Some(frame) = tokio::time::timeout(IDLE_TIMEOUT, body.frame()).await? {
        chunk.extend_from_slice(&frame?.into_data().unwrap_or_default());
        if chunk.len() >= CHUNK_BYTES {
            receiving = write_chunk(receiving, chunk.split().freeze()).await?;
        }
    }
    receiving = write_chunk(receiving, chunk.freeze()).await?;
    if settings.verifies_checksums {
        let verified = tokio::task::spawn_blocking(move || receiving.verify().map(|()| receiving)).await?;
        receiving = verified.map_err(|error| {
            let damage = error.to_string();
            format!("the sender's data is unusable: {}", storage::without_advice(&damage))
        })?;
    }

    let metrics = settings.metrics.clone();
    blocking(move || {
        let started = clock::monotonic();
        receiving.sync()?;
        let took = clock::monotonic() - started;
        let metric = &metrics.disk.snap_db_fsync_duration;
        metric.observe(took.as_secs_f64());
        receiving.finish(index)
    })
    .await
}

async fn write_chunk(mut receiving: IncomingSnapshot, chunk: Bytes) -> Result<IncomingSnapshot, BoxError> {
    blocking(move || {
        receiving.write(&chunk)?;
        Ok(receiving)
    })
    .await
}

/// Runs disk I/O on a blocking thread, so that it delays no connection.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, storage::StorageError> + Send + 'static,
) -> Result<T, BoxError> {
    Ok(tokio::task::spawn_blocking(work).await??)
}

fn no_content() -> Response<BoxBody> {
    let mut response = Response::new(full_body(Bytes::new()));
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

/// An error in the format of Go's HTTP server.
fn error_response(status: StatusCode, text: &str) -> Response<BoxBody> {
    plain_error(status, text).map(full_body)
}
