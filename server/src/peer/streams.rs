//! The two streams between members. The member that receives the messages opens a stream, and the member that sends
//! them writes to the response body.
//!
//! Between Holdfast members the connection is upgraded instead, and carries the same bytes without chunks. That saves each
//! message its way through hyper's tasks and channels. etcd ignores the request for the upgrade.

use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consensus::{
    AppendReader, AppendWriter, DeathEvidence, Envelope, EnvelopeKind, Frame, MalformedMessage, read_length_prefixed,
    write_length_prefixed, write_length_prefixed_heartbeat,
};
use futures_util::stream;
use http::header::{CONNECTION, HOST, UPGRADE};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::connect::{DialError, DialFailure, authority};
use super::queue::{Receiver, Sender, queue};
use super::transport::{Peer, TransportState};
use super::{
    BoxBody, BoxError, CLUSTER_ID, CLUSTER_ID_MISMATCH, MIN_CLUSTER, MIN_CLUSTER_VERSION, ORIGIN, PEER_URLS, RAFT_TO,
    SERVER_FROM, SERVER_VERSION, full_body,
};
use crate::config::ETCD_VERSION;
use crate::http::Distrust;
use crate::telemetry::metrics::Counter;

/// The value of the header `Upgrade`.
pub(super) const STREAM_PROTOCOL: &str = "holdfast-raft";
/// The buffer of an upgraded stream grows by this much if less than a quarter of it is free. Entries share the buffer.
const READ_BYTES: usize = 64 << 10;
/// Maximum number of messages queued for a stream; etcd's value.
const QUEUE_LEN_MAX: usize = 4096;
/// Maximum bytes of messages written in one batch.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Heartbeat interval of an idle stream; etcd's value.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(1667);
/// Read timeout of a stream; etcd's value.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
const READ_TIMED_OUT: &str = "the read timed out";
/// Interval between connection attempts; etcd's value.
const REDIAL_INTERVAL: Duration = Duration::from_millis(100);
/// After a lasting stream has ended, this many attempts follow quickly. The listener of a process that is being killed
/// can outlive its connections for a moment.
const QUICK_REDIALS: u32 = 3;
const QUICK_REDIAL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum backoff when one member rejects the other. Frequent retries would be wasteful: each attempt costs both
/// members a handshake (ten per second kept a tenth of a core busy), and only an operator can fix the cause.
const REDIAL_REJECTED_MAX: Duration = Duration::from_secs(5);

/// The kind of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamKind {
    /// The stream for the leader's log entries.
    Appends,
    /// The stream for all other messages.
    Messages,
}

impl StreamKind {
    /// The name in etcd's log.
    fn name(self) -> &'static str {
        match self {
            StreamKind::Appends => "stream MsgApp v2",
            StreamKind::Messages => "stream Message",
        }
    }

    /// The prefix of the stream's URL path.
    pub(super) fn path(self) -> &'static str {
        match self {
            StreamKind::Appends => "/raft/stream/msgapp/",
            StreamKind::Messages => "/raft/stream/message/",
        }
    }
}

/// The queue of a stream that another member opened, if there is one.
#[derive(Default)]
pub(super) struct OutboundStream {
    queue: Mutex<Option<Sender<Envelope>>>,
    opened: Notify,
}

impl OutboundStream {
    /// The sender of the open stream, if there is one.
    pub(super) fn sender(&self) -> Option<Sender<Envelope>> {
        self.queue().clone().filter(|sender| !sender.is_closed())
    }

    /// Replaces the previous stream with a new one.
    pub(super) fn attach(&self) -> Receiver<Envelope> {
        let (sender, receiver) = queue(QUEUE_LEN_MAX);
        *self.queue() = Some(sender);
        self.opened.notify_one();
        receiver
    }

    /// Waits until the next dial attempt is due, or until the peer opens its stream, which shows that the peer is
    /// reachable.
    ///
    /// Membership changes count a peer as healthy only after it has been connected for five seconds (`HEALTHY_AFTER` in
    /// `api/cluster.rs`). Without the early redial, that time would start up to `REDIAL_INTERVAL` after a new peer is
    /// ready, and a client that waits exactly five seconds before the next change would be refused.
    pub(super) async fn wait_for_redial(&self, until: Instant) {
        tokio::select! {
            () = tokio::time::sleep_until(until) => {}
            () = self.opened.notified() => {}
        }
    }

