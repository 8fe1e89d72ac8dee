//! Serves a client over HTTP/2: one task drives [`transport::Connection`] with the socket.
//!
//! The requests of one read are handled as a batch, and all ready responses are sent with one write. Unary calls are
//! handled inline ([`unary`]), and so are watches and lease keepalives ([`inline_stream`]). Every other request gets
//! its own task, which sends commands to the connection task.

mod backlog;
mod body;
mod deadlines;
mod head;
pub(super) mod inline_stream;
mod mailbox;
mod partial_call;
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
use transport::{Connection, ErrorCode, Event, Limits, OUTPUT_BYTES_MAX, RequestHead, StreamId};

use backlog::Backlog;
pub(crate) use body::StreamBody;
use body::{BodySender, body};
use deadlines::Deadlines;
use inline_stream::InlineStream;
use mailbox::{Command, Mailbox};
use partial_call::PartialCall;
use unary::{CompletedCall, FastPath, PendingCall, ReceivedCall, UnaryHandler, UnaryReply, UnaryResponse};

use super::call_metrics::UnaryCall;
use super::client_certificate::ClientCertificate;
use super::request_body::RequestBody;
use crate::rpc::methods::RpcMethod;
use crate::rpc::response_memory::MemoryPermit;

/// Flow control window of a stream. It is large enough that a client can send a large value without waiting for a
/// window update.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// Flow control window of a connection.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// Upper limit for concurrent calls on one connection, even if the operator configures more. Each call costs a task and
/// its buffers.
const CONCURRENT_STREAMS_MAX: u32 = 65_536;
/// Bytes per read. An idle connection has no buffer.
const READ_BYTES: usize = 16 << 10;
/// Reading from the client pauses while more than this many bytes of output are pending (backpressure). A client's
/// responses thus take at most this much memory, plus the responses to one read. A single large response stays below
/// the limit, so the server keeps reading from the client while it sends such a response.
const READ_PAUSE_BYTES: usize = OUTPUT_BYTES_MAX + (64 << 10);
/// Maximum number of socket reads before the connection yields to other tasks.
const READS_MAX: u32 = 16;
/// The number of requests that a client may open and reset within one read, with no response in between, before its
/// connection is closed as a rapid reset attack. Ordinary clients cancel in bulk when their timeouts fire together, but
/// do not keep doing so.
const RAPID_RESETS_MAX: usize = 8_192;
/// How long a partial message is buffered in the connection task. After this time the call moves to a task of its own,
/// which enforces the message timeout.
const PARTIAL_MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);

/// Settings of a connection.
pub(super) struct Http2Settings {
    /// Maximum number of concurrent calls.
    pub(super) streams: u32,
    /// Maximum size of the head of a request.
    pub(super) head_bytes: u32,
    /// Idle time before a keepalive ping; zero disables pings.
    pub(super) keepalive_interval: Duration,
    /// Timeout for the response to a ping.
    pub(super) keepalive_timeout: Duration,
    /// The runtime for gRPC calls that have their own task.
    pub(super) runtime: Handle,
    /// The runtime for all other requests. It is separate so that health checks do not queue behind gRPC calls.
    pub(super) http_runtime: Handle,
}

/// The identity of the client.
#[derive(Clone, Default)]
pub(super) struct ClientInfo {
    /// The client's address; `None` for Unix sockets.
    pub(super) remote: Option<SocketAddr>,
    /// The client's certificate, if its common name is used for authentication.
    pub(super) certificate: Option<ClientCertificate>,
}

/// A request extension for streaming calls. Notifying the handle closes the connection. Services pass the handle to
/// `MemoryPermit::mark_sending`.
#[derive(Clone)]
pub(crate) struct Disconnect(pub(crate) Arc<Notify>);

