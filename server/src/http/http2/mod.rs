//! Serves a client over HTTP/2: one task drives [`transport::Connection`] with the socket.
//!
//! The requests of one read are handled as a batch, and all ready responses are sent with one write. Unary calls are
//! handled inline ([`unary`]), and so are watches and lease keepalives ([`inline_stream`]). Every other request gets
//! its own task, which sends commands to this one.

mod backlog;
mod begun;
mod body;
pub(super) mod conversation;
mod deadlines;
mod head;
mod mailbox;
mod response;
pub(super) mod unary;

use std::collections::{HashMap, HashSet};
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use foldhash::fast::RandomState;
use http::{Request, Response};
use hyper::body::Body;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{Instant, Sleep};
use tokio_util::io::{poll_read_buf, poll_write_buf};
use tonic::Status;
use transport::{Code, Connection, Event, Head, Limits, OUTPUT_BYTES_MAX, StreamId};

use backlog::Backlog;
use begun::Begun;
pub(crate) use body::StreamBody;
use body::{BodySender, body};
use conversation::Conversation;
use deadlines::Deadlines;
use mailbox::{Command, Mailbox};
use unary::{Answered, Desk, Reply, UnaryAnswer, UnaryCalls, Waiting};

use super::call::WholeCall;
use super::client_certificate::ClientCertificate;
use super::request_body::RequestBody;
use crate::calls::Call;
use crate::response_memory::MemoryPermit;

/// Flow control window of a stream: a large value fits without waiting.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// Flow control window of a connection.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// Upper limit for concurrent calls on one connection, whatever is configured: each costs a task and its buffers.
const CONCURRENT_STREAMS_MAX: u32 = 65_536;
/// Bytes per read. An idle connection has no buffer.
const READ_BYTES: usize = 16 << 10;
/// Reading pauses above this much pending output (backpressure), so a client's responses take no more memory than this
/// plus the responses to one read. A single large response stays below the limit, so its client is still read
/// meanwhile.
const OUTPUT_BYTES_HEARD: usize = OUTPUT_BYTES_MAX + (64 << 10);
/// Reads before yielding to other tasks.
const READS_MAX: u32 = 16;
/// Requests that a client may open and reset within one read, with no response in between, before its connection is
/// closed (rapid reset). Clients cancel in bulk when their timeouts fire together, but not indefinitely.
const GIVEN_UP_MAX: usize = 8_192;
/// How long a partial message is buffered before its call moves to a task of its own, which enforces the message
/// timeout.
const MESSAGE_PATIENCE: Duration = Duration::from_secs(1);

/// Settings of a connection.
pub(super) struct Settings {
    /// Maximum number of concurrent calls.
    pub(super) streams: u32,
    /// Maximum size of the head of a request.
    pub(super) head_bytes: u32,
    /// Idle time before a keepalive ping; zero disables pings.
    pub(super) keepalive_interval: Duration,
    /// Timeout for the response to a ping.
    pub(super) keepalive_timeout: Duration,
    /// Runs gRPC calls with tasks of their own.
    pub(super) runtime: Handle,
    /// Runs all other requests, so that health checks do not queue behind calls.
    pub(super) pages_runtime: Handle,
}

/// The identity of the client.
#[derive(Clone, Default)]
pub(super) struct Client {
    /// Its address; none for Unix sockets.
    pub(super) remote: Option<SocketAddr>,
    /// Its certificate, if the common name is used for authentication.
    pub(super) certificate: Option<ClientCertificate>,
}

/// An extension of requests for streams: closes their connection when notified. The argument for `MemoryPermit::sent_by`.
#[derive(Clone)]
pub(crate) struct Disconnect(pub(crate) Arc<Notify>);

