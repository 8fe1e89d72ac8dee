//! A channel for a request body, from the connection task to the request's task.

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use transport::StreamId;

use super::mailbox::{Command, Mailbox};
use crate::http::BoxError;

/// The body of a request over HTTP/2.
pub(crate) struct StreamBody {
    stream: StreamId,
    shared: Arc<Shared>,
    mailbox: Arc<Mailbox>,
    /// The announced length.
    length: Option<u64>,
}

/// The other end of a [`StreamBody`].
pub(super) struct BodySender {
    stream: StreamId,
    shared: Arc<Shared>,
    mailbox: Arc<Mailbox>,
}

#[derive(Default)]
struct Shared(Mutex<Waiting>);

#[derive(Default)]
struct Waiting {
    pieces: VecDeque<Bytes>,
    end: Option<End>,
    /// The receiver has been dropped.
    is_dropped: bool,
    reader: Option<Waker>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Complete,
    /// The client canceled the request or disconnected.
    Broken,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        // The state is consistent between any two calls.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Creates a body and its sender. `length` is the client's `content-length`.
pub(super) fn body(
    stream: StreamId,
    length: Option<u64>,
    mailbox: &Arc<Mailbox>,
) -> (BodySender, StreamBody) {
    let shared = Arc::new(Shared::default());
    let sender = BodySender {
        stream,
        shared: shared.clone(),
        mailbox: mailbox.clone(),
    };
    let body = StreamBody {
        stream,
        shared,
        mailbox: mailbox.clone(),
        length,
    };
    (sender, body)
}

impl BodySender {
    /// Forwards the next chunk.
    pub(super) fn send(&self, bytes: Bytes, ends: bool) {
        let mut waiting = self.shared.lock();
        if waiting.is_dropped {
            drop(waiting);
            self.mailbox.send(Command::Taken(self.stream, bytes.len()));
            return;
        }
        if !bytes.is_empty() {
            waiting.pieces.push_back(bytes);
        }
        if ends {
            waiting.end = Some(End::Complete);
        }
        let reader = waiting.reader.take();
        drop(waiting);
        if let Some(reader) = reader {
            reader.wake();
        }
    }
}

impl Drop for BodySender {
    fn drop(&mut self) {
        let mut waiting = self.shared.lock();
        waiting.end.get_or_insert(End::Broken);
        let reader = waiting.reader.take();
        drop(waiting);
        if let Some(reader) = reader {
            reader.wake();
        }
    }
}

impl Body for StreamBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let mut waiting = self.shared.lock();
        if let Some(piece) = waiting.pieces.pop_front() {
            drop(waiting);
            self.mailbox.send(Command::Taken(self.stream, piece.len()));
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        match waiting.end {
            Some(End::Complete) => Poll::Ready(None),
            Some(End::Broken) => {
                Poll::Ready(Some(Err("the client has canceled the request".into())))
            }
            None => {
                waiting.reader = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        let waiting = self.shared.lock();
        waiting.pieces.is_empty() && waiting.end == Some(End::Complete)
    }

    fn size_hint(&self) -> SizeHint {
        match (self.length, self.is_end_stream()) {
            (_, true) => SizeHint::with_exact(0),
            (Some(length), _) => SizeHint::with_exact(length),
            (None, _) => SizeHint::default(),
        }
    }
}

impl fmt::Debug for StreamBody {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "StreamBody({})", self.stream)
    }
}

impl Drop for StreamBody {
    fn drop(&mut self) {
        let mut waiting = self.shared.lock();
        waiting.is_dropped = true;
        let left: usize = waiting.pieces.drain(..).map(|piece| piece.len()).sum();
        drop(waiting);
        if left > 0 {
            self.mailbox.send(Command::Taken(self.stream, left));
        }
    }
}
