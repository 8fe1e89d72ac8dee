//! Streaming calls that are handled inline, in the connection task: watches and lease keepalives.
//!
//! Each stream has its own waker, so that a connection with thousands of streams polls only the streams that are ready.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use bytes::{Buf, Bytes, BytesMut};
use tokio::sync::Notify;
use tokio::time::Sleep;
use tonic::Status;
use transport::{Connection, StreamId};

use super::fields;
use super::mailbox::{Command, Mailbox};
use crate::http::call_metrics::StreamCall;
use crate::http::call_timeouts::MESSAGE_TIMEOUT;
use crate::http::message_framing::PREFIX_BYTES;
use crate::sys::memory_budget::BufferMemory;

/// A stream stops producing responses when it has this many bytes queued (backpressure). The queues of other streams do
/// not count, so a large response on one stream cannot delay keepalives and events on another.
const QUEUED_BYTES_MAX: usize = 64 << 10;

/// The service's side of a stream.
pub(crate) trait StreamHandler: Send {
    /// Whether the handler accepts another message now. If not, further messages stay buffered and keep occupying the
    /// flow control window.
    fn has_capacity(&self) -> bool;

    /// Receives the next message or an error. The message is a slice of the connection's read buffer, so keeping the
    /// message keeps the whole buffer alive.
    fn receive(&mut self, message: Result<Bytes, Status>);

    /// Signals that the client has half-closed the stream.
    fn end_of_input(&mut self);

    /// Writes the available responses until `sink` is full. Returns `Ready` with the status that ends the stream.
    fn poll(&mut self, context: &mut Context<'_>, sink: &mut dyn ResponseSink) -> Poll<Status>;
}

/// The destination of a stream's responses.
pub(crate) trait ResponseSink {
    /// Queues a message: `first`, which starts with the five-byte gRPC prefix, followed by `rest`.
    fn send(&mut self, first: &[u8], rest: &[Bytes]);

    /// Whether further responses should wait. The stream is polled again when there is capacity.
    fn is_full(&self) -> bool;

    /// Returns the handle that disconnects the client when it is notified. Pass the handle to
    /// `MemoryPermit::mark_sending`.
    fn disconnect(&self) -> &Arc<Notify>;
}

/// The handler and the limits with which a service serves a stream.
pub(crate) struct StreamSetup {
    pub handler: Box<dyn StreamHandler>,
    /// When this future completes, the server ends the stream with the resulting status, even if the client has not
    /// closed the stream.
    pub end: Option<Pin<Box<dyn Future<Output = Status> + Send>>>,
    /// Counts the input that waits for its rest, or for the handler.
    pub input_memory: BufferMemory,
    /// The largest message that the client may send.
    pub message_bytes_max: usize,
}

/// A streaming call that is handled in the connection task.
pub(super) struct InlineStream {
    setup: StreamSetup,
    stream: StreamId,
    /// Undelivered bytes of the current read, still in the read buffer (zero-copy). Empty between reads.
    new_input: Bytes,
    /// Undelivered bytes of earlier reads.
    input: BytesMut,
    is_input_closed: bool,
    /// The handler has been notified of the end of input.
    is_end_delivered: bool,
    /// The send queue was full after the last poll.
    was_full: bool,
    /// The deadline for the rest of a partial message.
    deadline: Option<Pin<Box<Sleep>>>,
    call: StreamCall,
    stream_waker: Arc<StreamWaker>,
    waker: Waker,
    end_waker: Waker,
    /// Notifying this handle closes the connection.
    disconnect: Arc<Notify>,
}

/// Notifies the connection task that a stream is ready.
struct StreamWaker {
    stream: StreamId,
    mailbox: Arc<Mailbox>,
    /// Whether the connection task has already been notified.
    is_scheduled: AtomicBool,
    /// Whether the future that ends the stream has been woken and must be polled.
    is_end_due: AtomicBool,
}

impl Wake for StreamWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_scheduled.swap(true, Ordering::AcqRel) {
            self.mailbox.send(Command::Wake(self.stream));
        }
    }
}

/// The waker of the future that ends the stream. That future is slow to poll, so it is not polled for every event.
struct EndWaker(Arc<StreamWaker>);

