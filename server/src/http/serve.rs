//! Accepts connections and routes each request to gRPC, the gateway or the HTTP endpoints.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST, ORIGIN};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body_util::Full;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::runtime::Handle;
use tokio::sync::{Notify, OwnedSemaphorePermit, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tower_service::Service;

use super::BoxError;
use super::call_metrics::{self, BodySource, CallBody, CallOrigin, CallResponse, RemoteAddress};
use super::cancel_throttle::CancelThrottle;
use super::client_certificate::ClientCertificate;
use super::connection_workers::{ConnectionWorkers, WorkerSlot};
use super::connections::ConnectionSlots;
use super::endpoints::{self, ListenerKind, StatusProvider};
use super::gateway::{self, GatewayBody};
use super::half_close::{self, HalfClose};
use super::head_timer::{HeadTimer, ReceivedBytes};
use super::http2::unary::{FastPath, FastPathService};
use super::http2::{self, Http2Server};
use super::listener::{Connection, Listener};
use super::pending_connections::PendingConnections;
use super::protocol_detection::SniffedStream;
use super::request_body::RequestBody;
use super::status_page;
use super::tls::Tls;
use super::write_timeout::WriteTimeout;
use crate::rpc::response_memory::{MemoryPermit, detect_slow_reader};
use crate::sys::clock;

/// Maximum size of the headers of a request; tokens are the largest.
const HEADER_BYTES_MAX: u32 = 64 << 10;
/// Timeout for the TLS handshake and the first bytes of a connection, and for the rest of a partial HTTP/1 request
/// head.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(10);
/// At shutdown, calls in flight have this time to finish; streams never end on their own.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause after a failed accept, usually for lack of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// How many refused connections of a listener are closed gracefully at a time, and for how long; further ones are
/// reset.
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
    /// The worker threads for HTTP/2 connections; if `None`, connections are served on the accepting runtime.
    pub workers: Option<ConnectionWorkers>,
}

/// Whether clients use TLS.
#[derive(Clone)]
pub(crate) enum Encryption {
    /// Never.
    Off,
    /// The client decides.
    Optional(Arc<Tls>),
    /// Always.
    Required(Arc<Tls>),
}

/// Marks a request that was received over TLS.
#[derive(Clone, Copy)]
struct Encrypted;

/// Limits for a connection from the operator's settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ConnectionLimits {
    /// Maximum number of concurrent calls.
    pub streams: u32,
    /// Idle time before a keepalive ping; zero disables pings.
    pub keepalive_interval: Duration,
    /// Timeout for the response to a ping.
    pub keepalive_timeout: Duration,
    /// How long the client may read nothing while data is pending; `None` is unlimited.
    pub write_stall_max: Option<Duration>,
}

/// The protocols that a listener serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocols {
    /// gRPC, the HTTP endpoints and the gateway.
    All,
    /// Only gRPC.
    Grpc,
    /// Only the HTTP endpoints and the gateway.
    Http,
}

impl Protocols {
    /// The name in etcd's log.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Protocols::All => "grpc+http",
            Protocols::Grpc => "grpc",
            Protocols::Http => "http",
        }
    }
}

/// Settings for requests that are not gRPC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HttpPolicy {
    /// The protocols to serve.
    pub protocols: Protocols,
    /// Origins allowed to read responses; `*` is any.
    pub origins: Vec<String>,
    /// Host names allowed in requests without TLS; `*` is any.
    pub hosts: Vec<String>,
    /// Whether to serve the JSON gateway.
    pub gateway: bool,
    /// Whether to serve the status page, which needs the gateway.
    pub status_page: bool,
}

