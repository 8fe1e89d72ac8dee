//! Wraps the bodies of a gRPC call that runs in a task. The wrappers pass the messages on unchanged, count them, and
//! enforce the limits of a request.
//!
//! The response code is in the trailer `grpc-status`, or in the header of that name if the response has no messages.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::Sleep;
use tonic::Status;

use super::call_metrics::CompletionGuard;
use super::call_timeouts::MESSAGE_TIMEOUT;
use super::endpoints::StatusProvider;
use super::message_framing::MessageCounter;
use super::remote_address::RemoteAddress;
use super::request_body::RequestBody;
use super::{BoxBody, BoxError};
use crate::rpc::methods::{self, RpcMethod, StreamingMode};
use crate::rpc::response_memory::MemoryPermit;
use crate::sys::clock;
use crate::sys::memory_budget::BufferMemory;
use crate::telemetry::trace::{self, Trace};

/// The gRPC code for a call without a status.
const UNKNOWN: u32 = 2;
/// The memory of a call with its task, without its message.
const CALL_BYTES: usize = 8 << 10;

/// The body of a gRPC request.
#[derive(Debug)]
pub(crate) struct CallBody {
    body: BodySource,
    counter: MessageCounter,
    call: Option<&'static RpcMethod>,
    /// When the current message must be complete.
    deadline: Option<Pin<Box<Sleep>>>,
    /// Counts the current message while the call waits for its rest; `None` for the gateway, which counts its JSON.
    memory: Option<BufferMemory>,
}

/// The source of a request.
#[derive(Debug)]
pub(super) enum BodySource {
    /// A client connection.
    Client(RequestBody),
    /// The JSON gateway, which translated the request from JSON.
    Gateway(BoxBody),
}

/// Wraps the body of a gRPC response. The call is counted as handled when this wrapper is dropped.
#[derive(Debug)]
pub(crate) struct CallResponse<B> {
    body: B,
    counter: MessageCounter,
    completion: CompletionGuard,
    permit: MemoryPermit,
}

impl<B> CallResponse<B> {
    /// Returns the response's memory permit, so that a response derived from this response can hold the permit too.
    pub(super) fn permit(&self) -> MemoryPermit {
        self.permit.clone()
    }
}

/// Wraps the body of a request and starts counting the call.
pub(super) fn start(
    mut request: Request<BodySource>,
    remote: Option<SocketAddr>,
    provider: &dyn StatusProvider,
) -> (Request<CallBody>, StartedCall) {
    let metrics = provider.metrics();
    let call = methods::find(request.uri().path());
    let counts = call.map(|call| metrics.grpc.for_call(call));
    if let (Some(call), Some(counts)) = (call, counts) {
        let version = request.headers().get("client-api-version");
        counts.started.inc();
        metrics
            .grpc
            .count_client(call.is_stream(), version.and_then(|v| v.to_str().ok()));
    }
    let network = &metrics.network;
    let limits = provider.call_limits();
    let received = MessageCounter::new(
        network.client_grpc_received_bytes.clone(),
        counts.map(|counts| counts.messages_received.clone()),
        limits.message_bytes,
    );
    let sent = MessageCounter::new(
        network.client_grpc_sent_bytes.clone(),
        counts.map(|counts| counts.messages_sent.clone()),
        usize::MAX,
    );
    if let Some(remote) = remote {
        request.extensions_mut().insert(RemoteAddress(remote));
    }
    let is_from_client = matches!(request.body(), BodySource::Client(_));
    let memory = is_from_client.then(|| provider.request_memory(request.headers(), request.extensions()));
    let trace = Arc::new(Trace::for_client(clock::monotonic(), remote));
    let completion = CompletionGuard::new(call, counts.cloned(), remote, provider, &limits, trace)
        .monitored_by(request.extensions().get());
    (
        request.map(|body| CallBody {
            body,
            counter: received,
            call,
            deadline: None,
            memory,
        }),
        StartedCall { sent, completion },
    )
}

/// A call that has no response yet.
pub(super) struct StartedCall {
    sent: MessageCounter,
    completion: CompletionGuard,
}

