//! The two compaction marks in bucket `meta`.

use storage::{Batch, Bucket, Committed};

use crate::compaction::{FINISHED_MARK, META_BUCKET, SCHEDULED_MARK};
use crate::error::MvccError;
use crate::revision::{RecordKey, Revision};

/// How far the compactions of a file have come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CompactionMarks {
    /// The revision of the last compaction that has begun.
    pub scheduled: Option<Revision>,
    /// The revision of the last one that has ended.
    pub finished: Option<Revision>,
}

impl CompactionMarks {
    /// The marks in the file.
    ///
    /// # Errors
    /// When the file cannot be read, or a mark is not a revision.
    pub fn read(committed: &Committed) -> Result<CompactionMarks, MvccError> {
        let meta = committed.bucket(META_BUCKET)?;
        Ok(CompactionMarks {
            scheduled: read_mark(meta.as_ref(), SCHEDULED_MARK)?,
            finished: read_mark(meta.as_ref(), FINISHED_MARK)?,
        })
    }

    /// Takes the marks that `batch` writes.
    pub fn follow(&mut self, batch: &Batch) {
        for (key, value) in batch.changes(META_BUCKET) {
            let revision = || Some(RecordKey::decode(value.as_ref()?)?.position.revision);
            if key == SCHEDULED_MARK {
                self.scheduled = revision();
            } else if key == FINISHED_MARK {
                self.finished = revision();
            }
        }
    }

    /// The revision of the last compaction, which need not have finished.
    pub fn latest(self) -> Option<Revision> {
        self.scheduled.max(self.finished)
    }
}

fn read_mark(meta: Option<&Bucket>, name: &'static str) -> Result<Option<Revision>, MvccError> {
    let Some(meta) = meta else { return Ok(None) };
    let Some(mark) = meta.get(name.as_bytes())? else {
        return Ok(None);
    };
    match RecordKey::decode(&mark) {
        Some(key) => Ok(Some(key.position.revision)),
        None => Err(MvccError::InvalidEntry {
            bucket: META_BUCKET,
            entry: name.to_owned(),
            what: "does not hold a revision",
        }),
    }
}
