//! The leader's scan of the store, which yields the next record of the quota guard.

use mvcc::{MvccError, RecordAge, Revision, View};
use proto::holdfastpb::{QuotaRecord, StoreSizes};

use super::directories::{DirectoryTable, Size};
use super::essential_keys::is_essential;
use super::rule::Quota;
use super::used_bytes;

/// For each depth. A directory with less than this share of the quota is recorded only as part of its parent.
const RECORDED_DIRECTORIES_MAX: u64 = 200;
/// Early compactions aim to keep the store below this percentage of the quota, because writes continue between scans.
const COMPACTION_TARGET_PERCENT: u64 = 96;

pub(crate) struct Scan {
    pub(crate) record: QuotaRecord,
    /// The horizon, if a compaction there frees more than half as much as is left below the target.
    pub(crate) early_compaction: Option<Revision>,
}

/// Reads the whole store at the Unix time `second`. `horizon` is the revision of an early compaction, if one is possible.
///
/// The sizes leave out what that compaction would remove. So a steady rate of writes gives a steady size, whenever the
/// compactions run.
pub(crate) fn scan(
    quota: Quota,
    view: &View,
    before: &QuotaRecord,
    horizon: Option<Revision>,
    second: u64,
) -> Result<Scan, MvccError> {
    let horizon = horizon
        .max(view.compact_revision())
        .unwrap_or_default()
        .min(view.revision());

    let mut directories = DirectoryTable::default();
    let (mut essential, mut obsolete, mut compacted) = (0, 0, 0);
    view.for_each_record(b"", Some(horizon), |record| {
        let is_recent_update = record.version > 1 && record.revision > horizon;
        let size = Size::of_record(record.bytes, is_recent_update);
        match record.age {
            RecordAge::Compacted => compacted += size.total,
            RecordAge::Obsolete => obsolete += size.total,
            RecordAge::Current | RecordAge::Past => {
                directories.add_record(record.key, size);
                if is_essential(record.key, record.bytes) {
                    essential += size.total;
                }
            }
        }
    })?;

    // Records that a running compaction has yet to delete count as free already.
    let used = used_bytes(view).saturating_sub(compacted);
    let latest = StoreSizes {
        revision: view.revision().0,
        horizon: horizon.0,
        second,
        used: used.saturating_sub(obsolete),
        essential,
        directories: directories.to_record(quota.0.max(used) / RECORDED_DIRECTORIES_MAX),
    };

    // The baseline is the last scan below the quota. The first one above it could come after a fast client's growth.
    let baseline = match &before.baseline {
        Some(baseline) if latest.used >= quota.0 && before.quota == quota.0 => baseline.clone(),
        _ => latest.clone(),
    };

    let left = quota.percent(COMPACTION_TARGET_PERCENT).saturating_sub(used);
    let is_compaction_useful = obsolete > left.max(quota.percent(1)) / 2;
    Ok(Scan {
        record: QuotaRecord {
            baseline: Some(baseline),
            latest: Some(latest),
            quota: quota.0,
        },
        early_compaction: is_compaction_useful.then_some(horizon),
    })
}