/// Serves clients until `shutdown` completes; calls in flight then have three seconds to finish. HTTP/2 requests of
/// type `application/grpc` go to the fast path `unary` if it accepts them, or else to `grpc`; all others go to the
/// gateway or the HTTP endpoints.
pub(crate) async fn serve<G, B>(
    listener_config: ListenerConfig,
    grpc: G,
    unary: Option<Arc<dyn FastPathService>>,
    provider: Arc<dyn StatusProvider>,
    policy: HttpPolicy,
    shutdown: impl Future<Output = ()>,
) where
    G: Service<Request<CallBody>, Response = Response<B>, Error = Infallible>
        + Clone
        + Send
        + 'static,
    G::Future: Send,
    B: Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<BoxError> + Send + Sync,
{
    let policy = Arc::new(policy);
    let unary = unary.filter(|_| policy.protocols != Protocols::Http);
    let unary = unary.map(|service| FastPath {
        service,
        origin: Arc::new(CallOrigin {
            provider: provider.clone(),
            remote: None,
        }),
    });
    let calls = calls_runtime(listener_config.workers.as_ref());
    let handle = move |request: Request<RequestBody>| {
        if !gateway::waits_indefinitely(&request) {
            HalfClose::allow(&request);
        }
        let (grpc, provider, policy) = (grpc.clone(), provider.clone(), policy.clone());
        client_request(grpc, provider, policy, calls.clone(), request)
    };
    accept_all(listener_config, shutdown, handle, unary).await;
}

/// The runtime for gRPC calls and gateway requests.
fn calls_runtime(workers: Option<&ConnectionWorkers>) -> Handle {
    workers.map_or_else(Handle::current, |workers| workers.calls.clone())
}

/// Serves only metrics and health checks until `shutdown` completes.
pub(crate) async fn serve_metrics(
    listener_config: ListenerConfig,
    provider: Arc<dyn StatusProvider>,
    shutdown: impl Future<Output = ()>,
) {
    let handle = move |request| {
        HalfClose::allow(&request);
        let provider = provider.clone();
        async move { page::<Full<Bytes>>(&*provider, ListenerKind::Monitoring, &request).await }
    };
    accept_all(listener_config, shutdown, handle, None).await;
}

async fn client_request<G, B>(
    mut grpc: G,
    provider: Arc<dyn StatusProvider>,
    policy: Arc<HttpPolicy>,
    calls: Handle,
    request: Request<RequestBody>,
) -> Response<ResponseBody<B>>
where
    G: Service<Request<CallBody>, Response = Response<B>, Error = Infallible> + Send + 'static,
    G::Future: Send,
    B: Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<BoxError> + Send + Sync,
{
    if policy.protocols == Protocols::Http || !is_grpc(&request) {
        return http_request(grpc, provider, &policy, &calls, request).await;
    }
    if let Some(rejection) = malformed_call(&request) {
        return rejection.map(ResponseBody::Page);
    }
    let remote = call_metrics::remote(request.extensions());
    let (request, started) =
        call_metrics::start(request.map(BodySource::Client), remote, &*provider);
    let Ok(()) = std::future::poll_fn(|context| grpc.poll_ready(context)).await;
    let Ok(response) = started.traced(grpc.call(request)).await;
    started.wrap_response(response).map(ResponseBody::Call)
}

