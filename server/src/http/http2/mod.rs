//! Serves a client over HTTP/2: one task drives [`transport::Connection`] with the socket.
//!
//! The requests of one read are handled as a batch, and all ready responses are sent with one write. Unary calls are
//! handled inline ([`unary`]), and so are watches and lease keepalives ([`inline_stream`]). Every other request gets
//! its own task, which sends commands to the connection task.

mod backlog;
mod body;
mod deadlines;
mod dispatch;
mod head;
pub(super) mod inline_stream;
mod mailbox;
mod partial_call;
mod replies;
mod response;
mod socket;
mod timers;
pub(super) mod unary;

use std::collections::{HashMap, HashSet};
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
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
use tonic::Status;
use transport::{Connection, Event, Limits, OUTPUT_BYTES_MAX, RequestHead, StreamId};

use backlog::Backlog;
use body::BodySender;
pub(crate) use body::StreamBody;
use deadlines::Deadlines;
use inline_stream::InlineStream;
use mailbox::{Command, Mailbox};
use partial_call::PartialCall;
use socket::yield_to_others;
use unary::{FastPath, PendingCall, UnaryHandler, UnaryReply};

use super::call_metrics::UnaryCall;
use super::client_certificate::ClientCertificate;
use super::monitor::ConnectionMonitor;
use super::request_body::RequestBody;
use crate::rpc::methods::RpcMethod;

/// Flow control window of a stream. It is large enough that a client can send a large value without waiting for a
/// window update.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// Flow control window of a connection.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// Upper limit for concurrent calls on one connection, even if the operator configures more. Each call costs a task and
/// its buffers.
const CONCURRENT_STREAMS_MAX: u32 = 65_536;
/// Reading from the client pauses while more than this many bytes of output are pending (backpressure). A client's
/// responses thus take at most this much memory, plus the responses to one read. A single large response stays below
/// the limit, so the server keeps reading from the client while it sends such a response.
const READ_PAUSE_BYTES: usize = OUTPUT_BYTES_MAX + (64 << 10);
/// Maximum number of socket reads before the connection yields to other tasks.
const READS_MAX: u32 = 16;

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
    pub(super) monitor: Arc<ConnectionMonitor>,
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
                .map(|unary| Backlog::new(unary.service.clone(), &client, disconnect.clone())),
            deadlines: Deadlines::default(),
            written: 0,
            queued: HashMap::default(),
            replies: Vec::new(),
            unary: unary.map(|unary| unary.for_connection(&client)),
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
}

fn fields(headers: &http::HeaderMap) -> impl Iterator<Item = (&[u8], &[u8])> {
    headers
        .iter()
        .map(|(name, value)| (name.as_str().as_bytes(), value.as_bytes()))
}

fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}
