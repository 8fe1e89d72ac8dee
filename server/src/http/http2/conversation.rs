//! Streaming calls that are handled inline, in the connection task: watches and lease keepalives.
//!
//! Each has its own waker, so that a connection with thousands of streams polls only the ready ones.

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
use crate::http::call::{MESSAGE_TIMEOUT, PREFIX_BYTES, StreamCall};

/// Queued bytes at which a stream stops producing responses (backpressure). Other streams' queues do not count, so a
/// large response cannot delay keepalives and events.
const WAITING_BYTES_MAX: usize = 64 << 10;

/// The service's side of a stream.
pub trait Dialogue: Send {
    /// Whether the handler accepts another message now. If not, further messages keep occupying the flow control
    /// window.
    fn has_room(&self) -> bool;

    /// Receives the next message or an error. The bytes are a slice of the connection's read buffer and keep all of it
    /// alive.
    fn receive(&mut self, message: Result<Bytes, Status>);

    /// Signals that the client has half-closed the stream.
    fn all_received(&mut self);

    /// Writes the available responses until `sink` is full. Returns `Ready` with the status that ends the stream.
    fn poll(&mut self, context: &mut Context<'_>, answers: &mut dyn Answers) -> Poll<Status>;
}

/// The destination of a stream's responses.
pub trait Answers {
    /// Queues a message: `first`, which starts with the five-byte gRPC prefix, followed by `rest`.
    fn send(&mut self, first: &[u8], rest: &[Bytes]);

    /// Whether further responses should wait. The stream is polled again when there is capacity.
    fn are_full(&self) -> bool;

    /// Disconnects the client when notified: the argument for `MemoryPermit::sent_by`.
    fn late(&self) -> &Arc<Notify>;
}

/// The handler and the limits with which a service serves a stream.
pub struct Conversing {
    pub dialogue: Box<dyn Dialogue>,
    /// Ends the stream with a status, regardless of the client.
    pub end: Option<Pin<Box<dyn Future<Output = Status> + Send>>>,
    /// The largest message that the client may send.
    pub message_bytes_max: usize,
}

/// A streaming call that is handled in the connection task.
pub(super) struct Conversation {
    conversing: Conversing,
    stream: StreamId,
    /// Undelivered bytes of the current read, still in the read buffer (zero-copy). Empty between reads.
    fresh: Bytes,
    /// Undelivered bytes of earlier reads.
    input: BytesMut,
    is_received: bool,
    /// The handler has been notified of the end of input.
    has_told_end: bool,
    /// The send queue was full after the last poll.
    was_full: bool,
    /// The deadline for the rest of a partial message.
    deadline: Option<Pin<Box<Sleep>>>,
    call: StreamCall,
    bell: Arc<Bell>,
    waker: Waker,
    end_waker: Waker,
    /// Closes the connection when notified.
    late: Arc<Notify>,
}

/// Notifies the connection task that a stream is ready.
struct Bell {
    stream: StreamId,
    mailbox: Arc<Mailbox>,
    /// The task has already been notified.
    has_rung: AtomicBool,
    /// The future that ends the stream must be polled.
    is_end_due: AtomicBool,
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.has_rung.swap(true, Ordering::AcqRel) {
            self.mailbox.send(Command::GoOn(self.stream));
        }
    }
}

/// The waker of the future that ends the stream. That future is slow to poll, so it is not polled for every event.
struct EndBell(Arc<Bell>);

impl Wake for EndBell {
    fn wake(self: Arc<Self>) {
        self.0.is_end_due.store(true, Ordering::Release);
        self.0.wake_by_ref();
    }
}

impl Conversation {
    /// Opens the stream and sends the response headers immediately.
    pub(super) fn begin(
        conversing: Conversing,
        call: StreamCall,
        (stream, mailbox): (StreamId, &Arc<Mailbox>),
        connection: &mut Connection,
        late: Arc<Notify>,
    ) -> Conversation {
        let kind = (&b"content-type"[..], &b"application/grpc"[..]);
        connection.head(stream, 200, [kind], false);
        let bell = Arc::new(Bell {
            stream,
            mailbox: mailbox.clone(),
            has_rung: AtomicBool::new(false),
            is_end_due: AtomicBool::new(true),
        });
        Conversation {
            conversing,
            stream,
            fresh: Bytes::new(),
            input: BytesMut::new(),
            is_received: false,
            has_told_end: false,
            was_full: false,
            deadline: None,
            call,
            waker: bell.clone().into(),
            end_waker: Arc::new(EndBell(bell.clone())).into(),
            bell,
            late,
        }
    }