impl Wake for EndWaker {
    fn wake(self: Arc<Self>) {
        self.0.is_end_due.store(true, Ordering::Release);
        self.0.wake_by_ref();
    }
}

impl InlineStream {
    /// Opens the stream and sends the response headers immediately.
    pub(super) fn start(
        setup: StreamSetup,
        call: StreamCall,
        stream: StreamId,
        mailbox: &Arc<Mailbox>,
        connection: &mut Connection,
        disconnect: Arc<Notify>,
    ) -> InlineStream {
        let kind = (&b"content-type"[..], &b"application/grpc"[..]);
        connection.send_headers(stream, 200, [kind], false);
        let stream_waker = Arc::new(StreamWaker {
            stream,
            mailbox: mailbox.clone(),
            is_scheduled: AtomicBool::new(false),
            is_end_due: AtomicBool::new(true),
        });
        InlineStream {
            setup,
            stream,
            new_input: Bytes::new(),
            input: BytesMut::new(),
            is_input_closed: false,
            is_end_delivered: false,
            was_full: false,
            deadline: None,
            call,
            waker: stream_waker.clone().into(),
            end_waker: Arc::new(EndWaker(stream_waker.clone())).into(),
            stream_waker,
            disconnect,
        }
    }

    /// Buffers request bytes, which [`InlineStream::drive`] delivers.
    pub(super) fn receive(&mut self, bytes: Bytes, end_stream: bool) {
        if self.has_input() {
            self.input.extend_from_slice(&bytes);
        } else {
            self.new_input = bytes;
        }
        self.is_input_closed |= end_stream;
    }

    fn has_input(&self) -> bool {
        !self.new_input.is_empty() || !self.input.is_empty()
    }

    /// Discards the buffered input and releases its flow control window.
    pub(super) fn discard_input(&mut self, connection: &mut Connection) {
        connection.release(self.stream, self.new_input.len() + self.input.len());
        self.new_input = Bytes::new();
        self.input.clear();
    }

    /// Makes as much progress as possible; returns whether the stream has ended.
    pub(super) fn drive(&mut self, connection: &mut Connection) -> bool {
        // Clear the flag first, so that any wakeup from now on schedules the stream again. A waker that found the flag
        // set has sent no command, so only this swap makes its writes visible here. A store would not.
        self.stream_waker.is_scheduled.swap(false, Ordering::AcqRel);
        let waker = self.waker.clone();
        let mut context = Context::from_waker(&waker);
        // This comes first, so that a deleted user gets no later events.
        if self.stream_waker.is_end_due.swap(false, Ordering::AcqRel)
            && let Some(end) = &mut self.setup.end
            && let Poll::Ready(status) = end.as_mut().poll(&mut Context::from_waker(&self.end_waker))
        {
            return self.end(connection, &status);
        }
        self.deliver_messages(connection);
        loop {
            let mut sink = ConnectionSink {
                stream: self.stream,
                queued: connection.queued_bytes(self.stream),
                connection,
                call: &self.call,
                disconnect: &self.disconnect,
            };
            let handler = &mut self.setup.handler;
            let polled = handler.poll(&mut context, &mut sink);
            self.was_full = sink.is_full();
            if let Poll::Ready(status) = polled {
                return self.end(connection, &status);
            }
            // Sending a response may have freed the handler's capacity, so try to deliver the next message.
            if !self.has_undelivered_input() || !self.deliver_messages(connection) {
                break;
            }
        }
        // Copy the remainder, so that it does not keep the whole read buffer alive.
        let left = std::mem::take(&mut self.new_input);
        self.input.extend_from_slice(&left);
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
        if let Err(status) = self.setup.input_memory.resize(self.input.len()) {
            return self.end(connection, &status);
        }
        if self.is_overdue(connection, &mut context) {
            let status = Status::deadline_exceeded("timed out while receiving the request");
            return self.end(connection, &status);
        }
        false
    }

    /// Whether any input, or the end of input, has yet to be delivered to the handler.
    fn has_undelivered_input(&self) -> bool {
        self.has_input() || self.is_input_closed && !self.is_end_delivered
    }

