//! The log archive: the committed entries of the log, beside the backups. A backup and the entries after it give the
//! data of any later second.
//!
//! Each incarnation of a cluster has a directory `log/CLUSTER-INCARNATION` of segments. A segment is written once and never
//! changed. Its content is what the member sends (`holdfastpb.PastLogResponse`, each message with its length before it),
//! compressed with gzip. Its name has everything that is needed to tell what can be restored, so a listing suffices.

mod chain;
mod segment;
mod storage;
mod writer;

pub(crate) use chain::SegmentChain;
pub(crate) use segment::Segment;
pub(crate) use storage::{ArchiveStore, open};
pub(crate) use writer::SegmentWriter;
