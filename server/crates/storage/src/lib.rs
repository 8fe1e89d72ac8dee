//! Durable storage: the database file in bbolt's format, the write-ahead log and raft snapshot files in etcd's formats,
//! and the disk interface below them.

pub mod disk;
mod error;
pub mod raft_snapshot;
pub mod wal;

// The database file.
mod backup_reader;
mod batch;
mod batch_lookup;
mod check;
mod defrag;
mod free_list;
pub mod page;
mod page_map;
mod reader;
mod recover;
mod rewrite;
mod writer;

pub use backup_reader::BackupReader;
pub use batch::Batch;
pub use batch_lookup::ValueRef;
pub use check::{CheckSummary, check, check_meta_and_free_list, check_tree, describe_page};
pub use defrag::DefragPass;
pub use error::{DAMAGE_ADVICE, StorageError, without_advice};
pub use page::key_prefix;
pub use page_map::CheckpointId;
pub use reader::{Bucket, BucketRange, Committed};
pub use writer::{PAGE_SIZE, SizeSteps, Store, open_read_only};
