//! Executes range queries. The index selects the keys, and only their records are read.

use std::cmp::Ordering;
use std::ops::{ControlFlow, Range};

use bytes::BytesMut;

use crate::error::{MvccError, ReadError};
use crate::history::{KeyHistory, KeyMetadata};
use crate::key_block::KeyParts;
use crate::key_index::Direction;
use crate::located::{LocatedKey, LocatedKeys};
use crate::range::{
    KeyRange, LeaseLookup, RangeContent, RangeOrder, RangeQuery, RangeResult, RecordList, RevisionFilters, SortBy,
};
use crate::record::{KeyValue, RecordFields};
use crate::revision::{ChangePosition, Revision};
use crate::state::{RecordRef, StoreState, decode_pair};

/// The usual size of a record besides its key and value.
const METADATA_BYTES: usize = 24;

/// One query on one state.
pub(crate) struct RangeRead<'s, 'q> {
    state: &'s StoreState,
    query: &'q RangeQuery,
    lease_of: Option<LeaseLookup<'q>>,
    at: Revision,
    current: Revision,
    limit: usize,
    needs_values: bool,
    /// The index may have taken wrong numbers from a damaged record.
    trusts_index: bool,
}

impl<'s, 'q> RangeRead<'s, 'q> {
    /// Fails if the query's revision is not readable.
    pub(crate) fn new(
        state: &'s StoreState,
        query: &'q RangeQuery,
        current: Revision,
        lease_of: Option<LeaseLookup<'q>>,
    ) -> Result<RangeRead<'s, 'q>, ReadError> {
        Ok(RangeRead {
            state,
            query,
            lease_of,
            at: state.resolve_revision(query.revision, current)?,
            current,
            limit: query.limit.map_or(usize::MAX, |limit| limit.get()),
            needs_values: query.content != RangeContent::KeysOnly || query.sort_by == SortBy::Value,
            trusts_index: !state.quarantine.has_records(),
        })
    }

    pub(crate) fn result(&self) -> Result<RangeResult, ReadError> {
        let query = self.query;
        if let (KeyRange::Single(key), RangeContent::Pairs, false) =
            (&query.keys, query.content, query.filters.is_set())
        {
            let pair = self.state.get(key, self.at)?;
            return Ok(RangeResult {
                count: u64::from(pair.is_some()),
                pairs: pair.into_iter().collect(),
                more: false,
                revision: self.current,
            });
        }

        let count = self.state.index.count(&query.keys, self.at);
        let mut result = RangeResult {
            pairs: Vec::new(),
            count,
            more: false,
            revision: self.current,
        };
        if query.content == RangeContent::CountOnly || count == 0 {
            return Ok(result);
        }

        // Without filters, the count shows whether there are more. With them, a further pair does.
        let is_filtered = query.filters.is_set();
        let plan = QueryPlan::for_query(query);
        let candidates = match plan {
            QueryPlan::FirstByKey(direction) => {
                self.first_keys(direction, self.limit.saturating_add(is_filtered.into()))
            }
            QueryPlan::SortFirstByKey => self.first_keys(Direction::Ascending, self.limit.saturating_add(1)),
            QueryPlan::SortAll => self.sort_candidates(),
        };
        result.pairs = self.pairs(&candidates)?;
        result.more = count > self.limit as u64;
        if is_filtered {
            result.pairs.retain(|pair| query.filters.matches(pair));
            result.more = result.pairs.len() > self.limit;
        }
        if !matches!(plan, QueryPlan::FirstByKey(_)) {
            sort(&mut result.pairs, query.sort_by, query.order);
        }
        result.pairs.truncate(self.limit);

        if query.content == RangeContent::KeysOnly && self.needs_values {
            for pair in &mut result.pairs {
                *pair = pair.without_value();
            }
        }
        Ok(result)
    }

