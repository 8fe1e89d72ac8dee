//! The JSON gateway: gRPC for clients that only have HTTP/1 and JSON. It translates requests based on their message
//! descriptors, passes them to the same service that gRPC clients call, and translates the responses back.

mod errors;
mod messages;
mod value_ends;
mod websocket;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderName, SEC_WEBSOCKET_PROTOCOL, UPGRADE, WWW_AUTHENTICATE};
use http::{Extensions, HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited, StreamBody};
use hyper::body::{Body, Frame};
use prost_reflect::{MessageDescriptor, MethodDescriptor};
use tokio::sync::mpsc;
use tokio::task::JoinError;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use tower_service::Service;

use self::errors::{ErrorFormat, http_status};
use self::value_ends::ValueEnds;
use super::call_body::{self, BodySource, CallBody};
use super::call_timeouts::{MESSAGE_TIMEOUT, parse_timeout};
use super::client_certificate::ClientCertificate;
use super::endpoints::StatusProvider;
use super::monitor::ConnectionMonitor;
use super::origin::is_cross_origin;
use super::remote_address::remote_address;
use super::request_body::RequestBody;
use super::{BoxBody, BoxError, full_body};
use crate::rpc::methods;
use crate::sys::memory_budget::BufferMemory;
use messages::FrameDecoder;

/// How many times larger than the message size limit a JSON request may be. Base64 adds a third to the size, and field
/// names add a little more.
const JSON_BYTES_PER_BYTE: usize = 2;
/// Maximum number of buffered requests of a stream.
const BUFFERED_REQUESTS_MAX: usize = 16;
/// Maximum number of buffered responses of a stream. The limit is low because each response may be megabytes large and
/// holds no memory permit.
const BUFFERED_RESPONSES_MAX: usize = 1;
/// Standard HTTP headers, which are passed to the service with the prefix `grpcgateway-`.
const STANDARD_HEADERS: [&str; 30] = [
    "accept",
    "accept-charset",
    "accept-language",
    "accept-ranges",
    "age",
    "allow",
    "cache-control",
    "content-type",
    "cookie",
    "date",
    "expect",
    "from",
    "host",
    "if-match",
    "if-modified-since",
    "if-none-match",
    "if-schedule-tag-match",
    "if-unmodified-since",
    "max-forwards",
    "origin",
    "pragma",
    "referer",
    "te",
    "trailer",
    "upgrade",
    "user-agent",
    "vary",
    "via",
    "warning",
    "content-encoding",
];
/// Limits for draining the body of a request that was rejected before it was read.
const DRAINED_BYTES_MAX: usize = 64 << 10;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const TIMEOUT_MESSAGE: &str = "timed out while receiving the request";
const METADATA_PREFIX: &str = "grpc-metadata-";

/// Whether a path belongs to the gateway.
pub(super) fn is_gateway_path(path: &str) -> bool {
    path.starts_with("/v3/") || path.starts_with("/v3beta/")
}

/// Whether a request may wait without a time limit. Such a request must be ended when its client disconnects.
pub(super) fn waits_indefinitely(request: &Request<RequestBody>) -> bool {
    const WAITING: [&str; 4] = ["Watch", "Observe", "Lock", "Campaign"];
    let waits = |call: &methods::RpcMethod| WAITING.contains(&call.method.as_str());
    websocket::is_upgrade_request(request.headers()) || call_of(request).is_some_and(waits)
}

fn call_of(request: &Request<RequestBody>) -> Option<&'static methods::RpcMethod> {
    let path = Some(request.uri().path()).filter(|path| is_gateway_path(path))?;
    methods::find_by_gateway_path(&path.replacen("/v3beta/", "/v3/", 1))
}

