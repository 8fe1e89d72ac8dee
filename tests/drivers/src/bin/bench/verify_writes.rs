//! Checks after a load that the server has every acknowledged write.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_tests::client::Client;
use holdfast_tests::requests::with_token;
use proto::etcdserverpb::RangeRequest;
use proto::mvccpb::KeyValue;

/// Keys that are read back at once.
const PAGE: i64 = 5_000;

/// A key and a value that no other write has.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Write {
    /// A prefix, and a number below it.
    pub(crate) key: (&'static str, u64),
    /// A unique number at the start of the value.
    pub(crate) number: u64,
    pub(crate) bytes: usize,
}

impl Write {
    pub(crate) fn value(&self) -> Bytes {
        let mut value = vec![b'v'; self.bytes];
        value[..size_of::<u64>()].copy_from_slice(&self.number.to_be_bytes());
        value.into()
    }
}

/// The key with this number below a prefix.
pub(crate) fn key((prefix, number): (&str, u64)) -> Bytes {
    let digits: [u8; 10] = std::array::from_fn(|digit| b'0' + (number / 10u64.pow(9 - digit as u32) % 10) as u8);
    [prefix.as_bytes(), &digits].concat().into()
}

/// Reads back the keys of these writes, which were acknowledged with these revisions. `token` may be empty.
///
/// # Panics
/// If a write was lost.
pub(crate) async fn check(client: &Client, token: &str, written: Vec<(i64, Write)>) {
    let mut unverified = UnverifiedWrites::new(written);
    while let Some(request) = unverified.next_page() {
        let page = client.kv.clone().range(with_token(request, token)).await;
        unverified.verify_page(&page.expect("a range").into_inner().kvs);
    }
}

/// The last write of each key that was not read back yet.
struct UnverifiedWrites(BTreeMap<Bytes, (i64, Write)>);

impl UnverifiedWrites {
    fn new(mut written: Vec<(i64, Write)>) -> UnverifiedWrites {
        written.sort_unstable_by_key(|(revision, _)| *revision);
        for pair in written.windows(2) {
            assert_ne!(pair[0].0, pair[1].0, "two writes have one revision");
        }
        let mut last = BTreeMap::new();
        last.extend(written.into_iter().map(|one| (key(one.1.key), one)));
        UnverifiedWrites(last)
    }

    fn next_page(&self) -> Option<RangeRequest> {
        Some(RangeRequest {
            key: self.0.first_key_value()?.0.clone(),
            range_end: [self.0.last_key_value()?.0, &[0][..]].concat().into(),
            limit: PAGE,
            ..Default::default()
        })
    }

    /// Checks the response to [`UnverifiedWrites::next_page`]. A key missing from the middle of a page is detected
    /// later, as the first key of a page.
    fn verify_page(&mut self, page: &[KeyValue]) {
        let first = page.first().map(|pair| &pair.key);
        assert_eq!(first, self.0.keys().next(), "an acknowledged key is lost");
        for pair in page {
            if let Some((revision, write)) = self.0.remove(&pair.key) {
                let is_there = pair.mod_revision == revision && pair.value == write.value();
                assert!(is_there, "{write:?} of revision {revision} is lost: {pair:?}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Revision, key and value.
    type Row = (i64, u64, u64);

    const WRITTEN: [Row; 4] = [(5, 1, 50), (2, 1, 20), (3, 2, 30), (4, 14, 40)];

    fn passes(written: &[Row], stored: &[Row]) -> bool {
        let write = |&(revision, key, number): &Row| {
            let (key, bytes) = (("k/", key), 20);
            (revision, Write { key, number, bytes })
        };
        let pairs = stored.iter().map(write).map(|(mod_revision, write)| KeyValue {
            key: key(write.key),
            value: write.value(),
            mod_revision,
            ..Default::default()
        });
        let checked = std::panic::catch_unwind(|| {
            let mut unverified = UnverifiedWrites::new(written.iter().map(write).collect());
            while let Some(request) = unverified.next_page() {
                let range = request.key..request.range_end;
                let page = pairs.clone().filter(|pair| range.contains(&pair.key));
                unverified.verify_page(&page.take(2).collect::<Vec<_>>());
            }
        });
        checked.is_ok()
    }

    #[test]
    fn verification_fails_unless_each_key_holds_its_last_write() {
        let [last, earlier, second, third] = WRITTEN;
        assert!(passes(&WRITTEN, &[last, second, (1, 3, 10), third]));
        assert!(!passes(&WRITTEN, &[earlier, second, third]));
        assert!(!passes(&WRITTEN, &[last, third]));
        assert!(!passes(&WRITTEN, &[last, second]));
        assert!(!passes(&WRITTEN, &[last, (3, 2, 31), third]));
        assert!(!passes(&[last, (5, 2, 30)], &[last, (5, 2, 30)]));
    }
}
