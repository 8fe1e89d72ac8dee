//! The state of one stream: its flow control windows, and the response data that is waiting for send window.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::frame::PAYLOAD_BYTES_MAX;
use crate::hpack::HeaderField;

/// A request and its response.
pub(crate) struct Stream {
    /// Bytes that the client may still send.
    pub(crate) receive_window: i64,
    /// Consumed bytes that have not been returned to the client in a `WINDOW_UPDATE` yet.
    pub(crate) pending_window_update: u32,
    /// The send window. It can become negative when the client reduces its initial window size.
    pub(crate) send_window: i64,
    /// Bytes of the announced `content-length` that have not arrived.
    pub(crate) content_remaining: Option<u64>,
    /// The client has sent the whole request.
    pub(crate) is_remote_closed: bool,
    /// Whether the response headers have been written to the output buffer.
    pub(crate) has_head: bool,
    /// The parts of the response that are not in the output buffer yet.
    pub(crate) queue: VecDeque<QueuedItem>,
    /// Bytes of data in `queue`.
    pub(crate) queued_bytes: usize,
    /// Whether the stream is in the connection's ready queue.
    pub(crate) is_ready: bool,
}

/// A part of a response.
pub(crate) enum QueuedItem {
    Data { bytes: Bytes, end_stream: bool },
    Trailers(Vec<HeaderField>),
}

impl QueuedItem {
    /// Whether this is the last part of its response.
    pub(crate) fn ends_stream(&self) -> bool {
        match self {
            QueuedItem::Data { end_stream, .. } => *end_stream,
            QueuedItem::Trailers(_) => true,
        }
    }

    /// The bytes that count against the send windows.
    pub(crate) fn data_bytes(&self) -> usize {
        match self {
            QueuedItem::Data { bytes, .. } => bytes.len(),
            QueuedItem::Trailers(_) => 0,
        }
    }
}

impl Stream {
    pub(crate) fn new(receive_window: u32, send_window: i64, content_remaining: Option<u64>) -> Stream {
        Stream {
            receive_window: i64::from(receive_window),
            pending_window_update: 0,
            send_window,
            content_remaining,
            is_remote_closed: false,
            has_head: false,
            queue: VecDeque::new(),
            queued_bytes: 0,
            is_ready: false,
        }
    }

    /// Whether a frame of `size` bytes can be sent next on this stream, given the connection's send window
    /// `connection_window`.
    pub(crate) fn fits(&self, size: usize, connection_window: i64) -> bool {
        let window = self.send_window.min(connection_window);
        self.queue.is_empty() && size <= PAYLOAD_BYTES_MAX && size as i64 <= window
    }

    /// Whether the next queued item can be sent: either it needs no send window, or the stream has window left.
    pub(crate) fn can_send(&self) -> bool {
        match self.queue.front() {
            None => false,
            Some(QueuedItem::Data { bytes, .. }) => bytes.is_empty() || self.send_window > 0,
            Some(QueuedItem::Trailers(_)) => true,
        }
    }

    /// Counts a chunk of the request body; false if the body does not match its `content-length`.
    pub(crate) fn receive(&mut self, bytes: usize, end_stream: bool) -> bool {
        debug_assert!(!self.is_remote_closed, "a half-closed stream accepts no data");

        self.is_remote_closed = end_stream;
        let Some(content_remaining) = &mut self.content_remaining else {
            return true;
        };
        let Some(left) = content_remaining.checked_sub(bytes as u64) else {
            return false;
        };
        *content_remaining = left;
        !end_stream || left == 0
    }
}