    /// Buffers request bytes, which [`InlineStream::drive`] delivers.
    pub(super) fn receive(&mut self, bytes: Bytes, ends: bool) {
        match self.has_input() {
            false => self.fresh = bytes,
            true => self.input.extend_from_slice(&bytes),
        }
        self.is_received |= ends;
    }

    fn has_input(&self) -> bool {
        !self.fresh.is_empty() || !self.input.is_empty()
    }

    /// Discards the buffered input and releases its flow control window.
    pub(super) fn forget_input(&mut self, connection: &mut Connection) {
        connection.release(self.stream, self.fresh.len() + self.input.len());
        self.fresh = Bytes::new();
        self.input.clear();
    }

    /// Makes as much progress as possible; returns whether the stream has ended.
    pub(super) fn go_on(&mut self, connection: &mut Connection) -> bool {
        // From here on, a wakeup schedules the stream again.
        self.bell.has_rung.store(false, Ordering::Release);
        let waker = self.waker.clone();
        let mut context = Context::from_waker(&waker);
        self.take_messages(connection);
        loop {
            let mut answers = Sending {
                stream: self.stream,
                waiting: connection.waiting(self.stream),
                connection,
                call: &self.call,
                late: &self.late,
            };
            let dialogue = &mut self.conversing.dialogue;
            let polled = dialogue.poll(&mut context, &mut answers);
            self.was_full = answers.are_full();
            if let Poll::Ready(status) = polled {
                return self.end(connection, &status);
            }
            // A response may have freed capacity for the next message.
            if !self.has_more() || !self.take_messages(connection) {
                break;
            }
        }
        // Copy the remainder, so that it does not keep the whole read buffer alive.
        let left = std::mem::take(&mut self.fresh);
        self.input.extend_from_slice(&left);
        if self.bell.is_end_due.swap(false, Ordering::AcqRel)
            && let Some(end) = &mut self.conversing.end
            && let Poll::Ready(status) =
                end.as_mut().poll(&mut Context::from_waker(&self.end_waker))
        {
            return self.end(connection, &status);
        }
        if self.is_late(connection, &mut context) {
            let status = Status::deadline_exceeded("timed out while receiving the request");
            return self.end(connection, &status);
        }
        false
    }

    /// Whether there is input, or its end, that has not been delivered to the handler.
    fn has_more(&self) -> bool {
        self.has_input() || self.is_received && !self.has_told_end
    }

    /// Delivers complete messages while there is capacity, and the end of input; returns whether anything was
    /// delivered.
    fn take_messages(&mut self, connection: &mut Connection) -> bool {
        let mut has_received = false;
        while self.has_input() && self.has_room(connection) {
            let message = match self.next_message() {
                Ok(Some(message)) => message,
                Ok(None) => break,
                Err(status) => {
                    self.forget_input(connection);
                    self.conversing.dialogue.receive(Err(status));
                    return true;
                }
            };
            connection.release(self.stream, PREFIX_BYTES + message.len());
            self.call.received(message.len());
            self.conversing.dialogue.receive(Ok(message));
            self.deadline = None;
            has_received = true;
        }
        if self.is_received && !self.has_input() && !self.has_told_end {
            self.has_told_end = true;
            self.conversing.dialogue.all_received();
            has_received = true;
        }
        has_received
    }

    fn next_message(&mut self) -> Result<Option<Bytes>, Status> {
        let input = match self.input.is_empty() {
            true => &self.fresh[..],
            false => &self.input,
        };
        let Some([is_compressed, length @ ..]) = input.first_chunk::<PREFIX_BYTES>() else {
            return match self.is_received && !input.is_empty() {
                true => Err(Status::internal("the stream ends within a message")),
                false => Ok(None),
            };
        };
        let length = u32::from_be_bytes(*length) as usize;
        if *is_compressed != 0 {
            let text = "grpc: compressed flag set with identity or empty encoding";
            return Err(Status::internal(text));
        }
        let limit = self.conversing.message_bytes_max;
        if length > limit {
            let text = format!("grpc: received message larger than max ({length} vs. {limit})");
            return Err(Status::resource_exhausted(text));
        }
        if input.len() < PREFIX_BYTES + length {
            return match self.is_received {
                true => Err(Status::internal("the stream ends within a message")),
                false => Ok(None),
            };
        }
        if self.input.is_empty() {
            self.fresh.advance(PREFIX_BYTES);
            return Ok(Some(self.fresh.split_to(length)));
        }
        self.input.advance(PREFIX_BYTES);
        Ok(Some(self.input.split_to(length).freeze()))
    }

    /// Whether the next message would be accepted.
    fn has_room(&self, connection: &Connection) -> bool {
        self.conversing.dialogue.has_room() && !self.is_full(connection)
    }

