//! Batched lookups: interpolation search and prefetching make them cheaper than looking up keys one by one.

use std::hint::black_box;
use std::sync::Arc;

use bytes::Bytes;

use crate::StorageError;
use crate::page::{
    BUCKET_FLAG, Node, NodeKind, PageHeader, PageKind, PageNumber, SearchKey, key_prefix, prefetch_element, value_at,
};
use crate::reader::{Bucket, DEPTH_MAX, FileState};

/// Keys looked up per batch: about as many cache misses as a CPU can have in flight.
const LOOKUP_BATCH: usize = 16;

/// A value borrowed from the mapped file.
#[derive(Clone, Copy)]
pub struct ValueRef<'b> {
    state: &'b Arc<FileState>,
    bytes: &'b [u8],
}

impl<'b> ValueRef<'b> {
    pub(crate) fn new(state: &'b Arc<FileState>, bytes: &'b [u8]) -> ValueRef<'b> {
        ValueRef { state, bytes }
    }

    /// The bytes of the value.
    pub fn bytes(&self) -> &'b [u8] {
        self.bytes
    }

    /// Returns the value as a [`Bytes`] that keeps this state of the file alive.
    pub fn to_shared(&self) -> Bytes {
        let extent = self.state.extent_of(self.bytes);
        self.state.share(extent).expect("it is in the file")
    }
}

impl Bucket {
    /// Calls `on_value` with the value of each key, in order. Stops at the first error from `on_value` or from reading
    /// the file.
    ///
    /// Fastest for ascending keys with numeric prefixes: the next key is usually close to the last.
    pub fn get_each<'b, F: From<StorageError>>(
        &'b self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
        mut on_value: impl FnMut(Option<ValueRef<'b>>) -> Result<(), F>,
    ) -> Result<(), F> {
        let state = &self.committed.state;
        let mut keys = keys.into_iter();
        let mut path = SearchPath::new(self);
        let mut batch = Vec::with_capacity(LOOKUP_BATCH);
        let mut candidates = Vec::with_capacity(LOOKUP_BATCH);
        let (mut last_prefix, mut last_leaf) = (None, None);
        loop {
            batch.extend(keys.by_ref().take(LOOKUP_BATCH));
            if batch.is_empty() {
                return Ok(());
            }
            // Run each step for the whole batch before the next, so that the cache misses on their pages overlap
            // (prefetching).
            candidates.extend(batch.iter().map(|key| {
                let prefix = key_prefix(key.as_ref());
                let is_distinct = last_prefix.replace(prefix) != Some(prefix);
                is_distinct.then(|| path.locate(prefix))?
            }));
            let touched = candidates
                .iter()
                .flatten()
                .map(|candidate: &LeafCandidate<'_>| candidate.leaf.bytes[0]);
            black_box(touched.fold(0, u8::wrapping_add));
            let touched = candidates.iter_mut().flatten().map(LeafCandidate::prefetch);
            black_box(touched.fold(0, u8::wrapping_add));
            for (candidate, key) in candidates.drain(..).zip(&batch) {
                let key = key.as_ref();
                let fast_result = candidate.and_then(|candidate| candidate.find_value(state, key));
                let bytes = match fast_result {
                    None => self.value_near(key, &mut last_leaf)?,
                    found => found,
                };
                on_value(bytes.map(|bytes| ValueRef { state, bytes }))?;
            }
            batch.clear();
        }
    }

    /// Searches `last_leaf` before the whole tree: the records of one transaction share their prefix, and follow each
    /// other. The leaf comes with a guess of the next index.
    fn value_near<'b>(
        &'b self,
        key: &[u8],
        last_leaf: &mut Option<(Node<'b>, usize)>,
    ) -> Result<Option<&'b [u8]>, StorageError> {
        let key = SearchKey::new(key);
        let plain_value = |(flags, _, value)| (flags & BUCKET_FLAG == 0).then_some(value);
        if let Some((leaf, next)) = last_leaf
            && let Ok(Some(element)) = leaf.find(&key, Some(*next))
        {
            *next += 1;
            return Ok(plain_value(element));
        }
        let (extent, leaf, guess) = self.leaf_for(&key)?;
        let found = leaf.find(&key, guess);
        let found = found.map_err(|reason| self.committed.state.damaged_at(extent, &reason))?;
        *last_leaf = Some((leaf, 1));
        Ok(found.and_then(plain_value))
    }
}

/// The path from the root to the leaf of the key that was looked up last. The path to the next key usually differs only
/// in its last steps.
///
/// The search requires keys with distinct 8-byte prefixes. In other trees and in damaged pages it finds nothing. The
/// slow path, [`Bucket::value_near`], then finds the value or reports the damage.
struct SearchPath<'b> {
    bucket: &'b Bucket,
    /// Number of branch levels above the leaves; 0 if the file is damaged.
    depth: usize,
    /// The branches on the path, starting at the root.
    branches: Vec<Branch<'b>>,
}

/// A page on the path to a key.
struct PathPage<'b> {
    number: PageNumber,
    /// The page's bytes, without its overflow pages.
    bytes: &'b [u8],
    range: PrefixRange,
}

/// The range of 8-byte key prefixes below a page.
#[derive(Clone, Copy)]
struct PrefixRange {
    first: u64,
    /// The exclusive end; `None` for the last page.
    end: Option<u64>,
}

/// The leaf and element that probably hold a key.
struct LeafCandidate<'b> {
    leaf: PathPage<'b>,
    /// The key's prefix minus the leaf's first prefix.
    prefix_offset: u64,
    element: usize,
}

