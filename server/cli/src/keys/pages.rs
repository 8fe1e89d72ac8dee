//! Reads key ranges one page at a time, so that a tool's memory does not grow with the range.

use std::cmp::Ordering;
use std::collections::VecDeque;

use bytes::Bytes;
use proto::etcdserverpb::{RangeRequest, RangeResponse};
use proto::mvccpb::KeyValue;
use tonic::Status;

use super::KeySelector;
use crate::client::Connection;
use crate::failover::kv_client;

/// The initial and the maximum number of keys per range request. The member holds a whole response in memory, so large
/// values are read in smaller pages.
const PAGE_KEYS: i64 = 100;
const PAGE_KEYS_MAX: i64 = 5_000;
const PAGE_BYTES: usize = 4 << 20;

/// The pairs of a range at one revision, in key order. The caller's `fetch` answers each request for a page.
pub(crate) struct PagedRange {
    keys: KeySelector,
    page: VecDeque<KeyValue>,
    /// The request for the next page, or `None` after the last one.
    next: Option<RangeRequest>,
    revision: i64,
}

impl PagedRange {
    /// Reads the first page at `revision`, which is 0 for the newest.
    pub(crate) async fn open<E>(
        keys: &KeySelector,
        revision: i64,
        fetch: impl AsyncFnMut(RangeRequest) -> Result<RangeResponse, E>,
    ) -> Result<PagedRange, E> {
        let first = RangeRequest {
            key: keys.key.clone().into(),
            range_end: keys.end.clone().into(),
            limit: PAGE_KEYS,
            ..Default::default()
        };
        let mut range = PagedRange {
            keys: keys.clone(),
            page: VecDeque::new(),
            next: Some(first),
            revision,
        };
        range.refill(fetch).await?;
        Ok(range)
    }

    pub(crate) fn revision(&self) -> i64 {
        self.revision
    }

    pub(crate) async fn next<E>(
        &mut self,
        fetch: impl AsyncFnMut(RangeRequest) -> Result<RangeResponse, E>,
    ) -> Result<Option<KeyValue>, E> {
        self.refill(fetch).await?;
        Ok(self.page.pop_front())
    }

    /// Reads the next page if the current one is used up.
    pub(crate) async fn refill<E>(
        &mut self,
        mut fetch: impl AsyncFnMut(RangeRequest) -> Result<RangeResponse, E>,
    ) -> Result<(), E> {
        while let Some(mut request) = self.next.take_if(|_| self.page.is_empty()) {
            request.revision = self.revision;
            let response = fetch(request.clone()).await?;
            if self.revision == 0 {
                self.revision = response.header.map_or(0, |header| header.revision);
            }

            if response.more
                && let Some(last) = response.kvs.last()
            {
                request.key = self.keys.next_after(&last.key).into();
                let bytes: usize = response.kvs.iter().map(|pair| pair.value.len()).sum();
                let fitting = PAGE_BYTES * response.kvs.len() / bytes.max(1);
                request.limit = i64::try_from(fitting).map_or(PAGE_KEYS_MAX, |keys| keys.clamp(1, PAGE_KEYS_MAX));
                self.next = Some(request);
            }
            self.page = response.kvs.into();
            self.page.retain(|pair| self.keys.selects(&pair.key));
        }
        Ok(())
    }
}

/// A key with its pairs in two states. At least one of them has the key.
pub(crate) struct KeyVersions {
    pub(crate) key: Bytes,
    pub(crate) then: Option<KeyValue>,
    pub(crate) now: Option<KeyValue>,
}

impl KeyVersions {
    /// Takes the next key of two ranges, both of which must have been [refilled](PagedRange::refill).
    pub(crate) fn take(then: &mut PagedRange, now: &mut PagedRange) -> Option<KeyVersions> {
        let order = match (then.page.front(), now.page.front()) {
            (Some(then), Some(now)) => then.key.cmp(&now.key),
            (Some(_), None) => Ordering::Less,
            (None, _) => Ordering::Greater,
        };
        let then = then.page.pop_front_if(|_| order.is_le());
        let now = now.page.pop_front_if(|_| order.is_ge());
        let key = then.as_ref().or(now.as_ref())?.key.clone();
        Some(KeyVersions { key, then, now })
    }

    pub(crate) fn is_same(&self) -> bool {
        is_same(self.then.as_ref(), self.now.as_ref())
    }
}

/// Whether a key has the same value and lease in both, or is absent from both.
pub(crate) fn is_same(one: Option<&KeyValue>, other: Option<&KeyValue>) -> bool {
    one.map(|pair| (&pair.value, pair.lease)) == other.map(|pair| (&pair.value, pair.lease))
}

/// A copy to keep. The original shares its memory with the whole page.
pub(crate) fn detached(pair: &KeyValue) -> KeyValue {
    KeyValue {
        key: Bytes::copy_from_slice(&pair.key),
        value: Bytes::copy_from_slice(&pair.value),
        ..*pair
    }
}

pub(crate) async fn fetch_page(connection: &Connection, request: RangeRequest) -> Result<RangeResponse, Status> {
    let response = kv_client(connection).range(connection.request(request)).await?;
    Ok(response.into_inner())
}

/// Visits each pair at a revision (0 for the newest), in key order. Returns the revision that was read.
pub(crate) async fn for_each(
    connection: &Connection,
    keys: &KeySelector,
    revision: i64,
    mut visit: impl FnMut(KeyValue),
) -> Result<i64, Status> {
    let fetch = async |request| fetch_page(connection, request).await;
    let mut range = PagedRange::open(keys, revision, fetch).await?;
    while let Some(pair) = range.next(fetch).await? {
        visit(pair);
    }
    Ok(range.revision())
}

/// The pair of one key at a revision (0 for the newest), and the revision that was read.
pub(crate) async fn get(connection: &Connection, key: &[u8], revision: i64) -> Result<(Option<KeyValue>, i64), Status> {
    let mut found = None;
    let revision = for_each(connection, &KeySelector::single(key), revision, |pair| {
        found = Some(pair);
    })
    .await?;
    Ok((found, revision))
}
