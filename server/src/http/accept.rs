//! Accepts connections, runs their TLS handshakes, and serves them with HTTP/1 or HTTP/2.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Request, Response};
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::cancel_throttle::CancelThrottle;
use super::client_certificate::{ClientCertificate, with_claimed_name};
use super::connection_workers::{ConnectionWorkers, WorkerSlot};
use super::connections::ConnectionSlots;
use super::endpoints::StatusProvider;
use super::half_close;
use super::head_timer::{HeadTimer, ReceivedBytes};
use super::http2::unary::FastPath;
use super::http2::{self, Http2Server};
use super::listener::{Connection, Listener};
use super::monitor::{ConnectionMonitor, MonitoredConnection, Remote};
use super::pending_connections::{FIRST_BYTES_TIMEOUT, PendingConnection, PendingConnections};
use super::protocol_detection::{SniffedStream, is_http2};
use super::remote_address::RemoteAddress;
use super::request_body::RequestBody;
use super::tls::{Tls, preferring_http1};
use super::upgrade::UpgradeTask;
use super::write_timeout::WriteTimeout;
use super::{BoxError, Distrust};
use crate::rpc::response_memory::{MemoryPermit, detect_slow_reader};
use crate::sys::clock;
use crate::telemetry::served_users::ServedFlag;

/// Maximum size of the headers of a request. The largest headers are authentication tokens.
const HEADER_BYTES_MAX: u32 = 64 << 10;
/// The time that calls in flight are given to finish at shutdown. A limit is needed because streams never end on their
/// own.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
const TLS_RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// Pause after a failed accept, usually for lack of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// The maximum number of refused connections that a listener closes gracefully at a time, and the time limit for
/// closing each. Further refused connections are reset.
const LINGERING_MAX: usize = 4;
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// A listener at its limit of connections warns at most this often.
const LIMIT_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// A listening socket with its settings.
pub(crate) struct ListenerConfig {
    pub listener: Listener,
    /// Whether TLS is used.
    pub encryption: Encryption,
    /// The connection slots, shared by the listeners of one kind.
    pub slots: ConnectionSlots,
    pub limits: ConnectionLimits,
    /// The worker threads for busy connections; other connections are served on the accepting runtime.
    pub workers: Option<ConnectionWorkers>,
    /// Whether HTTP/2 connections are closed before the server's SETTINGS, for which gRPC clients wait. Over TLS, a client
    /// that offers both versions then gets HTTP/1.1.
    pub refuses_http2: bool,
}

/// Whether clients use TLS.
#[derive(Clone)]
pub(crate) enum Encryption {
    /// Clients never use TLS.
    Off,
    /// Each client decides whether to use TLS.
    Optional(Arc<Tls>),
    /// Clients must use TLS.
    Required(Arc<Tls>),
}

impl Encryption {
    /// Reloads changed TLS files after a pause. A new connection does so too, but open ones must not depend on that.
    async fn reload_later(&self) {
        let (Encryption::Optional(tls) | Encryption::Required(tls)) = self else {
            return std::future::pending().await;
        };
        tokio::time::sleep(TLS_RELOAD_INTERVAL).await;
        tls.acceptor();
    }
}

/// Marks a request that was received over TLS.
#[derive(Clone, Copy)]
pub(super) struct Encrypted;

/// Limits for a connection from the operator's settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ConnectionLimits {
    /// Maximum number of concurrent calls.
    pub streams: u32,
    /// Idle time before a keepalive ping; zero disables pings.
    pub keepalive_interval: Duration,
    /// Timeout for the response to a ping.
    pub keepalive_timeout: Duration,
    /// How long a client may go without reading while data is waiting to be sent to it. `None` means no limit.
    pub write_stall_max: Option<Duration>,
}

/// The runtime for gRPC calls and gateway requests.
pub(super) fn calls_runtime(workers: Option<&ConnectionWorkers>) -> Handle {
    workers.map_or_else(Handle::current, |workers| workers.calls.clone())
}

