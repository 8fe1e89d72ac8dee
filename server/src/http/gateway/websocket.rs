//! The JSON gateway over a WebSocket. Each incoming message, text or binary, has one or more JSON values. Each outgoing
//! message is one line of the response.

use std::convert::Infallible;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use http::header::{CONNECTION, COOKIE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use hyper::body::Body;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use prost_reflect::MethodDescriptor;
use tokio::io::AsyncRead;
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_util::io::{ReaderStream, StreamReader};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tower_service::Service;

use super::errors::ErrorFormat;
use super::{
    BUFFERED_REQUESTS_MAX, BUFFERED_RESPONSES_MAX, BoxBody, BoxError, CallBody, GatewayCall, SEC_WEBSOCKET_PROTOCOL,
    StatusProvider, UPGRADE, full_body, messages, send_lines, stream_body, text_response,
};
use crate::http::upgrade::UpgradeTask;
use crate::sys::memory_budget::BufferMemory;

/// Each WebSocket has such a buffer, also while it is idle.
const READ_BYTES: usize = 8 << 10;

/// Whether a request asks for an upgrade to a WebSocket.
pub(super) fn is_upgrade_request(headers: &HeaderMap) -> bool {
    let is = |name, value: &str| {
        let header = headers.get(name).and_then(|header| header.to_str().ok());
        header.is_some_and(|header| header.to_ascii_lowercase().contains(value))
    };
    is(UPGRADE, "websocket") && is(CONNECTION, "upgrade")
}

/// Reads the token from the WebSocket protocol header or from a cookie, because browsers cannot set the authorization
/// header on a WebSocket.
pub(super) fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocol = headers.get(SEC_WEBSOCKET_PROTOCOL);
    let in_protocol = protocol
        .and_then(|value| value.to_str().ok()?.strip_prefix("Bearer, "))
        .map(str::to_owned);
    let in_cookie = || {
        headers
            .get(COOKIE)?
            .to_str()
            .ok()?
            .split(';')
            .map(str::trim)
            .find_map(|cookie| cookie.strip_prefix("token=").map(str::to_owned))
    };
    let token = in_protocol.or_else(in_cookie)?;
    HeaderValue::from_str(&format!("Bearer {token}")).ok()
}

/// Upgrades the connection and serves the call over it.
pub(super) async fn serve<G, B>(
    grpc: G,
    provider: &dyn StatusProvider,
    call: GatewayCall,
    head: &http::request::Parts,
    upgrade: OnUpgrade,
) -> Response<BoxBody>
where
    G: Service<Request<CallBody>, Response = Response<B>, Error = Infallible> + Send + 'static,
    G::Future: Send,
    B: Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<BoxError> + Send + Sync,
{
    let Some(key) = head.headers.get(SEC_WEBSOCKET_KEY) else {
        let text = "the header Sec-WebSocket-Key is missing";
        return text_response(StatusCode::BAD_REQUEST, text);
    };
    let Some(task) = head.extensions.get::<UpgradeTask>() else {
        return text_response(StatusCode::BAD_REQUEST, "a WebSocket needs HTTP/1.1");
    };
    let accept = derive_accept_key(key.as_bytes());
    let bytes_max = Some(super::JSON_BYTES_PER_BYTE * provider.call_limits().message_bytes);
    let limits = WebSocketConfig::default()
        .read_buffer_size(READ_BYTES)
        .max_message_size(bytes_max)
        .max_frame_size(bytes_max);
    let (requests, frames) = mpsc::channel(BUFFERED_REQUESTS_MAX);
    let prepared = call.prepare(provider, stream_body(frames));
    let (method, errors) = (call.method, call.errors);
    let memory = Arc::new(Mutex::new(provider.request_memory(&head.headers, &head.extensions)));
    task.spawn(async move {
        // The client disconnected before the upgrade.
        let Ok(upgraded) = upgrade.await else {
            return;
        };
        let (reader, writer) = tokio::io::split(TokioIo::new(upgraded));
        let stream = tokio::io::join(counted(reader, memory.clone()), writer);
        let socket = WebSocketStream::from_raw_socket(stream, Role::Server, Some(limits)).await;
        // Start relaying messages without waiting for the response, because many services send nothing before they
        // receive the first message.
        let (sender, lines) = mpsc::channel(BUFFERED_RESPONSES_MAX);
        let output = method.output();
        let call = async move { send_lines(prepared.send(grpc).await, output, errors, sender).await };
        // The call ends with the socket, also while it waits for its first response.
        let _call = AbortOnDropHandle::new(tokio::spawn(call));
        relay_messages(socket, &memory, &method, errors, lines, requests).await;
    });
    let mut response = Response::new(full_body(Bytes::new()));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    if let Ok(accept) = HeaderValue::from_str(&accept) {
        headers.insert(SEC_WEBSOCKET_ACCEPT, accept);
    }
    if head.headers.contains_key(SEC_WEBSOCKET_PROTOCOL) {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
    }
    response
}

