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
    /// The length that the client announced in `content-length`.
    length: Option<u64>,
}

/// The other end of a [`StreamBody`].
pub(super) struct BodySender {
    stream: StreamId,
    shared: Arc<Shared>,
    mailbox: Arc<Mailbox>,
}

#[derive(Default)]
struct Shared(Mutex<BodyState>);

#[derive(Default)]
struct BodyState {
    chunks: VecDeque<Bytes>,
    end: Option<BodyEnd>,
    /// The [`StreamBody`] has been dropped.
    is_dropped: bool,
    reader: Option<Waker>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum BodyEnd {
    Complete,
    /// The client canceled the request or disconnected.
    Canceled,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, BodyState> {
        // The state is consistent between any two calls, so a poisoned lock is safe to use.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Releases the lock, then wakes the task that waits for the body.
fn wake_reader(mut state: MutexGuard<'_, BodyState>) {
    let reader = state.reader.take();
    drop(state);
    if let Some(reader) = reader {
        reader.wake();
    }
}

/// Creates a body and its sender. `length` is the client's `content-length`.
pub(super) fn body(stream: StreamId, length: Option<u64>, mailbox: &Arc<Mailbox>) -> (BodySender, StreamBody) {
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
    pub(super) fn send(&self, bytes: Bytes, end_stream: bool) {
        let mut state = self.shared.lock();
        if state.is_dropped {
            drop(state);
            self.mailbox.send(Command::Consumed(self.stream, bytes.len()));
            return;
        }
        if !bytes.is_empty() {
            state.chunks.push_back(bytes);
        }
        if end_stream {
            state.end = Some(BodyEnd::Complete);
        }
        wake_reader(state);
    }
}

impl Drop for BodySender {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        state.end.get_or_insert(BodyEnd::Canceled);
        wake_reader(state);
    }
}

impl Body for StreamBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let mut state = self.shared.lock();
        if let Some(chunk) = state.chunks.pop_front() {
            drop(state);
            self.mailbox.send(Command::Consumed(self.stream, chunk.len()));
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }
        match state.end {
            Some(BodyEnd::Complete) => Poll::Ready(None),
            Some(BodyEnd::Canceled) => Poll::Ready(Some(Err("the client has canceled the request".into()))),
            None => {
                state.reader = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        let state = self.shared.lock();
        state.chunks.is_empty() && state.end == Some(BodyEnd::Complete)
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
        let mut state = self.shared.lock();
        state.is_dropped = true;
        let left: usize = state.chunks.drain(..).map(|chunk| chunk.len()).sum();
        drop(state);
        if left > 0 {
            self.mailbox.send(Command::Consumed(self.stream, left));
        }
    }
}
