//! One stream: its flow control windows, and the response data queued for the send window.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::frame::PAYLOAD_BYTES_MAX;
use crate::hpack::Field;

/// A request and its response.
pub(crate) struct Stream {
    /// Bytes that the client may still send.
    pub(crate) receive_window: i64,
    /// Consumed bytes that have not been returned to the client in a `WINDOW_UPDATE` yet.
    pub(crate) owed: u32,
    /// The send window; negative after the client has reduced its initial window size.
    pub(crate) send_window: i64,
    /// Bytes of the announced `content-length` that have not arrived.
    pub(crate) missing: Option<u64>,
    /// The client has sent the whole request.
    pub(crate) is_received: bool,
    /// The head of the response is in the output.
    pub(crate) has_head: bool,
    /// The rest of the response.
    pub(crate) queue: VecDeque<Piece>,
    /// Bytes of data in `queue`.
    pub(crate) waiting: usize,
    /// Whether the stream is in the connection's ready queue.
    pub(crate) is_ready: bool,
}

/// A part of a response.
pub(crate) enum Piece {
    Data { bytes: Bytes, ends: bool },
    Trailers(Vec<Field>),
}

impl Stream {
    pub(crate) fn new(receive_window: u32, send_window: i64, missing: Option<u64>) -> Stream {
        Stream {
            receive_window: i64::from(receive_window),
            owed: 0,
            send_window,
            missing,
            is_received: false,
            has_head: false,
            queue: VecDeque::new(),
            waiting: 0,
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
            Some(Piece::Data { bytes, .. }) => bytes.is_empty() || self.send_window > 0,
            Some(Piece::Trailers(_)) => true,
        }
    }

    /// Counts a chunk of the request body; false if the body does not match its `content-length`.
    pub(crate) fn receive(&mut self, bytes: usize, ends: bool) -> bool {
        self.is_received = ends;
        let Some(missing) = &mut self.missing else {
            return true;
        };
        let Some(left) = missing.checked_sub(bytes as u64) else {
            return false;
        };
        *missing = left;
        !ends || left == 0
    }
}
