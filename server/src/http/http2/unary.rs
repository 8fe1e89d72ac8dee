//! Calls with one request and one response, which most are. They are answered within the task of the connection: no
//! task, body or channel is made for them, and those that arrive together go to the log together and come back together.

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

/// More calls than this that wait for something other than the log get a task of their own, and so do those whose message
/// takes long to arrive.
pub(super) const WAITING_MAX: usize = 512;

/// A service that can answer some calls directly.
pub trait Unary: Send + Sync {
    /// Whether it may answer this one.
    fn takes(&self, call: &'static Call) -> bool;

    /// Answers the calls of a new connection.
    fn desk(&self) -> Box<dyn Desk>;

    /// Begins to answer a stream of messages; `None` if it must go the way of all others. The request has no message yet.
    fn converse(&self, call: &CallHead<'_>) -> Option<Conversing>;

    /// Calls `work`. What those who wait submit in it goes to the log together.
    fn together(&self, work: &mut dyn FnMut());

    /// Memory for a response of this size, if it is free now.
    fn try_reserve(&self, bytes: u64) -> Option<MemoryPermit>;
}

/// Answers the calls of one connection.
pub trait Desk: Send {
    /// Begins to answer a request; `None` if it must go the way of all others.
    fn begin(&mut self, stream: StreamId, request: UnaryRequest<'_>) -> Option<Reply>;

    /// Sends what was begun since the last time to the log.
    fn send(&mut self);

    /// Adds what the log has answered to the empty list `replies`, and wakes the task when there is more.
    fn take(&mut self, replies: &mut Vec<(StreamId, Reply)>, context: &mut Context<'_>);

    /// The client no longer wants this answer.
    fn forget(&mut self, stream: StreamId);

    /// Until when the log must have answered; none if nothing waits for it.
    fn due(&self) -> Option<Instant>;

    /// Gives up what is overdue. [`Desk::take`] has the errors.
    fn give_up(&mut self, now: Instant);
}

/// How the answer to a request comes.
pub enum Reply {
    /// It is here.
    Ready(Result<UnaryAnswer, Status>),
    /// The log has it: [`Desk::take`] returns the answer.
    Logged,
    /// Somebody has to wait for it.
    Waits(Answering),
}

/// A call without its messages.
pub struct CallHead<'r> {
    /// The method.
    pub call: &'static Call,
    /// The metadata.
    pub fields: &'r [Field],
    /// The client's certificate, if its name counts.
    pub client: Option<&'r ClientCertificate>,
}

/// A complete request.
pub struct UnaryRequest<'r> {
    /// The method and who calls it.
    pub head: CallHead<'r>,
    /// The message.
    pub message: Bytes,
    /// The times of the call.
    pub trace: &'r Arc<Trace>,
}

/// An answer that is not ready yet.
pub(crate) type Answering = Pin<Box<dyn Future<Output = Result<UnaryAnswer, Status>> + Send>>;

/// The answer to a call.
pub struct UnaryAnswer {
    /// The message, with the five bytes that stand before it.
    pub message: Bytes,
    /// The rest of a message that needs no memory of its own, because it is small.
    pub rest: Option<Bytes>,
    /// The memory that it holds.
    pub room: MemoryPermit,
}

impl UnaryAnswer {
    /// The whole message, with the five bytes before it. It does not hold the permit.
    pub fn into_bytes(self) -> Bytes {
        match self.rest {
            None => self.message,
            Some(rest) => [self.message, rest].concat().into(),
        }
    }

    /// A buffer with what stands before a message of `length` bytes, and with room for `here` of them.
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

/// Answers the calls of one connection.
#[derive(Clone)]
pub(crate) struct UnaryCalls {
    pub(crate) service: Arc<dyn Unary>,
    pub(crate) origin: Arc<Origin>,
}

/// A call that waits for its answer.
pub(super) struct Waiting {
    pub(super) stream: StreamId,
    pub(super) answering: Answering,
    pub(super) call: WholeCall,
}

/// What a call has come to.
pub(super) struct Answered {
    pub(super) stream: StreamId,
    pub(super) result: Result<UnaryAnswer, Status>,
    pub(super) call: WholeCall,
}

impl UnaryCalls {
    /// The same for a connection of its own.
    pub(super) fn from(&self, remote: Option<SocketAddr>) -> UnaryCalls {
        UnaryCalls {
            service: self.service.clone(),
            origin: Arc::new(Origin {
                pages: self.origin.pages.clone(),
                remote,
            }),
        }
    }

    /// The method of a request, if it may be answered here.
    pub(super) fn find(&self, head: &Head) -> Option<&'static Call> {
        let path = std::str::from_utf8(&head.path).ok()?;
        let call = crate::calls::find(path).filter(|_| is_grpc(head))?;
        self.service.takes(call).then_some(call)
    }

    /// Begins a call whose whole body is `body`, read at `since`; `None` if that is not one plain message of an allowed
    /// size, or if the service does not want it here.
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
    /// Begins to answer a stream; `None` if the service does not want it here.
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

/// The version that a client says it has.
fn version(head: &Head) -> Option<&str> {
    std::str::from_utf8(field(head, "client-api-version")?).ok()
}

impl Waiting {
    /// Goes on with the call, or returns it if it has to wait.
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