/// The connection of one client, after the 24-byte preface.
pub(super) struct Http2Server<S, H> {
    stream: S,
    connection: Connection,
    input: BytesMut,
    events: Vec<Event>,
    mailbox: Arc<Mailbox>,
    /// Reusable buffer for the commands taken from the mailbox; empty between polls.
    commands: Vec<Command>,
    /// The task has already yielded once to let more commands accumulate in the mailbox.
    has_yielded: bool,
    /// Creates the response future for a request.
    handle: H,
    runtime: Handle,
    http_runtime: Handle,
    tasks: HashMap<StreamId, RequestTask, RandomState>,
    unary: Option<FastPath>,
    client: ClientInfo,
    /// Calls whose message has not arrived yet.
    partial_calls: HashMap<StreamId, PartialCall, RandomState>,
    /// The last partial call of a read, whose message usually follows immediately. `None` between reads.
    newest: Option<(StreamId, PartialCall)>,
    /// The last request head and its method, cached because the next head is usually the same.
    last_call: Option<(Arc<RequestHead>, &'static RpcMethod)>,
    unary_handler: Option<Box<dyn UnaryHandler>>,
    /// Calls that wait for consensus.
    queued: HashMap<StreamId, UnaryCall, RandomState>,
    /// Reusable buffer for the replies to queued calls; empty between polls.
    replies: Vec<(StreamId, UnaryReply)>,
    /// Calls that wait for a future rather than for consensus.
    waiting: Vec<PendingCall>,
    /// Reusable buffer for polling `waiting`; empty between polls.
    polled: Vec<PendingCall>,
    /// Streaming calls that are handled inline.
    inline_streams: HashMap<StreamId, InlineStream, RandomState>,
    /// The inline streams that wait for the client to read.
    blocked: HashSet<StreamId, RandomState>,
    /// Number of requests that the client has reset immediately since the last response.
    rapid_resets: usize,
    /// Notified when the client reads a large response too slowly.
    disconnect: Arc<Notify>,
    /// Accounts for unread small responses; `None` on listeners without the API.
    backlog: Option<Backlog>,
    deadlines: Deadlines,
    /// Bytes written to the socket since this task was last woken.
    written: usize,
    keepalive: Keepalive,
    /// Whether the client has caused a protocol error. If so, the remaining output reports the error to the client.
    has_failed: bool,
}

/// A request that runs in its own task.
struct RequestTask {
    body: BodySender,
    task: AbortHandle,
}

impl Drop for RequestTask {
    /// Aborts the request's task. Aborting has no effect if the response is already complete.
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Keepalive {
    interval: Duration,
    timeout: Duration,
    last_read: Instant,
    /// When the outstanding ping was sent.
    ping_sent: Option<Instant>,
    timer: Pin<Box<Sleep>>,
}

impl<S, H, R, B> Http2Server<S, H>
where
    S: AsyncRead + AsyncWrite + Unpin,
    H: Fn(Request<RequestBody>) -> R,
    R: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data = Bytes> + Send + 'static,
{
    pub(super) fn new(
        stream: S,
        settings: &Http2Settings,
        client: ClientInfo,
        disconnect: Arc<Notify>,
        handle: H,
        unary: Option<FastPath>,
    ) -> Http2Server<S, H> {
        let now = Instant::now();
        let interval = settings.keepalive_interval;
        Http2Server {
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
            has_yielded: false,
            handle,
            runtime: settings.runtime.clone(),
            http_runtime: settings.http_runtime.clone(),
            tasks: HashMap::default(),
            unary_handler: unary.as_ref().map(|unary| unary.service.unary_handler()),
            backlog: unary
                .as_ref()
                .map(|unary| Backlog::new(unary.service.clone(), disconnect.clone())),
            deadlines: Deadlines::default(),
            written: 0,
            queued: HashMap::default(),
            replies: Vec::new(),
            unary: unary.map(|unary| unary.for_connection(client.remote)),
            client,
            partial_calls: HashMap::default(),
            newest: None,
            last_call: None,
            waiting: Vec::new(),
            polled: Vec::new(),
            inline_streams: HashMap::default(),
            blocked: HashSet::default(),
            rapid_resets: 0,
            disconnect,
            keepalive: Keepalive {
                interval,
                timeout: settings.keepalive_timeout,
                last_read: now,
                ping_sent: None,
                timer: Box::pin(tokio::time::sleep(interval)),
            },
            has_failed: false,
        }
    }

    /// Starts a graceful shutdown. [`Http2Server::run`] returns once all requests that the client has already sent are
    /// answered.
    pub(super) fn begin_shutdown(&mut self) {
        self.connection.begin_shutdown();
    }

    /// Serves the client until one side ends the connection.
    pub(super) async fn run(&mut self) -> io::Result<()> {
        // Disable tokio's cooperative budget, because `poll` yields by itself after `READS_MAX` reads.
        tokio::task::unconstrained(poll_fn(|context| self.poll(context))).await
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // An event for many streams wakes many tasks. Yield once, so that the tasks that are already scheduled can add
        // their output to the same write.
        self.has_yielded = !self.has_yielded && self.mailbox.has_items();
        if self.has_yielded {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.written = 0;
        for _ in 0..READS_MAX {
            self.execute_commands(context);
            self.poll_unary_calls(context);
            // Backpressure: stop reading from a client that does not read its responses.
            let may_read = self.connection.output().remaining() <= READ_PAUSE_BYTES;
            let has_read = match self.read(may_read, context)? {
                Poll::Pending => false,
                Poll::Ready(0) => return Poll::Ready(Ok(())),
                Poll::Ready(_) => true,
            };
            if has_read {
                self.handle_input(context);
            }
            let written = self.write(context)?;
            self.wake_blocked();
            if self.has_failed || self.connection.is_done() {
                if written.is_pending() {
                    return self.poll_timers(context);
                }
                return Pin::new(&mut self.stream).poll_shutdown(context);
            }
            // If reading was paused but the socket then accepted all output, nothing would wake this task. So loop
            // again, because a read registers the task for a wakeup.
            let must_read = !may_read && written.is_ready();
            if !has_read && !must_read {
                self.free_buffers();
                return self.poll_timers(context);
            }
        }
        yield_to_others(context);
        // Poll the timers here too, so that deadlines also expire on a connection that always has input.
        self.poll_timers(context)
    }

    /// Executes the commands from request tasks.
    fn execute_commands(&mut self, context: &Context<'_>) {
        let mut commands = std::mem::take(&mut self.commands);
        self.mailbox.take(&mut commands, context.waker());
        for command in commands.drain(..) {
            match command {
                Command::Consumed(stream, bytes) => self.connection.release(stream, bytes),
                Command::Head(stream, parts, end_stream) => {
                    let status = parts.status.as_u16();
                    self.rapid_resets = 0;
                    let headers = fields(&parts.headers);
                    self.connection.send_headers(stream, status, headers, end_stream);
                    self.remove_if_ended(stream, end_stream);
                }
                Command::Data(stream, bytes, end_stream) => {
                    self.connection.send_data(stream, bytes, end_stream);
                    self.remove_if_ended(stream, end_stream);
                }
                Command::Trailers(stream, trailers) => {
                    self.connection.send_trailers(stream, fields(&trailers));
                    self.remove_if_ended(stream, true);
                }
                Command::Abort(stream, status) => self.abort(stream, status),
                Command::Reset(stream, code) => {
                    self.connection.reset(stream, code);
                    self.remove_if_ended(stream, true);
                }
                Command::Wake(stream) => {
                    self.drive_stream(stream, None);
                }
            }
        }
        self.commands = commands;
    }

    fn remove_if_ended(&mut self, stream: StreamId, has_ended: bool) {
        if has_ended {
            self.tasks.remove(&stream);
        }
    }

    /// Drives an inline stream, optionally with new input; returns whether `stream` is an inline stream.
    fn drive_stream(&mut self, stream: StreamId, received: Option<(&Bytes, bool)>) -> bool {
        let Some(inline_stream) = self.inline_streams.get_mut(&stream) else {
            return false;
        };
        if let Some((bytes, end_stream)) = received {
            inline_stream.receive(bytes.clone(), end_stream);
        }
        if inline_stream.drive(&mut self.connection) {
            self.inline_streams.remove(&stream);
        } else if inline_stream.was_full() {
            self.blocked.insert(stream);
        }
        true
    }

    /// Wakes the blocked streams that have capacity again because the client has read responses.
    fn wake_blocked(&mut self) {
        self.blocked.retain(|stream| {
            let Some(inline_stream) = self.inline_streams.get(stream) else {
                return false;
            };
            let is_full = inline_stream.is_full(&self.connection);
            if !is_full {
                inline_stream.wake();
            }
            is_full
        });
    }

    /// Makes progress on the unary calls that are handled inline.
    fn poll_unary_calls(&mut self, context: &mut Context<'_>) {
        if let Some(unary_handler) = &mut self.unary_handler
            && !self.queued.is_empty()
        {
            let mut replies = std::mem::take(&mut self.replies);
            unary_handler.poll_replies(&mut replies, context);
            for (stream, reply) in replies.drain(..) {
                if let Some(call) = self.queued.remove(&stream) {
                    self.handle_reply(stream, reply, call, context);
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
        unary.service.with_batch(&mut || {
            for call in waiting.drain(..) {
                self.poll_call(call, context);
            }
        });
        self.polled = waiting;
    }

    fn handle_reply(&mut self, stream: StreamId, reply: UnaryReply, call: UnaryCall, context: &mut Context<'_>) {
        match reply {
            UnaryReply::Ready(result) => self.send_response(CompletedCall { stream, result, call }),
            UnaryReply::Queued => {
                self.queued.insert(stream, call);
            }
            UnaryReply::Pending(future) => {
                let waiting = PendingCall { stream, future, call };
                self.poll_call(waiting, context);
            }
        }
    }

    fn poll_call(&mut self, call: PendingCall, context: &mut Context<'_>) {
        match call.poll(context) {
            ControlFlow::Continue(call) => self.waiting.push(call),
            ControlFlow::Break(completed) => self.send_response(completed),
        }
    }

    fn send_response(&mut self, completed: CompletedCall) {
        self.rapid_resets = 0;
        let CompletedCall { stream, result, call } = completed;
        match result.and_then(|response| self.count_if_unread(stream, response)) {
            Ok(response) => {
                let length = response.length();
                response.permit.mark_sending(&self.disconnect);
                let message = response.permit.attach_to(response.message);
                self.connection
                    .send_unary_response(stream, message, response.rest.as_ref());
                call.end(0, length);
            }
            Err(status) => {
                let code = status.code() as u32;
                self.reject(stream, 200, status);
                call.end(code, 0);
            }
        }
    }

    /// Counts a response that has no memory permit against the backlog, if the response must wait for the client to
    /// read.
    fn count_if_unread(&self, stream: StreamId, response: UnaryResponse) -> Result<UnaryResponse, Status> {
        let length = response.length();
        let is_counted = length >= backlog::COUNTED_BYTES_MIN
            && !response.permit.is_reserved()
            && !self.connection.has_window(stream, length);
        let Some(backlog) = self.backlog.as_ref().filter(|_| is_counted) else {
            return Ok(response);
        };
        Ok(UnaryResponse {
            message: backlog.add(response.into_bytes())?,
            rest: None,
            permit: MemoryPermit::default(),
        })
    }

    /// Responds to a call with only an error status.
    fn reject(&mut self, stream: StreamId, http_status: u16, status: Status) {
        let response = status.into_http::<()>();
        self.connection
            .send_headers(stream, http_status, fields(response.headers()), true);
    }

    /// Ends a call with an error, whatever state the call is in.
    fn abort(&mut self, stream: StreamId, status: Status) {
        self.cancel(stream);
        let response = status.into_http::<()>();
        self.connection.abort(stream, fields(response.headers()));
    }

    /// Stops all work on a request.
    fn cancel(&mut self, stream: StreamId) {
        self.stash_newest();
        self.tasks.remove(&stream);
        if let Some(partial) = self.partial_calls.remove(&stream) {
            self.connection.release(stream, partial.body.len());
        }
        if let Some(mut inline_stream) = self.inline_streams.remove(&stream) {
            inline_stream.discard_input(&mut self.connection);
        }
        self.waiting.retain(|call| call.stream != stream);
        if self.queued.remove(&stream).is_some()
            && let Some(unary_handler) = &mut self.unary_handler
        {
            unary_handler.cancel(stream);
        }
    }

    fn read(&mut self, may_read: bool, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.has_failed || !may_read {
            return Poll::Pending;
        }
        if self.input.capacity() - self.input.len() < READ_BYTES {
            // Copy the remaining input, which is part of one frame, to a new buffer. Growing the old buffer would also
            // copy the frames that were already consumed.
            let mut input = BytesMut::with_capacity(self.input.len() + READ_BYTES);
            input.extend_from_slice(&self.input);
            self.input = input;
        }
        poll_read_buf(Pin::new(&mut self.stream), context, &mut self.input)
    }

    fn handle_input(&mut self, context: &mut Context<'_>) {
        self.keepalive.last_read = Instant::now();
        self.keepalive.ping_sent = None;
        let mut events = std::mem::take(&mut self.events);
        let received = self.connection.receive(&mut self.input, &mut events);
        self.has_failed = received.is_err();
        if let Err(failure) = received {
            tracing::debug!(failure.what, "a client violated the HTTP/2 protocol");
        }
        self.rapid_resets += drop_reset_requests(&mut events);
        if self.rapid_resets > RAPID_RESETS_MAX && !self.has_failed {
            self.connection.go_away(ErrorCode::EnhanceYourCalm);
            self.has_failed = true;
        }
        let unary = self.unary.clone();
        let mut handle_events = || {
            for event in events.drain(..) {
                self.handle_event(event, context);
            }
        };
        match unary {
            None => handle_events(),
            Some(unary) => unary.service.with_batch(&mut handle_events),
        }
        self.events = events;
        self.stash_newest();
        if let Some(unary_handler) = &mut self.unary_handler {
            unary_handler.flush();
        }
    }

    /// Moves the call in `newest` to `partial_calls`, because its message did not follow immediately.
    fn stash_newest(&mut self) {
        if let Some((stream, mut partial)) = self.newest.take() {
            partial.detach_from_read_buffer();
            self.partial_calls.insert(stream, partial);
        }
    }

    fn handle_event(&mut self, event: Event, context: &mut Context<'_>) {
        match event {
            Event::Request {
                stream,
                head,
                end_stream,
            } => {
                let timeout = match head::timeout(&head) {
                    Ok(Some(Duration::ZERO)) => {
                        return self.reject(stream, 200, deadline_exceeded());
                    }
                    Ok(timeout) => timeout,
                    Err(status) => return self.reject(stream, 400, status),
                };
                if let Some(deadline) = timeout.and_then(|it| self.keepalive.last_read.checked_add(it)) {
                    self.deadlines.add(stream, deadline, &self.connection);
                }
                let call = if end_stream { None } else { self.fast_path_call(&head) };
                match call {
                    Some(call) if call.is_stream() => self.start_inline_stream(stream, head, call),
                    Some(call) => {
                        let partial = PartialCall {
                            head,
                            call,
                            since: self.keepalive.last_read,
                            body: Bytes::new(),
                        };
                        self.stash_newest();
                        self.newest = Some((stream, partial));
                    }
                    None => self.spawn_request(stream, head, Bytes::new(), end_stream),
                }
            }
            Event::Data {
                stream,
                bytes,
                end_stream,
            } => {
                let newest = self.newest.take_if(|(newest, _)| *newest == stream);
                if let Some((_, partial)) = newest {
                    self.continue_unary_call(stream, partial, bytes, end_stream, context);
                } else if self.drive_stream(stream, Some((&bytes, end_stream))) {
                    // The inline stream has consumed the data.
                } else if let Some(partial) = self.partial_calls.remove(&stream) {
                    self.continue_unary_call(stream, partial, bytes, end_stream, context);
                } else if let Some(request_task) = self.tasks.get(&stream) {
                    request_task.body.send(bytes, end_stream);
                } else {
                    self.connection.release(stream, bytes.len());
                }
            }
            Event::Reset(stream) => self.cancel(stream),
            Event::Pong => {}
        }
    }

    /// The method of a request, if it is eligible for the fast path.
    fn fast_path_call(&mut self, head: &Arc<RequestHead>) -> Option<&'static RpcMethod> {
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
    fn start_inline_stream(&mut self, stream: StreamId, head: Arc<RequestHead>, call: &'static RpcMethod) {
        let from = self.client.certificate.as_ref();
        let unary = self.unary.as_ref();
        let Some((setup, call)) = unary.and_then(|unary| unary.open_stream(call, &head, from)) else {
            self.spawn_request(stream, head, Bytes::new(), false);
            return;
        };
        let disconnect = self.disconnect.clone();
        let inline_stream = InlineStream::start(setup, call, stream, &self.mailbox, &mut self.connection, disconnect);
        self.inline_streams.insert(stream, inline_stream);
        self.drive_stream(stream, None);
    }

    /// Adds data to a unary call. Handles the call inline once its message is complete, or falls back to a task.
    fn continue_unary_call(
        &mut self,
        stream: StreamId,
        mut partial: PartialCall,
        bytes: Bytes,
        end_stream: bool,
        context: &mut Context<'_>,
    ) {
        partial.append(bytes);
        if !end_stream && partial.awaits_more() && self.partial_calls.len() < partial_call::BUFFERED_CALLS_MAX {
            self.stash_newest();
            self.newest = Some((stream, partial));
            return;
        }
        let PartialCall { head, call, body, .. } = partial;
        let from = self.client.certificate.as_ref();
        let last_read = self.keepalive.last_read.into_std();
        let started = match (&self.unary, &mut self.unary_handler) {
            (Some(unary), Some(unary_handler)) => {
                let received = ReceivedCall {
                    stream,
                    call,
                    head: &head,
                    body: &body,
                    since: last_read,
                };
                unary.start(&mut **unary_handler, from, received)
            }
            _ => None,
        };
        match started {
            Some((reply, call)) => {
                self.connection.release(stream, body.len());
                self.handle_reply(stream, reply, call, context);
            }
            None => self.spawn_request(stream, head, body, end_stream),
        }
    }

    /// Passes a request to the service, in a task of its own.
    fn spawn_request(&mut self, stream: StreamId, head: Arc<RequestHead>, bytes: Bytes, end_stream: bool) {
        let runtime = if head::is_grpc(&head) {
            &self.runtime
        } else {
            &self.http_runtime
        };
        let Some(mut request) = head::to_request(Arc::unwrap_or_clone(head)) else {
            self.connection.send_headers(stream, 400, std::iter::empty(), true);
            return;
        };
        let length = request.headers().get(http::header::CONTENT_LENGTH);
        let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
        let (sender, body) = body(stream, length, &self.mailbox);
        if end_stream || !bytes.is_empty() {
            sender.send(bytes, end_stream);
        }
        let backlog = if head::is_stream(&request) {
            request.extensions_mut().insert(Disconnect(self.disconnect.clone()));
            None
        } else {
            self.backlog.clone()
        };
        let response = (self.handle)(request.map(|()| RequestBody::Http2(body)));
        let sending = response::send(stream, self.mailbox.clone(), backlog, response);
        let task = runtime.spawn(sending);
        let request_task = RequestTask {
            body: sender,
            task: task.abort_handle(),
        };
        self.tasks.insert(stream, request_task);
    }

    /// Writes the pending output. Returns `Pending` if the socket is full, or if this task yields to the other
    /// connections on its thread.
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
            match poll_write_buf(Pin::new(&mut self.stream), context, output)? {
                Poll::Pending => return Ok(Poll::Pending),
                Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(bytes) => self.written += bytes,
            }
        }
        Ok(Pin::new(&mut self.stream).poll_flush(context)?)
    }

    fn free_buffers(&mut self) {
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
        self.connection.output().free();
    }

    /// Detects dead clients, overdue messages and expired call deadlines.
    fn poll_timers(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            let Some(due) = self.next_deadline() else {
                return Poll::Pending;
            };
            let timer = &mut self.keepalive.timer;
            // Only reset the timer if it has elapsed or would fire too late. Letting it fire early is cheaper than
            // resetting it after each read.
            if timer.is_elapsed() || timer.deadline() > due {
                timer.as_mut().reset(due);
            }
            ready!(timer.as_mut().poll(context));
            let now = Instant::now();
            let late: Vec<_> = self
                .partial_calls
                .extract_if(|_, partial| partial.since + PARTIAL_MESSAGE_TIMEOUT <= now)
                .collect();
            for (stream, partial) in late {
                self.spawn_request(stream, partial.head, partial.body, false);
            }
            while let Some(stream) = self.deadlines.pop_expired(now, &self.connection) {
                self.abort(stream, deadline_exceeded());
                // Wake this task, so that the next poll sends the status.
                context.waker().wake_by_ref();
            }
            if let Some(unary_handler) = &mut self.unary_handler
                && unary_handler.next_deadline().is_some_and(|due| due <= now.into_std())
            {
                unary_handler.expire(now.into_std());
                self.poll_unary_calls(context);
                if self.write(context)?.is_pending() {
                    continue;
                }
            }
            let keepalive = &mut self.keepalive;
            if keepalive.interval.is_zero() || keepalive.last_read + keepalive.interval > now {
                continue;
            }
            match keepalive.ping_sent {
                None => {
                    keepalive.ping_sent = Some(now);
                    self.connection.ping();
                    if self.write(context)?.is_pending() {
                        continue;
                    }
                }
                Some(ping_sent) if ping_sent + keepalive.timeout <= now => {
                    let message = "the client does not respond";
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, message)));
                }
                Some(_) => {}
            }
        }
    }

