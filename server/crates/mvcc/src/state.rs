//! An immutable state of the store, and how reads are executed on it.

use std::cmp::Ordering;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use storage::{Bucket, Committed, ValueRef};

use crate::checksums::{CHECKSUM_BUCKET, Quarantine, ReadVerifier};
use crate::error::{MvccError, ReadError, RevisionError};
use crate::hash::KeyHash;
use crate::history::{KeyHistory, KeyMetadata};
use crate::key_index::Direction;
use crate::located::{LocatedKey, LocatedKeys};
use crate::range::{KeyRange, RangeContent, RangeOrder, RangeQuery, RangeResult, RecordList, RevisionFilters, SortBy};
use crate::recent::RecentRecords;
use crate::record::{KeyValue, LeaseId, RecordFields};
use crate::revision::{ChangePosition, RECORD_KEY_BYTES, RecordKey, Revision, encode_live};
use crate::shared_index::SharedIndex;
use crate::totals::RecordTotal;

/// The bucket of the records.
pub(crate) const KEY_BUCKET: &str = "key";

/// A state of the store, held by the writer or by a view. The writer and the views share the underlying data.
pub(crate) struct StoreState {
    pub(crate) index: SharedIndex,
    pub(crate) recent: RecentRecords,
    pub(crate) committed: Committed,
    pub(crate) records: Option<Bucket>,
    /// The checksums of `records`, unless reads ignore them.
    pub(crate) chunks: Option<Bucket>,
    pub(crate) ignores_checksums: bool,
    /// Records up to this revision are in `records`, later ones in `recent`.
    pub(crate) committed_revision: Revision,
    pub(crate) revision: Revision,
    pub(crate) compacted: Option<Revision>,
    /// Hashes stored by compactions, by ascending revision.
    pub(crate) hashes: Arc<Vec<KeyHash>>,
    pub(crate) quarantine: Arc<Quarantine>,
    /// The records that were written since the store was opened.
    pub(crate) written: RecordTotal,
}

impl StoreState {
    /// An immutable snapshot of the current state, for readers.
    pub(crate) fn view(&self) -> StoreState {
        StoreState {
            index: self.index.view(self.revision),
            recent: self.recent.clone(),
            committed: self.committed.clone(),
            records: self.records.clone(),
            chunks: self.chunks.clone(),
            ignores_checksums: self.ignores_checksums,
            committed_revision: self.committed_revision,
            revision: self.revision,
            compacted: self.compacted,
            hashes: self.hashes.clone(),
            quarantine: self.quarantine.clone(),
            written: self.written,
        }
    }

    pub(crate) fn set_committed(&mut self, committed: Committed, revision: Revision) -> Result<(), MvccError> {
        assert!(
            (self.committed_revision..=self.revision).contains(&revision),
            "commits follow the applied revisions"
        );
        self.records = committed.bucket(KEY_BUCKET)?;
        if !self.ignores_checksums {
            self.chunks = committed.bucket(CHECKSUM_BUCKET)?;
        }
        self.committed = committed;
        self.committed_revision = revision;
        self.recent.drop_up_to(revision);
        Ok(())
    }

