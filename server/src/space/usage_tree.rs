//! Space usage as a tree of key prefixes, and the choice of the prefixes that account for an amount.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use mvcc::{MvccError, Revision, StoredRecord, View};

/// Enough for `/registry/GROUP/KIND/NAMESPACE/`.
const DEPTH_MAX: usize = 4;
/// Bounds the memory if every key has its own directory. A tree with this many nodes gets no more at the last level,
/// one with twice as many none at the level above, and so on.
const NODES_PER_LEVEL_MAX: usize = 20_000;
/// If more children have similar shares, their parent is named instead.
const SIBLINGS_MAX: usize = 8;
/// The revision, metadata and page element of a record.
const RECORD_OVERHEAD: u64 = 50;

/// The usage of all keys with one prefix.
#[derive(Debug, Clone, Default)]
pub(crate) struct UsageTree {
    /// Bytes of current values.
    pub(super) live: u64,
    /// Bytes of past versions.
    pub(super) past: u64,
    children: BTreeMap<Box<[u8]>, UsageTree>,
    /// The number of nodes in the tree; only the root counts them.
    nodes: usize,
}

static EMPTY: UsageTree = UsageTree {
    live: 0,
    past: 0,
    children: BTreeMap::new(),
    nodes: 0,
};

impl UsageTree {
    /// Reads the whole store.
    pub(crate) fn scan(view: &View) -> Result<UsageTree, MvccError> {
        UsageTree::scan_created_before(view, Revision(i64::MAX))
    }

    /// The store without the `bytes` of its most recently created keys, as an estimate of an earlier scan.
    pub(crate) fn scan_without_newest(view: &View, bytes: u64) -> Result<UsageTree, MvccError> {
        let mut newest = BinaryHeap::new();
        let mut total = 0;
        view.for_each_record(b"", |record| {
            if !record.is_current {
                return;
            }
            newest.push(Reverse((record.created, size(&record))));
            total += size(&record);
            while let Some(&Reverse((_, oldest))) = newest.peek()
                && total - oldest >= bytes
            {
                newest.pop();
                total -= oldest;
            }
        })?;
        let first = newest.peek().map_or(Revision(0), |Reverse((created, _))| *created);
        UsageTree::scan_created_before(view, first)
    }

    fn scan_created_before(view: &View, end: Revision) -> Result<UsageTree, MvccError> {
        let mut tree = UsageTree::default();
        view.for_each_record(b"", |record| {
            if !record.is_current {
                tree.add(record.key, 0, size(&record));
            } else if record.created < end {
                tree.add(record.key, size(&record), 0);
            }
        })?;
        Ok(tree)
    }

    pub(crate) fn is_mostly_history(&self) -> bool {
        self.past > self.live
    }

    pub(super) fn add(&mut self, key: &[u8], live: u64, past: u64) {
        self.live += live;
        self.past += past;
        let mut children = &mut self.children;
        for (depth, segment) in segments(key).enumerate() {
            if !children.contains_key(segment) {
                if self.nodes >= NODES_PER_LEVEL_MAX * (DEPTH_MAX - depth) {
                    return;
                }
                self.nodes += 1;
                children.insert(segment.into(), UsageTree::default());
            }
            let node = children.get_mut(segment).expect("inserted above");
            node.live += live;
            node.past += past;
            children = &mut node.children;
        }
    }

    /// The node of a prefix that [`UsageTree::main_prefixes`] has returned.
    pub(super) fn get(&self, prefix: &[u8]) -> &UsageTree {
        segments(prefix).fold(self, UsageTree::child)
    }

    fn child(&self, segment: &[u8]) -> &UsageTree {
        self.children.get(segment).unwrap_or(&EMPTY)
    }

    /// The longest prefixes that together have most of the `weight`, which gets a node and its state in `earlier`.
    pub(super) fn main_prefixes(&self, earlier: &UsageTree, weight: fn(&UsageTree, &UsageTree) -> u64) -> Vec<Vec<u8>> {
        let mut main: Vec<_> = self
            .children
            .iter()
            .map(|(segment, child)| (segment, child, weight(child, earlier.child(segment))))
            .collect();
        let heaviest = main.iter().map(|(.., share)| *share).max().unwrap_or(0);
        main.retain(|(.., share)| share * 2 > heaviest);
        let covered: u64 = main.iter().map(|(.., share)| share).sum();
        if main.len() > SIBLINGS_MAX || covered * 2 <= weight(self, earlier) {
            return vec![Vec::new()];
        }
        let mut prefixes = Vec::new();
        for (segment, child, _) in main {
            let below = child.main_prefixes(earlier.child(segment), weight);
            prefixes.extend(below.iter().map(|rest| [segment, &rest[..]].concat()));
        }
        prefixes
    }
}

fn size(record: &StoredRecord<'_>) -> u64 {
    record.bytes + RECORD_OVERHEAD
}

/// The directories of a key, each with its slash. A key without one has its first word instead: `job` of `job-17`.
fn segments(key: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = key;
    let next = move || {
        let slashes = rest.iter().take_while(|byte| **byte == b'/').count();
        let name = &rest[slashes..];
        let length = match name.iter().position(|byte| *byte == b'/') {
            Some(slash) => slash + 1,
            None if rest.len() == key.len() => name.iter().take_while(|byte| byte.is_ascii_alphabetic()).count(),
            None => 0,
        };
        let segment;
        (segment, rest) = rest.split_at(slashes + length);
        (length > 0).then_some(segment)
    };
    std::iter::from_fn(next).take(DEPTH_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each pattern stands for 100 keys of the given size, with a number in place of `#`.
    fn check(patterns: &[(&str, u64)], expected: &[&str]) {
        let mut tree = UsageTree::default();
        for (pattern, bytes) in patterns {
            for number in 0..100 {
                tree.add(pattern.replace('#', &number.to_string()).as_bytes(), *bytes, 0);
            }
        }
        let found = tree.main_prefixes(&EMPTY, |node, _| node.live);
        assert!(found.iter().all(|prefix| tree.get(prefix).live > 0));
        let found: Vec<_> = found.iter().map(|prefix| String::from_utf8_lossy(prefix)).collect();
        assert_eq!(found, expected);
    }

    #[test]
    fn main_prefixes_are_as_long_as_possible() {
        let pods = ("/registry/pods/web/#", 1);
        check(&[("/registry/events/ci/#", 9), pods], &["/registry/events/ci/"]);
        check(
            &[("/registry/x.io/reports/ns#/r", 9), pods],
            &["/registry/x.io/reports/"],
        );
        check(&[("/a/#", 9), ("/b/#", 8), pods], &["/a/", "/b/"]);
        check(&[("/a/#", 9), ("/a/b/#", 2)], &["/a/"]);
        check(&[("a/b/c/d/e/#", 1)], &["a/b/c/d/"]);
        check(&[("job-#", 9), ("config", 1)], &["job"]);
        check(&[("#", 9), pods], &[""]);
    }

    #[test]
    fn tree_is_bounded_and_still_has_room_for_short_prefixes() {
        let mut tree = UsageTree::default();
        for number in 0..NODES_PER_LEVEL_MAX * 3 {
            tree.add(format!("/a/b/{number}/c/d").as_bytes(), 1, 0);
        }
        assert_eq!(tree.nodes, NODES_PER_LEVEL_MAX * 2);
        tree.add(b"/a/new/key", 5, 0);
        assert_eq!(tree.get(b"/a/new/").live, 5);
    }
}
