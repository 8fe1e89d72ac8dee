//! Space usage by key prefix. One scan serves `du`, the metrics and the budgets.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use mvcc::{MvccError, RecordAge, Revision, View};

/// Each split copies a prefix and visits all directories, and a key may have a million levels.
const SPLITS_MAX: usize = 16;
/// Bounds the memory of a scan to a few megabytes, also if each key has a directory of its own.
const PREFIXES_MAX: usize = 20_000;

/// The combined usage of a set of keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyUsage {
    pub keys: u64,
    /// Bytes of the keys and their current values, without past versions.
    pub bytes: u64,
    /// Bytes of past versions.
    pub past_bytes: u64,
    /// Number of writes since each key was created.
    pub writes: u64,
    pub writes_last_minute: u64,
}

impl KeyUsage {
    pub(crate) fn add(&mut self, other: KeyUsage) {
        self.keys += other.keys;
        self.bytes += other.bytes;
        self.past_bytes += other.past_bytes;
        self.writes += other.writes;
        self.writes_last_minute += other.writes_last_minute;
    }

    fn all_bytes(&self) -> u64 {
        self.bytes + self.past_bytes
    }
}

#[derive(Default)]
pub(crate) struct ScanOptions<'p> {
    /// Only keys with this prefix are counted.
    pub(crate) prefix: &'p [u8],
    /// The revision of a minute ago, if known.
    pub(crate) minute_ago: Option<Revision>,
}

/// The usage of groups of keys. Each key is counted under one prefix only.
#[derive(Debug, Default)]
pub struct UsageByPrefix(BTreeMap<Vec<u8>, KeyUsage>);

impl UsageByPrefix {
    /// Counts each key under the prefix that `prefix_of` returns for it. `on_recent_change` is called with the revision
    /// of each change in the last minute. This reads the whole store, so run it on a separate thread.
    pub(crate) fn scan(
        view: &View,
        options: &ScanOptions<'_>,
        prefix_of: impl Fn(&[u8]) -> &[u8],
        mut on_recent_change: impl FnMut(Revision),
    ) -> Result<UsageByPrefix, MvccError> {
        let mut groups = UsageByPrefix::default();
        view.for_each_record(options.prefix, None, |record| {
            if record.age == RecordAge::Compacted {
                return;
            }
            let is_recent = options.minute_ago.is_some_and(|then| record.revision > then);
            if is_recent {
                on_recent_change(record.revision);
            }
            let mut usage = KeyUsage {
                writes_last_minute: u64::from(is_recent),
                ..KeyUsage::default()
            };
            if record.age == RecordAge::Current {
                usage.keys = 1;
                usage.bytes = record.bytes;
                usage.writes = u64::try_from(record.version).unwrap_or_default();
            } else {
                usage.past_bytes = record.bytes;
            }
            groups.add(prefix_of(record.key), usage);
        })?;
        Ok(groups)
    }

    /// Counts a key, or a past version, under `prefix`.
    pub fn add(&mut self, prefix: &[u8], usage: KeyUsage) {
        match self.0.get_mut(prefix) {
            Some(known) => known.add(usage),
            None => drop(self.0.insert(prefix.to_vec(), usage)),
        }
        if self.0.len() > PREFIXES_MAX {
            self.merge_smallest();
        }
    }