/// Accepts connections and serves each in its own task until `shutdown` completes. Then waits for the connection tasks,
/// and aborts any task that takes too long. Only a listener for clients has a `provider`, whose metrics get its traffic.
pub(crate) async fn accept_all<H, R, B>(
    listener_config: ListenerConfig,
    shutdown: impl Future<Output = ()>,
    handle: H,
    unary: Option<FastPath>,
    provider: Option<Arc<dyn StatusProvider>>,
) where
    H: Fn(Request<RequestBody>) -> R + Clone + Send + 'static,
    R: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    let ListenerConfig {
        listener,
        encryption,
        slots,
        limits,
        workers,
        refuses_http2,
    } = listener_config;
    let pending = PendingConnections::new(&slots);
    let (stop, stopped) = watch::channel(false);
    let mut tasks = JoinSet::new();
    let mut shutdown = pin!(shutdown);
    let mut warned: Option<Instant> = None;
    let lingering = ConnectionSlots::new(LINGERING_MAX);
    loop {
        while tasks.try_join_next().is_some() {}
        let accepted = tokio::select! {
            () = &mut shutdown => break,
            accepted = listener.accept() => accepted,
            () = encryption.reload_later() => continue,
        };
        let (stream, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection; retrying");
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            }
        };
        // If no slot is free, close the connection, so that the client can try another member at once.
        let Some(slot) = slots.try_acquire() else {
            let now = clock::monotonic();
            if warned.is_none_or(|at| now - at >= LIMIT_WARNING_INTERVAL) {
                warned = Some(now);
                tracing::error!(
                    address = listener.address(),
                    limit = slots.total(),
                    "remote-addr" = from.map(|from| from.to_string()),
                    "too many connections; refusing new ones; look for a client that leaks them, or \
                     raise the file descriptor limit"
                );
            }
            if let Some(slot) = lingering.try_acquire() {
                tasks.spawn(async move {
                    close_gracefully(stream).await;
                    drop(slot);
                });
            }
            continue;
        };
        let mut context = HandshakeContext {
            from,
            pending: pending.register(),
            encryption: encryption.clone(),
            stop: stopped.clone(),
            workers: workers.clone(),
            refuses_http2,
            monitor: Arc::default(),
            provider: provider.clone(),
        };
        let (handle, unary) = (handle.clone(), unary.clone());
        tasks.spawn(async move {
            if context.admit(&stream).await {
                // The future is large, so a connection that still waits does not have it.
                Box::pin(serve_socket(stream, context, limits, handle, unary)).await;
            }
            drop(slot);
        });
    }
    drop(listener);
    let _ = stop.send(true);
    let drained = timeout(DRAIN_TIMEOUT, async { while tasks.join_next().await.is_some() {} });
    if drained.await.is_err() {
        tracing::info!(
            connections = tasks.len(),
            "closing connections that did not finish in time"
        );
        tasks.shutdown().await;
    }
}

/// Closes a connection and discards its input, so that the client sees EOF instead of a write error.
async fn close_gracefully(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let closed = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    // Errors and timeouts are ignored, because the connection is dropped in any case.
    let _ = timeout(LINGER_TIMEOUT, closed).await;
}

/// The context of a connection during its handshake.
struct HandshakeContext {
    from: Option<SocketAddr>,
    pending: PendingConnection,
    encryption: Encryption,
    stop: watch::Receiver<bool>,
    workers: Option<ConnectionWorkers>,
    refuses_http2: bool,
    monitor: Arc<ConnectionMonitor>,
    provider: Option<Arc<dyn StatusProvider>>,
}

impl HandshakeContext {
    /// Waits until the handshake may begin. Returns false if the connection must be closed instead.
    async fn admit(&mut self, stream: &Connection) -> bool {
        let started = clock::monotonic();
        let is_admitted = tokio::select! {
            is_admitted = self.pending.admit(stream, self.from) => is_admitted,
            () = stopped(&mut self.stop) => false,
        };
        if !is_admitted && matches!(self.encryption, Encryption::Required(_)) {
            self.count_failure(started);
        }
        is_admitted
    }

    /// Waits for a handshake. Returns `None` if the handshake times out, if the connection is evicted to make room for
    /// newer connections, or if the listener stops.
    async fn finish<T>(&mut self, handshake: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            finished = timeout(FIRST_BYTES_TIMEOUT, handshake) => finished.ok(),
            () = self.pending.evicted() => None,
            () = stopped(&mut self.stop) => None,
        }
    }

    /// Counts a handshake that TLS has ended. A client that only disconnects was not refused.
    fn count_rejection(&self, name: &str, error: &io::Error) {
        if let (Some(provider), Some(from), io::ErrorKind::InvalidData) = (&self.provider, self.from, error.kind()) {
            let refused = &provider.metrics().requests.refused;
            refused.reject(name, from, error, clock::monotonic());
        }
    }

    /// Counts a failed handshake, unless it is that of a stranger, such as a scanner.
    fn count_failure(&self, started: Instant) {
        let (Some(provider), Some(from)) = (&self.provider, self.from) else {
            return;
        };
        let metrics = provider.metrics();
        let is_of_user = || metrics.served_users.has_address(from.ip());
        let duration = clock::monotonic() - started;
        metrics.requests.outcomes.count_failed_handshake(duration, is_of_user);
    }

    /// The worker threads for a connection that starts with these bytes, if there are any.
    fn workers_for(&self, first_bytes: &[u8]) -> Option<&ConnectionWorkers> {
        self.workers.as_ref().filter(|it| (it.selects)(first_bytes))
    }

    fn accepted(self, certificate: Option<ClientCertificate>, user: Option<Arc<ServedFlag>>) -> ConnectionContext {
        if self.provider.is_some() {
            self.monitor.identify(Remote::Client(user));
        }
        ConnectionContext {
            stop: self.stop,
            client: http2::ClientInfo {
                remote: self.from,
                certificate,
                monitor: self.monitor,
            },
            runtime: calls_runtime(self.workers.as_ref()),
            http_runtime: Handle::current(),
        }
    }
}