pub(super) async fn serve<G, B>(
    grpc: G,
    provider: &dyn StatusProvider,
    mut request: Request<RequestBody>,
) -> Response<BoxBody>
where
    G: Service<Request<CallBody>, Response = Response<B>, Error = Infallible> + Send + 'static,
    G::Future: Send,
    B: Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<BoxError> + Send + Sync,
{
    let errors = ErrorFormat::of(provider);
    let method = match resolve_method(&request, provider, errors) {
        Ok(found) => found,
        Err(response) => {
            drain(request.into_body()).await;
            return *response;
        }
    };
    if websocket::is_upgrade_request(request.headers()) {
        let upgrade = hyper::upgrade::on(&mut request);
        let (head, _) = request.into_parts();
        let call = GatewayCall::new(&head, method, errors);
        return websocket::serve(grpc, provider, call, &head, upgrade).await;
    }
    let (head, body) = request.into_parts();
    let call = GatewayCall::new(&head, method, errors);
    let bytes_max = JSON_BYTES_PER_BYTE * provider.call_limits().message_bytes;
    let mut memory = provider.request_memory(&head.headers, &head.extensions);
    if call.method.is_client_streaming() {
        let (sender, frames) = mpsc::channel(BUFFERED_REQUESTS_MAX);
        let kind = call.method.input();
        tokio::spawn(translate_all(body, bytes_max, memory, kind, sender));
        return call.execute(grpc, provider, request_body(frames)).await;
    }
    let json = match read_body(body, bytes_max, &mut memory).await {
        Ok(json) => json,
        Err(status) => return errors.response(&status),
    };
    match messages::to_frame(&json, true, &call.method.input()) {
        Ok(frame) => {
            let (frame, _) = frame.expect("the JSON is complete");
            call.execute(grpc, provider, full_body(frame)).await
        }
        Err(text) => errors.response(&Status::invalid_argument(text)),
    }
}

/// Reads and discards a request body. Some clients report a broken connection if the response arrives before they have
/// finished sending the request.
pub(super) async fn drain(body: RequestBody) {
    let rest = Limited::new(body, DRAINED_BYTES_MAX).collect();
    drop(tokio::time::timeout(DRAIN_TIMEOUT, rest).await);
}

/// The response to a request whose task has panicked or was aborted.
pub(super) fn task_failure_response(_: JoinError) -> Response<BoxBody> {
    let status = Status::internal("the request has failed; see the server's log");
    ErrorFormat::GatewayV2.response(&status)
}

/// Reads the whole body of a request. If the announced size is too large, the body is rejected without being read.
async fn read_body(mut body: RequestBody, bytes_max: usize, memory: &mut BufferMemory) -> Result<Bytes, Status> {
    if body.size_hint().lower() > bytes_max as u64 {
        return Err(too_large(bytes_max));
    }
    let reading = async {
        let mut json = BytesMut::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| Status::invalid_argument(error.to_string()))?;
            let data = frame.into_data().unwrap_or_default();
            if json.len() + data.len() > bytes_max {
                return Err(too_large(bytes_max));
            }
            memory.resize(json.len() + data.len())?;
            json.extend_from_slice(&data);
        }
        Ok(json.freeze())
    };
    let read = tokio::time::timeout(MESSAGE_TIMEOUT, reading).await;
    read.map_err(|_| Status::deadline_exceeded(TIMEOUT_MESSAGE))?
}

/// The method of a request, or the error response if the request is not allowed.
fn resolve_method(
    request: &Request<RequestBody>,
    provider: &dyn StatusProvider,
    errors: ErrorFormat,
) -> Result<MethodDescriptor, Box<Response<BoxBody>>> {
    // A browser shows its certificate for any page that sends a request, so only the member's own page may use it.
    let is_foreign = is_cross_origin(request.headers(), request.uri());
    if provider.is_auth_enabled() && is_foreign && named_certificate(request.extensions()).is_some() {
        let text = "CommonName of client sending a request against gateway will be ignored and not \
                    used as expected";
        return Err(Box::new(text_response(StatusCode::BAD_REQUEST, text)));
    }
    let found = call_of(request).ok_or_else(|| errors.response(&Status::not_found("Not Found")))?;
    if request.method() != Method::POST && !websocket::is_upgrade_request(request.headers()) {
        let status = Status::unimplemented("Method Not Allowed");
        return Err(errors.response(&status).into());
    }
    Ok(found.descriptor().clone())
}

/// Parses the first JSON value of a request to `service/method` as the gateway does. Returns its gRPC frame and the
/// number of bytes consumed, or `None` if the value is incomplete.
pub fn gateway_frame(service: &str, method: &str, json: &[u8], is_eof: bool) -> Result<Option<(Bytes, usize)>, String> {
    messages::to_frame(json, is_eof, &messages::method(service, method).input())
}

/// A call that was started but has no response yet.
struct PreparedCall {
    request: Request<CallBody>,
    started: call_body::StartedCall,
}