    /// Every record must pass this before it is returned to a client.
    pub(crate) fn verifier(&self) -> ReadVerifier<'_> {
        ReadVerifier::new(self.chunks.as_ref(), &self.quarantine, self.committed_revision)
    }

    /// Resolves the revision of a request, and fails if that revision is not readable. `current` is the current
    /// revision.
    pub(crate) fn resolve_revision(
        &self,
        requested: Option<Revision>,
        current: Revision,
    ) -> Result<Revision, RevisionError> {
        let revision = requested.unwrap_or(current);
        if revision > current {
            return Err(RevisionError::FutureRevision { current });
        }
        match self.compacted {
            Some(oldest) if revision < oldest => Err(RevisionError::Compacted { oldest }),
            _ => Ok(revision),
        }
    }

    pub(crate) fn get(&self, key: &[u8], revision: Revision) -> Result<Option<KeyValue>, MvccError> {
        self.index
            .get(key, revision)
            .map(|position| self.checked_pair(LocatedKey { key, position }))
            .transpose()
    }

    fn checked_pair(&self, located: LocatedKey<'_>) -> Result<KeyValue, MvccError> {
        let pair = self.pair(located.position)?;
        located.check(pair.key())?;
        Ok(pair)
    }

    /// The pair whose record is at `position`, which must come from the index.
    pub(crate) fn pair(&self, position: ChangePosition) -> Result<KeyValue, MvccError> {
        self.quarantine.check(position)?;
        let record = if position.revision > self.committed_revision {
            self.recent.get(position).map(|found| found.record.clone())
        } else if let Some(records) = &self.records {
            records.get(&encode_live(position))?
        } else {
            None
        };
        if let Some(record) = &record {
            self.verifier().verify(position, record)?;
        }
        decode_pair(position, record)
    }

    pub(crate) fn range(&self, query: &RangeQuery, current: Revision) -> Result<RangeResult, ReadError> {
        let at = self.resolve_revision(query.revision, current)?;
        if let (KeyRange::Single(key), RangeContent::Pairs, false) =
            (&query.keys, query.content, query.filters.is_set())
        {
            let pair = self.get(key, at)?;
            return Ok(RangeResult {
                count: u64::from(pair.is_some()),
                pairs: pair.into_iter().collect(),
                more: false,
                revision: current,
            });
        }
        let count = self.index.count(&query.keys, at);
        let mut result = RangeResult {
            pairs: Vec::new(),
            count,
            more: false,
            revision: current,
        };
        if query.content == RangeContent::CountOnly || count == 0 {
            return Ok(result);
        }
        (result.pairs, result.more) = match QueryPlan::for_query(query) {
            QueryPlan::FirstByKey(direction) => self.first_by_key(query, at, direction, count)?,
            QueryPlan::SortFirstByKey => self.sort_first_by_key(query, at, count)?,
            QueryPlan::SortAll => self.sort_all(query, at)?,
        };
        if query.content == RangeContent::KeysOnly {
            for pair in &mut result.pairs {
                *pair = pair.without_value();
            }
        }
        Ok(result)
    }

    /// Executes a query whose result is in key order. Reads only the records that are returned.
    fn first_by_key(
        &self,
        query: &RangeQuery,
        at: Revision,
        direction: Direction,
        count: u64,
    ) -> Result<(Vec<KeyValue>, bool), MvccError> {
        let limit = query.limit.map_or(usize::MAX, |limit| limit.get());
        if !query.filters.is_set() {
            let positions = self.positions(&query.keys, at, direction, limit.min(as_usize(count)));
            return Ok((self.pairs(&positions)?, count > limit as u64));
        }
        let mut positions = self.positions(&query.keys, at, direction, as_usize(count));
        positions.retain(|position| matches_mod_revision(&query.filters, *position));
        let mut pairs = Vec::new();
        for located in positions.iter() {
            let pair = self.checked_pair(located)?;
            if !query.filters.matches(&pair) {
                continue;
            }
            if pairs.len() == limit {
                return Ok((pairs, true));
            }
            pairs.push(pair);
        }
        Ok((pairs, false))
    }

    /// Executes a query that has a sort target but no sort order. As etcd does, it takes the first `limit + 1` pairs by
    /// key, sorts them and drops the last.
    fn sort_first_by_key(
        &self,
        query: &RangeQuery,
        at: Revision,
        count: u64,
    ) -> Result<(Vec<KeyValue>, bool), MvccError> {
        let limit = query.limit.map_or(usize::MAX, |limit| limit.get());
        let taken = limit.saturating_add(1).min(as_usize(count));
        let positions = self.positions(&query.keys, at, Direction::Ascending, taken);
        let mut pairs = self.pairs(&positions)?;
        sort(&mut pairs, query.sort_by, RangeOrder::Ascending);
        pairs.truncate(limit);
        Ok((pairs, count > limit as u64))
    }

    fn sort_all(&self, query: &RangeQuery, at: Revision) -> Result<(Vec<KeyValue>, bool), MvccError> {
        let limit = query.limit.map_or(usize::MAX, |limit| limit.get());
        let mut pairs = self.pairs(&self.sort_candidates(query, at, limit))?;
        pairs.retain(|pair| query.filters.matches(pair));
        sort(&mut pairs, query.sort_by, query.order);
        let more = pairs.len() > limit;
        pairs.truncate(limit);
        Ok((pairs, more))
    }

    /// The keys that may be among the first `limit + 1` results of a sorted query, in key order. The index excludes
    /// most others, so that the owner of a lock, for example, is found without reading the records of all waiters.
    fn sort_candidates(&self, query: &RangeQuery, at: Revision, limit: usize) -> LocatedKeys {
        // The index may have taken wrong numbers from a damaged record.
        let trusts_index = !self.quarantine.has_records();
        let rank = |position, history: &KeyHistory| {
            if !matches_mod_revision(&query.filters, position) {
                return Rank::Excluded;
            }
            // The index has the metadata of a key's newest value only.
            match history.metadata() {
                Some(metadata) if trusts_index && metadata.position == position => Rank::of(&metadata, query),
                _ => Rank::Unknown,
            }
        };

        // Keys of the same rank are sorted by key, so each rank is paired with the key's ordinal number.
        let mut last = (i64::MAX, usize::MAX);
        if query.limit.is_some() && query.sort_by != SortBy::Value {
            let (mut ranks, mut ordinal) = (Vec::new(), 0);
            self.index
                .walk(&query.keys, at, Direction::Ascending, |_, position, history| {
                    ordinal += 1;
                    if let Rank::Known(rank) = rank(position, history) {
                        ranks.push((rank, ordinal));
                    }
                    ControlFlow::Continue(())
                });
            if ranks.len() > limit {
                last = *ranks.select_nth_unstable(limit).1;
            }
        }

        let (mut candidates, mut ordinal) = (LocatedKeys::default(), 0);
        self.index
            .walk(&query.keys, at, Direction::Ascending, |key, position, history| {
                ordinal += 1;
                let is_candidate = match rank(position, history) {
                    Rank::Excluded => false,
                    Rank::Known(rank) => (rank, ordinal) <= last,
                    Rank::Unknown => true,
                };
                if is_candidate {
                    candidates.push(key, position);
                }
                ControlFlow::Continue(())
            });
        candidates
    }

    /// The positions of the values of the first `limit_keys` keys in a range.
    fn positions(&self, keys: &KeyRange, at: Revision, direction: Direction, limit_keys: usize) -> LocatedKeys {
        let mut positions = LocatedKeys::default();
        if limit_keys == 0 {
            return positions;
        }
        self.index.walk(keys, at, direction, |key, position, _| {
            positions.push(key, position);
            if positions.len() < limit_keys {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        positions
    }

    /// See [`View::records`](crate::View::records).
    pub(crate) fn records<'s>(
        &'s self,
        query: &RangeQuery,
        current: Revision,
        lease_of: impl Fn(&[u8]) -> Option<LeaseId>,
        buffer: &'s mut Vec<u8>,
    ) -> Result<RecordList<'s>, ReadError> {
        let at = self.resolve_revision(query.revision, current)?;
        let count = self.index.count(&query.keys, at);
        let limit = query.limit.map_or(usize::MAX, |limit| limit.get());
        let limit_keys = limit.min(as_usize(count));
        let records = if query.content == RangeContent::KeysOnly {
            self.records_without_values(&query.keys, at, limit_keys, lease_of, buffer)?
        } else {
            let positions = self.positions(&query.keys, at, Direction::Ascending, limit_keys);
            self.read_each(&positions, |located, record| {
                let (bytes, position) = (record.bytes(), located.position);
                let key = RecordFields::check(bytes).map_err(|source| MvccError::InvalidRecord { position, source })?;
                located.check(key)?;
                Ok(bytes)
            })?
        };
        Ok(RecordList {
            records,
            count,
            more: count > limit as u64,
            revision: current,
        })
    }

    /// Reads only the records of keys that have changed since `at`. The index and `lease_of` know the others.
    fn records_without_values<'b>(
        &self,
        keys: &KeyRange,
        at: Revision,
        limit_keys: usize,
        lease_of: impl Fn(&[u8]) -> Option<LeaseId>,
        buffer: &'b mut Vec<u8>,
    ) -> Result<Vec<&'b [u8]>, MvccError> {
        let mut encoded = BytesMut::new();
        let mut append = |fields: RecordFields<'_>| {
            encoded.clear();
            RecordFields { value: b"", ..fields }.encode(&mut encoded);
            buffer.extend_from_slice(&encoded);
            buffer.len() - encoded.len()..buffer.len()
        };

        // The index may have taken wrong numbers from a damaged record.
        let trusts_index = !self.quarantine.has_records();
        let (mut spans, mut changed, mut key) = (Vec::with_capacity(limit_keys), LocatedKeys::default(), Vec::new());
        self.index
            .walk(keys, at, Direction::Ascending, |parts, position, history| {
                if spans.len() == limit_keys {
                    return ControlFlow::Break(());
                }
                let metadata = history.metadata().filter(|it| trusts_index && it.position == position);
                if let Some(metadata) = metadata {
                    parts.copy_to(&mut key);
                    spans.push(Some(append(RecordFields {
                        key: &key,
                        value: b"",
                        create_revision: metadata.created,
                        mod_revision: position.revision,
                        version: metadata.version,
                        lease: lease_of(&key),
                    })));
                } else {
                    changed.push(parts, position);
                    spans.push(None);
                }
                ControlFlow::Continue(())
            });

        let read = self.read_each(&changed, |located, record| {
            let position = located.position;
            let fields =
                RecordFields::decode(record.bytes()).map_err(|source| MvccError::InvalidRecord { position, source })?;
            located.check(fields.key)?;
            Ok(append(fields))
        })?;
        let (buffer, mut read): (&[u8], _) = (buffer, read.into_iter());
        let spans = spans.into_iter().filter_map(|span| span.or_else(|| read.next()));
        Ok(spans.map(|span| &buffer[span]).collect())
    }

    fn pairs(&self, positions: &LocatedKeys) -> Result<Vec<KeyValue>, MvccError> {
        self.read_each(positions, |located, record| {
            let pair = decode_pair(located.position, Some(record.share()))?;
            located.check(pair.key())?;
            Ok(pair)
        })
    }

    /// Reads the records at these positions.
    fn read_each<'s, T>(
        &'s self,
        positions: &LocatedKeys,
        mut read: impl FnMut(LocatedKey<'_>, RecordRef<'s>) -> Result<T, MvccError>,
    ) -> Result<Vec<T>, MvccError> {
        if self.quarantine.has_records() {
            positions
                .iter()
                .try_for_each(|located| self.quarantine.check(located.position))?;
        }

        // The file stores records in revision order, so read them in that order.
        let mut order: Vec<(ChangePosition, usize)> = positions
            .iter()
            .enumerate()
            .map(|(at, located)| (located.position, at))
            .collect();
        order.sort_unstable_by_key(|(position, _)| *position);
        let is_stored = |(position, _): &(ChangePosition, usize)| {
            self.records.is_some() && position.revision <= self.committed_revision
        };
        let (stored, others) = order.split_at(order.partition_point(is_stored));
        let mut all: Vec<Option<T>> = Vec::new();
        all.resize_with(positions.len(), || None);
        if let Some(records) = &self.records {
            let keys = stored.iter().map(|(position, _)| encode_live(*position));
            let (mut slots, mut verifier) = (stored.iter().map(|(_, at)| *at), self.verifier());
            records.get_each(keys, |record| {
                let at = slots.next().expect("one for each key");
                let position = positions.get(at).position;
                let record = record.ok_or(MvccError::MissingRecord { position })?;
                verifier.verify(position, record.bytes())?;
                all[at] = Some(read(positions.get(at), RecordRef::Stored(record))?);
                Ok::<_, MvccError>(())
            })?;
        }
        for (_, at) in others {
            let position = positions.get(*at).position;
            let found = self.recent.get(position).ok_or(MvccError::MissingRecord { position })?;
            all[*at] = Some(read(positions.get(*at), RecordRef::Recent(&found.record))?);
        }
        let all = all.into_iter();
        Ok(all.map(|one| one.expect("every slot is filled")).collect())
    }

    /// All existing records from `from` on, in order: first the committed ones, then the recent ones.
    pub(crate) fn records_from(
        &self,
        from: ChangePosition,
    ) -> Result<impl Iterator<Item = Result<(RecordKey, RecordRef<'_>), MvccError>>, MvccError> {
        let (start, _) = RecordKey::live(from).encode();
        let committed = match &self.records {
            Some(records) if from.revision <= self.committed_revision => {
                Some(records.borrowed_range(&start[..RECORD_KEY_BYTES])?)
            }
            _ => None,
        };
        let committed = committed.into_iter().flatten().map(|entry| {
            let (key, record) = entry?;
            Ok((decode_record_key(key)?, RecordRef::Stored(record)))
        });
        let first_recent = from.max(ChangePosition::first(self.committed_revision.next()));
        let recent = self.recent.iter_from(first_recent);
        Ok(committed.chain(recent.map(|found| Ok((found.key, RecordRef::Recent(&found.record))))))
    }
}

