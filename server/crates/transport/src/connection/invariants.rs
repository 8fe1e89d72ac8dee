//! What holds between any two calls of a [`Connection`], whatever the client sends.
//!
//! These are debug assertions: a violation harms one connection, but a panic would end the member.

use super::{Connection, DEFAULT_WINDOW_BYTES};
use crate::frame::{MAX_31_BITS, StreamId};
use crate::stream::{QueuedItem, Stream};

/// The checks follow every read and write. They visit at most this many streams and skip longer queues, or tests with
/// thousands of calls would take quadratic time.
const CHECKED_ITEMS_MAX: usize = 16;
/// RFC 9113, section 6.9.1.
const WINDOW_BYTES_MAX: i64 = MAX_31_BITS as i64;

impl Connection {
    pub(super) fn debug_assert_invariants(&self) {
        // A connection error leaves the windows as the offending frame has made them, and sends the final GOAWAY.
        let may_have_failed = self.last_served.is_some();
        if !cfg!(debug_assertions) || may_have_failed {
            return;
        }

        // Bytes that are released twice would let the client exceed the limit on buffered requests.
        let granted = self.receive_window + i64::from(self.pending_window_update);
        let limit = self.limits.connection_window.max(DEFAULT_WINDOW_BYTES);
        debug_assert!(granted <= i64::from(limit), "only received bytes are released");

        debug_assert!(self.receive_window >= 0, "no data is accepted beyond the window");
        debug_assert!(self.send_window >= 0, "no data is sent beyond the window");
        debug_assert!(self.send_window <= WINDOW_BYTES_MAX, "a window has 31 bits");
        debug_assert!(
            self.streams.len() <= self.limits.streams as usize,
            "streams beyond the limit are refused"
        );

        for (id, stream) in self.streams.iter().take(CHECKED_ITEMS_MAX) {
            self.debug_assert_stream(*id, stream);
        }
    }

    fn debug_assert_stream(&self, id: StreamId, stream: &Stream) {
        let is_opened_by_client = !id.is_multiple_of(2) && id <= self.highest_stream;
        debug_assert!(is_opened_by_client, "only the client opens streams");

        // The send window has no lower bound, because the client may shrink it (RFC 9113, section 6.9.2).
        let granted = stream.receive_window + i64::from(stream.pending_window_update);
        debug_assert!(
            granted <= i64::from(self.limits.stream_window),
            "only received bytes are released"
        );
        debug_assert!(stream.receive_window >= 0, "no data is accepted beyond the window");
        debug_assert!(stream.send_window <= WINDOW_BYTES_MAX, "a window has 31 bits");

        // Only the ready queue is served, so the response of a stream that is missing there would hang.
        debug_assert!(stream.is_ready || !stream.can_send(), "a stream that can send is ready");
        if self.ready.len() <= CHECKED_ITEMS_MAX {
            let turns = self.ready.iter().filter(|ready| **ready == id).count();
            debug_assert_eq!(turns, usize::from(stream.is_ready), "a ready stream has one turn");
        }

        // The owner's backpressure depends on this count.
        if stream.queue.len() <= CHECKED_ITEMS_MAX {
            let queued: usize = stream.queue.iter().map(QueuedItem::data_bytes).sum();
            debug_assert_eq!(stream.queued_bytes, queued, "the queued bytes are counted");
        }
    }
}
