//! One stream: the windows of both sides, and the response that waits for the client's.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::frame::PAYLOAD_BYTES_MAX;
use crate::hpack::Field;

/// A request and its response.
pub(crate) struct Stream {
    /// Bytes that the client may still send.
    pub(crate) receive_window: i64,
    /// Received bytes that the client may send again, but does not know yet.
    pub(crate) owed: u32,
    /// Bytes of the response that the client takes; negative after it has reduced its window.
    pub(crate) send_window: i64,
    /// Bytes of the request that are announced and missing.
    pub(crate) missing: Option<u64>,
    /// The client has sent the whole request.
    pub(crate) is_received: bool,
    /// The head of the response is in the output.
    pub(crate) has_head: bool,
    /// The rest of the response.
    pub(crate) queue: VecDeque<Piece>,
    /// Bytes of data in it.
    pub(crate) waiting: usize,
    /// Whether it stands in the queue of streams that may send.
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

    /// Whether the next piece needs no window, or there is one.
    pub(crate) fn can_send(&self) -> bool {
        match self.queue.front() {
            None => false,
            Some(Piece::Data { bytes, .. }) => bytes.is_empty() || self.send_window > 0,
            Some(Piece::Trailers(_)) => true,
        }
    }

    /// Counts a part of the request; false if it is longer, or in the end shorter, than announced.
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