/// The context of a connection after its handshake.
struct ConnectionContext {
    stop: watch::Receiver<bool>,
    client: http2::ClientInfo,
    /// The runtime for gRPC calls that have their own task.
    runtime: Handle,
    /// The runtime for all other requests.
    http_runtime: Handle,
}

/// Serves one connection. TLS is used if the listener requires it, or if it is optional and the client starts a TLS
/// handshake. The connection state is allocated only after the handshake, since many connections may never complete the
/// handshake.
async fn serve_socket<H, R, B>(
    stream: Connection,
    mut context: HandshakeContext,
    limits: ConnectionLimits,
    handle: H,
    unary: Option<FastPath>,
) where
    H: Fn(Request<RequestBody>) -> R + Send + 'static,
    R: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    let refuses_http2 = context.refuses_http2;
    let segments = context.provider.as_ref();
    let segments = segments.map(|provider| provider.metrics().traffic.client_segments.clone());
    let monitored = MonitoredConnection::new(stream, context.monitor.clone(), segments);
    let mut stream = SniffedStream::new(monitored);
    let tls = match context.encryption.clone() {
        Encryption::Off => None,
        Encryption::Required(tls) => Some(tls),
        Encryption::Optional(tls) => match context.finish(stream.detect_tls()).await {
            Some(Ok(is_tls)) => is_tls.then_some(tls),
            _ => return,
        },
    };
    let Some(tls) = tls else {
        if let Some(Ok(mut stream)) = context.finish(stream.detect_http_version()).await {
            if refuses_http2 && is_http2(stream.first_bytes()) {
                return close_gracefully(stream).await;
            }
            let slot = assign_worker(context.workers_for(stream.first_bytes()), stream.get_mut());
            let accepted = context.accepted(None, None);
            let served = serve_connection(stream, limits, accepted, handle, unary);
            run_on_worker(slot, Box::pin(served)).await;
        }
        return;
    };
    let from = context.from;
    let handshake = async {
        let (mut acceptor, loaded) = tls.acceptor();
        if refuses_http2 {
            acceptor = preferring_http1(&acceptor);
        }
        let stream = acceptor.accept(stream).await?;
        let (_, session) = stream.get_ref();
        let client = tls
            .authorize_client(session.peer_certificates(), from)
            .await
            .map_err(io::Error::other)?;
        let trusted = tls
            .trusted_client(session, loaded, from)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        let stream = SniffedStream::new(stream).detect_http_version().await?;
        Ok::<_, io::Error>((client, trusted, stream))
    };
    let started = clock::monotonic();
    let (finished, name) = with_claimed_name(pin!(context.finish(handshake))).await;
    let (client, trusted, mut stream) = match finished {
        Some(Ok(handshake)) => handshake,
        Some(Err(error)) => {
            tls.log_rejection(from, &error);
            context.count_rejection(&name, &error);
            return context.count_failure(started);
        }
        None => return context.count_failure(started),
    };
    if refuses_http2 && is_http2(stream.first_bytes()) {
        return Box::pin(close_gracefully(stream)).await;
    }
    let certificate = client.clone();
    let distrust = Distrust::default();
    let of_requests = distrust.clone();
    let handle = move |mut request: Request<RequestBody>| {
        request.extensions_mut().insert(Encrypted);
        request.extensions_mut().insert(of_requests.clone());
        if let Some(client) = &client {
            request.extensions_mut().insert(client.clone());
        }
        handle(request)
    };
    let workers = context.workers_for(stream.first_bytes());
    let (encrypted, _) = stream.get_mut().get_mut();
    let slot = assign_worker(workers, encrypted.get_mut());
    let user = tls.connect_user(certificate.as_ref(), from);
    let (stop, own_stop) = watch::channel(false);
    let mut listener_stop = std::mem::replace(&mut context.stop, own_stop);
    let accepted = context.accepted(certificate, user);
    let served = serve_connection(stream, limits, accepted, handle, unary);
    let mut served = pin!(run_on_worker(slot, Box::pin(served)));
    tokio::select! {
        () = &mut served => return,
        () = stopped(&mut listener_stop) => {}
        error = trusted.distrusted() => {
            let from = from.map(|from| from.to_string());
            tracing::warn!("remote-addr" = from, %error, "closing a connection whose certificate is no longer trusted");
            distrust.0.cancel();
        }
    }
    // Calls in flight may finish, so a client that already has a new certificate reconnects without an error.
    stop.send_replace(true);
    let _ = timeout(DRAIN_TIMEOUT, served).await;
}