struct Branch<'b> {
    node: Node<'b>,
    range: PrefixRange,
    /// The width of the prefix range that the children cover, for interpolation.
    distance: u64,
    /// The child that was visited last, and its prefix.
    child: usize,
    number: u64,
}

impl PrefixRange {
    fn contains(&self, number: u64) -> bool {
        self.first <= number && self.end.is_none_or(|end| number < end)
    }
}

impl<'b> SearchPath<'b> {
    fn new(bucket: &'b Bucket) -> SearchPath<'b> {
        SearchPath {
            bucket,
            depth: depth_of(bucket).unwrap_or(0),
            branches: Vec::new(),
        }
    }

    fn locate(&mut self, number: u64) -> Option<LeafCandidate<'b>> {
        while self.branches.len() > 1 && !self.branches.last()?.range.contains(number) {
            self.branches.pop();
        }
        if self.branches.is_empty() && self.depth > 0 {
            let node = self.bucket.committed.state.node(self.bucket.root).ok()?;
            let first = node.prefix_at(0)?;
            self.branches.push(Branch::new(node, PrefixRange { first, end: None })?);
        }
        loop {
            let is_lowest = self.branches.len() == self.depth;
            let page = self
                .branches
                .last_mut()?
                .page_for(number, &self.bucket.committed.state)?;
            if is_lowest {
                return Some(LeafCandidate {
                    prefix_offset: number - page.range.first,
                    leaf: page,
                    element: 0,
                });
            }
            let header = PageHeader::decode(page.bytes)?;
            let is_single_page = header.number == page.number && header.overflow == 0;
            let node = Node::new(page.bytes)
                .ok()
                .filter(|node| is_single_page && node.kind() == NodeKind::Branch)?;
            self.branches.push(Branch::new(node, page.range)?);
        }
    }
}

fn depth_of(bucket: &Bucket) -> Option<usize> {
    let state = &bucket.committed.state;
    let mut node = state.node(bucket.root).ok()?;
    for depth in 0..DEPTH_MAX {
        if node.kind() == NodeKind::Leaf {
            return Some(depth);
        }
        node = state.node(state.page_extent(node.child(0)).ok()?).ok()?;
    }
    None
}

impl<'b> Branch<'b> {
    fn new(node: Node<'b>, range: PrefixRange) -> Option<Branch<'b>> {
        let end = match range.end {
            Some(end) => end,
            None => node.prefix_at(node.count() - 1)?,
        };
        Some(Branch {
            node,
            range,
            distance: end.checked_sub(range.first)?.max(1),
            child: 0,
            number: range.first,
        })
    }

    /// The child that holds the keys with the prefix `number`.
    fn page_for(&mut self, number: u64, state: &'b FileState) -> Option<PathPage<'b>> {
        let count = self.node.count();
        // Interpolation search: the prefixes are usually evenly spaced.
        let steps = |distance: u64| (distance.saturating_mul(count as u64) / self.distance) as usize;
        let guess = match number.checked_sub(self.number) {
            Some(prefix_offset) => self.child.saturating_add(steps(prefix_offset)),
            None => self.child.saturating_sub(steps(self.number - number)),
        };
        let mut child = guess.min(count - 1);
        let mut range = self.range_below(child)?;
        if !range.contains(number) {
            let after = self.node.partition_point(child, |at| {
                let other = self.node.prefix_at(at);
                other.map(|other| other <= number).ok_or(())
            });
            child = after.ok()?.checked_sub(1)?;
            range = self.range_below(child)?;
        }
        (self.child, self.number) = (child, range.first);
        let number = self.node.child(child);
        Some(PathPage {
            number,
            bytes: state.page_at(number)?,
            range,
        })
    }

    fn range_below(&self, child: usize) -> Option<PrefixRange> {
        Some(PrefixRange {
            first: self.node.prefix_at(child)?,
            end: if child + 1 < self.node.count() {
                Some(self.node.prefix_at(child + 1)?)
            } else {
                self.range.end
            },
        })
    }
}

impl<'b> LeafCandidate<'b> {
    /// Guesses the key's element by interpolation, and prefetches it by reading the first byte of its key. Prefixes are
    /// usually evenly spaced or consecutive.
    fn prefetch(&mut self) -> u8 {
        let PrefixRange { first, end } = self.leaf.range;
        let width = end.map_or(0, |end| end.saturating_sub(first));
        let header = PageHeader::decode(self.leaf.bytes);
        let count = u64::from(header.map_or(0, |header| header.count));
        let element = if width > count {
            self.prefix_offset.saturating_mul(count) / width
        } else {
            self.prefix_offset
        };
        self.element = element.min(count) as usize;
        prefetch_element(self.leaf.bytes, self.element)
    }

    fn find_value(&self, state: &'b FileState, key: &[u8]) -> Option<&'b [u8]> {
        let PathPage { number, bytes, .. } = self.leaf;
        let header = PageHeader::decode(bytes)?;
        if header.number != number || header.flags != PageKind::Leaf.flags() {
            return None;
        }
        let leaf = match header.overflow {
            0 => bytes,
            _ => state.slice(state.page_extent(number).ok()?).ok()?,
        };
        if let Some(value) = value_at(leaf, self.element, key) {
            return Some(value);
        }
        let found = Node::new(leaf).ok()?.find(&SearchKey::new(key), Some(self.element));
        let (flags, _, value) = found.ok()??;
        (flags & BUCKET_FLAG == 0).then_some(value)
    }
}
