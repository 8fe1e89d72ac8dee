//! Counts gRPC calls and their messages, and passes them on unchanged.
//!
//! In gRPC, a flag byte and a four-byte length precede each message. The response code is in the trailer `grpc-status`,
//! or in the header of that name if the response has no messages.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use http::{Extensions, HeaderMap, Request, Response};
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::Sleep;
use tonic::Status;

use super::endpoints::{CallLimits, StatusProvider};
use super::request_body::RequestBody;
use super::{BoxBody, BoxError};
use crate::rpc::methods::{self, RpcMethod, StreamingMode};
use crate::rpc::response_memory::MemoryPermit;
use crate::sys::clock;
use crate::sys::memory_budget::{MemoryBudget, Reservation};
use crate::telemetry::metrics::{CallMetrics, Counter, RequestMetrics, code_name};
use crate::telemetry::slow_request;
use crate::telemetry::trace::{self, Trace};

/// The gRPC code for a call that the client canceled.
const CANCELED: u32 = 1;
/// The gRPC code for a call without a status.
const UNKNOWN: u32 = 2;
/// The flag and the length before each message.
pub(crate) const PREFIX_BYTES: usize = 5;
/// Timeout for receiving the rest of a partial message, and for the whole request of a call without client streaming.
/// The timeout is needed because partial data occupies memory until the rest arrives.
pub(super) const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// The body of a gRPC request.
#[derive(Debug)]
pub(crate) struct CallBody {
    body: BodySource,
    counter: MessageCounter,
    call: Option<&'static RpcMethod>,
    /// When the current message must be complete.
    deadline: Option<Pin<Box<Sleep>>>,
    /// The size of the current message; `None` for the gateway, which counts its JSON.
    memory: Option<Reservation>,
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

/// The remote address of the connection of a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct RemoteAddress(pub(super) SocketAddr);

/// The remote address of a request.
pub(crate) fn remote_address(extensions: &Extensions) -> Option<SocketAddr> {
    extensions.get().map(|RemoteAddress(address)| *address)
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
    let memory = request.extensions().get().map(MemoryBudget::reservation);
    if let Some(remote) = remote {
        request.extensions_mut().insert(RemoteAddress(remote));
    }
    let trace = Arc::new(Trace::for_client(clock::monotonic(), remote));
    let completion = CompletionGuard::new(call, counts.cloned(), remote, provider, &limits, trace);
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

/// Parses the value of `grpc-timeout`: up to eight digits, and a unit.
pub(super) fn parse_timeout(value: &[u8]) -> Option<Duration> {
    let (unit, digits) = value.split_last()?;
    let digits = std::str::from_utf8(digits).ok().filter(|it| it.len() <= 8)?;
    let number: u64 = digits.parse().ok()?;
    match unit {
        b'H' => Some(Duration::from_secs(number.saturating_mul(3600))),
        b'M' => Some(Duration::from_secs(number.saturating_mul(60))),
        b'S' => Some(Duration::from_secs(number)),
        b'm' => Some(Duration::from_millis(number)),
        b'u' => Some(Duration::from_micros(number)),
        b'n' => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

fn status_of(headers: &HeaderMap) -> Option<u32> {
    let text = headers.get("grpc-status")?.to_str().unwrap_or_default();
    Some(text.parse().unwrap_or(UNKNOWN))
}

/// Records the completion of a call when the guard is dropped. If no gRPC code has been set by then, the call counts as
/// canceled by the client.
#[derive(Debug)]
struct CompletionGuard {
    counts: Option<Arc<CallMetrics>>,
    started: Instant,
    code: Option<u32>,
    timing: Option<CallTiming>,
}

impl CompletionGuard {
    fn new(
        call: Option<&'static RpcMethod>,
        counts: Option<Arc<CallMetrics>>,
        remote: Option<SocketAddr>,
        provider: &dyn StatusProvider,
        limits: &CallLimits,
        trace: Arc<Trace>,
    ) -> CompletionGuard {
        let started = trace.started();
        let timing = call.filter(|call| !call.is_stream()).map(|call| CallTiming {
            call,
            remote,
            trace,
            slow: limits.slow_threshold,
            metrics: provider.metrics().requests.clone(),
            sent: 0,
        });
        CompletionGuard {
            counts,
            started,
            code: None,
            timing,
        }
    }
}

/// The client address and the metrics for the calls of one connection. Each connection has its own instance, because
/// every call holds a reference, and a reference count shared by all connections would cause contention between their
/// threads.
pub(crate) struct CallOrigin {
    /// Provides the metrics and limits.
    pub(crate) provider: Arc<dyn StatusProvider>,
    /// The client's address.
    pub(crate) remote: Option<SocketAddr>,
}

/// A unary call whose request has arrived completely. A call that is dropped before it ends counts as canceled by the
/// client.
pub(super) struct UnaryCall {
    origin: Arc<CallOrigin>,
    call: &'static RpcMethod,
    trace: Arc<Trace>,
    /// The gRPC code, and the size of the response including its prefix.
    ended: Option<(u32, usize)>,
}

impl UnaryCall {
    /// Starts counting a call with a message of this size.
    pub(super) fn start(
        call: &'static RpcMethod,
        version: Option<&str>,
        origin: &Arc<CallOrigin>,
        received: usize,
        trace: Arc<Trace>,
    ) -> UnaryCall {
        let metrics = origin.provider.metrics();
        let counts = metrics.grpc.for_call(call);
        counts.started.inc();
        counts.messages_received.inc();
        metrics.grpc.count_client(false, version);
        let network = &metrics.network;
        network.client_grpc_received_bytes.inc_by(received as u64);
        UnaryCall {
            origin: origin.clone(),
            call,
            trace,
            ended: None,
        }
    }

    /// The timing trace of the call.
    pub(super) fn trace(&self) -> Arc<Trace> {
        self.trace.clone()
    }

    /// Ends the call with this gRPC code. `sent` is the size of the response including its prefix, or 0 if there is
    /// none.
    pub(super) fn end(mut self, code: u32, sent: usize) {
        self.ended = Some((code, sent));
    }
}

impl Drop for UnaryCall {
    fn drop(&mut self) {
        let (code, sent) = self.ended.unwrap_or((CANCELED, 0));
        let provider = &self.origin.provider;
        let metrics = provider.metrics();
        let counts = metrics.grpc.for_call(self.call);
        let ended = slow_request::CompletedCall {
            path: &self.call.path,
            remote: self.origin.remote,
            trace: &self.trace,
            at: clock::monotonic(),
            code: code_name(code),
            response_bytes: sent.saturating_sub(PREFIX_BYTES) as u64,
        };
        if sent > 0 {
            counts.messages_sent.inc();
            let network = &metrics.network;
            network.client_grpc_sent_bytes.inc_by(ended.response_bytes);
        }
        if let Some(handling) = &counts.handling {
            handling.observe((ended.at - self.trace.started()).as_secs_f64());
        }
        counts.count_handled(code);
        let slow = provider.call_limits().slow_threshold;
        record_completion(&ended, &metrics.requests, slow);
    }
}

/// Records the stage durations of a call that went through the raft log, and logs a slow call.
fn record_completion(ended: &slow_request::CompletedCall<'_>, metrics: &RequestMetrics, slow: Duration) {
    if ended.trace.is_logged() {
        metrics.observe_stages(ended.trace, ended.at);
    }
    let is_slow = ended.at - ended.trace.started() > slow;
    if is_slow || tracing::enabled!(tracing::Level::DEBUG) {
        ended.log(is_slow);
    }
}

/// The timing data of a call, which is used to log the call if it is slow.
#[derive(Debug)]
struct CallTiming {
    call: &'static RpcMethod,
    remote: Option<SocketAddr>,
    trace: Arc<Trace>,
    slow: Duration,
    metrics: Arc<RequestMetrics>,
    /// Bytes of the response.
    sent: u64,
}

impl CallTiming {
    fn end(&self, code: u32) {
        let ended = slow_request::CompletedCall {
            path: &self.call.path,
            remote: self.remote,
            trace: &self.trace,
            at: clock::monotonic(),
            code: code_name(code),
            response_bytes: self.sent.saturating_sub(PREFIX_BYTES as u64),
        };
        record_completion(&ended, &self.metrics, self.slow);
    }
}

impl Drop for CompletionGuard {
    fn drop(&mut self) {
        let code = self.code.unwrap_or(CANCELED);
        if let Some(timing) = &self.timing {
            timing.end(code);
        }
        if let Some(counts) = &self.counts {
            if let Some(handling) = &counts.handling {
                handling.observe((clock::monotonic() - self.started).as_secs_f64());
            }
            counts.count_handled(code);
        }
    }
}

/// A streaming call whose messages are counted individually. A call that is dropped before it ends counts as canceled
/// by the client.
pub(super) struct StreamCall {
    received_bytes: Counter,
    sent_bytes: Counter,
    completion: CompletionGuard,
}

impl StreamCall {
    pub(super) fn start(call: &'static RpcMethod, version: Option<&str>, origin: &CallOrigin) -> StreamCall {
        let provider = &*origin.provider;
        let metrics = provider.metrics();
        let counts = metrics.grpc.for_call(call);
        counts.started.inc();
        metrics.grpc.count_client(true, version);
        let limits = provider.call_limits();
        StreamCall {
            received_bytes: metrics.network.client_grpc_received_bytes.clone(),
            sent_bytes: metrics.network.client_grpc_sent_bytes.clone(),
            completion: CompletionGuard::new(
                Some(call),
                Some(counts.clone()),
                origin.remote,
                provider,
                &limits,
                Arc::new(Trace::new(clock::monotonic())),
            ),
        }
    }

    /// Counts a request message of this size.
    pub(super) fn record_received(&self, bytes: usize) {
        self.received_bytes.inc_by(bytes as u64);
        if let Some(counts) = &self.completion.counts {
            counts.messages_received.inc();
        }
    }

    /// Counts a response message of this size.
    pub(super) fn record_sent(&self, bytes: usize) {
        self.sent_bytes.inc_by(bytes as u64);
        if let Some(counts) = &self.completion.counts {
            counts.messages_sent.inc();
        }
    }

    /// Records the final gRPC code.
    pub(super) fn end(&mut self, code: u32) {
        self.completion.code = Some(code);
    }
}

/// Counts the messages in a byte stream that arrives in arbitrary chunks.
#[derive(Debug)]
struct MessageCounter {
    bytes: Counter,
    messages: Option<Counter>,
    /// The received part of the next message's prefix.
    prefix: [u8; PREFIX_BYTES],
    prefix_len: usize,
    /// Messages whose prefix is complete.
    started_messages: u64,
    /// Bytes of the current message that have not arrived yet.
    remaining: usize,
    /// Maximum size of a message in bytes.
    limit: usize,
    /// The size of a message that exceeds the limit.
    too_large: Option<usize>,
}

impl MessageCounter {
    fn new(bytes: Counter, messages: Option<Counter>, limit: usize) -> MessageCounter {
        MessageCounter {
            bytes,
            messages,
            prefix: [0; PREFIX_BYTES],
            prefix_len: 0,
            started_messages: 0,
            remaining: 0,
            limit,
            too_large: None,
        }
    }

    fn is_between_messages(&self) -> bool {
        self.remaining == 0 && self.prefix_len == 0
    }

    fn count(&mut self, mut data: &[u8]) {
        let mut payload_bytes = 0;
        while !data.is_empty() {
            if self.remaining > 0 {
                let step = self.remaining.min(data.len());
                self.remaining -= step;
                payload_bytes += step as u64;
                data = &data[step..];
                continue;
            }
            self.prefix[self.prefix_len] = data.get_u8();
            self.prefix_len += 1;
            if self.prefix_len == PREFIX_BYTES {
                let [_, length @ ..] = self.prefix;
                self.remaining = u32::from_be_bytes(length) as usize;
                if self.remaining > self.limit {
                    self.too_large = Some(self.remaining);
                }
                self.prefix_len = 0;
                self.started_messages += 1;
                if let Some(messages) = &self.messages {
                    messages.inc();
                }
            }
        }
        self.bytes.inc_by(payload_bytes);
    }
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

    /// Fails if the rest of a message or request is overdue.
    fn poll_deadline(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.is_stream() && self.counter.is_between_messages() {
            self.deadline = None;
            return Poll::Pending;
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
            return this.poll_deadline(context);
        };
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            let before = this.counter.started_messages;
            this.counter.count(data);
            if this.is_stream() && this.counter.started_messages > before {
                this.deadline = None;
            }
            // The decoder allocates the announced size at once.
            if let Some(memory) = &mut this.memory
                && this.counter.too_large.is_none()
                && (this.counter.started_messages > before || this.counter.remaining == 0)
            {
                memory.clear();
                if let Err(status) = memory.grow(this.counter.remaining + data.len()) {
                    return Poll::Ready(Some(Err(status.into())));
                }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_count_is_independent_of_chunk_boundaries() {
        let mut stream = Vec::new();
        for length in [0usize, 1, 4, 5, 300] {
            stream.push(0);
            stream.extend(u32::try_from(length).expect("small").to_be_bytes());
            stream.extend(std::iter::repeat_n(7, length));
        }
        for step in 1..stream.len() {
            let (bytes, messages) = (Counter::default(), Counter::default());
            let mut counter = MessageCounter::new(bytes.clone(), Some(messages.clone()), usize::MAX);
            stream.chunks(step).for_each(|chunk| counter.count(chunk));
            let counted = (bytes.get(), messages.get());
            assert_eq!(counted, (310, 5), "cut every {step} bytes");
        }
    }
}