/// The connection of one client, after the 24-byte preface.
pub(super) struct Http2<S, H> {
    stream: S,
    connection: Connection,
    input: BytesMut,
    events: Vec<Event>,
    mailbox: Arc<Mailbox>,
    /// Always empty between two polls.
    commands: Vec<Command>,
    /// The task has already yielded once to let more commands accumulate in the mailbox.
    has_waited: bool,
    /// Creates the response future for a request.
    handle: H,
    runtime: Handle,
    pages_runtime: Handle,
    served: HashMap<StreamId, Served, RandomState>,
    unary: Option<UnaryCalls>,
    client: Client,
    /// Calls whose message has not arrived yet.
    begun: HashMap<StreamId, Begun, RandomState>,
    /// The last partial call of a read, whose message usually follows immediately. `None` between reads.
    newest: Option<(StreamId, Begun)>,
    /// Cache of the method of the last request head; the next one is usually the same.
    last_call: Option<(Arc<Head>, &'static Call)>,
    desk: Option<Box<dyn Desk>>,
    /// Calls that wait for their proposal to be applied.
    logged: HashMap<StreamId, WholeCall, RandomState>,
    /// Always empty between two polls.
    replies: Vec<(StreamId, Reply)>,
    /// Calls that wait for something else.
    waiting: Vec<Waiting>,
    /// Always empty between two polls.
    polled: Vec<Waiting>,
    /// Streaming calls that are handled inline.
    conversations: HashMap<StreamId, Conversation, RandomState>,
    /// The inline streams that wait for the client to read.
    full: HashSet<StreamId, RandomState>,
    /// Requests that were reset immediately, since the last response.
    given_up: usize,
    /// Notified when the client reads a large response too slowly.
    late: Arc<Notify>,
    /// None on listeners without the API.
    backlog: Option<Backlog>,
    deadlines: Deadlines,
    /// Bytes written to the socket since this task was last woken.
    written: usize,
    keepalive: Keepalive,
    /// The client caused a protocol error; the remaining output reports it.
    has_failed: bool,
}

/// A request that runs in its own task.
struct Served {
    body: BodySender,
    task: AbortHandle,
}

impl Drop for Served {
    /// Has no effect if the response is complete.
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Keepalive {
    interval: Duration,
    timeout: Duration,
    heard: Instant,
    /// When the outstanding ping was sent.
    asked: Option<Instant>,
    alarm: Pin<Box<Sleep>>,
}

impl<S, H, R, B> Http2<S, H>
where
    S: AsyncRead + AsyncWrite + Unpin,
    H: Fn(Request<RequestBody>) -> R,
    R: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data = Bytes> + Send + 'static,
{
    pub(super) fn new(
        stream: S,
        settings: &Settings,
        (client, late): (Client, Arc<Notify>),
        handle: H,
        unary: Option<UnaryCalls>,
    ) -> Http2<S, H> {
        let now = Instant::now();
        let interval = settings.keepalive_interval;
        Http2 {
            stream,
            connection: Connection::new(Limits {
                streams: settings.streams.min(CONCURRENT_STREAMS_MAX),
                stream_window: STREAM_WINDOW_BYTES,
                connection_window: CONNECTION_WINDOW_BYTES,
                head_bytes: settings.head_bytes,
            }),
            input: BytesMut::new(),
            events: Vec::new(),
            mailbox: Arc::default(),
            commands: Vec::new(),
            has_waited: false,
            handle,
            runtime: settings.runtime.clone(),
            pages_runtime: settings.pages_runtime.clone(),
            served: HashMap::default(),
            desk: unary.as_ref().map(|unary| unary.service.desk()),
            backlog: unary
                .as_ref()
                .map(|unary| Backlog::new(unary.service.clone(), late.clone())),
            deadlines: Deadlines::default(),
            written: 0,
            logged: HashMap::default(),
            replies: Vec::new(),
            unary: unary.map(|unary| unary.from(client.remote)),
            client,
            begun: HashMap::default(),
            newest: None,
            last_call: None,
            waiting: Vec::new(),
            polled: Vec::new(),
            conversations: HashMap::default(),
            full: HashSet::default(),
            given_up: 0,
            late,
            keepalive: Keepalive {
                interval,
                timeout: settings.keepalive_timeout,
                heard: now,
                asked: None,
                alarm: Box::pin(tokio::time::sleep(interval)),
            },
            has_failed: false,
        }
    }

    /// Starts a graceful shutdown; [`Http2Server::run`] ends when the requests already sent have their responses.
    pub(super) fn leave(&mut self) {
        self.connection.leave();
    }

    /// Serves the client until one side ends the connection.
    pub(super) async fn run(&mut self) -> io::Result<()> {
        // Each poll yields on its own, after `READS_MAX` reads.
        tokio::task::unconstrained(poll_fn(|context| self.poll(context))).await
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // An event for many streams wakes many tasks. Yield once, so that those already scheduled add their output to
        // the same write.
        self.has_waited = !self.has_waited && self.mailbox.has_some();
        if self.has_waited {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.written = 0;
        for _ in 0..READS_MAX {
            self.obey(context);
            self.go_on(context);
            // Backpressure: stop reading from a client that does not read its responses.
            let is_heard = self.connection.output().remaining() <= OUTPUT_BYTES_HEARD;
            let has_read = match self.read(is_heard, context) {
                Poll::Pending => false,
                Poll::Ready(Ok(0)) => return Poll::Ready(Ok(())),
                Poll::Ready(Ok(_)) => true,
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
            };
            if has_read {
                self.handle_input(context);
            }
            let written = self.write(context)?;
            self.wake_full();
            if self.has_failed || self.connection.is_done() {
                if written.is_pending() {
                    return self.watch(context);
                }
                return Pin::new(&mut self.stream).poll_shutdown(context);
            }
            // If the socket accepted all output after all, only a read registers this task for a wakeup.
            let must_read = !is_heard && written.is_ready();
            if !has_read && !must_read {
                self.free_buffers();
                return self.watch(context);
            }
        }
        yield_to_others(context);
        // A connection that always has input must meet its deadlines, too.
        self.watch(context)
    }

    /// Executes the commands from request tasks.
    fn obey(&mut self, context: &Context<'_>) {
        let mut commands = std::mem::take(&mut self.commands);
        self.mailbox.take(&mut commands, context.waker());
        for command in commands.drain(..) {
            match command {
                Command::Taken(stream, bytes) => self.connection.release(stream, bytes),
                Command::Head(stream, parts, ends) => {
                    let status = parts.status.as_u16();
                    self.given_up = 0;
                    self.connection
                        .head(stream, status, fields(&parts.headers), ends);
                    self.forget(stream, ends);
                }
                Command::Data(stream, bytes, ends) => {
                    self.connection.data(stream, bytes, ends);
                    self.forget(stream, ends);
                }
                Command::Trailers(stream, trailers) => {
                    self.connection.trailers(stream, fields(&trailers));
                    self.forget(stream, true);
                }
                Command::Abort(stream, status) => self.abort(stream, status),
                Command::Reset(stream, code) => {
                    self.connection.reset(stream, code);
                    self.forget(stream, true);
                }
                Command::GoOn(stream) => {
                    self.go_on_with(stream, None);
                }
            }
        }
        self.commands = commands;
    }

    fn forget(&mut self, stream: StreamId, has_ended: bool) {
        if has_ended {
            self.served.remove(&stream);
        }
    }

    /// Drives an inline stream, optionally with new input; returns whether `stream` is an inline stream.
    fn go_on_with(&mut self, stream: StreamId, received: Option<(&Bytes, bool)>) -> bool {
        let Some(conversation) = self.conversations.get_mut(&stream) else {
            return false;
        };
        if let Some((bytes, ends)) = received {
            conversation.receive(bytes.clone(), ends);
        }
        if conversation.go_on(&mut self.connection) {
            self.conversations.remove(&stream);
        } else if conversation.was_full() {
            self.full.insert(stream);
        }
        true
    }

    /// Wakes the blocked streams that have capacity again because the client has read responses.
    fn wake_full(&mut self) {
        self.full.retain(|stream| {
            let Some(conversation) = self.conversations.get(stream) else {
                return false;
            };
            let is_full = conversation.is_full(&self.connection);
            if !is_full {
                conversation.wake();
            }
            is_full
        });
    }

    /// Makes progress on the unary calls that are handled inline.
    fn go_on(&mut self, context: &mut Context<'_>) {
        if let Some(desk) = &mut self.desk
            && !self.logged.is_empty()
        {
            let mut replies = std::mem::take(&mut self.replies);
            desk.take(&mut replies, context);
            for (stream, reply) in replies.drain(..) {
                if let Some(call) = self.logged.remove(&stream) {
                    self.reply(stream, reply, call, context);
                }
            }
            self.replies = replies;
        }
        if self.waiting.is_empty() {
            return;
        }
        let Some(unary) = self.unary.clone() else {
            return;
        };
        let mut waiting = std::mem::replace(&mut self.waiting, std::mem::take(&mut self.polled));
        unary.service.together(&mut || {
            for call in waiting.drain(..) {
                self.poll_call(call, context);
            }
        });
        self.polled = waiting;
    }

    fn reply(
        &mut self,
        stream: StreamId,
        reply: Reply,
        call: WholeCall,
        context: &mut Context<'_>,
    ) {
        match reply {
            Reply::Ready(result) => self.answer(Answered {
                stream,
                result,
                call,
            }),
            Reply::Logged => {
                self.logged.insert(stream, call);
            }
            Reply::Waits(answering) => {
                let waiting = Waiting {
                    stream,
                    answering,
                    call,
                };
                self.poll_call(waiting, context);
            }
        }
    }

    fn poll_call(&mut self, call: Waiting, context: &mut Context<'_>) {
        match call.poll(context) {
            ControlFlow::Continue(call) => self.waiting.push(call),
            ControlFlow::Break(answered) => self.answer(answered),
        }
    }

    fn answer(&mut self, answered: Answered) {
        self.given_up = 0;
        let Answered {
            stream,
            result,
            call,
        } = answered;
        match result.and_then(|answer| self.count_if_unread(stream, answer)) {
            Ok(answer) => {
                let length = answer.length();
                answer.room.sent_by(&self.late);
                let message = answer.room.kept_by(answer.message);
                self.connection
                    .answer(stream, message, answer.rest.as_ref());
                call.end(0, length);
            }
            Err(status) => {
                let code = status.code() as u32;
                self.reject(stream, 200, status);
                call.end(code, 0);
            }
        }
    }

    /// Adds a response without a permit to the backlog, if it must wait for the client.
    fn count_if_unread(
        &self,
        stream: StreamId,
        answer: UnaryAnswer,
    ) -> Result<UnaryAnswer, Status> {
        let length = answer.length();
        let is_counted = length >= backlog::COUNTED_FROM_BYTES
            && !answer.room.is_some()
            && !self.connection.has_window(stream, length);
        let Some(backlog) = self.backlog.as_ref().filter(|_| is_counted) else {
            return Ok(answer);
        };
        Ok(UnaryAnswer {
            message: backlog.add(answer.into_bytes())?,
            rest: None,
            room: MemoryPermit::default(),
        })
    }

    /// Responds to a call with only an error status.
    fn reject(&mut self, stream: StreamId, http_status: u16, status: Status) {
        let response = status.into_http::<()>();
        self.connection
            .head(stream, http_status, fields(response.headers()), true);
    }

    /// Ends a call with an error, in any state.
    fn abort(&mut self, stream: StreamId, status: Status) {
        self.cancel(stream);
        let response = status.into_http::<()>();
        self.connection.abort(stream, fields(response.headers()));
    }

    /// Stops all work on a request.
    fn cancel(&mut self, stream: StreamId) {
        self.put_newest_aside();
        self.served.remove(&stream);
        if let Some(begun) = self.begun.remove(&stream) {
            self.connection.release(stream, begun.body.len());
        }
        if let Some(mut conversation) = self.conversations.remove(&stream) {
            conversation.forget_input(&mut self.connection);
        }
        self.waiting.retain(|call| call.stream != stream);
        if self.logged.remove(&stream).is_some()
            && let Some(desk) = &mut self.desk
        {
            desk.forget(stream);
        }
    }

    fn read(&mut self, is_heard: bool, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.has_failed || !is_heard {
            return Poll::Pending;
        }
        if self.input.capacity() - self.input.len() < READ_BYTES {
            // The remainder is part of one frame. Growing the buffer would also copy the frames before it.
            let mut input = BytesMut::with_capacity(self.input.len() + READ_BYTES);
            input.extend_from_slice(&self.input);
            self.input = input;
        }
        poll_read_buf(Pin::new(&mut self.stream), context, &mut self.input)
    }

    fn handle_input(&mut self, context: &mut Context<'_>) {
        self.keepalive.heard = Instant::now();
        self.keepalive.asked = None;
        let mut events = std::mem::take(&mut self.events);
        let received = self.connection.receive(&mut self.input, &mut events);
        self.has_failed = received.is_err();
        if let Err(failure) = received {
            tracing::debug!(failure.what, "a client has broken the rules of HTTP/2");
        }
        self.given_up += drop_gone(&mut events);
        if self.given_up > GIVEN_UP_MAX && !self.has_failed {
            self.connection.go_away(Code::Calm);
            self.has_failed = true;
        }
        match self.unary.clone() {
            None => events.drain(..).for_each(|event| self.take(event, context)),
            Some(unary) => unary.service.together(&mut || {
                events.drain(..).for_each(|event| self.take(event, context));
            }),
        }
        self.events = events;
        self.put_newest_aside();
        if let Some(desk) = &mut self.desk {
            desk.send();
        }
    }

    /// Moves `newest` to `partial_calls`: its message arrives later.
    fn put_newest_aside(&mut self) {
        if let Some((stream, mut begun)) = self.newest.take() {
            begun.let_go_of_input();
            self.begun.insert(stream, begun);
        }
    }

    fn take(&mut self, event: Event, context: &mut Context<'_>) {
        match event {
            Event::Request { stream, head, ends } => {
                let timeout = match head::timeout(&head) {
                    Ok(Some(Duration::ZERO)) => {
                        return self.reject(stream, 200, deadline_exceeded());
                    }
                    Ok(timeout) => timeout,
                    Err(status) => return self.reject(stream, 400, status),
                };
                if let Some(deadline) = timeout.and_then(|it| self.keepalive.heard.checked_add(it))
                {
                    self.deadlines.add(stream, deadline, &self.connection);
                }
                let call = if ends { None } else { self.call_of(&head) };
                match call {
                    Some(call) if call.is_stream() => self.converse(stream, head, call),
                    Some(call) => {
                        let begun = Begun {
                            head,
                            call,
                            since: self.keepalive.heard,
                            body: Bytes::new(),
                        };
                        self.put_newest_aside();
                        self.newest = Some((stream, begun));
                    }
                    None => self.serve(stream, head, Bytes::new(), ends),
                }
            }
            Event::Data {
                stream,
                bytes,
                ends,
            } => {
                let newest = self.newest.take_if(|(newest, _)| *newest == stream);
                if let Some((_, begun)) = newest {
                    self.begin(stream, begun, bytes, ends, context);
                } else if self.go_on_with(stream, Some((&bytes, ends))) {
                    // The inline stream has consumed the data.
                } else if let Some(begun) = self.begun.remove(&stream) {
                    self.begin(stream, begun, bytes, ends, context);
                } else if let Some(served) = self.served.get(&stream) {
                    served.body.send(bytes, ends);
                } else {
                    self.connection.release(stream, bytes.len());
                }
            }
            Event::Gone(stream) => self.cancel(stream),
            Event::Pong => {}
        }
    }

    /// The method of a request, if it is eligible for the fast path.
    fn call_of(&mut self, head: &Arc<Head>) -> Option<&'static Call> {
        let unary = self.unary.as_ref()?;
        if self.waiting.len() >= unary::WAITING_MAX {
            return None;
        }
        if let Some((last, call)) = &self.last_call
            && Arc::ptr_eq(last, head)
        {
            return Some(call);
        }
        let call = unary.find(head)?;
        self.last_call = Some((head.clone(), call));
        Some(call)
    }

    /// Handles a streaming call inline, or falls back to a task.
    fn converse(&mut self, stream: StreamId, head: Arc<Head>, call: &'static Call) {
        let from = self.client.certificate.as_ref();
        let unary = self.unary.as_ref();
        let Some((conversing, call)) = unary.and_then(|unary| unary.converse(call, &head, from))
        else {
            self.serve(stream, head, Bytes::new(), false);
            return;
        };
        let place = (stream, &self.mailbox);
        let late = self.late.clone();
        let conversation = Conversation::begin(conversing, call, place, &mut self.connection, late);
        self.conversations.insert(stream, conversation);
        self.go_on_with(stream, None);
    }

    /// Adds data to a unary call. Handles the call inline once its message is complete, or falls back to a task.
    fn begin(
        &mut self,
        stream: StreamId,
        mut begun: Begun,
        bytes: Bytes,
        ends: bool,
        context: &mut Context<'_>,
    ) {
        begun.add(bytes);
        if !ends && begun.awaits_more() && self.begun.len() < begun::KEPT_CALLS_MAX {
            self.put_newest_aside();
            self.newest = Some((stream, begun));
            return;
        }
        let Begun {
            head, call, body, ..
        } = begun;
        let from = self.client.certificate.as_ref();
        let heard = self.keepalive.heard.into_std();
        let begun = match (&self.unary, &mut self.desk) {
            (Some(unary), Some(desk)) => {
                unary.begin((&mut **desk, stream), call, &head, from, (&body, heard))
            }
            _ => None,
        };
        match begun {
            Some((reply, call)) => {
                self.connection.release(stream, body.len());
                self.reply(stream, reply, call, context);
            }
            None => self.serve(stream, head, body, ends),
        }
    }

    /// Passes a request to the service, in a task of its own.
    fn serve(&mut self, stream: StreamId, head: Arc<Head>, bytes: Bytes, ends: bool) {
        let runtime = if head::is_grpc(&head) {
            &self.runtime
        } else {
            &self.pages_runtime
        };
        let Some(mut request) = head::request_of(Arc::unwrap_or_clone(head)) else {
            self.connection.head(stream, 400, std::iter::empty(), true);
            return;
        };
        let length = request.headers().get(http::header::CONTENT_LENGTH);
        let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
        let (sender, body) = body(stream, length, &self.mailbox);
        if ends || !bytes.is_empty() {
            sender.send(bytes, ends);
        }
        let backlog = if head::is_stream(&request) {
            request
                .extensions_mut()
                .insert(Disconnect(self.late.clone()));
            None
        } else {
            self.backlog.clone()
        };
        let response = (self.handle)(request.map(|()| RequestBody::Http2(body)));
        let sending = response::send(stream, self.mailbox.clone(), backlog, response);
        let task = runtime.spawn(sending);
        let served = Served {
            body: sender,
            task: task.abort_handle(),
        };
        self.served.insert(stream, served);
    }

    /// Writes the pending output. Pending if the socket is full, or if this task yields to the other connections of the
    /// thread.
    fn write(&mut self, context: &mut Context<'_>) -> io::Result<Poll<()>> {
        loop {
            self.connection.fill(OUTPUT_BYTES_MAX);
            let output = self.connection.output();
            if !output.has_remaining() {
                break;
            }
            if self.written >= OUTPUT_BYTES_MAX {
                yield_to_others(context);
                return Ok(Poll::Pending);
            }
            match poll_write_buf(Pin::new(&mut self.stream), context, output) {
                Poll::Pending => return Ok(Poll::Pending),
                Poll::Ready(Ok(0)) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(Ok(bytes)) => self.written += bytes,
                Poll::Ready(Err(error)) => return Err(error),
            }
        }
        match Pin::new(&mut self.stream).poll_flush(context) {
            Poll::Pending => Ok(Poll::Pending),
            Poll::Ready(flushed) => flushed.map(Poll::Ready),
        }
    }

    fn free_buffers(&mut self) {
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
        self.connection.output().free();
    }

    /// Detects dead clients, overdue messages and expired call deadlines.
    fn watch(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            let Some(due) = self.next_alarm() else {
                return Poll::Pending;
            };
            let alarm = &mut self.keepalive.alarm;
            // A timer that fires early costs less than resetting it after each read.
            if alarm.is_elapsed() || alarm.deadline() > due {
                alarm.as_mut().reset(due);
            }
            ready!(alarm.as_mut().poll(context));
            let now = Instant::now();
            let late = self
                .begun
                .extract_if(|_, begun| begun.since + MESSAGE_PATIENCE <= now);
            let late: Vec<_> = late.collect();
            for (stream, begun) in late {
                self.serve(stream, begun.head, begun.body, false);
            }
            while let Some(stream) = self.deadlines.pop_expired(now, &self.connection) {
                self.abort(stream, deadline_exceeded());
                // The next poll sends the status.
                context.waker().wake_by_ref();
            }
            if let Some(desk) = &mut self.desk
                && desk.due().is_some_and(|due| due <= now.into_std())
            {
                desk.give_up(now.into_std());
                self.go_on(context);
                if self.write(context)?.is_pending() {
                    continue;
                }
            }
            let keepalive = &mut self.keepalive;
            if keepalive.interval.is_zero() || keepalive.heard + keepalive.interval > now {
                continue;
            }
            match keepalive.asked {
                None => {
                    keepalive.asked = Some(now);
                    self.connection.ping();
                    if self.write(context)?.is_pending() {
                        continue;
                    }
                }
                Some(asked) if asked + keepalive.timeout <= now => {
                    let what = "the client does not answer";
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, what)));
                }
                Some(_) => {}
            }
        }
    }

    fn next_alarm(&mut self) -> Option<Instant> {
        let late = self.begun.values().map(|begun| begun.since).min();
        let late = late.map(|since| since + MESSAGE_PATIENCE);
        let keepalive = &self.keepalive;
        let silent = match keepalive.asked {
            _ if keepalive.interval.is_zero() => None,
            Some(asked) => Some(asked + keepalive.timeout),
            None => Some(keepalive.heard + keepalive.interval),
        };
        let overdue = self.desk.as_ref().and_then(|desk| desk.due());
        let deadline = self.deadlines.next(&self.connection);
        let times = late.into_iter().chain(silent).chain(deadline);
        times.chain(overdue.map(Instant::from_std)).min()
    }
}

/// Removes requests that the client reset within the same read, so that they cause no work. Returns their number.
fn drop_gone(events: &mut Vec<Event>) -> usize {
    let gone: Vec<StreamId> = events
        .iter()
        .filter_map(|event| match event {
            Event::Gone(stream) => Some(*stream),
            _ => None,
        })
        .collect();
    if gone.is_empty() {
        return 0;
    }
    let gone: HashSet<StreamId> = gone.into_iter().collect();
    let before = events.len();
    events.retain(|event| match event {
        Event::Request { stream, .. } => !gone.contains(stream),
        _ => true,
    });
    before - events.len()
}

fn fields(headers: &http::HeaderMap) -> impl Iterator<Item = (&[u8], &[u8])> {
    let pairs = headers.iter();
    pairs.map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes()))
}

/// Reschedules this task after the runtime has polled the other sockets. Waking it directly would defer that for dozens
/// of polls.
fn yield_to_others(context: &mut Context<'_>) {
    let _pending = pin!(tokio::task::yield_now()).poll(context);
}

fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}