/// Counts the bytes that are read against `memory`, and fails if there is none. The library shows no partial message.
fn counted(reader: impl AsyncRead + Unpin, memory: Arc<Mutex<BufferMemory>>) -> impl AsyncRead + Unpin {
    let chunks = ReaderStream::with_capacity(reader, READ_BYTES).map(move |chunk| {
        let (chunk, mut memory) = (chunk?, memory.lock().unwrap_or_else(PoisonError::into_inner));
        let bytes = memory.bytes() + chunk.len();
        memory.resize(bytes).map_err(io::Error::other)?;
        Ok::<_, io::Error>(chunk)
    });
    StreamReader::new(chunks)
}

/// Relays both directions independently, because a service stops reading requests while its responses are not read.
async fn relay_messages<S>(
    socket: WebSocketStream<S>,
    memory: &Mutex<BufferMemory>,
    method: &MethodDescriptor,
    errors: ErrorFormat,
    mut lines: mpsc::Receiver<Bytes>,
    requests: mpsc::Sender<Bytes>,
) where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
{
    let (mut outgoing, mut incoming) = socket.split();
    let (error_sender, mut error_lines) = mpsc::channel::<Bytes>(BUFFERED_RESPONSES_MAX);
    let receive = async {
        let mut requests = Some(requests);
        loop {
            let received = incoming.next().await;
            memory.lock().unwrap_or_else(PoisonError::into_inner).clear();
            let json = match received {
                Some(Ok(message @ (Message::Text(_) | Message::Binary(_)))) => message.into_data(),
                Some(Ok(Message::Close(_)) | Err(_)) | None => return,
                Some(Ok(_)) => continue,
            };
            if let Err(text) = send_requests(&json, method, &mut requests).await {
                // The receiver lives as long as this future.
                let _ = error_sender
                    .send(errors.line(&Status::invalid_argument(text)).into())
                    .await;
            }
        }
    };
    let send = async {
        loop {
            let line = tokio::select! {
                line = lines.recv() => line,
                line = error_lines.recv() => line,
            };
            let Some(line) = line else {
                // Closing fails if the client has already disconnected, which is harmless.
                let _ = outgoing.close().await;
                return;
            };
            let text = String::from_utf8_lossy(line.trim_ascii_end()).into_owned();
            if outgoing.send(Message::text(text)).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = receive => {}
        () = send => {}
    }
}

/// Passes the JSON values of one message to the service. Fails at the first invalid value.
async fn send_requests(
    mut json: &[u8],
    method: &MethodDescriptor,
    requests: &mut Option<mpsc::Sender<Bytes>>,
) -> Result<(), String> {
    while let Some(sender) = requests {
        let (frame, consumed) = messages::to_frame(json, true, &method.input())?.expect("the JSON is complete");
        // Sending fails if the service has finished. A method with a single request waits for the end of the stream.
        if sender.send(frame).await.is_err() || !method.is_client_streaming() {
            *requests = None;
        }
        json = json[consumed..].trim_ascii_start();
        if json.is_empty() {
            break;
        }
    }
    Ok(())
}