    /// Delivers complete messages to the handler while it has capacity, followed by the end of input. Returns whether
    /// anything was delivered.
    fn deliver_messages(&mut self, connection: &mut Connection) -> bool {
        let mut has_received = false;
        while self.has_input() && self.has_capacity(connection) {
            let message = match self.next_message() {
                Ok(Some(message)) => message,
                Ok(None) => break,
                Err(status) => {
                    self.discard_input(connection);
                    self.setup.handler.receive(Err(status));
                    return true;
                }
            };
            connection.release(self.stream, PREFIX_BYTES + message.len());
            self.call.record_received(message.len());
            self.setup.handler.receive(Ok(message));
            self.deadline = None;
            has_received = true;
        }
        if self.is_input_closed && !self.has_input() && !self.is_end_delivered {
            self.is_end_delivered = true;
            self.setup.handler.end_of_input();
            has_received = true;
        }
        has_received
    }

    fn next_message(&mut self) -> Result<Option<Bytes>, Status> {
        let input = if self.input.is_empty() {
            &self.new_input[..]
        } else {
            &self.input
        };
        let incomplete = || {
            if self.is_input_closed && !input.is_empty() {
                return Err(Status::internal("the stream ends within a message"));
            }
            Ok(None)
        };
        let Some([is_compressed, length @ ..]) = input.first_chunk::<PREFIX_BYTES>() else {
            return incomplete();
        };
        let length = u32::from_be_bytes(*length) as usize;
        if *is_compressed != 0 {
            let text = "grpc: compressed flag set with identity or empty encoding";
            return Err(Status::internal(text));
        }
        let limit = self.setup.message_bytes_max;
        if length > limit {
            let text = format!("grpc: received message larger than max ({length} vs. {limit})");
            return Err(Status::resource_exhausted(text));
        }
        if input.len() < PREFIX_BYTES + length {
            return incomplete();
        }
        if self.input.is_empty() {
            self.new_input.advance(PREFIX_BYTES);
            return Ok(Some(self.new_input.split_to(length)));
        }
        self.input.advance(PREFIX_BYTES);
        Ok(Some(self.input.split_to(length).freeze()))
    }

    /// Whether the next message would be accepted.
    fn has_capacity(&self, connection: &Connection) -> bool {
        self.setup.handler.has_capacity() && !self.is_full(connection)
    }

    /// Whether the rest of a message is overdue.
    fn is_overdue(&mut self, connection: &Connection, context: &mut Context<'_>) -> bool {
        if self.input.is_empty() || !self.has_capacity(connection) {
            self.deadline = None;
            return false;
        }
        let sleep = || Box::pin(tokio::time::sleep(MESSAGE_TIMEOUT));
        let deadline = self.deadline.get_or_insert_with(sleep);
        deadline.as_mut().poll(context).is_ready()
    }

    /// Whether the send queue is full, so that the stream waits for the client to read.
    pub(super) fn is_full(&self, connection: &Connection) -> bool {
        connection.queued_bytes(self.stream) >= QUEUED_BYTES_MAX
    }

    /// Whether the send queue was full after the last poll.
    pub(super) fn was_full(&self) -> bool {
        self.was_full
    }

    /// Schedules the stream on the connection task.
    pub(super) fn wake(&self) {
        self.waker.wake_by_ref();
    }

    fn end(&mut self, connection: &mut Connection, status: &Status) -> bool {
        self.discard_input(connection);
        let mut trailers = http::HeaderMap::new();
        if status.add_header(&mut trailers).is_err() {
            trailers.insert("grpc-status", (tonic::Code::Unknown as i32).into());
        }
        connection.send_trailers(self.stream, fields(&trailers));
        self.call.end(status.code() as u32);
        true
    }
}

/// Writes a stream's responses to the connection.
struct ConnectionSink<'c> {
    stream: StreamId,
    /// Bytes queued for sending.
    queued: usize,
    connection: &'c mut Connection,
    call: &'c StreamCall,
    disconnect: &'c Arc<Notify>,
}

impl ResponseSink for ConnectionSink<'_> {
    fn send(&mut self, first: &[u8], rest: &[Bytes]) {
        let rest_bytes: usize = rest.iter().map(Bytes::len).sum();
        self.call.record_sent(first.len() - PREFIX_BYTES + rest_bytes);
        self.queued = self.connection.send_data_parts(self.stream, first, rest);
    }

    fn is_full(&self) -> bool {
        self.queued >= QUEUED_BYTES_MAX
    }

    fn disconnect(&self) -> &Arc<Notify> {
        self.disconnect
    }
}

