//! Measures how much of a store is current keys, and how much is history.

use std::collections::BTreeMap;
use std::time::Duration;

use proto::etcdserverpb::RangeRequest;
use proto::etcdserverpb::kv_client::KvClient;
use proto::holdfastpb::SpaceUsageRequest;
use proto::holdfastpb::space_client::SpaceClient;
use proto::mvccpb::KeyValue;
use tonic::Code;

use super::{MemberClient, MemberError};
use crate::config::ByteSize;

/// The member reads its whole database.
pub(super) const SCAN_TIMEOUT: Duration = Duration::from_secs(600);
/// How many prefixes are counted separately, and how many of them are reported.
const PREFIXES_MAX: u32 = 1000;
const PREFIXES_REPORTED: usize = 5;
/// The revision, metadata and page element of a record.
const RECORD_OVERHEAD: u64 = 64;
const PAGE_BYTES: u64 = 4096;
/// The bounds on the keys in one response of etcd, the size at which they aim, and the limit of that size.
const BATCH_KEYS_MIN: u64 = 16;
const BATCH_KEYS_MAX: u64 = 512;
const BATCH_BYTES: u64 = 8 << 20;
pub(super) const BATCH_BYTES_MAX: usize = 1 << 30;

/// The space that the keys below a prefix take.
#[derive(Debug)]
pub(crate) struct StoreUsage {
    pub(crate) revision: i64,
    /// The records of the current keys.
    pub(crate) live: ByteSize,
    /// The least that the past versions take; 0 if the member does not report them.
    pub(crate) past: ByteSize,
    /// The most that the pages of the current keys take in a defragmented database.
    live_pages: ByteSize,
    /// The prefixes with the largest current keys and values, largest first.
    pub(crate) largest: Vec<(Vec<u8>, ByteSize)>,
}

impl StoreUsage {
    /// How much of `in_use` would remain after a compaction of all history and a defragmentation. It errs on the large
    /// side, so that history is not discarded in vain.
    pub(crate) fn without_history(&self, in_use: ByteSize) -> ByteSize {
        ByteSize::from_bytes(in_use.bytes().saturating_sub(self.past.bytes())).min(self.live_pages)
    }
}

impl MemberClient {
    /// Measures the keys below `prefix`. With etcd, only the empty prefix works.
    pub(crate) fn usage(&mut self, prefix: &[u8]) -> Result<StoreUsage, MemberError> {
        let mut space = SpaceClient::new(self.channel.clone());
        let request = SpaceUsageRequest {
            prefix: prefix.to_vec().into(),
            top: PREFIXES_MAX,
        };
        let response = match self.call("Space.Usage", SCAN_TIMEOUT, space.usage(request)) {
            Err(MemberError::Refused {
                code: Code::Unimplemented,
                ..
            }) if prefix.is_empty() => {
                return self.usage_by_reading();
            }
            response => response?,
        };

        let all = response.all.unwrap_or_default();
        let live = ByteSize::from_bytes(all.keys.saturating_mul(RECORD_OVERHEAD).saturating_add(all.bytes));
        Ok(StoreUsage {
            revision: response.header.unwrap_or_default().revision,
            live,
            past: ByteSize::from_bytes(all.past_bytes),
            // The sizes of single records are unknown. At worst, they leave half of each page empty.
            live_pages: live.times(2),
            largest: largest(
                response
                    .prefixes
                    .iter()
                    .map(|usage| (usage.prefix.to_vec(), usage.bytes)),
            ),
        })
    }

