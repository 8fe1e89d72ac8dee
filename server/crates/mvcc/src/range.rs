//! Range queries and their results.

use std::num::NonZeroUsize;

use bytes::Bytes;

use crate::record::{KeyValue, LeaseId};
use crate::revision::Revision;

/// A contiguous range of keys, in byte order.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum KeyRange {
    /// A single key.
    Single(Bytes),
    /// Keys from `from` (inclusive) to `to` (exclusive). Empty if `to <= from`.
    Range {
        /// The inclusive lower bound.
        from: Bytes,
        /// The exclusive upper bound.
        to: Bytes,
    },
    /// All keys greater than or equal to this one.
    From(Bytes),
    /// All keys that a client can use, that is, all except the empty key.
    All,
}

impl KeyRange {
    /// Whether the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            KeyRange::Single(only) => only == key,
            KeyRange::Range { from, to } => &from[..] <= key && key < &to[..],
            KeyRange::From(from) => &from[..] <= key,
            KeyRange::All => !key.is_empty(),
        }
    }
}

/// Returns the lease that a key has in the state that is read. With it, a query without values needs no records.
pub type LeaseLookup<'a> = &'a dyn Fn(&[u8]) -> Option<LeaseId>;

/// A query for the keys of a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeQuery {
    /// The keys to read.
    pub keys: KeyRange,
    /// The revision to read at; `None` means the current one.
    pub revision: Option<Revision>,
    /// Maximum number of pairs to return.
    pub limit: Option<NonZeroUsize>,
    /// What to return.
    pub content: RangeContent,
    /// Revision bounds that the returned pairs must satisfy.
    pub filters: RevisionFilters,
    /// The field to sort by.
    pub sort_by: SortBy,
    /// The sort order.
    pub order: RangeOrder,
}

impl RangeQuery {
    /// A query for all pairs of `keys` at the current revision, sorted by key.
    pub fn new(keys: KeyRange) -> RangeQuery {
        RangeQuery {
            keys,
            revision: None,
            limit: None,
            content: RangeContent::Pairs,
            filters: RevisionFilters::default(),
            sort_by: SortBy::Key,
            order: RangeOrder::Unspecified,
        }
    }

    /// Whether the query requests the pairs or the keys of a multi-key range, unfiltered and in key order.
    pub fn is_list(&self) -> bool {
        !matches!(self.keys, KeyRange::Single(_))
            && self.content != RangeContent::CountOnly
            && !self.filters.is_set()
            && self.sort_by == SortBy::Key
            && self.order != RangeOrder::Descending
    }
}

/// What a range query returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RangeContent {
    /// Pairs with their values.
    #[default]
    Pairs,
    /// Pairs with empty values.
    KeysOnly,
    /// Only the count. Limit, filters and order have no effect.
    CountOnly,
}

/// Bounds on a pair's revisions. Pairs outside the bounds are not returned, but are still counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RevisionFilters {
    /// Minimum revision of the last change.
    pub mod_revision_min: Option<Revision>,
    /// Maximum revision of the last change.
    pub mod_revision_max: Option<Revision>,
    /// Minimum revision of the creation.
    pub create_revision_min: Option<Revision>,
    /// Maximum revision of the creation.
    pub create_revision_max: Option<Revision>,
}

impl RevisionFilters {
    /// Whether any bound is set.
    pub fn is_set(&self) -> bool {
        *self != RevisionFilters::default()
    }

    /// Whether a pair is inside all bounds.
    pub fn matches(&self, pair: &KeyValue) -> bool {
        self.matches_revisions(pair.create_revision, pair.mod_revision)
    }

    pub(crate) fn matches_revisions(&self, created: Revision, modified: Revision) -> bool {
        let inside = |value, min: Option<Revision>, max: Option<Revision>| {
            min.is_none_or(|min| value >= min) && max.is_none_or(|max| value <= max)
        };
        inside(modified, self.mod_revision_min, self.mod_revision_max)
            && inside(created, self.create_revision_min, self.create_revision_max)
    }
}

/// The field by which the result is sorted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SortBy {
    /// The key, by bytes.
    #[default]
    Key,
    /// The number of changes since creation.
    Version,
    /// The revision of creation.
    CreateRevision,
    /// The revision of the last change.
    ModRevision,
    /// The value, by bytes.
    Value,
}

/// The order of the result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RangeOrder {
    /// Ascending. With a limit, no filter, and a sort field other than the key, only the first `limit + 1` pairs by key
    /// are sorted and then truncated.
    #[default]
    Unspecified,
    /// Ascending, over the whole range.
    Ascending,
    /// Descending, over the whole range.
    Descending,
}

/// The result of a [`RangeQuery`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeResult {
    /// The pairs, in the requested order.
    pub pairs: Vec<KeyValue>,
    /// Number of keys in the range, regardless of limit and filters.
    pub count: u64,
    /// Whether there are more pairs than the limit.
    pub more: bool,
    /// The store's revision at the time of the read, not the requested revision.
    pub revision: Revision,
}

/// The encoded pairs of a range, in key order; see [`RangeResult`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordList<'v> {
    /// The encoded `mvccpb.KeyValue` of each pair.
    pub records: Vec<&'v [u8]>,
    /// Number of keys in the range, regardless of the limit.
    pub count: u64,
    /// Whether there are more pairs than the limit.
    pub more: bool,
    /// The store's revision at the time of the read.
    pub revision: Revision,
}
