//! The write-ahead log, in etcd's format.
//!
//! A log is a directory of segment files. A segment is a sequence of frames, each frame holds a record, and a running
//! CRC covers the records of all segments. [`Log`] appends and recovers; [`Records`] only reads.

pub(crate) mod entry;
mod log;
mod protobuf;
mod record;
mod records;
mod recovered;
mod removed;
mod repair;
mod segment;
mod tailer;
mod zero_fill;

pub use entry::{Metadata, SnapshotMark};
pub use etcd_types::ClusterId;
pub use log::{LockedLog, Log, Options};
pub use raft_types::{ConfState, Entry, EntryKind, HardState, Index, NodeId, Term};
pub use record::Record;
pub use records::{LocatedItem, LogItem, Records, valid_snapshots, valid_snapshots_from};
pub use recovered::{Recovered, SnapshotPoint, read};
pub use removed::RemovedSegment;
pub use tailer::{TailError, WalTailer};
pub use zero_fill::ZeroFillMode;

pub(crate) use protobuf::{Fields, Malformed, put_bytes, put_number};
pub(crate) use segment::parse_hex;

#[cfg(test)]
mod tests;
