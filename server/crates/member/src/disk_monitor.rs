//! Judges this member's disk: whether it is slow, whether another member should lead, and whether clients should use
//! another member.

use std::time::Duration;

use consensus::{Index, Role, Status};

/// A write that takes this long is slow: ten times etcd's advice for the 99th percentile.
const SLOW_WRITE: Duration = Duration::from_millis(100);
/// A commit of the database that takes this long has stalled. The largest takes about a second on an SSD.
const STALLED_COMMIT: Duration = Duration::from_secs(5);
/// The time between two samples. It is a little less than the default tick, so that no tick is skipped.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(90);
/// The disk counts as slow after this many more slow than fast samples, and as healthy once they are even again.
const SLOW_SAMPLES: u32 = 10;
/// Limits the surplus, and so the time to recover, to three seconds.
const SAMPLES_MAX: u32 = 30;
/// Without writes, one sample in this many counts as fast.
const IDLE_SAMPLES: u32 = 10;
/// A leader hands over after its disk was behind a quorum of its followers in this many more samples than not.
const BEHIND_SAMPLES: u32 = 20;
/// Minimum interval between leadership transfers by any member, to prevent flapping.
const TRANSFER_PAUSE: Duration = Duration::from_secs(60);
/// The same, if the leader's backlog is about to stop the cluster's writes.
const URGENT_TRANSFER_PAUSE: Duration = Duration::from_secs(5);
/// How long requests wait for a member that cannot keep up. With the samples before, they fail within a second.
const REFUSE_AFTER: Duration = Duration::from_millis(400);

/// The verdict on this member's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskHealth {
    /// Writes to the log have been slow for a while. Clients need not notice, but the member hardly adds redundancy.
    pub is_slow: bool,
    /// A commit of the database has stalled. The database may be on another disk than the log.
    pub is_database_stalled: bool,
    /// The disk keeps the member from following the log, so it refuses writes and linearizable reads.
    pub is_refusing: bool,
}

/// What the database's disk is doing.
#[derive(Clone, Copy, Debug, Default)]
pub struct DatabaseActivity {
    /// For how long the current commit has been writing.
    pub writing_for: Duration,
    /// Whether no further entry is applied until it ends.
    pub blocks_apply: bool,
}

#[derive(Debug, Default)]
pub(crate) struct DiskMonitor {
    health: DiskHealth,
    /// When the write in progress started.
    writing_since: Option<Duration>,
    /// The longest write that ended since the last sample.
    longest_write: Option<Duration>,
    sampled_at: Duration,
    samples: u32,
    slow_samples: u32,
    behind_samples: u32,
    /// This member's commit index at the last sample.
    commit: Index,
    /// Whether the commit index had advanced at the last sample.
    had_commit_advanced: bool,
    /// The leader's commit index at the last sample.
    leader_commit: Index,
    lagging_since: Option<Duration>,
    transferred_at: Option<Duration>,
    pub(crate) database: DatabaseActivity,
}

impl DiskMonitor {
    pub(crate) fn health(&self) -> DiskHealth {
        self.health
    }

    pub(crate) fn write_started(&mut self, now: Duration) {
        self.writing_since = Some(now);
    }

    pub(crate) fn write_finished(&mut self, now: Duration) {
        let took = self.writing_since.take().map(|start| now.saturating_sub(start));
        self.longest_write = self.longest_write.max(took);
    }

    /// Records that some member began or completed a leadership transfer.
    pub(crate) fn transferred(&mut self, now: Duration) {
        self.transferred_at = Some(now);
    }

    /// Updates the verdict. Returns whether this member should hand over its leadership now.
    pub(crate) fn sample(&mut self, now: Duration, status: &Status) -> bool {
        if now < self.sampled_at + SAMPLE_INTERVAL {
            return false;
        }
        self.sampled_at = now;
        self.samples = self.samples.wrapping_add(1);

        // The write in progress counts too, because a stalled disk finishes none.
        let running = self.writing_since.map(|start| now.saturating_sub(start));
        let finished = self.longest_write.take();
        let is_slow = running.max(finished) >= Some(SLOW_WRITE);
        let is_fast = finished.is_some() || self.samples.is_multiple_of(IDLE_SAMPLES);
        count(&mut self.slow_samples, is_slow, is_fast);
        self.health.is_slow = match self.slow_samples {
            0 => false,
            surplus => self.health.is_slow || surplus >= SLOW_SAMPLES,
        };

        let leader_commit = std::mem::replace(&mut self.leader_commit, status.leader_commit);
        let is_backlog_full = status.unsynced_bytes >= status.unsynced_bytes_max;
        let is_lagging = is_backlog_full || status.commit < leader_commit;

        // A member with a fast disk also lags while it catches up, and its requests then rightly wait.
        let may_still_be_slow = is_slow || (running.is_some() && !is_fast);
        self.lagging_since = match self.lagging_since {
            Some(since) if is_lagging && may_still_be_slow => Some(since),
            _ => (is_lagging && is_slow).then_some(now),
        };

        let has_lagged = |since| now >= since + REFUSE_AFTER;
        self.health.is_database_stalled = self.database.writing_for >= STALLED_COMMIT;
        self.health.is_refusing = self.is_apply_stalled() || self.lagging_since.is_some_and(has_lagged);

        self.should_hand_over(now, status)
    }

    fn is_apply_stalled(&self) -> bool {
        self.health.is_database_stalled && self.database.blocks_apply
    }

    /// An entry that is committed but not durable here was synced by a quorum of the followers. If that is still so a
    /// sample later, their disks are clearly better.
    fn should_hand_over(&mut self, now: Duration, status: &Status) -> bool {
        let commit = std::mem::replace(&mut self.commit, status.commit);
        let had_advanced = std::mem::replace(&mut self.had_commit_advanced, status.commit > commit);
        if status.role != Role::Leader {
            self.behind_samples = 0;
            return false;
        }

        let is_behind = status.persisted < commit;
        count(&mut self.behind_samples, is_behind, had_advanced);
        let stays_behind = is_behind && self.behind_samples >= BEHIND_SAMPLES;

        // A leader that cannot apply soon accepts no proposal, from any member.
        let is_backlogged = is_behind && status.unsynced_bytes >= status.unsynced_bytes_max / 2;
        let is_urgent = is_backlogged || self.is_apply_stalled();

        let has_paused = |pause| self.transferred_at.is_none_or(|transfer| now >= transfer + pause);
        (stays_behind && has_paused(TRANSFER_PAUSE)) || (is_urgent && has_paused(URGENT_TRANSFER_PAUSE))
    }
}

/// Counts a bad sample up, and a good one down.
fn count(surplus: &mut u32, is_bad: bool, is_good: bool) {
    if is_bad {
        *surplus = SAMPLES_MAX.min(*surplus + 1);
    } else if is_good {
        *surplus = surplus.saturating_sub(1);
    }
}

#[cfg(test)]
mod tests;
