//! The rule of the quota guard:
//!
//! > Below the quota, the guard refuses nothing. At the quota, a reserve of a quarter opens. There, a put is refused if
//! > the directories of its key have together grown by more than three times the space that is left for growth.
//!
//! Switches share a packet buffer in this way (dynamic thresholds; Choudhury and Hahne, 1998). The writer that grows
//! most is stopped first, and the space that it leaves is room for the others.
//!
//! The leader scans the store, and replicates the sizes. Each member adds the writes that it has applied since that
//! scan, so the figures are current, and the same on all members.

use std::sync::Arc;

use mvcc::{Event, MvccError, ReadError, Revision, View};
use proto::holdfastpb::{QuotaRecord, StoreSizes};

use super::directories::{Directory, DirectoryTable, Size, directories_of};
use super::essential_keys::is_essential;
use super::put_effect::PutEffect;

/// All growth ends at this percentage of the quota. The rest of the reserve is for updates.
const GROWTH_END_PERCENT: u64 = 120;
pub(super) const FACTOR: u64 = 3;
/// The scans begin here, so that early compactions can keep the store below its quota.
const LOW_SPACE_PERCENT: u64 = 70;
/// The history of a directory may double before it counts as grown, by at most the store's size divided by this.
const VARIATION_DIVISOR: u64 = 50;
/// Twice the entries that may wait to be applied. Reading this many records takes milliseconds.
pub(super) const COUNTED_RECORDS_MAX: usize = 10_000;

/// The configured quota in bytes, and the amounts that follow from it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Quota(pub(super) u64);

impl Quota {
    pub(super) fn percent(self, percent: u64) -> u64 {
        u64::try_from(u128::from(self.0) * u128::from(percent) / 100).unwrap_or(u64::MAX)
    }

    /// Below this, the store has ample room and the guard does nothing.
    pub(crate) fn low_space(self) -> u64 {
        self.percent(LOW_SPACE_PERCENT)
    }

    /// The space above the quota. NOSPACE is raised at its end.
    pub(crate) fn reserve(self) -> u64 {
        self.0 / 4
    }

    /// The space that is left for growth.
    pub(super) fn left(self, used: u64) -> u64 {
        self.percent(GROWTH_END_PERCENT).saturating_sub(used)
    }

    /// How much the essential keys may grow, and how far small additions may pass the end of all growth.
    fn tolerance(self) -> u64 {
        self.reserve() / 10
    }
}

/// Whether a member with `used` bytes in use refuses a put. Without a current scan, only the end of all growth applies.
pub(super) fn refuses(quota: Quota, used: u64, growth: Option<&Growth>, put: &PutEffect<'_>) -> bool {
    // Any client can give its keys the names of essential ones, so their exemption is bounded.
    let is_exempt = put.is_essential && growth.is_none_or(|growth| growth.of_essential_keys() <= quota.tolerance());
    if used < quota.0 || is_exempt {
        return false;
    }

    // Many small additions fill a store too, so they end halfway through the space for updates.
    let allows_small_additions = used < quota.percent(GROWTH_END_PERCENT) + quota.tolerance();
    let is_update = put.is_small && (put.added == 0 || allows_small_additions);
    if quota.left(used) == 0 && !is_update {
        return true;
    }

    let Some(growth) = growth else {
        return false;
    };

    // Updates add little but history, so a directory that has grown by new keys can still update its old ones.
    let (grown, allowed) = (growth.sum(directories_of(put.key)), growth.allowance(quota));
    if is_update {
        grown.history > allowed.history
    } else {
        grown.total > allowed.total
    }
}

/// The leader's last scan, and the writes since.
pub(super) struct Growth {
    pub(super) record: Arc<QuotaRecord>,
    pub(super) baseline: StoreSizes,
    pub(super) scan: StoreSizes,
    baseline_sizes: DirectoryTable,
    /// The sizes of the scan, with the writes up to `counted`.
    pub(super) sizes: DirectoryTable,
    counted: Revision,
    written: u64,
    essential_written: u64,
}