impl PreparedCall {
    async fn send<G, B>(self, mut grpc: G) -> ResponseReader<B>
    where
        G: Service<Request<CallBody>, Response = Response<B>, Error = Infallible>,
        B: Body<Data = Bytes> + Unpin,
    {
        let Ok(()) = std::future::poll_fn(|context| grpc.poll_ready(context)).await;
        let Ok(response) = self.started.traced(grpc.call(self.request)).await;
        let (head, body) = self.started.wrap_response(response).into_parts();
        ResponseReader {
            body,
            frames: FrameDecoder::default(),
            early_status: error_status(&head.headers),
        }
    }
}

struct GatewayCall {
    method: MethodDescriptor,
    metadata: HeaderMap,
    timeout: Option<Duration>,
    remote: Option<SocketAddr>,
    certificate: Option<ClientCertificate>,
    monitor: Option<Arc<ConnectionMonitor>>,
    errors: ErrorFormat,
}

impl GatewayCall {
    fn new(head: &http::request::Parts, method: MethodDescriptor, errors: ErrorFormat) -> GatewayCall {
        GatewayCall {
            method,
            errors,
            metadata: metadata(&head.headers),
            timeout: head
                .headers
                .get("grpc-timeout")
                .and_then(|value| parse_timeout(value.as_bytes())),
            remote: remote_address(&head.extensions),
            monitor: head.extensions.get().cloned(),
            certificate: named_certificate(&head.extensions)
                .filter(|_| !is_cross_origin(&head.headers, &head.uri))
                .cloned(),
        }
    }

    /// Creates the call and starts counting it.
    fn prepare(&self, provider: &dyn StatusProvider, body: BoxBody) -> PreparedCall {
        let service = self.method.parent_service();
        let path = format!("/{}/{}", service.full_name(), self.method.name());
        let mut request = Request::new(BodySource::Gateway(body));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = path.parse().expect("method names are valid in a path");
        *request.headers_mut() = self.metadata.clone();
        let content_type = HeaderValue::from_static("application/grpc");
        request.headers_mut().insert(CONTENT_TYPE, content_type);
        if let Some(certificate) = &self.certificate {
            // This header says that the certificate is a proxy's.
            request.headers_mut().remove("grpcgateway-accept");
            request.extensions_mut().insert(certificate.clone());
        }
        if let Some(monitor) = &self.monitor {
            if self.certificate.is_some() {
                monitor.note_gateway();
            }
            request.extensions_mut().insert(monitor.clone());
        }
        let (request, started) = call_body::start(request, self.remote, provider);
        PreparedCall { request, started }
    }

    async fn execute<G, B>(self, grpc: G, provider: &dyn StatusProvider, body: BoxBody) -> Response<BoxBody>
    where
        G: Service<Request<CallBody>, Response = Response<B>, Error = Infallible> + Send + 'static,
        G::Future: Send,
        B: Body<Data = Bytes> + Unpin + Send + 'static,
        B::Error: Into<BoxError> + Send + Sync,
    {
        let (errors, is_stream) = (self.errors, self.method.is_server_streaming());
        let started = async {
            let mut responses = self.prepare(provider, body).send(grpc).await;
            let mut first = responses.next().await;
            // The trailers have the result of a unary call. If they are not read, it counts as canceled.
            if !is_stream
                && matches!(first, Some(Ok(_)))
                && let Some(Err(status)) = responses.next().await
            {
                first = Some(Err(status));
            }
            (responses, first)
        };
        let (responses, first) = match self.timeout {
            None => started.await,
            Some(limit) => match tokio::time::timeout(limit, started).await {
                Ok(started) => started,
                Err(_) => return errors.response(&Status::deadline_exceeded("context deadline exceeded")),
            },
        };
        let kind = self.method.output();
        let json = match first {
            Some(Ok(message)) => messages::to_json(message, &kind).map_err(Status::internal),
            Some(Err(status)) => Err(status),
            None if is_stream => Ok(Vec::new()),
            None => Err(Status::internal("the service returned no message")),
        };
        match json {
            Err(status) if is_stream => {
                let code = http_status(status.code());
                json_response(code, full_body(errors.line(&status)), Some(&status))
            }
            Err(status) => errors.response(&status),
            Ok(json) if is_stream => {
                let (sender, lines) = mpsc::channel(BUFFERED_RESPONSES_MAX);
                tokio::spawn(async move {
                    // The first send always succeeds. Later sends fail if the client disconnects.
                    if !json.is_empty() && sender.send(result_line(&json)).await.is_ok() {
                        send_lines(responses, kind, errors, sender).await;
                    }
                });
                json_response(StatusCode::OK, stream_body(lines), None)
            }
            Ok(json) => {
                let permit = responses.body.permit();
                let json = full_body(permit.attach_to(json.into()));
                let mut response = json_response(StatusCode::OK, json, None);
                response.extensions_mut().insert(permit);
                response
            }
        }
    }
}

