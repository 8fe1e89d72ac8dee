//! One stream: its flow control windows, and the response data queued for the send window.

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
    /// The send window; negative after the client has reduced its initial window size.
    pub(crate) send_window: i64,
    /// Bytes of the announced `content-length` that have not arrived.
    pub(crate) content_remaining: Option<u64>,
    /// The client has sent the whole request.
    pub(crate) is_remote_closed: bool,
    /// The head of the response is in the output.
    pub(crate) has_head: bool,
    /// The rest of the response.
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

impl Stream {
    pub(crate) fn new(
        receive_window: u32,
        send_window: i64,
        content_remaining: Option<u64>,
    ) -> Stream {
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

    /// Whether a frame of this size may be the next one, given the window of the connection.
    pub(crate) fn fits(&self, size: usize, connection_window: i64) -> bool {
        let window = self.send_window.min(connection_window);
        self.queue.is_empty() && size <= PAYLOAD_BYTES_MAX && size as i64 <= window
    }

    /// Whether the next queued item needs no window, or window is available.
    pub(crate) fn can_send(&self) -> bool {
        match self.queue.front() {
            None => false,
            Some(QueuedItem::Data { bytes, .. }) => bytes.is_empty() || self.send_window > 0,
            Some(QueuedItem::Trailers(_)) => true,
        }
    }

    /// Counts a chunk of the request body; false if the body does not match its `content-length`.
    pub(crate) fn receive(&mut self, bytes: usize, end_stream: bool) -> bool {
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