    /// Reads all current keys and values, because etcd does not report their size.
    fn usage_by_reading(&mut self) -> Result<StoreUsage, MemberError> {
        let mut prefixes: BTreeMap<Vec<u8>, u64> = BTreeMap::new();
        let (mut live, mut live_pages) = (0, 0);
        let revision = self.read_all_pairs(|pair| {
            let bytes = (pair.key.len() + pair.value.len()) as u64;
            live += bytes + RECORD_OVERHEAD;
            live_pages += share_of_pages(bytes + RECORD_OVERHEAD);
            *prefixes.entry(leading_directories(&pair.key).to_vec()).or_default() += bytes;

            // Keys arrive in order, so only the prefixes of the last key can still grow.
            if prefixes.len() > PREFIXES_MAX as usize {
                let kept = largest(prefixes.clone());
                let is_kept = |prefix: &Vec<u8>| kept.iter().any(|(large, _)| large == prefix);
                prefixes.retain(|prefix, _| pair.key.starts_with(prefix) || is_kept(prefix));
            }
        })?;
        Ok(StoreUsage {
            revision,
            live: ByteSize::from_bytes(live),
            past: ByteSize::from_bytes(0),
            live_pages: ByteSize::from_bytes(live_pages),
            largest: largest(prefixes),
        })
    }

    /// Visits all keys in order, and returns the revision at which they were read.
    pub(super) fn read_all_pairs(&mut self, mut visit: impl FnMut(&KeyValue)) -> Result<i64, MemberError> {
        let mut kv = KvClient::new(self.channel.clone()).max_decoding_message_size(BATCH_BYTES_MAX);
        let revision = self.status()?.revision;

        // etcd counts the whole range for each batch. So the range covers only the rest of a prefix that is near the batch.
        let (mut from, mut prefix) = (vec![0], Vec::new());
        let mut limit = BATCH_KEYS_MIN;
        loop {
            let end = prefix_end(&prefix);
            let request = RangeRequest {
                key: from.clone().into(),
                range_end: end.clone().unwrap_or(vec![0]).into(),
                revision,
                limit: limit.cast_signed(),
                ..Default::default()
            };
            let response = self.call("KV.Range", SCAN_TIMEOUT, kv.range(self.request(request)))?;
            response.kvs.iter().for_each(&mut visit);

            match (response.kvs.first().zip(response.kvs.last()), end) {
                (Some((first, last)), _) if response.more && last.key >= from => {
                    let shared = first
                        .key
                        .iter()
                        .zip(&last.key)
                        .take_while(|(left, right)| left == right);
                    prefix = last.key[..shared.count().saturating_sub(1)].to_vec();
                    from = [&last.key[..], &[0]].concat();
                    let largest = response.kvs.iter().map(|pair| pair.key.len() + pair.value.len()).max();
                    limit = (BATCH_BYTES / largest.unwrap_or(0).max(1) as u64).clamp(BATCH_KEYS_MIN, BATCH_KEYS_MAX);
                }
                (_, Some(end)) => {
                    prefix = end[..end.len() - 1].to_vec();
                    from = end;
                }
                (_, None) => return Ok(revision),
            }
        }
    }
}

/// The first key after all keys with `prefix`, if there is one.
fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}

/// What a record takes among records of its size. etcd's defragmentation fills nine tenths of each page, and puts at
/// least two records into a leaf.
pub(super) fn share_of_pages(record_bytes: u64) -> u64 {
    let records = (PAGE_BYTES * 9 / 10 / record_bytes).max(2);
    (records * record_bytes).next_multiple_of(PAGE_BYTES).div_ceil(records)
}

/// Up to two directories of a key, such as `/registry/pods/`.
fn leading_directories(key: &[u8]) -> &[u8] {
    let slashes = (1..key.len()).filter(|index| key[*index] == b'/');
    &key[..slashes.take(2).last().map_or(0, |slash| slash + 1)]
}

fn largest(prefixes: impl IntoIterator<Item = (Vec<u8>, u64)>) -> Vec<(Vec<u8>, ByteSize)> {
    let used = prefixes.into_iter().filter(|(_, bytes)| *bytes > 0);
    let mut sizes: Vec<_> = used
        .map(|(prefix, bytes)| (prefix, ByteSize::from_bytes(bytes)))
        .collect();
    sizes.sort_by_key(|(_, size)| std::cmp::Reverse(*size));
    sizes.truncate(PREFIXES_REPORTED);
    sizes
}