/// The messages of a response, followed by the status if the call failed.
struct ResponseReader<B> {
    body: call_body::CallResponse<B>,
    frames: FrameDecoder,
    /// The status from the response headers, if the call was rejected immediately.
    early_status: Option<Status>,
}

impl<B: Body<Data = Bytes> + Unpin> ResponseReader<B>
where
    B::Error: Into<BoxError>,
{
    async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        if let Some(status) = self.early_status.take() {
            return Some(Err(status));
        }
        loop {
            if let Some(message) = self.frames.next() {
                return Some(Ok(message));
            }
            match self.body.frame().await? {
                Err(error) => {
                    let error: BoxError = error.into();
                    return Some(Err(Status::unknown(error.to_string())));
                }
                Ok(frame) => match frame.into_data() {
                    Ok(data) => self.frames.push(&data),
                    Err(frame) => {
                        let trailers = frame.into_trailers().ok()?;
                        return error_status(&trailers).map(Err);
                    }
                },
            }
        }
    }
}

fn error_status(headers: &HeaderMap) -> Option<Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok)
}

/// Sends all remaining messages as lines of a stream.
async fn send_lines<B: Body<Data = Bytes> + Unpin>(
    mut responses: ResponseReader<B>,
    kind: MessageDescriptor,
    errors: ErrorFormat,
    lines: mpsc::Sender<Bytes>,
) where
    B::Error: Into<BoxError>,
{
    loop {
        let next = tokio::select! {
            next = responses.next() => next,
            () = lines.closed() => return,
        };
        let json = match next {
            None => return,
            Some(Ok(message)) => messages::to_json(message, &kind).map_err(Status::internal),
            Some(Err(status)) => Err(status),
        };
        let (line, done) = match json {
            Ok(json) => (result_line(&json), false),
            Err(status) => (errors.line(&status).into(), true),
        };
        if lines.send(line).await.is_err() || done {
            return;
        }
    }
}

fn result_line(json: &[u8]) -> Bytes {
    [&b"{\"result\":"[..], json, b"}\n"].concat().into()
}

/// Translates the JSON values of a body as they arrive, until the body ends or has an invalid value. If a value is
/// overdue or too large, the service receives an error and the stream ends.
async fn translate_all(
    mut body: RequestBody,
    bytes_max: usize,
    mut memory: BufferMemory,
    kind: MessageDescriptor,
    frames: mpsc::Sender<Result<Bytes, Status>>,
) {
    let translate = async {
        let (mut json, mut ends) = (BytesMut::new(), ValueEnds::default());
        loop {
            memory.resize(json.len())?;
            let chunk = next_chunk(&mut body, json.is_empty()).await?;
            let (is_eof, chunk) = (chunk.is_none(), chunk.unwrap_or_default());
            json.extend_from_slice(&chunk);
            let may_parse = ends.scan(&chunk) || is_eof;
            loop {
                let blanks = json.len() - json.trim_ascii_start().len();
                json.advance(blanks);
                if !may_parse || json.is_empty() {
                    break;
                }
                let (frame, consumed) = match messages::to_frame(&json, is_eof, &kind) {
                    Ok(Some(value)) => value,
                    Ok(None) => break,
                    // As in etcd, the earlier requests stay in effect.
                    Err(_) => return Ok(()),
                };
                json.advance(consumed);
                if frames.send(Ok(frame)).await.is_err() {
                    return Ok(());
                }
            }
            if is_eof {
                return Ok(());
            }
            if json.len() > bytes_max {
                return Err(too_large(bytes_max));
            }
        }
    };
    if let Err(status) = translate.await {
        // Sending fails if the service has already finished, and then nobody needs the error.
        let _ = frames.send(Err(status)).await;
    }
}