    /// See [`View::records`](crate::View::records).
    pub(crate) fn records(&self, buffer: &'s mut BytesMut) -> Result<RecordList<'s>, ReadError> {
        let count = self.state.index.count(&self.query.keys, self.at);
        let keys = self.first_keys(Direction::Ascending, self.limit);
        let records = if self.needs_values {
            self.read_verified(&keys, |located, record| {
                let (bytes, position) = (record.bytes(), located.position);
                let key = RecordFields::check(bytes).map_err(|source| MvccError::InvalidRecord { position, source })?;
                located.check(key)?;
                Ok(bytes)
            })?
        } else {
            let spans = self.encode_without_values(&keys, buffer)?;
            let buffer: &[u8] = buffer;
            spans.into_iter().map(|span| &buffer[span]).collect()
        };
        Ok(RecordList {
            records,
            count,
            more: count > self.limit as u64,
            revision: self.current,
        })
    }

    /// The first keys of the range that may pass the filters, until `wanted` of them certainly do.
    fn first_keys(&self, direction: Direction, wanted: usize) -> LocatedKeys {
        let (mut keys, mut certain) = (LocatedKeys::default(), 0);
        let is_filtered = self.query.filters.is_set();
        self.walk(direction, |key, position, history| {
            let passes = if is_filtered {
                self.passes_filters(position, history)
            } else {
                Some(true)
            };
            if passes != Some(false) {
                self.add(&mut keys, key, position, history);
            }
            certain += usize::from(passes == Some(true));
            if certain < wanted {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        keys
    }

    /// The keys that may be among the first `limit + 1` results of a sorted query, in key order. The index excludes
    /// most others, so that the owner of a lock, for example, is found without reading the records of all waiters.
    fn sort_candidates(&self) -> LocatedKeys {
        let rank = |position, history: &KeyHistory| {
            if !matches_mod_revision(&self.query.filters, position) {
                return Rank::Excluded;
            }
            self.metadata(position, history)
                .map_or(Rank::Unknown, |metadata| Rank::of(&metadata, self.query))
        };

        // Keys of the same rank are sorted by key, so each rank is paired with the key's ordinal number.
        let mut last = (i64::MAX, usize::MAX);
        if self.query.limit.is_some() && self.query.sort_by != SortBy::Value {
            let (mut ranks, mut ordinal) = (Vec::new(), 0);
            self.walk(Direction::Ascending, |_, position, history| {
                ordinal += 1;
                if let Rank::Known(rank) = rank(position, history) {
                    ranks.push((rank, ordinal));
                }
                ControlFlow::Continue(())
            });
            if ranks.len() > self.limit {
                last = *ranks.select_nth_unstable(self.limit).1;
            }
        }

        let (mut candidates, mut ordinal) = (LocatedKeys::default(), 0);
        self.walk(Direction::Ascending, |key, position, history| {
            ordinal += 1;
            let is_candidate = match rank(position, history) {
                Rank::Excluded => false,
                Rank::Known(rank) => (rank, ordinal) <= last,
                Rank::Unknown => true,
            };
            if is_candidate {
                self.add(&mut candidates, key, position, history);
            }
            ControlFlow::Continue(())
        });
        candidates
    }

    fn walk(
        &self,
        direction: Direction,
        visit: impl FnMut(KeyParts<'_>, ChangePosition, &KeyHistory) -> ControlFlow<()>,
    ) {
        self.state.index.walk(&self.query.keys, self.at, direction, visit);
    }

    fn add(&self, keys: &mut LocatedKeys, key: KeyParts<'_>, position: ChangePosition, history: &KeyHistory) {
        keys.push(key, position);
        if !self.needs_values && self.trusts_index {
            keys.push_metadata(position, history);
        }
    }

    fn metadata(&self, position: ChangePosition, history: &KeyHistory) -> Option<KeyMetadata> {
        self.trusts_index.then(|| history.metadata_at(position))?
    }

    /// `None` if only the record can tell.
    fn passes_filters(&self, position: ChangePosition, history: &KeyHistory) -> Option<bool> {
        let filters = &self.query.filters;
        let passes_mod_revision = matches_mod_revision(filters, position);
        if !passes_mod_revision || filters.create_revision_min.or(filters.create_revision_max).is_none() {
            return Some(passes_mod_revision);
        }
        Some(filters.matches_revisions(self.metadata(position, history)?.created, position.revision))
    }

    fn pairs(&self, keys: &LocatedKeys) -> Result<Vec<KeyValue>, MvccError> {
        if self.needs_values {
            return self.read_verified(keys, |located, record| {
                let pair = decode_pair(located.position, Some(record.share()))?;
                located.check(pair.key())?;
                Ok(pair)
            });
        }

        let mut buffer = BytesMut::new();
        let spans = self.encode_without_values(keys, &mut buffer)?;
        let buffer = buffer.freeze();
        let decode = |span| KeyValue::decode(buffer.slice(span)).expect("it was just encoded");
        Ok(spans.into_iter().map(decode).collect())
    }

    fn read_verified<T>(
        &self,
        keys: &LocatedKeys,
        mut read: impl FnMut(LocatedKey<'_>, RecordRef<'s>) -> Result<T, MvccError>,
    ) -> Result<Vec<T>, MvccError> {
        let mut all: Vec<Option<T>> = Vec::new();
        all.resize_with(keys.len(), || None);
        let store = |slot: usize, record| {
            all[slot] = Some(read(keys.get(slot), record)?);
            Ok(())
        };
        self.state.read_each(keys, 0..keys.len(), |_, _| false, store)?;
        Ok(all.into_iter().map(|one| one.expect("every slot is filled")).collect())
    }

    /// Encodes a record without a value for each key, and returns their places in `buffer`.
    ///
    /// A key's newest value needs no read. An older one may have had another lease, which only its record shows. If that
    /// has none, and agrees with the index, the response takes nothing from it. Its value is then not read for the checksum.
    fn encode_without_values(&self, keys: &LocatedKeys, buffer: &mut BytesMut) -> Result<Vec<Range<usize>>, MvccError> {
        let from_index = |slot: usize| {
            let (located, metadata) = (keys.get(slot), keys.metadata(slot)?);
            Some(RecordFields {
                key: located.key,
                value: b"",
                create_revision: metadata.created,
                mod_revision: located.position.revision,
                version: metadata.version,
                lease: None,
            })
        };
        buffer.reserve(keys.key_bytes() + keys.len() * METADATA_BYTES);
        let mut append = |fields: RecordFields<'_>| {
            let start = buffer.len();
            RecordFields { value: b"", ..fields }.encode(buffer);
            start..buffer.len()
        };

        let (mut spans, mut unknown) = (vec![0..0; keys.len()], Vec::new());
        for (slot, span) in spans.iter_mut().enumerate() {
            let is_newest = keys.metadata(slot).is_some_and(|metadata| metadata.is_newest);
            match (from_index(slot), self.lease_of) {
                (Some(fields), Some(lease_of)) if is_newest => {
                    let lease = lease_of(fields.key);
                    *span = append(RecordFields { lease, ..fields });
                }
                _ => unknown.push(slot),
            }
        }

        let agrees_with_index = |slot, record: &[u8]| {
            RecordFields::decode(record).is_ok_and(|fields| {
                fields.encoded_bytes() == record.len()
                    && from_index(slot) == Some(RecordFields { value: b"", ..fields })
            })
        };
        self.state
            .read_each(keys, unknown.into_iter(), agrees_with_index, |slot, record| {
                let located = keys.get(slot);
                let position = located.position;
                let fields = RecordFields::decode(record.bytes())
                    .map_err(|source| MvccError::InvalidRecord { position, source })?;
                located.check(fields.key)?;
                spans[slot] = append(fields);
                Ok(())
            })?;
        Ok(spans)
    }
}

/// How much of a range must be read for a query.
#[derive(Clone, Copy)]
enum QueryPlan {
    FirstByKey(Direction),
    /// A sort target without a sort order. As etcd does, this takes the first `limit + 1` pairs by key, sorts them and
    /// drops the last.
    SortFirstByKey,
    SortAll,
}

impl QueryPlan {
    fn for_query(query: &RangeQuery) -> QueryPlan {
        match (query.sort_by, query.order) {
            (SortBy::Key, RangeOrder::Descending) => QueryPlan::FirstByKey(Direction::Descending),
            (SortBy::Key, _) => QueryPlan::FirstByKey(Direction::Ascending),
            (_, RangeOrder::Unspecified) if query.limit.is_some() && !query.filters.is_set() => {
                QueryPlan::SortFirstByKey
            }
            _ => QueryPlan::SortAll,
        }
    }
}

/// What the index knows about a key's place in the result of a sorted query.
enum Rank {
    /// The filters exclude the key.
    Excluded,
    /// Keys with a lower number come first.
    Known(i64),
    /// Only the record can tell.
    Unknown,
}

impl Rank {
    fn of(metadata: &KeyMetadata, query: &RangeQuery) -> Rank {
        if !query
            .filters
            .matches_revisions(metadata.created, metadata.position.revision)
        {
            return Rank::Excluded;
        }
        let number = match query.sort_by {
            SortBy::Version => metadata.version,
            SortBy::CreateRevision => metadata.created.0,
            SortBy::ModRevision => metadata.position.revision.0,
            SortBy::Key | SortBy::Value => return Rank::Unknown,
        };
        match query.order {
            // The complement reverses the order, and cannot overflow.
            RangeOrder::Descending => Rank::Known(!number),
            RangeOrder::Ascending | RangeOrder::Unspecified => Rank::Known(number),
        }
    }
}

/// Whether a pair passes the `mod_revision` filters. Its position is enough to decide, so its record is not read.
fn matches_mod_revision(filters: &RevisionFilters, position: ChangePosition) -> bool {
    filters.mod_revision_min.is_none_or(|min| position.revision >= min)
        && filters.mod_revision_max.is_none_or(|max| position.revision <= max)
}

fn sort(pairs: &mut [KeyValue], by: SortBy, order: RangeOrder) {
    let compare = |left: &KeyValue, right: &KeyValue| -> Ordering {
        match by {
            SortBy::Key => left.key().cmp(right.key()),
            SortBy::Version => left.version.cmp(&right.version),
            SortBy::CreateRevision => left.create_revision.cmp(&right.create_revision),
            SortBy::ModRevision => left.mod_revision.cmp(&right.mod_revision),
            SortBy::Value => left.value().cmp(right.value()),
        }
    };
    match order {
        RangeOrder::Descending => pairs.sort_by(|left, right| compare(right, left)),
        _ => pairs.sort_by(compare),
    }
}
