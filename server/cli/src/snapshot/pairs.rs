//! Reads the keys of a backup.

use std::any::Any;
use std::num::NonZeroUsize;
use std::ops::RangeInclusive;
use std::path::Path;

use holdfast_server::for_tools::wire;
use mvcc::{RangeQuery, Revision, View};
use proto::etcdserverpb::{RangeRequest, RangeResponse};
use state_machine::key_range;
use storage::disk::real::RealDisk;
use storage::open_read_only;

use super::file::{ADVICE, SnapshotFile};
use crate::CommandError;

/// A verified backup, open for reading.
pub(crate) struct SnapshotKeys {
    view: View,
    _lock: Box<dyn Any>,
}

impl SnapshotKeys {
    pub(crate) fn open(path: &Path) -> Result<SnapshotKeys, CommandError> {
        let file = SnapshotFile::open(&RealDisk, path)?;
        if !file.has_hash() {
            return Err(CommandError::data(format!(
                "{} has no hash at its end: it is truncated or not a snapshot; {ADVICE}",
                path.display()
            )));
        }
        file.check_hash()?;
        let (committed, lock) = open_read_only(&RealDisk, path)?;
        storage::check(&committed)?;
        Ok(SnapshotKeys {
            view: mvcc::Store::open(committed)?.store.view(),
            _lock: Box::new(lock),
        })
    }

    /// The revisions that can be read.
    pub(crate) fn revisions(&self) -> RangeInclusive<i64> {
        let oldest = self.view.compact_revision().map_or(1, |revision| revision.0.max(1));
        oldest..=self.view.revision().0
    }

    /// Answers a request for a page of keys at one of those revisions.
    pub(crate) fn page(&self, request: RangeRequest) -> Result<RangeResponse, CommandError> {
        let query = RangeQuery {
            revision: Some(Revision(request.revision)),
            limit: usize::try_from(request.limit).ok().and_then(NonZeroUsize::new),
            ..RangeQuery::new(key_range(request.key, request.range_end))
        };
        let range = self.view.range(&query);
        let range = range.map_err(|error| CommandError::data(format!("{error}; {ADVICE}")))?;
        Ok(RangeResponse {
            kvs: range.pairs.iter().map(wire::key_value).collect(),
            more: range.more,
            ..RangeResponse::default()
        })
    }
}
