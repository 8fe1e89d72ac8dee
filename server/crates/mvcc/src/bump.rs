//! Raises the revision of a database file that is restored into a new cluster.
//!
//! Clients of the old cluster may have seen revisions that the backup lacks. Those revisions must not be reused for
//! other content, so the file gets an empty record at a much higher revision, as with etcd's own tool. A compaction is
//! scheduled at the new revision, so that watches from an old revision fail with a compaction error.

use bytes::Bytes;
use storage::{Batch, Committed};

use crate::compaction::{META_BUCKET, SCHEDULED_MARK};
use crate::error::MvccError;
use crate::revision::{ChangePosition, RecordKey, Revision, encode_mark};
use crate::state::{KEY_BUCKET, decode_record_key};

/// The revision of the newest record of a file; 0 if there is none.
///
/// # Errors
/// When the file cannot be read, or the record's key is not a revision.
pub fn last_record_revision(committed: &Committed) -> Result<Revision, MvccError> {
    let Some(records) = committed.bucket(KEY_BUCKET)? else {
        return Ok(Revision(0));
    };
    match records.last()? {
        Some((key, _)) => Ok(decode_record_key(&key)?.position.revision),
        None => Ok(Revision(0)),
    }
}

/// Makes `revision` the current revision and schedules a compaction at it. `revision` must be higher than every
/// revision in the file.
pub fn bump_revision(revision: Revision, batch: &mut Batch) {
    let (key, length) = RecordKey::live(ChangePosition::first(revision)).encode();
    let key = Bytes::copy_from_slice(&key[..length]);
    batch.put(KEY_BUCKET, key, Bytes::new());
    let mark = Bytes::copy_from_slice(&encode_mark(revision));
    batch.put(META_BUCKET, SCHEDULED_MARK.into(), mark);
}
