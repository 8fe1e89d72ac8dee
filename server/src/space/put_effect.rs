//! What the limits on space need to know about a put.

use mvcc::{MvccError, View};
use proto::etcdserverpb::PutRequest;

use super::essential_keys::is_essential;

/// An update that adds no more than this does not count as growth: counters and timestamps vary in length.
const SMALL_GROWTH_BYTES: u64 = 256;

/// What a put does to the current keys and values.
pub(super) struct PutEffect<'p> {
    pub(super) key: &'p [u8],
    pub(super) added: u64,
    /// Whether the key exists, and grows by [`SMALL_GROWTH_BYTES`] at most.
    pub(super) is_small: bool,
    /// Whether it is a small addition to a key that has not changed since the last compaction. That is how Kubernetes
    /// marks an object for deletion.
    pub(super) is_deletion_mark: bool,
    pub(super) is_essential: bool,
}

impl<'p> PutEffect<'p> {
    pub(super) fn of(view: &View, put: &'p PutRequest) -> Result<PutEffect<'p>, MvccError> {
        let before = view.current_record(&put.key)?;
        let bytes = (put.key.len() + put.value.len()) as u64;
        let added = bytes.saturating_sub(before.map_or(0, |record| record.bytes));

        let is_small = before.is_some() && added <= SMALL_GROWTH_BYTES;
        let is_unchanged_since_compaction = before.map(|record| record.revision) <= view.compact_revision();
        Ok(PutEffect {
            key: &put.key,
            added,
            is_small,
            is_deletion_mark: is_small && added > 0 && is_unchanged_since_compaction,
            is_essential: is_essential(&put.key, bytes),
        })
    }
}
