//! Whether another machine writes a log archive.
//!
//! Segments have the times of their writer's clock, which may differ from this host's by any amount. So a segment's age
//! proves nothing, and only its successor shows that the writer runs.

use std::time::Duration;

use crate::backup::stored::archive::{IDLE_INTERVAL, Segment};
use crate::backup::stored::{LogIndex, UnixTime};

/// How late a running archiver may store a segment, also after an election.
const SEGMENT_DELAY: Duration = Duration::from_secs(20);
/// A margin for the delay between committing an entry and archiving it.
const COMMIT_MARGIN: Duration = Duration::from_secs(5);

/// How long after a listing with this `head` a running archiver has stored its next segment.
pub(crate) fn next_segment_within(head: Segment, interval: Duration) -> Duration {
    let becomes_idle = head.end() + interval >= head.to + IDLE_INTERVAL;
    let pause = if becomes_idle {
        interval.max(IDLE_INTERVAL)
    } else {
        interval
    };
    pause + SEGMENT_DELAY
}

/// Judges the segments that appear while this host's member runs.
pub(crate) struct WriterCheck {
    /// The member has applied this entry before the check.
    pub(crate) applied: LogIndex,
    /// A time by which that had happened. The first new segment gives one on its writer's clock.
    pub(crate) applied_by: UnixTime,
    pub(crate) is_alone: bool,
}

/// What the host knows about a new segment.
#[derive(Clone, Copy)]
pub(crate) struct NewSegment {
    pub(crate) segment: Segment,
    /// Whether the member's log has its last entry.
    pub(crate) is_in_log: bool,
    /// Whether this host's archiver has noted it.
    pub(crate) is_known: bool,
}

impl WriterCheck {
    /// Whether a copy of the store has written the segment. `None` if only a later one can tell.
    pub(crate) fn judge(
        &mut self,
        NewSegment {
            segment,
            is_in_log,
            is_known,
        }: NewSegment,
    ) -> Option<bool> {
        // An idle original stores segments which say that nothing was committed.
        let denies_own_entries = segment.last < self.applied && segment.until > Some(self.applied_by + COMMIT_MARGIN);
        if denies_own_entries || !is_in_log {
            return Some(true);
        }
        self.applied_by = self.applied_by.min(segment.until.unwrap_or(UnixTime::MAX));

        // Two single members can begin their next term with the same entry.
        let is_own = segment.last >= self.applied && (!self.is_alone || is_known);
        is_own.then_some(false)
    }
}
