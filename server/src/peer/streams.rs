//! The two streams between members. The receiver of the messages opens a stream, the sender writes to it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consensus::{
    AppendReader, AppendWriter, Envelope, EnvelopeKind, Frame, MalformedMessage, read_sized,
    write_sized, write_sized_heartbeat,
};
use futures_util::stream;
use http::header::HOST;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::connect::{DialError, Reason, authority};
use super::queue::{Receiver, Sender, queue};
use super::transport::{Peer, Shared};
use super::{
    BoxBody, BoxError, CLUSTER_ID, MIN_CLUSTER, MIN_CLUSTER_VERSION, PEER_URLS, RAFT_TO,
    SERVER_FROM, SERVER_VERSION, whole,
};
use crate::config::ETCD_VERSION;

/// Maximum number of messages queued for a stream; etcd's value.
const WAITING_MAX: usize = 4096;
/// Maximum bytes of messages written in one batch.
const TOGETHER_BYTES_MAX: usize = 1 << 20;
/// Heartbeat interval of an idle stream; etcd's value.
const SIGN_OF_LIFE: Duration = Duration::from_millis(1667);
/// Read timeout of a stream; etcd's value.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// Interval between connection attempts; etcd's value.
const REDIAL: Duration = Duration::from_millis(100);
/// Maximum backoff if one side rejects the other. Each attempt costs both sides a handshake (ten per second kept a
/// tenth of a core busy), and only an operator can fix the cause.
const REDIAL_REJECTED_MAX: Duration = Duration::from_secs(5);

/// The kind of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The leader's entries.
    Appends,
    /// Everything else.
    Messages,
}

impl Kind {
    /// The prefix of its path.
    pub(super) fn path(self) -> &'static str {
        match self {
            Kind::Appends => "/raft/stream/msgapp/",
            Kind::Messages => "/raft/stream/message/",
        }
    }
}

/// The queue of a stream that another member opened, if there is one.
#[derive(Default)]
pub(super) struct Outlet {
    queue: Mutex<Option<Sender<Envelope>>>,
    opened: Notify,
}

impl Outlet {
    /// The sender of the open stream, if there is one.
    pub(super) fn sender(&self) -> Option<Sender<Envelope>> {
        self.queue().clone().filter(|sender| !sender.is_closed())
    }

    /// Replaces the previous stream with a new one.
    pub(super) fn attach(&self) -> Receiver<Envelope> {
        let (sender, receiver) = queue(WAITING_MAX);
        *self.queue() = Some(sender);
        self.opened.notify_one();
        receiver
    }