/// Handles requests that are not gRPC calls.
async fn http_request<G, B>(
    grpc: G,
    provider: Arc<dyn StatusProvider>,
    policy: &HttpPolicy,
    calls: &Handle,
    request: Request<RequestBody>,
) -> Response<ResponseBody<B>>
where
    G: Service<Request<CallBody>, Response = Response<B>, Error = Infallible> + Send + 'static,
    G::Future: Send,
    B: Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<BoxError> + Send + Sync,
{
    if policy.protocols == Protocols::Grpc {
        return endpoints::not_found().map(|body| ResponseBody::Page(Full::new(body)));
    }
    let is_plain = request.extensions().get::<Encrypted>().is_none();
    if is_plain && !policy.allows_host(&request) {
        let host = host_of(&request).unwrap_or_default();
        return endpoints::misdirected(&host).map(|body| ResponseBody::Page(Full::new(body)));
    }
    let origin = policy.allowed_origin(request.headers());
    let mut response = if request.method() == Method::OPTIONS {
        Response::new(ResponseBody::Page(Full::default()))
    } else if let Some(redirect) = endpoints::redirect(request.uri()) {
        gateway::drain(request.into_body()).await;
        redirect.map(|body| ResponseBody::Page(Full::new(body)))
    } else if policy.gateway && gateway::is_gateway_path(request.uri().path()) {
        // Health checks share this runtime, and must not wait for the call or its JSON.
        let served = calls.spawn(async move { gateway::serve(grpc, &*provider, request).await });
        let served = AbortOnDropHandle::new(served).await;
        served
            .unwrap_or_else(gateway::task_failure_response)
            .map(ResponseBody::Gateway)
    } else if policy.status_page
        && let Some(page) = status_page::handle(&*provider, request.method(), request.uri().path())
    {
        page.map(|body| ResponseBody::Page(Full::new(body)))
    } else {
        page(&*provider, ListenerKind::Clients, &request).await
    };
    if let Some(origin) = origin {
        endpoints::allow_origin(response.headers_mut(), origin);
    }
    response
}

impl HttpPolicy {
    fn allows_host(&self, request: &Request<RequestBody>) -> bool {
        let is_listed = |host: &str| self.hosts.iter().any(|allowed| allowed == host);
        is_listed("*") || host_of(request).is_some_and(|host| is_listed(&host))
    }

    /// The value of the CORS header for the origin of a request; `None` if it is not allowed.
    fn allowed_origin(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        if self.origins.iter().any(|origin| origin == "*") {
            return Some(HeaderValue::from_static("*"));
        }
        let origin = headers.get(ORIGIN)?;
        let is_listed = self
            .origins
            .iter()
            .any(|allowed| allowed.as_bytes() == origin.as_bytes());
        is_listed.then(|| origin.clone())
    }
}

/// The host name in the request, without the port.
fn host_of(request: &Request<RequestBody>) -> Option<String> {
    let header = request
        .headers()
        .get(HOST)
        .and_then(|host| host.to_str().ok());
    let authority = request.uri().authority().map(http::uri::Authority::as_str);
    let host = header.or(authority)?;
    let parsed: http::uri::Authority = host.parse().ok()?;
    Some(parsed.host().trim_matches(['[', ']']).to_owned())
}

/// What follows `application/grpc` in the content type.
fn grpc_subtype(request: &Request<RequestBody>) -> Option<&[u8]> {
    let content_type = request.headers().get(CONTENT_TYPE)?;
    content_type.as_bytes().strip_prefix(b"application/grpc")
}

fn is_grpc(request: &Request<RequestBody>) -> bool {
    request.version() == Version::HTTP_2 && grpc_subtype(request).is_some()
}

/// grpc-go's response to a related protocol such as gRPC-Web, or to a method other than POST.
fn malformed_call(request: &Request<RequestBody>) -> Option<Response<Full<Bytes>>> {
    let method = request.method();
    let (code, status) = match grpc_subtype(request)? {
        [] | [b'+' | b';', ..] if method == Method::POST => return None,
        [] | [b'+' | b';', ..] => {
            let text =
                format!("Received a HEADERS frame with :method \"{method}\" which should be POST");
            (StatusCode::METHOD_NOT_ALLOWED, Status::internal(text))
        }
        subtype => {
            let subtype = String::from_utf8_lossy(subtype);
            let text = format!("invalid gRPC request content-type \"application/grpc{subtype}\"");
            (
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                Status::invalid_argument(text),
            )
        }
    };
    let mut response = status.into_http();
    *response.status_mut() = code;
    Some(response)
}

async fn page<B>(
    provider: &dyn StatusProvider,
    listener_kind: ListenerKind,
    request: &Request<RequestBody>,
) -> Response<ResponseBody<B>> {
    let page = endpoints::handle(provider, listener_kind, request.method(), request.uri()).await;
    page.map(|body| ResponseBody::Page(Full::new(body)))
}