    /// Whether the rest of a message is overdue.
    fn is_late(&mut self, connection: &Connection, context: &mut Context<'_>) -> bool {
        if self.input.is_empty() || !self.has_room(connection) {
            self.deadline = None;
            return false;
        }
        let sleep = || Box::pin(tokio::time::sleep(MESSAGE_TIMEOUT));
        let deadline = self.deadline.get_or_insert_with(sleep);
        deadline.as_mut().poll(context).is_ready()
    }

    /// Whether the send queue is full, so that the stream waits for the client to read.
    pub(super) fn is_full(&self, connection: &Connection) -> bool {
        connection.waiting(self.stream) >= WAITING_BYTES_MAX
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
        self.forget_input(connection);
        let mut trailers = http::HeaderMap::new();
        if status.add_header(&mut trailers).is_err() {
            trailers.insert(
                "grpc-status",
                http::HeaderValue::from(tonic::Code::Unknown as i32),
            );
        }
        connection.trailers(self.stream, fields(&trailers));
        self.call.end(status.code() as u32);
        true
    }
}

/// Writes a stream's responses to the connection.
struct Sending<'c> {
    stream: StreamId,
    /// Bytes queued for sending.
    waiting: usize,
    connection: &'c mut Connection,
    call: &'c StreamCall,
    late: &'c Arc<Notify>,
}

impl Answers for Sending<'_> {
    fn send(&mut self, first: &[u8], rest: &[Bytes]) {
        let rest_bytes: usize = rest.iter().map(Bytes::len).sum();
        self.call.sent(first.len() - PREFIX_BYTES + rest_bytes);
        self.waiting = self.connection.data_of(self.stream, first, rest);
    }

    fn are_full(&self) -> bool {
        self.waiting >= WAITING_BYTES_MAX
    }

    fn late(&self) -> &Arc<Notify> {
        self.late
    }
}

#[cfg(test)]
mod tests {
    use transport::{Event, Limits};

    use super::*;
    use crate::http::call::Origin;
    use crate::http::tests::Member;

    /// Echoes one message at a time, each only on the second poll.
    #[derive(Default)]
    struct Slow {
        message: Option<Bytes>,
        has_waited: bool,
        has_all: bool,
    }

    impl Dialogue for Slow {
        fn has_room(&self) -> bool {
            self.message.is_none()
        }

        fn receive(&mut self, message: Result<Bytes, Status>) {
            self.message = Some(message.expect("a message"));
        }

        fn all_received(&mut self) {
            self.has_all = true;
        }

        fn poll(&mut self, context: &mut Context<'_>, answers: &mut dyn Answers) -> Poll<Status> {
            if self.message.is_some() && !std::mem::replace(&mut self.has_waited, true) {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            if let Some(message) = self.message.take() {
                self.has_waited = false;
                answers.send(&[0, 0, 0, 0, message.len() as u8], &[message]);
            }
            match self.has_all {
                true => Poll::Ready(Status::ok("")),
                false => Poll::Pending,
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
    async fn messages_that_wait_for_room_are_answered_and_so_is_the_end() {
        let mut connection = connection();
        let mailbox = Arc::new(Mailbox::default());
        let conversing = Conversing {
            dialogue: Box::new(Slow::default()),
            end: None,
            message_bytes_max: 10,
        };
        let method = crate::calls::find("/etcdserverpb.Lease/LeaseKeepAlive").expect("a method");
        let call = StreamCall::begin(
            method,
            None,
            &Origin {
                pages: Arc::new(Member::default()),
                remote: None,
            },
        );
        let mut conversation = Conversation::begin(
            conversing,
            call,
            (1, &mailbox),
            &mut connection,
            Arc::default(),
        );
        let mut messages = Vec::new();
        for text in ["one", "two", "three"] {
            messages.extend([0, 0, 0, 0, text.len() as u8]);
            messages.extend(text.as_bytes());
        }
        // The first message comes in two parts.
        let (begun, rest) = messages.split_at(7);
        let read = BytesMut::from(begun).split().freeze();
        conversation.receive(read.clone(), false);
        assert!(!conversation.go_on(&mut connection));
        assert!(read.is_unique(), "a part of a message keeps what was read");
        conversation.receive(Bytes::copy_from_slice(rest), true);
        let mut rounds = 0;
        while !conversation.go_on(&mut connection) {
            rounds += 1;
            let mut commands = Vec::new();
            mailbox.take(&mut commands, Waker::noop());
            assert!(matches!(commands[..], [Command::GoOn(1)]), "{rounds}");
        }
        let mut sent = connection.output().chunk().to_vec();
        sent.retain(u8::is_ascii_lowercase);
        let sent = String::from_utf8(sent).expect("text");
        assert!(sent.contains("onetwothree"), "{sent}");
        assert_eq!(rounds, 3);
    }
}
