//! Keeps a compaction within the quota.
//!
//! A commit copies each page that loses a record, and the old page is reused only two commits later, once no reader
//! needs it. So near the quota a compaction copies little in each commit, and waits for readers of old states.

use crate::store::Store;

/// The copies of four batches exist at once: the current one, the one that is being written, and the two that the meta
/// pages refer to. Together they get half of the space that is left.
const BATCHES_IN_SPACE_LEFT: u64 = 8;
/// A batch may always copy `quota / BATCHES_MAX` bytes, because a full store needs its compaction most.
const BATCHES_MAX: u64 = 500;
/// Besides its records, a batch copies a few pages of checksums. That matters only with a quota of some megabytes.
const CHECKSUM_BYTES_PER_BATCH: u64 = 3 * storage::PAGE_SIZE as u64;

impl Store {
    /// Sets the size beyond which compactions must not grow the file; `None` for no limit.
    pub fn set_quota(&mut self, quota: Option<u64>) {
        self.compaction.quota = quota;
    }

    /// Whether the compaction should pause, because readers hold the pages that it needs for its copies. Only a commit
    /// notices that they have finished.
    pub fn is_compaction_blocked_by_readers(&self) -> bool {
        let (Some(quota), Some(_)) = (self.compaction.quota, self.compacting_revision()) else {
            return false;
        };
        let needed = quota / BATCHES_MAX * BATCHES_IN_SPACE_LEFT;
        let is_space_low = self.space_left(quota) < needed + CHECKSUM_BYTES_PER_BATCH * BATCHES_IN_SPACE_LEFT;
        is_space_low && self.committed().size_held_by_readers() > needed
    }

    /// How many more bytes the compaction may copy in the current batch.
    pub(crate) fn copy_allowance(&self) -> u64 {
        let Some(quota) = self.compaction.quota else {
            return u64::MAX;
        };
        let per_batch = (self.space_left(quota) / BATCHES_IN_SPACE_LEFT).max(quota / BATCHES_MAX + 1);
        per_batch.saturating_sub(self.compaction.copied_bytes)
    }

    fn space_left(&self, quota: u64) -> u64 {
        quota.saturating_sub(self.committed().size_in_use() + self.committed().size_held_by_readers())
    }
}