    /// Counts the smallest prefixes under their parents instead, until a quarter of the table is free.
    fn merge_smallest(&mut self) {
        while self.0.len() > PREFIXES_MAX / 4 * 3 {
            let rows = std::mem::take(self).largest_first();
            for (rank, (mut prefix, usage)) in rows.into_iter().enumerate() {
                if rank >= PREFIXES_MAX / 2 {
                    prefix.pop();
                    prefix.truncate(leading_directories(&prefix, SPLITS_MAX).len());
                }
                self.0.entry(prefix).or_default().add(usage);
            }
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &KeyUsage)> {
        self.0.iter().map(|(prefix, usage)| (&prefix[..], usage))
    }

    pub(crate) fn largest_first(self) -> Vec<(Vec<u8>, KeyUsage)> {
        let mut rows: Vec<_> = self.0.into_iter().collect();
        rows.sort_by_key(|(_, usage)| std::cmp::Reverse(usage.all_bytes()));
        rows
    }

    /// The usage of a set of prefixes that together cover all keys, largest first. A prefix that holds nearly all the
    /// data is split into longer prefixes. The keys must have been counted under their [`directory`].
    pub fn rows(&self) -> Vec<(Vec<u8>, KeyUsage)> {
        let mut all = KeyUsage::default();
        self.0.values().for_each(|usage| all.add(*usage));
        if all == KeyUsage::default() {
            return Vec::new();
        }
        let mut rows = BTreeMap::from([(Vec::new(), all)]);
        let mut was_split = BTreeSet::new();
        loop {
            let is_dominant = |usage: &KeyUsage| usage.all_bytes() * 5 > all.all_bytes() * 4;
            let largest = rows.iter().find(|(_, usage)| is_dominant(usage));
            match largest.map(|(prefix, _)| prefix.clone()) {
                Some(prefix) if was_split.len() < SPLITS_MAX && was_split.insert(prefix.clone()) => {
                    rows.remove(&prefix);
                    rows.extend(self.children(&prefix));
                }
                _ => break,
            }
        }
        UsageByPrefix(rows).largest_first()
    }

    /// The usage of each prefix one level below `prefix`, and of the keys directly in `prefix`.
    fn children(&self, prefix: &[u8]) -> BTreeMap<Vec<u8>, KeyUsage> {
        let mut children: BTreeMap<Vec<u8>, KeyUsage> = BTreeMap::new();
        let below = self.0.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        for (dir, usage) in below.take_while(|(dir, _)| dir.starts_with(prefix)) {
            let end = segment_end(dir, prefix.len());
            children.entry(dir[..end].to_vec()).or_default().add(*usage);
        }
        children
    }
}

/// The prefix of a key up to and including its last slash.
pub fn directory(key: &[u8]) -> &[u8] {
    let slash = key.iter().rposition(|byte| *byte == b'/');
    &key[..slash.map_or(0, |slash| slash + 1)]
}

/// The first `depth` path segments of a key's directory: `/registry/pods/` has two.
pub(crate) fn leading_directories(key: &[u8], depth: usize) -> &[u8] {
    let dir = directory(key);
    &dir[..(0..depth).fold(0, |end, _| segment_end(dir, end))]
}

/// The end of the path segment that begins at `start`, including its slash.
fn segment_end(dir: &[u8], start: usize) -> usize {
    let rest = &dir[start..];
    // Leading slashes belong to the segment.
    let name = rest.iter().take_while(|byte| **byte == b'/').count();
    let length = rest[name..].iter().take_while(|byte| **byte != b'/');
    (start + name + length.count() + 1).min(dir.len())
}

/// The sum of several prefixes.
pub fn total(rows: &[(Vec<u8>, KeyUsage)]) -> KeyUsage {
    let mut total = KeyUsage::default();
    for (_, usage) in rows {
        total.add(*usage);
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefixes(keys: &[(&str, u64)]) -> Vec<String> {
        let mut dirs = UsageByPrefix::default();
        for (key, bytes) in keys {
            let usage = KeyUsage {
                keys: 1,
                bytes: *bytes,
                ..KeyUsage::default()
            };
            dirs.add(directory(key.as_bytes()), usage);
        }
        let rows = dirs.rows();
        assert_eq!(total(&rows).keys, keys.len() as u64);
        let sizes: Vec<u64> = rows.iter().map(|(_, usage)| usage.bytes).collect();
        assert!(sizes.is_sorted_by(|left, right| left >= right), "{sizes:?}");
        let mut names: Vec<String> = rows
            .into_iter()
            .map(|(name, _)| String::from_utf8(name))
            .collect::<Result<_, _>>()
            .expect("text");
        names.sort();
        names
    }

    #[test]
    fn key_prefix_holding_most_of_the_bytes_is_reported_by_its_subprefixes() {
        let of = |keys: &[&str]| prefixes(&keys.iter().map(|key| (*key, 1)).collect::<Vec<_>>());
        let (pods, secrets) = ("/registry/pods/", "/registry/secrets/");
        let keys = ["/registry/pods/a/x", "/registry/pods/b/x", "/registry/secrets/a/x"];
        assert_eq!(of(&keys), [pods, secrets]);
        assert_eq!(of(&keys[..2]), ["/registry/pods/a/", "/registry/pods/b/"]);
        assert_eq!(of(&keys[..1]), ["/registry/pods/a/"]);
        assert_eq!(of(&["k", "/a/b/k", "c/d/e/k"]), ["", "/a/", "c/"]);
        assert_eq!(of(&["/a/k", "/a/b/k", "/ab/k"]), ["/a/", "/ab/"]);
        assert_eq!(of(&["a//k", "a//b/k"]), ["a//", "a//b/"]);
        assert_eq!(of(&["k"]), [""]);
        assert!(of(&[]).is_empty());
    }

    #[test]
    fn directory_for_each_key_needs_bounded_memory_and_keeps_the_sums() {
        let key = |bytes| KeyUsage {
            keys: 1,
            bytes,
            ..KeyUsage::default()
        };
        let mut dirs = UsageByPrefix::default();
        dirs.add(b"/app/large/", key(30_000));
        for number in 0..30_000 {
            dirs.add(format!("/jobs/{number}/spec/").as_bytes(), key(1));
            assert!(dirs.0.len() <= PREFIXES_MAX);
        }
        let rows: Vec<_> = dirs
            .rows()
            .into_iter()
            .map(|(prefix, usage)| (prefix, usage.keys))
            .collect();
        assert_eq!(rows, [(b"/app/".to_vec(), 1), (b"/jobs/".to_vec(), 30_000)]);
    }

    #[test]
    fn leading_directories_end_at_a_slash() {
        for (key, expected) in [
            ("k", ""),
            ("/a/k", "/a/"),
            ("/a/b/k", "/a/b/"),
            ("/a/b/c/d", "/a/b/"),
            ("x/y/z/k", "x/y/"),
        ] {
            assert_eq!(leading_directories(key.as_bytes(), 2), expected.as_bytes());
        }
    }

    #[test]
    fn small_key_outside_the_largest_prefix_does_not_stop_its_split_into_subprefixes() {
        let keys = [("k", 20), ("/registry/pods/a/x", 600), ("/registry/leases/a/x", 400)];
        assert_eq!(prefixes(&keys), ["", "/registry/leases/", "/registry/pods/"]);
    }
}
