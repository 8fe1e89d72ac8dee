//! Space usage by key prefix.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use mvcc::{Fault, Revision, View};

/// The combined usage of a set of keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Sum {
    pub(crate) keys: u64,
    /// Of keys and values, without past versions.
    pub(crate) bytes: u64,
    /// Of past versions.
    pub(crate) past_bytes: u64,
    /// Since each key was created.
    pub(crate) writes: u64,
    pub(crate) writes_last_minute: u64,
}

impl Sum {
    pub(crate) fn add(&mut self, other: Sum) {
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
pub(crate) struct Folders(BTreeMap<Vec<u8>, Sum>);

impl Folders {
    /// Scans all keys with a prefix. This reads the whole store, so run it on a separate thread. `minute_ago` is the
    /// revision of a minute ago, if known; `on_recent_change` is called with the revision of each change since then.
    pub(crate) fn of(
        view: &View,
        prefix: &[u8],
        minute_ago: Option<Revision>,
        mut see_fresh: impl FnMut(Revision),
    ) -> Result<Folders, Fault> {
        let mut folders = Folders::default();
        view.look_through(prefix, |stored| {
            let is_fresh = minute_ago.is_some_and(|minute_ago| stored.revision > minute_ago);
            if is_fresh {
                see_fresh(stored.revision);
            }
            let mut sum = Sum {
                writes_last_minute: u64::from(is_fresh),
                ..Sum::default()
            };
            if stored.is_current {
                sum.keys = 1;
                sum.bytes = stored.bytes;
                sum.writes = u64::try_from(stored.version).unwrap_or_default();
            } else {
                sum.past_bytes = stored.bytes;
            }
            folders.add(stored.key, sum);
        })?;
        Ok(folders)
    }

    /// Counts a key, or a past version.
    pub(crate) fn add(&mut self, key: &[u8], sum: Sum) {
        let slash = key.iter().rposition(|byte| *byte == b'/');
        let folder = &key[..slash.map_or(0, |slash| slash + 1)];
        match self.0.get_mut(folder) {
            Some(known) => known.add(sum),
            None => drop(self.0.insert(folder.to_vec(), sum)),
        }
    }

    /// The usage of prefixes that together cover all keys, largest first. A prefix that holds nearly everything is
    /// split.
    pub(crate) fn rows(&self) -> Vec<(Vec<u8>, Sum)> {
        let mut all = Sum::default();
        self.0.values().for_each(|sum| all.add(*sum));
        if all == Sum::default() {
            return Vec::new();
        }
        let mut rows = BTreeMap::from([(Vec::new(), all)]);
        let mut was_split = BTreeSet::new();
        loop {
            let is_most = |sum: &Sum| sum.all_bytes() * 5 > all.all_bytes() * 4;
            let largest = rows.iter().find(|(_, sum)| is_most(sum));
            match largest.map(|(prefix, _)| prefix.clone()) {
                Some(prefix) if was_split.insert(prefix.clone()) => {
                    rows.remove(&prefix);
                    rows.extend(self.parts(&prefix));
                }
                _ => break,
            }
        }
        let mut rows: Vec<_> = rows.into_iter().collect();
        rows.sort_by_key(|(_, sum)| std::cmp::Reverse(sum.all_bytes()));
        rows
    }

    /// The usage of the prefixes with `depth` path segments, largest first. Unlike in [`UsageByDir::rows`], the set of
    /// prefixes depends only on key names.
    pub(crate) fn with_names(&self, count: usize) -> Vec<(Vec<u8>, Sum)> {
        let mut rows: BTreeMap<&[u8], Sum> = BTreeMap::new();
        for (folder, sum) in &self.0 {
            let end = (0..count).fold(0, |end, _| end_of_name(folder, end));
            rows.entry(&folder[..end]).or_default().add(*sum);
        }
        let rows = rows.into_iter().map(|(prefix, sum)| (prefix.to_vec(), sum));
        let mut rows: Vec<_> = rows.collect();
        rows.sort_by_key(|(_, sum)| std::cmp::Reverse(sum.all_bytes()));
        rows
    }

    /// The sums of the next level below a prefix, and of the keys directly in it.
    fn parts(&self, prefix: &[u8]) -> BTreeMap<Vec<u8>, Sum> {
        let mut parts: BTreeMap<Vec<u8>, Sum> = BTreeMap::new();
        let below = self
            .0
            .range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        for (folder, sum) in below.take_while(|(folder, _)| folder.starts_with(prefix)) {
            let end = end_of_name(folder, prefix.len());
            parts.entry(folder[..end].to_vec()).or_default().add(*sum);
        }
        parts
    }
}

/// The end of the path segment that begins at `start`, including its slash.
fn end_of_name(folder: &[u8], start: usize) -> usize {
    let rest = &folder[start..];
    // Leading slashes belong to the segment.
    let name = rest.iter().take_while(|byte| **byte == b'/').count();
    let length = rest[name..].iter().take_while(|byte| **byte != b'/');
    (start + name + length.count() + 1).min(folder.len())
}

/// The sum of several prefixes.
pub(crate) fn total(rows: &[(Vec<u8>, Sum)]) -> Sum {
    let mut total = Sum::default();
    for (_, sum) in rows {
        total.add(*sum);
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefixes(keys: &[(&str, u64)]) -> Vec<String> {
        let mut folders = Folders::default();
        for (key, bytes) in keys {
            let sum = Sum {
                keys: 1,
                bytes: *bytes,
                ..Sum::default()
            };
            folders.add(key.as_bytes(), sum);
        }
        let rows = folders.rows();
        assert_eq!(total(&rows).keys, keys.len() as u64);
        let sizes: Vec<u64> = rows.iter().map(|(_, sum)| sum.bytes).collect();
        assert!(sizes.is_sorted_by(|left, right| left >= right), "{sizes:?}");
        let names = rows.into_iter().map(|(name, _)| String::from_utf8(name));
        let mut names: Vec<String> = names.collect::<Result<_, _>>().expect("text");
        names.sort();
        names
    }

    #[test]
    fn prefixes_are_split_until_they_say_something() {
        let of = |keys: &[&str]| prefixes(&keys.iter().map(|key| (*key, 1)).collect::<Vec<_>>());
        let (pods, secrets) = ("/registry/pods/", "/registry/secrets/");
        let keys = [
            "/registry/pods/a/x",
            "/registry/pods/b/x",
            "/registry/secrets/a/x",
        ];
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
    fn the_first_names_of_keys_do_not_depend_on_sizes() {
        let mut folders = Folders::default();
        for (key, bytes) in [
            ("k", 1),
            ("/a/k", 2),
            ("/a/b/k", 9),
            ("/a/b/c/d", 4),
            ("x/y/z/k", 3),
        ] {
            let sum = Sum {
                bytes,
                ..Sum::default()
            };
            folders.add(key.as_bytes(), sum);
        }
        let rows = folders.with_names(2).into_iter();
        let rows: Vec<_> = rows
            .map(|(name, sum)| (String::from_utf8(name).expect("text"), sum.bytes))
            .collect();
        let expected = [("/a/b/", 13), ("x/y/", 3), ("/a/", 2), ("", 1)];
        assert_eq!(rows, expected.map(|(name, bytes)| (name.to_owned(), bytes)));
    }

    #[test]
    fn one_key_beside_all_others_hides_nothing() {
        let keys = [
            ("k", 20),
            ("/registry/pods/a/x", 600),
            ("/registry/leases/a/x", 400),
        ];
        assert_eq!(
            prefixes(&keys),
            ["", "/registry/leases/", "/registry/pods/"]
        );
    }
}