    fn next_deadline(&mut self) -> Option<Instant> {
        let oldest = self.partial_calls.values().map(|call| call.since).min();
        let partial = oldest.map(|since| since + PARTIAL_MESSAGE_TIMEOUT);
        let keepalive = &self.keepalive;
        let ping = match keepalive.ping_sent {
            _ if keepalive.interval.is_zero() => None,
            Some(ping_sent) => Some(ping_sent + keepalive.timeout),
            None => Some(keepalive.last_read + keepalive.interval),
        };
        let handler = self.unary_handler.as_ref();
        let proposal = handler.and_then(|handler| handler.next_deadline());
        let call = self.deadlines.next(&self.connection);
        let deadlines = [partial, ping, call, proposal.map(Instant::from_std)];
        deadlines.into_iter().flatten().min()
    }
}

/// Removes requests that the client opened and reset within the same read, so that they cause no work. Returns the
/// number of removed requests.
fn drop_reset_requests(events: &mut Vec<Event>) -> usize {
    let reset: Vec<StreamId> = events
        .iter()
        .filter_map(|event| match event {
            Event::Reset(stream) => Some(*stream),
            _ => None,
        })
        .collect();
    if reset.is_empty() {
        return 0;
    }
    let reset: HashSet<StreamId> = reset.into_iter().collect();
    let before = events.len();
    events.retain(|event| match event {
        Event::Request { stream, .. } => !reset.contains(stream),
        _ => true,
    });
    before - events.len()
}

fn fields(headers: &http::HeaderMap) -> impl Iterator<Item = (&[u8], &[u8])> {
    headers
        .iter()
        .map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes()))
}

/// Reschedules this task after the runtime has polled the other sockets. Waking the task directly would delay those
/// sockets for dozens of polls.
fn yield_to_others(context: &mut Context<'_>) {
    let _pending = pin!(tokio::task::yield_now()).poll(context);
}

fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}
