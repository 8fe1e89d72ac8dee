//! The fast path for unary calls, which make up most calls. They are handled in the connection task, without allocating
//! a task, body or channel. Calls that arrive together are proposed as one batch and complete together.

use std::future::Future;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::{BufMut, Bytes};
use tonic::Status;
use transport::{HeaderField, RequestHead, StreamId};

use super::ClientInfo;
use super::head::{field, is_grpc};
use super::inline_stream::StreamSetup;
use crate::http::call_metrics::{CallOrigin, StreamCall, UnaryCall};
use crate::http::client_certificate::ClientCertificate;
use crate::http::message_framing::PREFIX_BYTES;
use crate::rpc::methods::RpcMethod;
use crate::rpc::response_memory::MemoryPermit;
use crate::sys::memory_budget::Owner;
use crate::telemetry::trace::{self, Trace};

/// Maximum number of calls that wait inline for something other than the raft log. Further calls get a task of their
/// own, as do calls whose message is slow to arrive.
pub(super) const WAITING_MAX: usize = 512;

/// A service that can handle some calls on the fast path.
pub(crate) trait FastPathService: Send + Sync {
    /// Whether this method is eligible for the fast path.
    fn accepts(&self, call: &'static RpcMethod) -> bool;

    /// Creates the handler for a new connection.
    fn unary_handler(&self) -> Box<dyn UnaryHandler>;

    /// Opens a streaming call, before any request message has arrived. If this returns `None`, tonic serves the call.
    fn open_stream(&self, call: &CallHead<'_>) -> Option<StreamSetup>;

    /// Calls `work`. Proposals submitted during `work` form one batch.
    fn with_batch(&self, work: &mut dyn FnMut());

    /// Reserves memory for a response that the client has not read, if the owner may have it now.
    fn reserve_unread(&self, owner: &Owner, bytes: usize) -> Option<MemoryPermit>;
}

/// Handles the unary calls of one connection.
pub(crate) trait UnaryHandler: Send {
    /// Starts a request. If this returns `None`, tonic serves the call.
    fn start(&mut self, stream: StreamId, request: UnaryRequest<'_>) -> Option<UnaryReply>;

    /// Submits the requests that were started since the last flush.
    fn flush(&mut self);

    /// Adds the replies for queued requests that have completed to the empty list `replies`. The task is woken when
    /// further ones complete.
    fn poll_replies(&mut self, replies: &mut Vec<(StreamId, UnaryReply)>, context: &mut Context<'_>);

    /// Cancels a call whose response the client no longer wants.
    fn cancel(&mut self, stream: StreamId);

    /// The earliest deadline of the pending proposals; `None` if there are none.
    fn next_deadline(&self) -> Option<Instant>;

    /// Expires overdue proposals. [`UnaryHandler::poll_replies`] returns the errors.
    fn expire(&mut self, now: Instant);
}

/// A unary call whose message has arrived completely.
#[derive(Clone, Copy)]
pub(super) struct ReceivedCall<'a> {
    pub(super) stream: StreamId,
    pub(super) call: &'static RpcMethod,
    pub(super) head: &'a RequestHead,
    pub(super) body: &'a Bytes,
    /// The start of the call's trace.
    pub(super) since: Instant,
}

/// How the response to a request is delivered.
pub(crate) enum UnaryReply {
    /// The response is available now.
    Ready(Result<UnaryResponse, Status>),
    /// The request waits for consensus: [`UnaryHandler::poll_replies`] returns the response.
    Queued,
    /// The caller must poll this future.
    Pending(ResponseFuture),
}

/// A call without its messages.
pub(crate) struct CallHead<'r> {
    /// The method.
    pub call: &'static RpcMethod,
    /// The metadata.
    pub fields: &'r [HeaderField],
    /// The client's certificate, if its common name is used for authentication.
    pub client: Option<&'r ClientCertificate>,
    /// The client's address; `None` for Unix sockets.
    pub remote: Option<SocketAddr>,
}

/// A complete request.
pub(crate) struct UnaryRequest<'r> {
    /// The method and the caller.
    pub head: CallHead<'r>,
    pub message: Bytes,
    /// The timing trace of the call.
    pub trace: &'r Arc<Trace>,
}

/// A response that is not ready yet.
pub(crate) type ResponseFuture = Pin<Box<dyn Future<Output = Result<UnaryResponse, Status>> + Send>>;

/// The response to a unary call.
pub(crate) struct UnaryResponse {
    /// The message, with its five-byte gRPC prefix.
    pub message: Bytes,
    /// The rest of the message, if `message` holds only its beginning. Only responses that are small enough to need no
    /// memory permit are split in this way.
    pub rest: Option<Bytes>,
    /// The memory permit of the response.
    pub permit: MemoryPermit,
}

impl UnaryResponse {
    /// Returns the whole message, with its gRPC prefix. The returned bytes do not hold the memory permit.
    pub(crate) fn into_bytes(self) -> Bytes {
        match self.rest {
            None => self.message,
            Some(rest) => [self.message, rest].concat().into(),
        }
    }

