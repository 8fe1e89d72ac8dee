//! Routes each request to gRPC, the gateway or the HTTP endpoints, and applies the host and CORS policy.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST, ORIGIN};
use http::{HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body_util::Full;
use hyper::body::{Body, Frame, SizeHint};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tower_service::Service;

use super::accept::{Encrypted, ListenerConfig, accept_all, calls_runtime};
use super::call_body::{self, BodySource, CallBody, CallResponse};
use super::call_metrics::CallOrigin;
use super::endpoints::{self, ListenerKind, StatusProvider};
use super::gateway;
use super::half_close::HalfClose;
use super::http2::unary::{FastPath, FastPathService};
use super::origin::AllowedOrigins;
use super::remote_address::remote_address;
use super::request_body::RequestBody;
use super::status_page;
use super::{BoxBody, BoxError};
use crate::rpc::disconnect;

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
    /// The name that etcd's log messages use for this set of protocols.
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
    /// Origins that may use the listener besides the cluster's own; `*` is any.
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
    G: Service<Request<CallBody>, Response = Response<B>, Error = Infallible> + Clone + Send + 'static,
    G::Future: Send,
    B: Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<BoxError> + Send + Sync,
{
    let policy = Arc::new(policy);
    let unary = unary
        .filter(|_| policy.protocols != Protocols::Http)
        .map(|service| FastPath {
            service,
            origin: Arc::new(CallOrigin {
                provider: provider.clone(),
                remote: None,
                monitor: Arc::default(),
            }),
        });
    let calls = calls_runtime(listener_config.workers.as_ref());
    let for_traffic = provider.clone();
    let handle = move |request: Request<RequestBody>| {
        if !gateway::waits_indefinitely(&request) {
            HalfClose::allow(&request);
        }
        let (grpc, provider, policy) = (grpc.clone(), provider.clone(), policy.clone());
        client_request(grpc, provider, policy, calls.clone(), request)
    };
    accept_all(listener_config, shutdown, handle, unary, Some(for_traffic)).await;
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
    accept_all(listener_config, shutdown, handle, None, None).await;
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
    let remote = remote_address(request.extensions());
    let (request, started) = call_body::start(request.map(BodySource::Client), remote, &*provider);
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
    // A diverged member closes gRPC connections, so its clients ask for the reason at the same address.
    let reports_divergence = provider.divergence().is_some() && request.uri().path() == "/health";
    if policy.protocols == Protocols::Grpc && !reports_divergence {
        return endpoints::not_found().map(ResponseBody::page);
    }
    let is_plain = request.extensions().get::<Encrypted>().is_none();
    if is_plain && !policy.allows_host(&request) {
        let host = host_of(&request).unwrap_or_default();
        return endpoints::misdirected(&host).map(ResponseBody::page);
    }
    let is_allowed = policy.allows_origin(&*provider, &request);
    let origin = if policy.origins.iter().any(|origin| origin == "*") {
        Some(HeaderValue::from_static("*"))
    } else if is_allowed {
        request.headers().get(ORIGIN).cloned()
    } else {
        None
    };
    let is_for_gateway = policy.gateway && gateway::is_gateway_path(request.uri().path());
    let mut response = if request.method() == Method::OPTIONS {
        Response::new(ResponseBody::Page(Full::default()))
    } else if let Some(redirect) = endpoints::redirect(request.uri()) {
        gateway::drain(request.into_body()).await;
        redirect.map(ResponseBody::page)
    } else if is_for_gateway && !is_allowed {
        gateway::drain(request.into_body()).await;
        endpoints::foreign_origin().map(ResponseBody::page)
    } else if is_for_gateway {
        // Run the gateway call on the runtime for calls. Health checks share the current runtime, and must not wait for
        // the call or its JSON conversion.
        let eof = HalfClose::eof_token(&request);
        let call = async move { gateway::serve(grpc, &*provider, request).await };
        let served = calls.spawn(disconnect::scope(eof, call));
        let served = AbortOnDropHandle::new(served).await;
        served
            .unwrap_or_else(gateway::task_failure_response)
            .map(ResponseBody::Gateway)
    } else if policy.status_page
        && let Some(page) = status_page::handle(&*provider, request.method(), request.uri().path())
    {
        page.map(ResponseBody::page)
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

    fn allows_origin(&self, provider: &dyn StatusProvider, request: &Request<RequestBody>) -> bool {
        if !request.headers().contains_key(ORIGIN) {
            return true;
        }
        let allowed = AllowedOrigins {
            cors: &self.origins,
            hosts: &self.hosts,
            member_urls: &provider.member_urls(),
        };
        allowed.allow(request.headers(), request.uri())
    }
}

/// The host name in the request, without the port.
fn host_of(request: &Request<RequestBody>) -> Option<String> {
    let header = request.headers().get(HOST).and_then(|host| host.to_str().ok());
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
            let text = format!("Received a HEADERS frame with :method \"{method}\" which should be POST");
            (StatusCode::METHOD_NOT_ALLOWED, Status::internal(text))
        }
        subtype => {
            let subtype = String::from_utf8_lossy(subtype);
            let text = format!("invalid gRPC request content-type \"application/grpc{subtype}\"");
            let status = Status::invalid_argument(text);
            (StatusCode::UNSUPPORTED_MEDIA_TYPE, status)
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
    page.map(ResponseBody::page)
}

/// The body of a response.
enum ResponseBody<B> {
    Call(CallResponse<B>),
    Gateway(BoxBody),
    Page(Full<Bytes>),
}

impl<B> ResponseBody<B> {
    fn page(body: Bytes) -> Self {
        ResponseBody::Page(Full::new(body))
    }
}

impl<B> Body for ResponseBody<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.get_mut() {
            ResponseBody::Call(body) => Pin::new(body).poll_frame(context).map_err(Into::into),
            ResponseBody::Gateway(body) => Pin::new(body).poll_frame(context),
            ResponseBody::Page(body) => Pin::new(body).poll_frame(context).map_err(|never| match never {}),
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