fn assign_worker(workers: Option<&ConnectionWorkers>, stream: &mut MonitoredConnection) -> Option<WorkerSlot> {
    let slot = workers?.assign(&mut stream.connection);
    slot.inspect_err(|error| tracing::debug!(%error, "cannot assign a connection to a worker thread"))
        .ok()
}

/// Serves a connection on its worker thread, or in the current task if no worker thread is assigned.
async fn run_on_worker(slot: Option<WorkerSlot>, served: Pin<Box<dyn Future<Output = ()> + Send>>) {
    match slot {
        Some(slot) => slot.run(served).await,
        None => served.await,
    }
}

/// Serves the requests of one connection over HTTP/1 or HTTP/2, according to its first bytes.
async fn serve_connection<S, H, R, B>(
    mut stream: SniffedStream<S>,
    limits: ConnectionLimits,
    accepted: ConnectionContext,
    handle: H,
    unary: Option<FastPath>,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    H: Fn(Request<RequestBody>) -> R,
    R: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    let ConnectionContext {
        mut stop,
        client,
        runtime,
        http_runtime,
    } = accepted;
    let disconnect = Arc::new(Notify::new());
    let connection = disconnect.clone();
    let throttle = CancelThrottle::default();
    let from = client.remote.map(RemoteAddress);
    let monitor = client.monitor.clone();
    let (remote, user) = (client.remote, client.certificate.clone());
    let respond = move |mut request: Request<RequestBody>| {
        if let Some(from) = from {
            request.extensions_mut().insert(from);
        }
        request.extensions_mut().insert(monitor.clone());
        // Box the future: it is kilobytes large, and every wrapping future would hold and move a copy.
        let (response, connection) = (Box::pin(handle(request)), connection.clone());
        let throttle = throttle.clone();
        async move {
            let response = throttle.run(response).await;
            if let Some(permit) = response.extensions().get::<MemoryPermit>() {
                permit.mark_sending(&connection);
            }
            response
        }
    };
    let received = ReceivedBytes::default();
    let is_http2 = stream.take_http2_preface();
    let stream = WriteTimeout::new(stream, limits.write_stall_max, received.clone());
    let sent = stream.sent.clone();
    let served = async {
        if is_http2 {
            let settings = http2::Http2Settings {
                streams: limits.streams,
                head_bytes: HEADER_BYTES_MAX,
                keepalive_interval: limits.keepalive_interval,
                keepalive_timeout: limits.keepalive_timeout,
                runtime,
                http_runtime,
            };

            let mut connection = Http2Server::new(stream, &settings, client, disconnect.clone(), respond, unary);
            tokio::select! {
                ended = connection.run() => return ended.map_err(BoxError::from),
                () = stopped(&mut stop) => {}
            }
            connection.begin_shutdown();
            return connection.run().await.map_err(BoxError::from);
        }
        let half_close = stream.half_close.clone();
        let request_half_close = half_close.clone();
        let upgrade = UpgradeTask::default();
        let request_upgrade = upgrade.clone();
        let service = service_fn(move |mut request: Request<Incoming>| {
            request.extensions_mut().insert(request_upgrade.clone());
            request_half_close.start_request(&mut request);
            let response = respond(request.map(RequestBody::Http1));
            async move { Ok::<_, Infallible>(response.await) }
        });
        let connection = http1::Builder::new()
            .timer(HeadTimer(received))
            .header_read_timeout(FIRST_BYTES_TIMEOUT)
            .max_buf_size(HEADER_BYTES_MAX as usize)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades();
        let mut connection = pin!(connection);
        tokio::select! {
            ended = connection.as_mut() => {
                ended?;
                upgrade.join(stopped(&mut stop)).await;
                return Ok(());
            }
            () = stopped(&mut stop) => {}
            () = half_close.wait_for_eof() => {}
        }
        connection.as_mut().graceful_shutdown();
        let ended = timeout(half_close::RESPONSE_TIMEOUT, connection).await?;
        ended.map_err(BoxError::from)
    };
    tokio::select! {
        ended = served => {
            if let Err(error) = ended {
                tracing::debug!(%error, "a connection failed");
            }
        }
        () = detect_slow_reader(&disconnect, &sent) => {
            tracing::warn!(
                "remote-addr" = remote.map(|remote| remote.to_string()),
                user = user.map(|certificate| certificate.common_name),
                "closed a connection: the client reads a large response too slowly while others wait"
            );
        }
    }
}

/// Waits until the listener stops.
async fn stopped(stop: &mut watch::Receiver<bool>) {
    // An error means that the listener has been dropped, which is treated as a stop too.
    let _ = stop.wait_for(|stop| *stop).await;
}
