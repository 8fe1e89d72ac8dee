//! The keys of `[storage]` for the quota, compaction and raft snapshots.

use super::load::Validator;
use super::raw::{CompactionMode, RawCompaction, RawStorage, span_of, spanned_or};
use super::spanned::Spanned;
use super::{ByteSize, TimeSpan};

pub(crate) const QUOTA_DEFAULT: ByteSize = ByteSize::from_gib(2);
/// The history that the default compaction keeps.
pub(crate) const RETENTION_DEFAULT: TimeSpan = TimeSpan::from_hours(1);
/// Smallest useful quota: the database file grows in steps of this size.
pub(crate) const QUOTA_MIN: ByteSize = ByteSize::from_mib(16);

/// Automatic compaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Compaction {
    Off,
    /// Removes history older than this.
    Periodic(TimeSpan),
    /// Keeps this many revisions.
    Revisions(u64),
}

pub(super) fn check_storage(raw: &RawStorage, validator: &mut Validator<'_>) -> (ByteSize, Compaction, u64) {
    let quota = spanned_or(raw.quota.as_ref(), QUOTA_DEFAULT);
    if quota < QUOTA_MIN {
        let message = format!("storage.quota = \"{quota}\" is too small; at least {QUOTA_MIN}");
        validator.reject(span_of(raw.quota.as_ref()), message);
    }
    let snapshot_count = spanned_or(raw.snapshot_count.as_ref(), 10_000);
    if snapshot_count == 0 {
        let message = "storage.snapshot_count must be at least 1".to_owned();
        validator.reject(span_of(raw.snapshot_count.as_ref()), message);
    }
    let compaction = check_compaction(raw.compaction.as_ref(), validator);
    (quota, compaction, snapshot_count)
}

fn check_compaction(raw: Option<&Spanned<RawCompaction>>, validator: &mut Validator<'_>) -> Compaction {
    let default = Compaction::Periodic(RETENTION_DEFAULT);
    let Some(raw) = raw else { return default };
    let span = Some(raw.span());
    let raw = raw.get_ref();
    let mode = raw.mode.unwrap_or(CompactionMode::Periodic);
    let mut refuse = |message: &str| {
        validator.reject(span.clone(), format!("storage.compaction: {message}"));
        default.clone()
    };
    match (mode, raw.retention, raw.revisions) {
        (CompactionMode::Periodic, retention, None) => {
            let retention = retention.unwrap_or(RETENTION_DEFAULT);
            if retention.as_millis() == 0 {
                return refuse("retention must not be zero; to keep all history write mode = \"off\"");
            }
            Compaction::Periodic(retention)
        }
        (CompactionMode::Revision, None, Some(revisions)) if revisions > 0 => Compaction::Revisions(revisions),
        (CompactionMode::Revision, _, _) => {
            refuse("mode = \"revision\" needs revisions = N, at least 1, and no retention")
        }
        (CompactionMode::Periodic, _, Some(_)) => {
            refuse("revisions needs mode = \"revision\"; mode = \"periodic\" uses retention")
        }
        (CompactionMode::Off, None, None) => Compaction::Off,
        (CompactionMode::Off, _, _) => refuse("mode = \"off\" allows neither retention nor revisions"),
    }
}