/// Reads the next chunk of a body. The read has a timeout in the middle of a JSON value, but none between values.
async fn next_chunk(body: &mut RequestBody, is_between: bool) -> Result<Option<Bytes>, Status> {
    let next = if is_between {
        body.frame().await
    } else {
        let next = tokio::time::timeout(MESSAGE_TIMEOUT, body.frame()).await;
        next.map_err(|_| Status::deadline_exceeded(TIMEOUT_MESSAGE))?
    };
    match next {
        Some(Ok(frame)) => Ok(Some(frame.into_data().unwrap_or_default())),
        Some(Err(error)) => Err(Status::cancelled(error.to_string())),
        None => Ok(None),
    }
}

fn too_large(bytes_max: usize) -> Status {
    let text = format!("the request is larger than {bytes_max} bytes of JSON");
    Status::resource_exhausted(text)
}

fn request_body(frames: mpsc::Receiver<Result<Bytes, Status>>) -> BoxBody {
    let frames = ReceiverStream::new(frames).map(|frame| frame.map(Frame::data).map_err(Into::into));
    BodyExt::boxed_unsync(StreamBody::new(frames))
}

fn stream_body(chunks: mpsc::Receiver<Bytes>) -> BoxBody {
    let frames = ReceiverStream::new(chunks).map(|chunk| Ok(Frame::data(chunk)));
    BodyExt::boxed_unsync(StreamBody::new(frames))
}

fn json_response(status: StatusCode, body: BoxBody, error: Option<&Status>) -> Response<BoxBody> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    let metadata = HeaderName::from_static("grpc-metadata-content-type");
    headers.insert(metadata, HeaderValue::from_static("application/grpc"));
    if let Some(status) = error
        && status.code() == Code::Unauthenticated
        && let Ok(text) = HeaderValue::from_str(status.message())
    {
        headers.insert(WWW_AUTHENTICATE, text);
    }
    response
}

fn text_response(code: StatusCode, text: &str) -> Response<BoxBody> {
    let mut response = Response::new(full_body(format!("{text}\n")));
    *response.status_mut() = code;
    let content_type = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// The client's certificate, if it has a common name. Unlike in etcd, that name is the user, as it is for gRPC.
fn named_certificate(extensions: &Extensions) -> Option<&ClientCertificate> {
    let certificate = extensions.get::<ClientCertificate>();
    certificate.filter(|certificate| !certificate.common_name.is_empty())
}

/// The gRPC metadata for the headers of a request.
fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let name = name.as_str();
        if name == AUTHORIZATION {
            metadata.append(AUTHORIZATION, value.clone());
        }
        let forwarded = match name.strip_prefix(METADATA_PREFIX) {
            Some(own) => own.to_owned(),
            None if STANDARD_HEADERS.contains(&name) => format!("grpcgateway-{name}"),
            None => continue,
        };
        // Clients must not set the headers of the gRPC call itself.
        let is_reserved = ["te", "content-type", "grpc-timeout", "grpc-encoding"].contains(&forwarded.as_str());
        if let Ok(forwarded) = HeaderName::try_from(forwarded)
            && !is_reserved
        {
            metadata.append(forwarded, value.clone());
        }
    }
    if metadata.get(AUTHORIZATION).is_none()
        && let Some(token) = websocket::token(headers)
    {
        metadata.insert(AUTHORIZATION, token);
    }
    metadata
}

#[cfg(test)]
mod tests {
    use super::*;

    /// [HT-9]
    #[test]
    fn headers_are_mapped_to_grpc_metadata() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("authorization", "Bearer t"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-metadata-te", "x"),
            ("accept", "*/*"),
            ("x-other", "1"),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        let forwarded = metadata(&headers);
        assert_eq!(forwarded["authorization"], "Bearer t");
        assert_eq!(forwarded["hasleader"], "true");
        assert_eq!(forwarded["grpcgateway-accept"], "*/*");
        assert_eq!(forwarded.len(), 3);
        let of = |text: &str| parse_timeout(text.as_bytes());
        assert_eq!(of("5S"), Some(Duration::from_secs(5)));
        assert_eq!(of("10m"), Some(Duration::from_millis(10)));
        assert_eq!((of(""), of("S"), of("5")), (None, None, None));
    }
}