impl Growth {
    /// The growth at the time of the scan; `None` if the record is empty.
    pub(super) fn new(record: &Arc<QuotaRecord>) -> Option<Growth> {
        let (baseline, scan) = (record.baseline.clone()?, record.latest.clone()?);
        Some(Growth {
            record: record.clone(),
            baseline_sizes: DirectoryTable::from_record(&baseline.directories),
            sizes: DirectoryTable::from_record(&scan.directories),
            counted: Revision(scan.revision),
            written: 0,
            essential_written: 0,
            baseline,
            scan,
        })
    }

    /// Adds the writes that are not counted yet. They are read from the history, so a restart or a snapshot loses none.
    ///
    /// Writes wait meanwhile, and a scan can be days old after a restart or reload. So a call ends with the revision in
    /// which it reaches [`COUNTED_RECORDS_MAX`]. Later calls continue, until the record is replaced or expires.
    pub(super) fn count_writes(&mut self, view: &View) -> Result<(), MvccError> {
        let first = self.counted.max(view.compact_revision().unwrap_or_default()).next();
        let events = match view.history(first) {
            Ok(events) => events,
            Err(ReadError::Rejected(error)) => unreachable!("the revision is after the last compaction: {error}"),
            Err(ReadError::Fatal(error)) => return Err(error),
        };

        for (number, event) in events.enumerate() {
            let Event { position, pair, .. } = event?;
            let begins_revision = position.revision > self.counted;
            if number >= COUNTED_RECORDS_MAX && begins_revision {
                return Ok(());
            }
            self.counted = position.revision;

            let bytes = (pair.key().len() + pair.value().len()) as u64;
            let size = Size::of_record(bytes, pair.version > 1);
            self.sizes.add_record(pair.key(), size);
            self.written += size.total;
            if is_essential(pair.key(), bytes) {
                self.essential_written += size.total;
            }
        }

        self.counted = view.revision();
        Ok(())
    }

    /// The bytes in use, without the history that an early compaction would remove.
    pub(super) fn used(&self) -> u64 {
        self.scan.used + self.written
    }

    /// By how much the directories of a key may grow together. Updates may use the whole reserve.
    pub(super) fn allowance(&self, quota: Quota) -> Size {
        let total = if self.used() < quota.0 {
            u64::MAX
        } else {
            FACTOR * quota.left(self.used())
        };
        Size {
            total,
            history: total.max((quota.0 + quota.reserve()).saturating_sub(self.used())),
        }
    }

    /// The growth of each directory of a path.
    pub(super) fn along<'k>(&self, path: impl Iterator<Item = Directory<'k>>) -> impl Iterator<Item = Size> {
        path.map(move |directory| {
            let (now, then) = (self.sizes.get(directory), self.baseline_sizes.get(directory));

            // No client is perfectly steady. Its variation would count at each depth, and lower the allowance too.
            let variation = then.history.min(self.baseline.used / VARIATION_DIVISOR);
            Size {
                total: now.total.saturating_sub(then.total),
                history: now.history.saturating_sub(then.history + variation),
            }
        })
    }

    pub(super) fn sum<'k>(&self, path: impl Iterator<Item = Directory<'k>>) -> Size {
        self.along(path).fold(Size::default(), |sum, growth| sum + growth)
    }

    fn of_essential_keys(&self) -> u64 {
        (self.scan.essential + self.essential_written).saturating_sub(self.baseline.essential)
    }

    /// Only a scan notices that history has aged or was compacted, so a steady client seems to grow between two scans.
    /// They are frequent enough that this takes at most a third of its allowance.
    pub(super) fn is_scan_due(&self, quota: Quota, view: &View) -> bool {
        let interval = (quota.left(self.scan.used) / 8).clamp(quota.percent(1) / 4, quota.percent(2));
        let is_compacted_beyond_scan = view.compact_revision() > Some(Revision(self.scan.horizon));
        self.written > interval || is_compacted_beyond_scan
    }
}
