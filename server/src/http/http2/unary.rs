//! The fast path for unary calls, which are the majority. They are handled in the connection task, without allocating a
//! task, body or channel. Calls that arrive together are proposed as one batch and complete together.

use std::future::Future;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::{BufMut, Bytes};
use tonic::Status;
use transport::{Field, Head, StreamId};

use super::conversation::Conversing;
use super::head::{field, is_grpc};
use crate::calls::Call;
use crate::http::call::{Origin, PREFIX_BYTES, StreamCall, WholeCall};
use crate::http::client_certificate::ClientCertificate;
use crate::response_memory::MemoryPermit;
use crate::trace::{self, Trace};

/// Maximum number of calls that wait inline for something other than the raft log. Further ones get a task of their
/// own, as do calls whose message is slow to arrive.
pub(super) const WAITING_MAX: usize = 512;

/// A service that can handle some calls on the fast path.
pub trait Unary: Send + Sync {
    /// Whether this method is eligible for the fast path.
    fn takes(&self, call: &'static Call) -> bool;

    /// Creates the handler for a new connection.
    fn desk(&self) -> Box<dyn Desk>;

    /// Opens a streaming call; `None` falls back to tonic. The request has no message yet.
    fn converse(&self, call: &CallHead<'_>) -> Option<Conversing>;

    /// Calls `work`. Proposals submitted during `work` form one batch.
    fn together(&self, work: &mut dyn FnMut());

    /// Reserves memory for a response of this size, if it is available now.
    fn try_reserve(&self, bytes: u64) -> Option<MemoryPermit>;
}

/// Handles the unary calls of one connection.
pub trait Desk: Send {
    /// Starts a request; `None` falls back to tonic.
    fn begin(&mut self, stream: StreamId, request: UnaryRequest<'_>) -> Option<Reply>;

    /// Proposes the requests that were started since the last flush.
    fn send(&mut self);

    /// Adds the replies to completed proposals to the empty list `replies`, and wakes the task when there are more.
    fn take(&mut self, replies: &mut Vec<(StreamId, Reply)>, context: &mut Context<'_>);

    /// Cancels a call whose response the client no longer wants.
    fn forget(&mut self, stream: StreamId);

    /// The earliest deadline of the pending proposals; `None` if there are none.
    fn due(&self) -> Option<Instant>;

    /// Expires overdue proposals. [`UnaryHandler::poll_replies`] returns the errors.
    fn give_up(&mut self, now: Instant);
}

/// How the response to a request is delivered.
pub enum Reply {
    /// The response is available now.
    Ready(Result<UnaryAnswer, Status>),
    /// The request was proposed: [`UnaryHandler::poll_replies`] returns the response.
    Logged,
    /// The caller must poll this future.
    Waits(Answering),
}

/// A call without its messages.
pub struct CallHead<'r> {
    /// The method.
    pub call: &'static Call,
    /// The metadata.
    pub fields: &'r [Field],
    /// The client's certificate, if its common name is used for authentication.
    pub client: Option<&'r ClientCertificate>,
}

/// A complete request.
pub struct UnaryRequest<'r> {
    /// The method and the caller.
    pub head: CallHead<'r>,
    pub message: Bytes,
    /// The timing trace of the call.
    pub trace: &'r Arc<Trace>,
}

/// A response that is not ready yet.
pub(crate) type Answering = Pin<Box<dyn Future<Output = Result<UnaryAnswer, Status>> + Send>>;

/// The response to a unary call.
pub struct UnaryAnswer {
    /// The message, with its five-byte gRPC prefix.
    pub message: Bytes,
    /// The rest of the message, if it is small enough to need no memory permit.
    pub rest: Option<Bytes>,
    /// The memory permit of the response.
    pub room: MemoryPermit,
}

impl UnaryAnswer {
    /// The whole message, with its gRPC prefix. The bytes do not hold the permit.
    pub fn into_bytes(self) -> Bytes {
        match self.rest {
            None => self.message,
            Some(rest) => [self.message, rest].concat().into(),
        }
    }

    /// A buffer with the gRPC prefix for a message of `length` bytes, and space for `capacity` of them.
    pub fn begin(length: usize, here: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(PREFIX_BYTES + here);
        bytes.put_u8(0);
        bytes.put_u32(u32::try_from(length).expect("checked when it got its memory"));
        bytes
    }

    pub(super) fn length(&self) -> usize {
        self.message.len() + self.rest.as_ref().map_or(0, Bytes::len)
    }
}

/// The fast path of one connection.
#[derive(Clone)]
pub(crate) struct UnaryCalls {
    pub(crate) service: Arc<dyn Unary>,
    pub(crate) origin: Arc<Origin>,
}

/// A call that waits for its response.
pub(super) struct Waiting {
    pub(super) stream: StreamId,
    pub(super) answering: Answering,
    pub(super) call: WholeCall,
}

/// A call with its result.
pub(super) struct Answered {
    pub(super) stream: StreamId,
    pub(super) result: Result<UnaryAnswer, Status>,
    pub(super) call: WholeCall,
}

impl UnaryCalls {
    /// A copy for a new connection, with its own `CallOrigin`.
    pub(super) fn from(&self, remote: Option<SocketAddr>) -> UnaryCalls {
        UnaryCalls {
            service: self.service.clone(),
            origin: Arc::new(Origin {
                pages: self.origin.pages.clone(),
                remote,
            }),
        }
    }

    /// The method of a request, if it is eligible for the fast path.
    pub(super) fn find(&self, head: &Head) -> Option<&'static Call> {
        let path = std::str::from_utf8(&head.path).ok()?;
        let call = crate::calls::find(path).filter(|_| is_grpc(head))?;
        self.service.takes(call).then_some(call)
    }

    /// Starts a call whose whole body is `body`, read at `since`. `None` if that is not one uncompressed message of an
    /// allowed size, or if the service declines the fast path.
    pub(super) fn begin(
        &self,
        (desk, stream): (&mut dyn Desk, StreamId),
        call: &'static Call,
        head: &Head,
        client: Option<&ClientCertificate>,
        (body, since): (&Bytes, Instant),
    ) -> Option<(Reply, WholeCall)> {
        let (prefix, message) = body.split_first_chunk::<PREFIX_BYTES>()?;
        let [0, length @ ..] = *prefix else {
            return None;
        };
        let length = u32::from_be_bytes(length) as usize;
        if length != message.len() || length > self.origin.pages.call_limits().message_bytes {
            return None;
        }
        let trace = Arc::new(Trace::of_client(since, self.origin.remote));
        let request = UnaryRequest {
            head: CallHead {
                call,
                fields: &head.fields,
                client,
            },
            message: body.slice(PREFIX_BYTES..),
            trace: &trace,
        };
        let reply = desk.begin(stream, request)?;
        let received = (length, trace);
        let call = WholeCall::begin(call, version(head), &self.origin, received);
        Some((reply, call))
    }
}

impl UnaryCalls {
    /// Opens a streaming call; `None` if the service declines the fast path.
    pub(super) fn converse(
        &self,
        call: &'static Call,
        head: &Head,
        client: Option<&ClientCertificate>,
    ) -> Option<(Conversing, StreamCall)> {
        let request = CallHead {
            call,
            fields: &head.fields,
            client,
        };
        let conversing = self.service.converse(&request)?;
        let call = StreamCall::begin(call, version(head), &self.origin);
        Some((conversing, call))
    }
}

/// The API version that the client reports.
fn version(head: &Head) -> Option<&str> {
    std::str::from_utf8(field(head, "client-api-version")?).ok()
}

impl Waiting {
    /// Polls the call; returns it if it is still pending.
    pub(super) fn poll(mut self, context: &mut Context<'_>) -> ControlFlow<Answered, Waiting> {
        let (answering, trace) = (&mut self.answering, self.call.trace());
        let polled = trace::CURRENT.sync_scope(trace, || answering.as_mut().poll(context));
        match polled {
            Poll::Pending => ControlFlow::Continue(self),
            Poll::Ready(result) => ControlFlow::Break(Answered {
                stream: self.stream,
                result,
                call: self.call,
            }),
        }
    }
}