    /// Closes the stream.
    pub(super) fn close(&self) {
        self.queue().take();
    }

    fn queue(&self) -> MutexGuard<'_, Option<Sender<Envelope>>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Encodes the messages of a stream that a peer has opened. It ends when the stream is replaced or fails.
pub(super) struct StreamWriter {
    kind: StreamKind,
    appends: AppendWriter,
    messages: Receiver<Envelope>,
    distrust: Distrust,
    sent_bytes: Counter,
    /// Postponing a timer is cheaper than a new one for each message.
    heartbeat: Pin<Box<Sleep>>,
}

impl StreamWriter {
    pub(super) fn new(shared: &TransportState, peer: &Peer, kind: StreamKind, distrust: Distrust) -> StreamWriter {
        StreamWriter {
            kind,
            appends: AppendWriter::default(),
            messages: peer.outbound(kind).attach(),
            distrust,
            sent_bytes: shared.metrics().sent_bytes(peer.id),
            heartbeat: Box::pin(sleep(HEARTBEAT_INTERVAL)),
        }
    }

    pub(super) fn into_body(self) -> BoxBody {
        let frames = stream::unfold(self, async |mut writer| {
            let frame = hyper::body::Frame::data(writer.next().await?);
            Some((Ok::<_, BoxError>(frame), writer))
        });
        StreamBody::new(frames).boxed_unsync()
    }

    pub(super) async fn write_upgraded(mut self, upgrade: OnUpgrade) {
        let written = async {
            let (mut socket, mut input) = (TokioIo::new(upgrade.await?), [0]);
            loop {
                // The peer sends nothing, so a read ends only with the connection.
                let next = tokio::select! {
                    biased;
                    next = self.next() => next,
                    _ = socket.read(&mut input) => None,
                };
                let Some(bytes) = next else {
                    return Ok::<(), BoxError>(socket.shutdown().await?);
                };
                socket.write_all(&bytes).await?;
                socket.flush().await?;
            }
        };
        if let Err(error) = written.await {
            tracing::debug!(%error, "a stream to another member failed");
        }
    }

