//! Space usage by key prefix.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use mvcc::{MvccError, Revision, View};

/// Each split copies a prefix and visits all directories, and a key may have a million levels.
const SPLITS_MAX: usize = 16;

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

/// The usage of the keys directly in each directory. A key's directory is its prefix up to and including the last
/// slash.
#[derive(Debug, Default)]
pub struct UsageByDir(BTreeMap<Vec<u8>, KeyUsage>);

impl UsageByDir {
    /// Scans all keys with a prefix. This reads the whole store, so run it on a separate thread. `minute_ago` is the
    /// revision of a minute ago, if known; `on_recent_change` is called with the revision of each change since then.
    pub(crate) fn scan(
        view: &View,
        prefix: &[u8],
        minute_ago: Option<Revision>,
        mut on_recent_change: impl FnMut(Revision),
    ) -> Result<UsageByDir, MvccError> {
        let mut dirs = UsageByDir::default();
        view.for_each_record(prefix, |stored| {
            let is_recent = minute_ago.is_some_and(|minute_ago| stored.revision > minute_ago);
            if is_recent {
                on_recent_change(stored.revision);
            }
            let mut usage = KeyUsage {
                writes_last_minute: u64::from(is_recent),
                ..KeyUsage::default()
            };
            if stored.is_current {
                usage.keys = 1;
                usage.bytes = stored.bytes;
                usage.writes = u64::try_from(stored.version).unwrap_or_default();
            } else {
                usage.past_bytes = stored.bytes;
            }
            dirs.add(stored.key, usage);
        })?;
        Ok(dirs)
    }

    /// Counts a key, or a past version.
    pub fn add(&mut self, key: &[u8], usage: KeyUsage) {
        let slash = key.iter().rposition(|byte| *byte == b'/');
        let dir = &key[..slash.map_or(0, |slash| slash + 1)];
        match self.0.get_mut(dir) {
            Some(known) => known.add(usage),
            None => drop(self.0.insert(dir.to_vec(), usage)),
        }
    }

    /// The usage of a set of prefixes that together cover all keys, largest first. A prefix that holds nearly all the
    /// data is split into longer prefixes.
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
        let mut rows: Vec<_> = rows.into_iter().collect();
        rows.sort_by_key(|(_, usage)| std::cmp::Reverse(usage.all_bytes()));
        rows
    }

    /// The usage of the prefixes with `depth` path segments, largest first. Unlike in [`UsageByDir::rows`], the set of
    /// prefixes depends only on key names.
    pub(crate) fn rows_at_depth(&self, depth: usize) -> Vec<(Vec<u8>, KeyUsage)> {
        let mut rows: BTreeMap<&[u8], KeyUsage> = BTreeMap::new();
        for (dir, usage) in &self.0 {
            let end = (0..depth).fold(0, |end, _| segment_end(dir, end));
            rows.entry(&dir[..end]).or_default().add(*usage);
        }
        let mut rows: Vec<_> = rows
            .into_iter()
            .map(|(prefix, usage)| (prefix.to_vec(), usage))
            .collect();
        rows.sort_by_key(|(_, usage)| std::cmp::Reverse(usage.all_bytes()));
        rows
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
        let mut dirs = UsageByDir::default();
        for (key, bytes) in keys {
            let usage = KeyUsage {
                keys: 1,
                bytes: *bytes,
                ..KeyUsage::default()
            };
            dirs.add(key.as_bytes(), usage);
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
    fn usage_at_a_fixed_depth_groups_keys_by_leading_path_segments_regardless_of_size() {
        let mut dirs = UsageByDir::default();
        for (key, bytes) in [("k", 1), ("/a/k", 2), ("/a/b/k", 9), ("/a/b/c/d", 4), ("x/y/z/k", 3)] {
            let usage = KeyUsage {
                bytes,
                ..KeyUsage::default()
            };
            dirs.add(key.as_bytes(), usage);
        }
        let rows: Vec<_> = dirs
            .rows_at_depth(2)
            .into_iter()
            .map(|(name, usage)| (String::from_utf8(name).expect("text"), usage.bytes))
            .collect();
        let expected = [("/a/b/", 13), ("x/y/", 3), ("/a/", 2), ("", 1)];
        assert_eq!(rows, expected.map(|(name, bytes)| (name.to_owned(), bytes)));
    }

    #[test]
    fn small_key_outside_the_largest_prefix_does_not_stop_its_split_into_subprefixes() {
        let keys = [("k", 20), ("/registry/pods/a/x", 600), ("/registry/leases/a/x", 400)];
        assert_eq!(prefixes(&keys), ["", "/registry/leases/", "/registry/pods/"]);
    }
}
