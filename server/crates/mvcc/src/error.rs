//! Errors: unreadable revisions and store failures.

use storage::DAMAGE_ADVICE;

use crate::record::MalformedRecord;
use crate::revision::{ChangePosition, Revision};

/// The requested revision cannot be read. The messages are etcd's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RevisionError {
    /// The revision is older than the last compaction, or was compacted already.
    #[error("mvcc: required revision has been compacted")]
    Compacted {
        /// The oldest revision that can still be read.
        oldest: Revision,
    },
    /// The revision is newer than the current one.
    #[error("mvcc: required revision is a future revision")]
    FutureRevision {
        /// The current revision.
        current: Revision,
    },
}

/// The store failed: the file cannot be read, or holds data that no correct writer produces.
#[derive(Debug, thiserror::Error)]
pub enum MvccError {
    /// The storage failed.
    #[error(transparent)]
    Storage(#[from] storage::StorageError),
    /// The file has checksums of records, so it has had this bucket too.
    #[error("bucket {0} is missing; {DAMAGE_ADVICE}")]
    MissingBucket(&'static str),
    /// A key of bucket `key` or a compaction mark of bucket `meta` is invalid.
    #[error("bucket {bucket} contains the entry {entry}, which {what}; {DAMAGE_ADVICE}")]
    InvalidEntry {
        /// The bucket.
        bucket: &'static str,
        /// The entry's key, in printable form.
        entry: String,
        /// What is wrong with the entry.
        what: &'static str,
    },
    /// A record of bucket `key` cannot be decoded.
    #[error("the record at revision {position} cannot be read: {source}; {DAMAGE_ADVICE}")]
    InvalidRecord {
        /// Position of the record in the history.
        position: ChangePosition,
        /// What is wrong with the record.
        source: MalformedRecord,
    },
    /// A record's key is not the one that the index has for it.
    #[error("the key in the record at revision {position} has changed on disk; {DAMAGE_ADVICE}")]
    ChangedKey {
        /// Position of the record in the history.
        position: ChangePosition,
    },
    /// A record differs from its checksum. Other records can still be read.
    #[error("the record at revision {position} has changed on disk, and is not served; {DAMAGE_ADVICE}")]
    ChangedRecord {
        /// Position of the record in the history.
        position: ChangePosition,
    },
    /// The index refers to a record that does not exist.
    #[error("the record at revision {position} is missing; {DAMAGE_ADVICE}")]
    MissingRecord {
        /// Position of the missing record in the history.
        position: ChangePosition,
    },
}

/// Why a read failed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The request was rejected.
    #[error(transparent)]
    Rejected(#[from] RevisionError),
    /// The store failed.
    #[error(transparent)]
    Fatal(#[from] MvccError),
}

impl From<storage::StorageError> for ReadError {
    fn from(error: storage::StorageError) -> ReadError {
        ReadError::Fatal(error.into())
    }
}
