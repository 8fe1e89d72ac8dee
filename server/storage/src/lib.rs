//! Durable storage: the database file in bbolt's format, the write-ahead log and raft snapshot files in etcd's formats,
//! and the disk interface below them.

pub mod disk;
mod fault;
pub mod raft_snapshot;
pub mod wal;

// The database file.
mod batch;
mod check;
mod copy;
mod free_list;
mod lookup;
pub mod page;
mod reader;
mod recover;
mod rewrite;
mod vacuum;
mod writer;

pub use batch::Batch;
pub use check::{CheckSummary, check, check_meta_and_free_list, describe_page};
pub use copy::BackupReader;
pub use fault::StorageError;
pub use lookup::ValueRef;
pub use page::key_prefix;
pub use reader::{Bucket, BucketRange, Committed};
pub use vacuum::Vacuum;
pub use writer::{PAGE_SIZE, SizeSteps, Store, open_read_only};