/// Accepts connections and serves each in its own task until `shutdown` completes. Then waits for the tasks and aborts
/// those that take too long.
pub(crate) async fn accept_all<H, R, B>(
    listener_config: ListenerConfig,
    shutdown: impl Future<Output = ()>,
    handle: H,
    unary: Option<FastPath>,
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
    } = listener_config;
    let pending = PendingConnections::new(slots.total());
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
        };
        let (stream, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection; retrying");
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            }
        };
        // Closing the connection lets the client try another member at once.
        let Some(slot) = slots.try_acquire() else {
            let now = clock::monotonic();
            if warned.is_none_or(|at| now - at >= LIMIT_WARNING_INTERVAL) {
                warned = Some(now);
                tracing::warn!(
                    address = listener.address(),
                    limit = slots.total(),
                    "remote-addr" = from.map(|from| from.to_string()),
                    "too many connections; refusing new ones; look for a client that leaks them, or \
                     raise the file descriptor limit"
                );
            }
            if let Some(slot) = lingering.try_acquire() {
                tasks.spawn(close_gracefully(stream, slot));
            }
            continue;
        };
        let context = HandshakeContext {
            from,
            pending: pending.clone(),
            encryption: encryption.clone(),
            stop: stopped.clone(),
            workers: workers.clone(),
        };
        let served = serve_socket(stream, context, limits, handle.clone(), unary.clone());
        tasks.spawn(async move {
            served.await;
            drop(slot);
        });
    }
    drop(listener);
    let _ = stop.send(true);
    let drained = timeout(DRAIN_TIMEOUT, async {
        while tasks.join_next().await.is_some() {}
    });
    if drained.await.is_err() {
        tracing::info!(
            connections = tasks.len(),
            "closing connections that did not finish in time"
        );
        tasks.shutdown().await;
    }
}

/// Closes a connection and discards its input, so that the client reads the end instead of failing to write.
async fn close_gracefully(mut stream: Connection, _slot: OwnedSemaphorePermit) {
    let closed = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    // The connection is dropped in any case.
    let _ = timeout(LINGER_TIMEOUT, closed).await;
}

/// The context of a connection during its handshake.
struct HandshakeContext {
    from: Option<SocketAddr>,
    pending: PendingConnections,
    encryption: Encryption,
    stop: watch::Receiver<bool>,
    workers: Option<ConnectionWorkers>,
}

impl HandshakeContext {
    /// Waits for a handshake; `None` if it times out, or if the connection must be closed for newer ones or a shutdown.
    async fn finish<T>(&mut self, handshake: impl Future<Output = T>) -> Option<T> {
        let pending = self.pending.register();
        tokio::select! {
            shaken = timeout(FIRST_BYTES_TIMEOUT, handshake) => shaken.ok(),
            () = pending.evicted() => None,
            () = stopped(&mut self.stop) => None,
        }
    }

    /// Assigns an HTTP/2 connection to a worker thread, if there are any.
    fn assign_worker(&self, is_http2: bool, connection: &mut Connection) -> Option<WorkerSlot> {
        let workers = self.workers.as_ref().filter(|_| is_http2)?;
        let slot = workers.assign(connection);
        slot.inspect_err(|error| tracing::debug!(%error, "cannot move a connection"))
            .ok()
    }

