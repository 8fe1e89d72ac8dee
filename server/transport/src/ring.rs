//! Tracks recently closed streams: frames for them may still arrive.

use crate::frame::StreamId;

/// Once this many newer streams have closed, no more frames are expected for a stream.
const REMEMBERED: usize = 128;

/// How a stream was closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ended {
    /// Both sides ended the stream, or the client reset it: the client must not send more.
    Finished,
    /// This side has reset it; the client may not know yet.
    ResetHere,
}

/// A ring buffer of the most recently closed streams.
pub(crate) struct Ring {
    ended: [(StreamId, Ended); REMEMBERED],
    next: usize,
}

impl Default for Ring {
    fn default() -> Ring {
        Ring {
            ended: [(0, Ended::Finished); REMEMBERED],
            next: 0,
        }
    }
}

impl Ring {
    pub(crate) fn add(&mut self, stream: StreamId, how: Ended) {
        self.ended[self.next] = (stream, how);
        self.next = (self.next + 1) % REMEMBERED;
    }

    /// Records the client's reset of a closed stream: it must not send more.
    pub(crate) fn finish(&mut self, stream: StreamId) {
        let found = self.ended.iter_mut().find(|(ended, _)| *ended == stream);
        if let Some((_, how)) = found {
            *how = Ended::Finished;
        }
    }

    pub(crate) fn find(&self, stream: StreamId) -> Option<Ended> {
        let found = self.ended.iter().find(|(ended, _)| *ended == stream);
        found.map(|(_, how)| *how)
    }
}