    /// Waits until the next dial attempt is due, or until the peer opens its stream, which shows that it is reachable.
    /// A member that waited for the peer to start thus counts it as connected before the peer reports readiness.
    pub(super) async fn pause(&self, until: Instant) {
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

/// The body of a stream that `peer` opened. It ends when the stream is replaced or fails.
pub(super) fn write(shared: Arc<Shared>, peer: &Arc<Peer>, kind: Kind) -> BoxBody {
    let messages = peer.outlet(kind).attach();
    let writer = Writer {
        kind,
        appends: AppendWriter::default(),
        messages,
    };
    let id = peer.id;
    let frames = stream::unfold(writer, move |mut writer| {
        let shared = shared.clone();
        async move {
            let bytes = writer.next().await?;
            shared.settings.metrics.peers.sent(id, bytes.len());
            Some((Ok::<_, BoxError>(hyper::body::Frame::data(bytes)), writer))
        }
    });
    StreamBody::new(frames).boxed_unsync()
}

struct Writer {
    kind: Kind,
    appends: AppendWriter,
    messages: Receiver<Envelope>,
}

impl Writer {
    /// The queued messages, or a heartbeat if the stream is idle; `None` at the end.
    async fn next(&mut self) -> Option<Bytes> {
        let mut out = BytesMut::new();
        match tokio::time::timeout(SIGN_OF_LIFE, self.messages.recv()).await {
            Ok(None) => return None,
            Ok(first) => {
                let mut next = first;
                while let Some(envelope) = next {
                    match self.kind {
                        Kind::Appends => self.appends.write(&envelope, &mut out),
                        Kind::Messages => write_sized(&envelope, &mut out),
                    }
                    next = match out.len() < TOGETHER_BYTES_MAX {
                        true => self.messages.try_recv(),
                        false => None,
                    };
                }
            }
            Err(_) => match self.kind {
                Kind::Appends => AppendWriter::write_heartbeat(&mut out),
                Kind::Messages => write_sized_heartbeat(&mut out),
            },
        }
        Some(out.freeze())
    }
}

/// Opens a stream and handles its messages; reconnects when it ends.
pub(super) async fn read(shared: Arc<Shared>, peer: Arc<Peer>, kind: Kind) {
    let mut told = String::new();
    let mut pause = REDIAL;
    loop {
        let begun = Instant::now();
        let Some(url) = peer.url() else {
            tokio::time::sleep(REDIAL).await;
            continue;
        };
        let dialed = match shared.dialer.connect(&url).await {
            Ok(connection) => dial(&shared, &peer, kind, &url, connection).await,
            Err(error) => Err(error),
        };
        let has_run = dialed.is_ok();
        let reason = dialed.as_ref().err().map(|error| error.reason);
        if reason == Some(Reason::Absent) && kind == Kind::Messages {
            shared.handler.gone(peer.id);
        }
        pause = pause_after(reason, pause);
        let ended = match dialed {
            Ok(body) => take_in(&shared, &peer, kind, body).await,
            Err(error) => error.to_string(),
        };
        if kind == Kind::Messages {
            shared.set_active(&peer, false, &ended);
        }
        tracing::debug!(peer = %peer.id, ?kind, url, why = ended, "a stream ended");
        if !has_run {
            if kind == Kind::Messages && told != ended {
                tracing::warn!(peer = %peer.id, url, why = ended, "cannot reach a peer");
                told = ended;
            }
            peer.failed_at(&url);
        }
        // After a long-lived stream, reconnect immediately to detect whether the member is down.
        peer.outlet(kind).pause(begun + pause).await;
    }
}

/// The backoff before the next attempt. `reason` is why the last one failed, `last` the previous backoff.
pub(super) fn pause_after(reason: Option<Reason>, last: Duration) -> Duration {
    match reason {
        Some(Reason::Rejected) => (last * 2).min(REDIAL_REJECTED_MAX),
        _ => REDIAL,
    }
}

async fn dial(
    shared: &Shared,
    peer: &Peer,
    kind: Kind,
    url: &str,
    mut connection: SendRequest<BoxBody>,
) -> Result<Incoming, DialError> {
    let settings = &shared.settings;
    let path = format!("{}{}", kind.path(), settings.id);
    let request = headers(shared, Request::get(path), url)
        .header(RAFT_TO, peer.id.to_string())
        .body(whole(Bytes::new()))
        .map_err(|error| error.to_string())?;
    let answered = tokio::time::timeout(SILENCE_MAX, connection.send_request(request)).await;
    let response = answered.map_err(|_| "no answer".to_owned())??;
    match response.status() {
        StatusCode::OK => Ok(response.into_body()),
        StatusCode::GONE => {
            shared.handler.removed();
            Err("the peer reports that this member was removed"
                .to_owned()
                .into())
        }
        // The peer is in another cluster or has an incompatible version.
        status @ StatusCode::PRECONDITION_FAILED => {
            Err(DialError::rejected(told(status, response).await))
        }
        status => Err(told(status, response).await.into()),
    }
}

/// Describes an error response by its status and text.
pub(super) async fn told(status: StatusCode, response: Response<Incoming>) -> String {
    const TEXT_BYTES_MAX: usize = 1024;
    let body = http_body_util::Limited::new(response.into_body(), TEXT_BYTES_MAX);
    let text = match body.collect().await {
        Ok(text) => String::from_utf8_lossy(&text.to_bytes()).trim().to_owned(),
        Err(_) => String::new(),
    };
    format!("the peer returned {status}: {text}")
}

/// Adds the headers that identify the sender of a raft request.
pub(super) fn headers(
    shared: &Shared,
    request: http::request::Builder,
    url: &str,
) -> http::request::Builder {
    let settings = &shared.settings;
    request
        .header(HOST, authority(url))
        .header(SERVER_FROM, settings.id.to_string())
        .header(SERVER_VERSION, ETCD_VERSION)
        .header(MIN_CLUSTER_VERSION, MIN_CLUSTER)
        .header(CLUSTER_ID, format!("{:x}", settings.cluster))
        .header(PEER_URLS, settings.peer_urls.join(","))
}

/// Handles all messages of a stream; returns why it ended.
async fn take_in(shared: &Shared, peer: &Peer, kind: Kind, mut body: Incoming) -> String {
    if kind == Kind::Messages {
        shared.set_active(peer, true, "");
    }
    let mut appends = AppendReader::new(peer.id, shared.settings.id);
    let mut received = BytesMut::new();
    loop {
        let bytes = match tokio::time::timeout(SILENCE_MAX, body.frame()).await {
            Err(_) => return "the read timed out".to_owned(),
            Ok(None) => return "the peer closed the stream".to_owned(),
            Ok(Some(Err(error))) => return error.to_string(),
            Ok(Some(Ok(frame))) => frame.into_data().unwrap_or_default(),
        };
        shared.settings.metrics.peers.received(peer.id, bytes.len());
        received.extend_from_slice(&bytes);
        let mut envelopes = Vec::new();
        let nonsense = loop {
            let read: Result<_, MalformedMessage> = match kind {
                Kind::Appends => appends.read(&mut received),
                Kind::Messages => read_sized(&mut received),
            };
            match read {
                Ok(None) => break None,
                Ok(Some(Frame::Heartbeat)) => {}
                // A snapshot must not be applied without its database.
                Ok(Some(Frame::Envelope(envelope)))
                    if envelope.kind() == EnvelopeKind::Snapshot =>
                {
                    break Some("a snapshot without a database".to_owned());
                }
                Ok(Some(Frame::Envelope(envelope))) => envelopes.push(envelope),
                Err(error) => break Some(error.to_string()),
            }
        };
        shared.handler.step(envelopes);
        if let Some(why) = nonsense {
            return makes_no_sense(shared, peer, why);
        }
    }
}

fn makes_no_sense(shared: &Shared, peer: &Peer, why: String) -> String {
    shared.settings.metrics.peers.malformed(peer.id);
    tracing::warn!(peer = %peer.id, why, "received an invalid message on a stream; reconnecting");
    why
}