impl StartedCall {
    /// Waits for the service and traces the stages of the call.
    pub(super) async fn traced<T>(&self, future: impl Future<Output = T>) -> T {
        match &self.completion.timing {
            Some(timing) => trace::CURRENT.scope(timing.trace.clone(), future).await,
            None => future.await,
        }
    }

    /// Wraps the response.
    pub(super) fn wrap_response<B: Body>(self, response: Response<B>) -> Response<CallResponse<B>> {
        let StartedCall { sent, mut completion } = self;
        completion.code = status_of(response.headers());
        let permit = response.extensions().get().cloned().unwrap_or_default();
        response.map(|body| CallResponse {
            body,
            counter: sent,
            completion,
            permit,
        })
    }
}

fn status_of(headers: &HeaderMap) -> Option<u32> {
    let text = headers.get("grpc-status")?.to_str().unwrap_or_default();
    Some(text.parse().unwrap_or(UNKNOWN))
}

impl CallBody {
    /// The method of the call; `None` if it is unknown.
    pub(crate) fn call(&self) -> Option<&'static RpcMethod> {
        self.call
    }

    /// Whether the call has client streaming.
    fn is_stream(&self) -> bool {
        self.call
            .is_some_and(|call| matches!(call.streaming, StreamingMode::Client | StreamingMode::Both))
    }

    /// Whether this is a call without client streaming whose single message has arrived completely. Like etcd, the
    /// server then does not wait for the client to half-close the stream.
    fn has_only_message(&self) -> bool {
        !self.is_stream() && self.counter.started_messages > 0 && self.counter.is_between_messages()
    }

    /// Fails if the rest of a message or request is overdue, or if there is no memory to wait for it.
    fn poll_rest(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.is_stream() && self.counter.is_between_messages() {
            self.deadline = None;
            return Poll::Pending;
        }
        // The decoder allocates the announced size at once.
        if let Some(memory) = &mut self.memory
            && let Err(status) = memory.resize(CALL_BYTES + self.counter.announced)
        {
            return Poll::Ready(Some(Err(status.into())));
        }
        let sleep = || Box::pin(tokio::time::sleep(MESSAGE_TIMEOUT));
        let deadline = self.deadline.get_or_insert_with(sleep);
        ready!(deadline.as_mut().poll(context));
        let text = "timed out while receiving the request";
        Poll::Ready(Some(Err(Status::deadline_exceeded(text).into())))
    }
}

impl Body for CallBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        if this.has_only_message() {
            return Poll::Ready(None);
        }
        let frame = match &mut this.body {
            BodySource::Client(body) => Pin::new(body).poll_frame(context),
            BodySource::Gateway(body) => Pin::new(body).poll_frame(context),
        };
        let Poll::Ready(frame) = frame else {
            return this.poll_rest(context);
        };
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            let before = this.counter.started_messages;
            this.counter.count(data);
            if this.is_stream() && this.counter.started_messages > before {
                this.deadline = None;
            }
            if let Some(memory) = &mut this.memory
                && this.counter.is_between_messages()
            {
                memory.clear();
            }
            if let Some(bytes) = this.counter.too_large {
                let limit = this.counter.limit;
                let text = format!("grpc: received message larger than max ({bytes} vs. {limit})");
                return Poll::Ready(Some(Err(Status::resource_exhausted(text).into())));
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match &self.body {
            BodySource::Client(body) => body.is_end_stream(),
            BodySource::Gateway(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.body {
            BodySource::Client(body) => body.size_hint(),
            BodySource::Gateway(body) => body.size_hint(),
        }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for CallResponse<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.body).poll_frame(context));
        match &frame {
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    this.counter.count(data);
                    if let Some(timing) = &mut this.completion.timing {
                        timing.sent += data.len() as u64;
                    }
                } else if let Some(trailers) = frame.trailers_ref() {
                    this.completion.code = status_of(trailers).or(this.completion.code);
                }
            }
            Some(Err(_)) => this.completion.code = Some(UNKNOWN),
            None => this.completion.code = this.completion.code.or(Some(UNKNOWN)),
        }
        let attach_permit = |frame: Frame<Bytes>| frame.map_data(|data| this.permit.attach_to(data));
        Poll::Ready(frame.map(|frame| frame.map(attach_permit)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
