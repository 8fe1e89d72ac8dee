//! The log archive: the committed Raft log entries, stored next to the backups. Replaying the entries onto a backup
//! restores the data at any later point in time, to the second.
//!
//! Each incarnation of a cluster has a directory of segments, `log/CLUSTER-INCARNATION`. Segments are immutable. A
//! segment holds the messages that the member sends (length-prefixed `holdfastpb.PastLogResponse`), compressed with
//! gzip. Segment names carry all the metadata needed to determine the restorable times, so listing the directory is
//! enough for that.

mod chain;
pub(crate) mod format_v2;
mod read_only;
mod segment;
mod storage;

pub(crate) use chain::SegmentChain;
#[cfg(test)]
pub(crate) use chain::tests::after as segment_after;
pub(crate) use read_only::is_read_only;
pub(crate) use segment::{EntryChecksum, Segment, SegmentChecksum};
pub(crate) use storage::{ArchiveStore, open};

/// Once no change has arrived for this long, segments are written only once per this interval.
pub(crate) const IDLE_INTERVAL: std::time::Duration = std::time::Duration::from_secs(60);