    fn accepted(self, certificate: Option<ClientCertificate>) -> ConnectionContext {
        ConnectionContext {
            stop: self.stop,
            client: http2::ClientInfo {
                remote: self.from,
                certificate,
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

/// Serves one connection, with TLS if it is required or if it is optional and the client uses it. The connection state
/// is allocated only after the handshake, since many connections may never complete it.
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
    let mut stream = SniffedStream::new(stream);
    let tls = match context.encryption.clone() {
        Encryption::Off => None,
        Encryption::Required(tls) => Some(tls),
        Encryption::Optional(tls) => match context.finish(stream.detect_tls()).await {
            Some(Ok(is_tls)) => Some(tls).filter(|_| is_tls),
            _ => return,
        },
    };
    let Some(tls) = tls else {
        if let Some(Ok(mut stream)) = context.finish(stream.detect_http_version()).await {
            let slot = context.assign_worker(stream.is_http2(), stream.get_mut());
            let accepted = context.accepted(None);
            let served = serve_connection(stream, limits, accepted, handle, unary);
            run_on_worker(slot, Box::pin(served)).await;
        }
        return;
    };
    let from = context.from;
    let handshake = async {
        let stream = tls.acceptor().accept(stream).await?;
        let (_, session) = stream.get_ref();
        let client = tls
            .authorize_client(session.peer_certificates(), from)
            .await;
        let client = client.map_err(io::Error::other)?;
        Ok::<_, io::Error>((
            client,
            SniffedStream::new(stream).detect_http_version().await?,
        ))
    };
    let (client, mut stream) = match context.finish(handshake).await {
        Some(Ok(handshake)) => handshake,
        Some(Err(error)) => {
            tls.log_rejection(from, &error);
            return;
        }
        None => return,
    };
    let certificate = client.clone();
    let handle = move |mut request: Request<RequestBody>| {
        request.extensions_mut().insert(Encrypted);
        if let Some(client) = &client {
            request.extensions_mut().insert(client.clone());
        }
        handle(request)
    };
    let is_http2 = stream.is_http2();
    let (encrypted, _) = stream.get_mut().get_mut();
    let slot = context.assign_worker(is_http2, encrypted.get_mut());
    let accepted = context.accepted(certificate);
    let served = serve_connection(stream, limits, accepted, handle, unary);
    run_on_worker(slot, Box::pin(served)).await;
}

/// Serves a connection on its worker thread, or in the current task if it has none.
async fn run_on_worker(slot: Option<WorkerSlot>, served: Pin<Box<dyn Future<Output = ()> + Send>>) {
    match slot {
        Some(place) => place.run(served).await,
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
    let respond = move |mut request: Request<RequestBody>| {
        if let Some(from) = from {
            request.extensions_mut().insert(from);
        }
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
            let client = (client, disconnect.clone());
            let mut connection = Http2Server::new(stream, &settings, client, respond, unary);
            tokio::select! {
                ended = connection.run() => return ended.map_err(BoxError::from),
                () = stopped(&mut stop) => {}
            }
            connection.begin_shutdown();
            return connection.run().await.map_err(BoxError::from);
        }
        let half_close = stream.half_close.clone();
        let of_requests = half_close.clone();
        let service = service_fn(move |mut request: Request<Incoming>| {
            of_requests.start_request(&mut request);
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
            ended = connection.as_mut() => return ended.map_err(BoxError::from),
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
            tracing::warn!("closed a connection: the client reads a large response too slowly \
                            while others wait");
        }
    }
}

/// Waits until the listener stops.
async fn stopped(stop: &mut watch::Receiver<bool>) {
    // An error means that the listener is gone, which also means stop.
    let _ = stop.wait_for(|stop| *stop).await;
}

/// The body of a response.
enum ResponseBody<B> {
    Call(CallResponse<B>),
    Gateway(GatewayBody),
    Page(Full<Bytes>),
}

impl<B> Body for ResponseBody<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.get_mut() {
            ResponseBody::Call(body) => Pin::new(body).poll_frame(context).map_err(Into::into),
            ResponseBody::Gateway(body) => Pin::new(body).poll_frame(context),
            ResponseBody::Page(body) => Pin::new(body)
                .poll_frame(context)
                .map_err(|never| match never {}),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            ResponseBody::Call(body) => body.is_end_stream(),
            ResponseBody::Gateway(body) => body.is_end_stream(),
            ResponseBody::Page(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            ResponseBody::Call(body) => body.size_hint(),
            ResponseBody::Gateway(body) => body.size_hint(),
            ResponseBody::Page(body) => body.size_hint(),
        }
    }
}