#[cfg(test)]
mod tests {
    use transport::{Event, Limits};

    use super::*;
    use crate::http::call_metrics::CallOrigin;
    use crate::http::tests::FakeMember;
    use crate::sys::memory_budget::{MemoryBudget, Owner};

    /// A handler that echoes one message at a time, and needs two polls for each message.
    #[derive(Default)]
    struct SlowHandler {
        message: Option<Bytes>,
        has_waited: bool,
        is_input_closed: bool,
    }

    impl StreamHandler for SlowHandler {
        fn has_capacity(&self) -> bool {
            self.message.is_none()
        }

        fn receive(&mut self, message: Result<Bytes, Status>) {
            self.message = Some(message.expect("a message"));
        }

        fn end_of_input(&mut self) {
            self.is_input_closed = true;
        }

        fn poll(&mut self, context: &mut Context<'_>, sink: &mut dyn ResponseSink) -> Poll<Status> {
            if self.message.is_some() && !std::mem::replace(&mut self.has_waited, true) {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            if let Some(message) = self.message.take() {
                self.has_waited = false;
                sink.send(&[0, 0, 0, 0, message.len() as u8], &[message]);
            }
            if self.is_input_closed {
                Poll::Ready(Status::ok(""))
            } else {
                Poll::Pending
            }
        }
    }

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        let head = [0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream];
        [&head, payload].concat()
    }

    /// A connection on which the client has opened a stream.
    fn connection() -> Connection {
        let mut connection = Connection::new(Limits {
            streams: 10,
            stream_window: 1 << 20,
            connection_window: 1 << 20,
            head_bytes: 1 << 10,
        });
        let request = [0x83, 0x86, 0x04, 2, b'/', b'x'];
        let frames = [frame(4, 0, 0, &[]), frame(1, 4, 1, &request)].concat();
        let mut events = Vec::new();
        connection
            .receive(&mut BytesMut::from(&frames[..]), &mut events)
            .expect("good frames");
        assert!(matches!(events[..], [Event::Request { stream: 1, .. }]));
        connection
    }

    #[tokio::test]
    async fn stream_with_slow_handler_answers_every_message_in_order_before_it_ends() {
        let mut connection = connection();
        let mailbox = Arc::new(Mailbox::default());
        let setup = StreamSetup {
            handler: Box::new(SlowHandler::default()),
            end: None,
            input_memory: BufferMemory::new(MemoryBudget::new("requests", 100, 0), Owner::Address(None)),
            message_bytes_max: 10,
        };
        let method = crate::rpc::methods::find("/etcdserverpb.Lease/LeaseKeepAlive").expect("a method");
        let origin = CallOrigin {
            monitor: Arc::default(),
            provider: Arc::new(FakeMember::default()),
            remote: None,
        };
        let call = StreamCall::start(method, None, &origin);
        let mut inline_stream = InlineStream::start(setup, call, 1, &mailbox, &mut connection, Arc::default());
        let mut messages = Vec::new();
        for text in ["one", "two", "three"] {
            messages.extend([0, 0, 0, 0, text.len() as u8]);
            messages.extend(text.as_bytes());
        }
        // The first message comes in two parts.
        let (first_part, rest) = messages.split_at(7);
        let read = BytesMut::from(first_part).split().freeze();
        inline_stream.receive(read.clone(), false);
        assert!(!inline_stream.drive(&mut connection));
        assert!(read.is_unique(), "a partial message pins the read buffer");
        inline_stream.receive(Bytes::copy_from_slice(rest), true);
        let mut rounds = 0;
        while !inline_stream.drive(&mut connection) {
            rounds += 1;
            let mut commands = Vec::new();
            mailbox.take(&mut commands, Waker::noop());
            assert!(matches!(commands[..], [Command::Wake(1)]), "{rounds}");
        }
        let mut sent = connection.output().chunk().to_vec();
        sent.retain(u8::is_ascii_lowercase);
        let sent = String::from_utf8(sent).expect("text");
        assert!(sent.contains("onetwothree"), "{sent}");
        assert_eq!(rounds, 3);
    }
}
