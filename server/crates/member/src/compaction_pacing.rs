//! Decides when a compaction takes its next step.
//!
//! Deletions rewrite pages of the database, and the syncs of the log wait behind those writes. While clients write, a
//! compaction therefore spreads its deletions over time, but stays fast enough to outrun the clients. On a member without
//! writes, and for a caller that waits for the result, it only takes the configured pause.

use std::time::Duration;

/// A step may follow once clients have written one record for this many that the previous step deleted. So a compaction
/// of five minutes of history takes at most a quarter of that time, unless the configured pause is longer.
const DELETIONS_PER_WRITE: usize = 4;
/// The longest wait for those writes. With the default step, it allows 25,000 deletions a second.
const WRITES_TIMEOUT: Duration = Duration::from_millis(20);

/// The pause between two steps. Times are relative to an arbitrary epoch.
#[derive(Debug)]
pub(crate) struct CompactionPacing {
    /// The shortest pause.
    pause: Duration,
    /// When the last step ended. `None` if no pause is in progress.
    step_ended: Option<Duration>,
    /// The records that clients have written since the last step ended.
    written: usize,
    /// The value of `written` that ends the wait.
    writes_needed: usize,
}

impl CompactionPacing {
    /// Starts within a pause, so that an interrupted compaction resumes without input, which may be hours away.
    pub(crate) fn new(pause: Duration) -> CompactionPacing {
        CompactionPacing {
            pause,
            step_ended: Some(Duration::ZERO),
            written: 0,
            writes_needed: 0,
        }
    }

    /// Counts records that clients have written.
    pub(crate) fn record_writes(&mut self, records: usize) {
        self.written = self.written.saturating_add(records);
    }

    /// Starts the pause after a step that deleted this many records.
    pub(crate) fn start_pause(&mut self, now: Duration, deleted: usize) {
        let is_busy = std::mem::take(&mut self.written) > 0;
        self.writes_needed = if is_busy { deleted / DELETIONS_PER_WRITE } else { 0 };
        self.step_ended = Some(now);
    }

    /// Ends the pause, because a step starts or none is left.
    pub(crate) fn end_pause(&mut self) {
        self.step_ended = None;
    }

    /// The end of the pause in progress, unless more writes arrive. `is_awaited` says whether a caller waits for the
    /// compaction.
    pub(crate) fn due(&self, is_awaited: bool) -> Option<Duration> {
        let has_enough_writes = self.written >= self.writes_needed;
        let pause = if is_awaited || has_enough_writes {
            self.pause
        } else {
            self.pause.max(WRITES_TIMEOUT)
        };
        self.step_ended.map(|ended| ended + pause)
    }
}

#[cfg(test)]
mod tests;
