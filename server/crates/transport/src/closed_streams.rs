//! Tracks recently closed streams: frames for them may still arrive.

use crate::frame::StreamId;

/// Number of closed streams to remember. No more frames are expected for a stream once this many newer streams have
/// closed.
const CAPACITY: usize = 128;

/// How a stream was closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// Both sides ended the stream, or the client reset it. The client must not send further frames on the stream.
    Finished,
    /// The server reset the stream. The client may not know that yet, so its frames may still arrive.
    LocalReset,
}

/// A ring buffer of the most recently closed streams.
pub(crate) struct ClosedStreams {
    ended: [(StreamId, CloseReason); CAPACITY],
    next: usize,
}

impl Default for ClosedStreams {
    fn default() -> ClosedStreams {
        ClosedStreams {
            ended: [(0, CloseReason::Finished); CAPACITY],
            next: 0,
        }
    }
}

impl ClosedStreams {
    pub(crate) fn add(&mut self, stream: StreamId, reason: CloseReason) {
        self.ended[self.next] = (stream, reason);
        self.next = (self.next + 1) % CAPACITY;
    }

    /// Records that the client has reset an already closed stream. From then on the client must not send further frames
    /// on the stream.
    pub(crate) fn finish(&mut self, stream: StreamId) {
        let found = self.ended.iter_mut().find(|(ended, _)| *ended == stream);
        if let Some((_, reason)) = found {
            *reason = CloseReason::Finished;
        }
    }

    pub(crate) fn find(&self, stream: StreamId) -> Option<CloseReason> {
        let found = self.ended.iter().find(|(ended, _)| *ended == stream);
        found.map(|(_, reason)| *reason)
    }
}