    /// A buffer that starts with the gRPC prefix for a message of `length` bytes, with space for `capacity` bytes of
    /// the message.
    pub(crate) fn with_prefix(length: usize, capacity: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(PREFIX_BYTES + capacity);
        bytes.put_u8(0);
        bytes.put_u32(u32::try_from(length).expect("checked when its memory was reserved"));
        bytes
    }

    pub(super) fn length(&self) -> usize {
        self.message.len() + self.rest.as_ref().map_or(0, Bytes::len)
    }
}

/// The fast path of one connection.
#[derive(Clone)]
pub(crate) struct FastPath {
    pub(crate) service: Arc<dyn FastPathService>,
    pub(crate) origin: Arc<CallOrigin>,
}

/// A call that waits for its response.
pub(super) struct PendingCall {
    pub(super) stream: StreamId,
    pub(super) future: ResponseFuture,
    pub(super) call: UnaryCall,
}

/// A call with its result.
pub(super) struct CompletedCall {
    pub(super) stream: StreamId,
    pub(super) result: Result<UnaryResponse, Status>,
    pub(super) call: UnaryCall,
}

impl FastPath {
    /// A copy for a new connection, with its own `CallOrigin`.
    pub(super) fn for_connection(&self, client: &ClientInfo) -> FastPath {
        FastPath {
            service: self.service.clone(),
            origin: Arc::new(CallOrigin {
                provider: self.origin.provider.clone(),
                remote: client.remote,
                monitor: client.monitor.clone(),
            }),
        }
    }

    /// The method of a request, if it is eligible for the fast path.
    pub(super) fn find(&self, head: &RequestHead) -> Option<&'static RpcMethod> {
        let path = std::str::from_utf8(&head.path).ok()?;
        let call = crate::rpc::methods::find(path).filter(|_| is_grpc(head))?;
        self.service.accepts(call).then_some(call)
    }

    /// Starts a call whose complete body is `body`, which was read at the time `since`. Returns `None` if the body is
    /// not a single uncompressed message of an allowed size, or if the service declines the fast path.
    pub(super) fn start(
        &self,
        unary_handler: &mut dyn UnaryHandler,
        client: Option<&ClientCertificate>,
        received: ReceivedCall<'_>,
    ) -> Option<(UnaryReply, UnaryCall)> {
        let ReceivedCall {
            stream,
            call,
            head,
            body,
            since,
        } = received;
        let (prefix, message) = body.split_first_chunk::<PREFIX_BYTES>()?;
        let [0, length @ ..] = *prefix else {
            return None;
        };
        let length = u32::from_be_bytes(length) as usize;
        if length != message.len() || length > self.origin.provider.call_limits().message_bytes {
            return None;
        }
        let trace = Arc::new(Trace::for_client(since, self.origin.remote));
        let request = UnaryRequest {
            head: CallHead {
                call,
                fields: &head.fields,
                client,
                remote: self.origin.remote,
            },
            message: body.slice(PREFIX_BYTES..),
            trace: &trace,
        };
        let reply = unary_handler.start(stream, request)?;
        let call = UnaryCall::start(call, client_version(head), &self.origin, length, trace);
        Some((reply, call))
    }

    /// Opens a streaming call; `None` if the service declines the fast path.
    pub(super) fn open_stream(
        &self,
        call: &'static RpcMethod,
        head: &RequestHead,
        client: Option<&ClientCertificate>,
    ) -> Option<(StreamSetup, StreamCall)> {
        let request = CallHead {
            call,
            fields: &head.fields,
            client,
            remote: self.origin.remote,
        };
        let setup = self.service.open_stream(&request)?;
        let call = StreamCall::start(call, client_version(head), &self.origin);
        Some((setup, call))
    }
}

/// The API version that the client reports.
fn client_version(head: &RequestHead) -> Option<&str> {
    std::str::from_utf8(field(head, "client-api-version")?).ok()
}

impl PendingCall {
    /// Polls the call's future. Returns the call itself if its response is still pending.
    pub(super) fn poll(mut self, context: &mut Context<'_>) -> ControlFlow<CompletedCall, PendingCall> {
        let (future, trace) = (&mut self.future, self.call.trace());
        let polled = trace::CURRENT.sync_scope(trace, || future.as_mut().poll(context));
        match polled {
            Poll::Pending => ControlFlow::Continue(self),
            Poll::Ready(result) => ControlFlow::Break(CompletedCall {
                stream: self.stream,
                result,
                call: self.call,
            }),
        }
    }
}