/// A record borrowed from the file or from the uncommitted records.
pub(crate) enum RecordRef<'s> {
    Stored(ValueRef<'s>),
    Recent(&'s Bytes),
}

impl<'s> RecordRef<'s> {
    pub(crate) fn bytes(&self) -> &'s [u8] {
        match self {
            RecordRef::Stored(value) => value.bytes(),
            RecordRef::Recent(bytes) => bytes,
        }
    }

    pub(crate) fn share(&self) -> Bytes {
        match self {
            RecordRef::Stored(value) => value.to_shared(),
            RecordRef::Recent(bytes) => (*bytes).clone(),
        }
    }
}

/// Decodes the pair in a record. A missing record is an error.
fn decode_pair(position: ChangePosition, record: Option<Bytes>) -> Result<KeyValue, MvccError> {
    let record = record.ok_or(MvccError::MissingRecord { position })?;
    KeyValue::decode(record).map_err(|source| MvccError::InvalidRecord { position, source })
}

/// Decodes a key of bucket `key`.
pub(crate) fn decode_record_key(key: &[u8]) -> Result<RecordKey, MvccError> {
    RecordKey::decode(key).ok_or_else(|| MvccError::InvalidEntry {
        bucket: KEY_BUCKET,
        entry: key.escape_ascii().to_string(),
        what: "is not a revision",
    })
}

/// How much of a range must be read for a query.
enum QueryPlan {
    FirstByKey(Direction),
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

fn as_usize(count: u64) -> usize {
    usize::try_from(count).expect("the number of keys fits in memory")
}