    /// Returns the encoded queued messages, or a heartbeat if the stream is idle. Returns `None` once the queue is
    /// closed.
    async fn next(&mut self) -> Option<Bytes> {
        // After a replacement of the CA the stream ends by itself, so that no queued message is lost.
        if self.distrust.0.is_cancelled() {
            self.messages.close();
        }
        let mut out = BytesMut::new();
        self.heartbeat.as_mut().reset(Instant::now() + HEARTBEAT_INTERVAL);
        tokio::select! {
            biased;
            first = self.messages.recv() => {
                let mut next = Some(first?);
                while let Some(envelope) = next {
                    match self.kind {
                        StreamKind::Appends => self.appends.write(&envelope, &mut out),
                        StreamKind::Messages => write_length_prefixed(&envelope, &mut out),
                    }
                    next = if out.len() < BATCH_BYTES_MAX {
                        self.messages.try_recv()
                    } else {
                        None
                    };
                }
            }
            () = &mut self.heartbeat => match self.kind {
                StreamKind::Appends => AppendWriter::write_heartbeat(&mut out),
                StreamKind::Messages => write_length_prefixed_heartbeat(&mut out),
            },
        }
        self.sent_bytes.inc_by(out.len() as u64);
        Some(out.freeze())
    }
}

/// Opens a stream and handles its messages. Reconnects whenever the stream ends.
pub(super) async fn read(shared: Arc<TransportState>, peer: Arc<Peer>, kind: StreamKind) {
    let mut last_warning = String::new();
    let mut pause = REDIAL_INTERVAL;
    let mut quick_redials = 0;
    loop {
        let started = Instant::now();
        let Some(url) = peer.url() else {
            tokio::time::sleep(REDIAL_INTERVAL).await;
            continue;
        };
        let dialed = match shared.dialer.connect_on(&shared.stream_runtime, &url).await {
            Ok(connection) => dial(&shared, &peer, kind, &url, connection).await,
            Err(error) => Err(error),
        };
        let was_connected = dialed.is_ok();
        let reason = dialed.as_ref().err().map(|error| error.reason);
        if reason == Some(DialFailure::Refused) && kind == StreamKind::Messages {
            let evidence = if std::mem::take(&mut quick_redials) > 0 {
                DeathEvidence::StreamEnded
            } else {
                DeathEvidence::Refused
            };
            shared.handler.report_down(peer.id, evidence);
        }
        pause = next_backoff(reason, pause);
        let ended = match dialed {
            Ok(source) => {
                peer.url_health.record_success(&url);
                last_warning.clear();
                let (state, from) = (shared.clone(), peer.clone());
                let receiving = async move { receive_messages(&state, &from, kind, source).await };
                let ended = AbortOnDropHandle::new(shared.stream_runtime.spawn(receiving)).await;
                ended.unwrap_or_else(|error| error.to_string())
            }
            Err(error) => error.to_string(),
        };
        if kind == StreamKind::Messages {
            shared.set_active(&peer, false, &ended);
        }
        tracing::debug!(peer = %peer.id, ?kind, url, why = ended, "a stream ended");
        let has_timed_out = ended == READ_TIMED_OUT;
        if !was_connected || has_timed_out {
            peer.url_health.record_failure(&url);
        }
        match kind {
            StreamKind::Messages if !was_connected && last_warning != ended => {
                tracing::warn!(peer = %peer.id, url, why = ended, "cannot reach a peer");
                last_warning = ended;
            }
            StreamKind::Appends if has_timed_out => {
                tracing::warn!(peer = %peer.id, url, "the stream of entries from a peer timed out");
            }
            _ => {}
        }
        // The pause counts from the start of the attempt, so a long-lived stream is reconnected immediately. That
        // quickly shows whether the member is down.
        quick_redials = if was_connected && started + pause < Instant::now() {
            QUICK_REDIALS
        } else {
            quick_redials.saturating_sub(1)
        };
        let is_quick = quick_redials > 0 && kind == StreamKind::Messages && reason != Some(DialFailure::Rejected);
        let wait = if is_quick { QUICK_REDIAL_INTERVAL } else { pause };
        peer.outbound(kind).wait_for_redial(started + wait).await;
    }
}

/// The backoff before the next connection attempt. `reason` says why the previous attempt failed, and `last` is the
/// previous backoff.
pub(super) fn next_backoff(reason: Option<DialFailure>, last: Duration) -> Duration {
    match reason {
        Some(DialFailure::Rejected) => (last * 2).min(REDIAL_REJECTED_MAX),
        _ => REDIAL_INTERVAL,
    }
}

async fn dial(
    shared: &TransportState,
    peer: &Peer,
    kind: StreamKind,
    url: &str,
    mut connection: SendRequest<BoxBody>,
) -> Result<StreamSource, DialError> {
    let settings = &shared.settings;
    let path = format!("{}{}", kind.path(), settings.id);
    let request = with_raft_headers(shared, Request::get(path), url)
        .header(RAFT_TO, peer.id.to_string())
        .header(CONNECTION, "upgrade")
        .header(UPGRADE, STREAM_PROTOCOL)
        .body(full_body(Bytes::new()))
        .map_err(|error| error.to_string())?;
    let result = tokio::time::timeout(READ_TIMEOUT, connection.send_request(request)).await;
    let response = result.map_err(|_| "no answer".to_owned())??;

    // The log messages are etcd's. Bitnami's startup script waits for one of them.
    match response.status() {
        status @ (StatusCode::OK | StatusCode::SWITCHING_PROTOCOLS) => {
            tracing::info!(
                "stream-reader-type" = kind.name(),
                "local-member-id" = %settings.id,
                "remote-peer-id" = %peer.id,
                "established TCP streaming connection with remote peer"
            );
            if status == StatusCode::OK {
                return Ok(StreamSource::Body(response.into_body()));
            }
            Ok(StreamSource::Upgraded(TokioIo::new(
                hyper::upgrade::on(response).await?,
            )))
        }
        StatusCode::GONE => {
            shared.handler.report_removed();
            let reason = "the peer reports that this member was removed";
            Err(reason.to_owned().into())
        }
        // The peer is in another cluster, has an incompatible version, or began from other data.
        status @ StatusCode::PRECONDITION_FAILED => {
            let reason = describe_error(status, response).await;
            if reason.ends_with(CLUSTER_ID_MISMATCH) {
                tracing::warn!(
                    "remote-peer-id" = %peer.id,
                    "local-member-id" = %settings.id,
                    error = CLUSTER_ID_MISMATCH,
                    "request sent was ignored by remote peer due to cluster ID mismatch"
                );
            }
            Err(DialError::rejected(reason))
        }
        status => Err(describe_error(status, response).await.into()),
    }
}

/// Describes an error response by its status and text.
pub(super) async fn describe_error(status: StatusCode, response: Response<Incoming>) -> String {
    const TEXT_BYTES_MAX: usize = 1024;
    let body = http_body_util::Limited::new(response.into_body(), TEXT_BYTES_MAX);
    let text = match body.collect().await {
        Ok(text) => String::from_utf8_lossy(&text.to_bytes()).trim().to_owned(),
        Err(_) => String::new(),
    };
    format!("the peer returned {status}: {text}")
}

/// Adds the headers that identify the sender of a raft request.
pub(super) fn with_raft_headers(
    shared: &TransportState,
    mut request: http::request::Builder,
    url: &str,
) -> http::request::Builder {
    let settings = &shared.settings;
    if let Some(origin) = &settings.origin {
        request = request.header(ORIGIN, origin);
    }
    request
        .header(HOST, authority(url))
        .header(SERVER_FROM, settings.id.to_string())
        .header(SERVER_VERSION, ETCD_VERSION)
        .header(MIN_CLUSTER_VERSION, MIN_CLUSTER)
        .header(CLUSTER_ID, format!("{:x}", settings.cluster))
        .header(PEER_URLS, settings.peer_urls.join(","))
}

enum StreamSource {
    Body(Incoming),
    Upgraded(TokioIo<Upgraded>),
}

impl StreamSource {
    /// Appends the next bytes, and returns their number; 0 at the end of the stream.
    async fn read(&mut self, received: &mut BytesMut) -> Result<usize, BoxError> {
        match self {
            StreamSource::Body(body) => {
                let frame = body.frame().await.transpose()?;
                let bytes = frame.and_then(|frame| frame.into_data().ok()).unwrap_or_default();
                received.extend_from_slice(&bytes);
                Ok(bytes.len())
            }
            StreamSource::Upgraded(socket) => {
                if received.capacity() - received.len() < READ_BYTES / 4 {
                    received.reserve(READ_BYTES);
                }
                Ok(socket.read_buf(received).await?)
            }
        }
    }
}

/// Handles all messages of a stream, and returns the reason why the stream ended.
async fn receive_messages(shared: &TransportState, peer: &Peer, kind: StreamKind, mut source: StreamSource) -> String {
    if kind == StreamKind::Messages {
        shared.set_active(peer, true, "");
    }
    let mut appends = AppendReader::new(peer.id, shared.settings.id);
    let mut received = BytesMut::new();
    let received_bytes = shared.metrics().received_bytes(peer.id);
    let mut timeout = pin!(sleep(READ_TIMEOUT));
    loop {
        timeout.as_mut().reset(Instant::now() + READ_TIMEOUT);
        let read = tokio::select! {
            biased;
            read = source.read(&mut received) => read,
            () = &mut timeout => return READ_TIMED_OUT.to_owned(),
        };
        match read {
            Ok(0) => return "the peer closed the stream".to_owned(),
            Ok(bytes) => received_bytes.inc_by(bytes as u64),
            Err(error) => return error.to_string(),
        };
        let mut envelopes = Vec::new();
        let invalid = loop {
            let read: Result<_, MalformedMessage> = match kind {
                StreamKind::Appends => appends.read(&mut received),
                StreamKind::Messages => read_length_prefixed(&mut received),
            };
            match read {
                Ok(None) => break None,
                Ok(Some(Frame::Heartbeat)) => {}
                // A snapshot must not be applied without its database, so snapshot messages are not accepted from a
                // stream.
                Ok(Some(Frame::Envelope(envelope))) if envelope.kind() == EnvelopeKind::Snapshot => {
                    break Some("a snapshot without a database".to_owned());
                }
                Ok(Some(Frame::Envelope(envelope))) => envelopes.push(envelope),
                Err(error) => break Some(error.to_string()),
            }
        };
        shared.handler.step(envelopes);
        if let Some(why) = invalid {
            shared.metrics().record_malformed(peer.id);
            tracing::warn!(peer = %peer.id, why, "received an invalid message on a stream; reconnecting");
            return why;
        }
    }
}
