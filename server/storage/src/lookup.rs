//! Batched lookups: interpolation search and prefetching make them cheaper than looking up keys one by one.

use std::hint::black_box;
use std::sync::Arc;

use bytes::Bytes;

use crate::Fault;
use crate::page::{
    BUCKET_FLAG, Content, Node, PageHeader, PageKind, PageNumber, Wanted, begin_element, beginning,
    value_at,
};
use crate::reader::{Bucket, DEPTH_MAX, Item, State};

/// Keys looked up per batch: about as many cache misses as a CPU can have in flight.
const TOGETHER: usize = 16;

/// A value borrowed from the mapped file.
#[derive(Clone, Copy)]
pub struct Value<'b> {
    state: &'b Arc<State>,
    bytes: &'b [u8],
}

impl<'b> Value<'b> {
    /// Its bytes.
    pub fn bytes(&self) -> &'b [u8] {
        self.bytes
    }

    /// The same bytes as a [`Bytes`] that keeps the state of the file alive.
    pub fn share(&self) -> Bytes {
        let extent = self.state.extent_with(self.bytes);
        self.state.share(extent).expect("it is in the file")
    }
}

impl Bucket {
    /// Calls `on_value` with the value of each key, in order, until it or the file fails.
    ///
    /// Fastest for ascending keys with numeric prefixes: the next key is usually close to the last.
    pub fn get_each<'b, F: From<Fault>>(
        &'b self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
        mut found: impl FnMut(Option<Value<'b>>) -> Result<(), F>,
    ) -> Result<(), F> {
        let state = &self.committed.state;
        let mut keys = keys.into_iter();
        let mut way = Way::new(self);
        let mut together = Vec::with_capacity(TOGETHER);
        let mut places = Vec::with_capacity(TOGETHER);
        loop {
            together.extend(keys.by_ref().take(TOGETHER));
            if together.is_empty() {
                return Ok(());
            }
            // Run each step for the whole batch before the next, so that the cache misses on their pages overlap
            // (prefetching).
            places.extend(together.iter().map(|key| way.place_of(key.as_ref())));
            let leaves = places.iter().flatten();
            let begun = leaves.map(|place: &Place<'_>| place.leaf.bytes[0]);
            black_box(begun.fold(0, u8::wrapping_add));
            let begun = places.iter_mut().flatten().map(Place::begin);
            black_box(begun.fold(0, u8::wrapping_add));
            for (place, key) in places.drain(..).zip(&together) {
                let key = key.as_ref();
                let quick = place.and_then(|place| place.value_of(state, key));
                found(match quick {
                    Some(bytes) => Some(Value { state, bytes }),
                    None => self.value(key)?,
                })?;
            }
            together.clear();
        }
    }

    fn value(&self, key: &[u8]) -> Result<Option<Value<'_>>, Fault> {
        let state = &self.committed.state;
        let found = self.find(key)?.and_then(Item::plain_value);
        let value = found.map(|extent| {
            let bytes = state.slice(extent)?;
            Ok(Value { state, bytes })
        });
        value.transpose()
    }
}

/// The path from the root to the leaf of the last key. The next key usually shares all but the last steps.
///
/// Requires keys with distinct 8-byte prefixes. For other trees and for damaged pages it finds nothing, and the slow
/// path, [`Bucket::value`], finds the value or reports the damage.
struct Way<'b> {
    bucket: &'b Bucket,
    /// Number of branch levels above the leaves; 0 if the file is damaged.
    depth: usize,
    /// The branches on the path, starting at the root.
    branches: Vec<Branch<'b>>,
}

/// A page on the path to a key.
struct Page<'b> {
    number: PageNumber,
    /// Without its overflow pages.
    bytes: &'b [u8],
    range: Numbers,
}

/// The range of 8-byte key prefixes below a page.
#[derive(Clone, Copy)]
struct Numbers {
    first: u64,
    /// The exclusive end; `None` for the last page.
    end: Option<u64>,
}

/// The leaf and element that probably hold a key.
struct Place<'b> {
    leaf: Page<'b>,
    /// The key's prefix minus the leaf's first prefix.
    ahead: u64,
    element: usize,
}

struct Branch<'b> {
    node: Node<'b>,
    range: Numbers,
    /// The width of the prefix range that the children cover, for interpolation.
    distance: u64,
    /// The child that was visited last, and its prefix.
    child: usize,
    number: u64,
}

impl Numbers {
    fn has(&self, number: u64) -> bool {
        self.first <= number && self.end.is_none_or(|end| number < end)
    }
}

impl<'b> Way<'b> {
    fn new(bucket: &'b Bucket) -> Way<'b> {
        Way {
            bucket,
            depth: depth_of(bucket).unwrap_or(0),
            branches: Vec::new(),
        }
    }

    fn place_of(&mut self, key: &[u8]) -> Option<Place<'b>> {
        let number = beginning(key);
        while self.branches.len() > 1 && !self.branches.last()?.range.has(number) {
            self.branches.pop();
        }
        if self.branches.is_empty() && self.depth > 0 {
            let node = self.bucket.committed.state.node(self.bucket.root).ok()?;
            let first = node.number_at(0)?;
            self.branches
                .push(Branch::new(node, Numbers { first, end: None })?);
        }
        loop {
            let is_lowest = self.branches.len() == self.depth;
            let page = self
                .branches
                .last_mut()?
                .page_for(number, &self.bucket.committed.state)?;
            if is_lowest {
                return Some(Place {
                    ahead: number - page.range.first,
                    leaf: page,
                    element: 0,
                });
            }
            let header = PageHeader::decode(page.bytes)?;
            let is_whole = header.number == page.number && header.overflow == 0;
            let node = Node::new(page.bytes)
                .ok()
                .filter(|node| is_whole && node.content() == Content::Branch)?;
            self.branches.push(Branch::new(node, page.range)?);
        }
    }
}

fn depth_of(bucket: &Bucket) -> Option<usize> {
    let state = &bucket.committed.state;
    let mut node = state.node(bucket.root).ok()?;
    for depth in 0..DEPTH_MAX {
        if node.content() == Content::Leaf {
            return Some(depth);
        }
        node = state.node(state.page_extent(node.child(0)).ok()?).ok()?;
    }
    None
}

impl<'b> Branch<'b> {
    fn new(node: Node<'b>, range: Numbers) -> Option<Branch<'b>> {
        let end = match range.end {
            Some(end) => end,
            None => node.number_at(node.count() - 1)?,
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
    fn page_for(&mut self, number: u64, state: &'b State) -> Option<Page<'b>> {
        let count = self.node.count();
        // Interpolation search: the prefixes are usually evenly spaced.
        let steps =
            |distance: u64| (distance.saturating_mul(count as u64) / self.distance) as usize;
        let guess = match number.checked_sub(self.number) {
            Some(ahead) => self.child.saturating_add(steps(ahead)),
            None => self.child.saturating_sub(steps(self.number - number)),
        };
        let mut child = guess.min(count - 1);
        let mut range = self.range_below(child)?;
        if !range.has(number) {
            let after = self.node.first_not(child, |at| {
                let other = self.node.number_at(at);
                other.map(|other| other <= number).ok_or(())
            });
            child = after.ok()?.checked_sub(1)?;
            range = self.range_below(child)?;
        }
        (self.child, self.number) = (child, range.first);
        let number = self.node.child(child);
        Some(Page {
            number,
            bytes: state.page_at(number)?,
            range,
        })
    }

    fn range_below(&self, child: usize) -> Option<Numbers> {
        Some(Numbers {
            first: self.node.number_at(child)?,
            end: match child + 1 < self.node.count() {
                true => Some(self.node.number_at(child + 1)?),
                false => self.range.end,
            },
        })
    }
}

impl<'b> Place<'b> {
    /// Guesses the key's element by interpolation, and prefetches it by reading the first byte of its key. Prefixes are
    /// usually evenly spaced or consecutive.
    fn begin(&mut self) -> u8 {
        let Numbers { first, end } = self.leaf.range;
        let width = end.map_or(0, |end| end.saturating_sub(first));
        let header = PageHeader::decode(self.leaf.bytes);
        let count = u64::from(header.map_or(0, |header| header.count));
        let element = match width > count {
            true => self.ahead.saturating_mul(count) / width,
            false => self.ahead,
        };
        self.element = element.min(count) as usize;
        begin_element(self.leaf.bytes, self.element)
    }

    fn value_of(&self, state: &'b State, key: &[u8]) -> Option<&'b [u8]> {
        let Page { number, bytes, .. } = self.leaf;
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
        let found = Node::new(leaf)
            .ok()?
            .find(&Wanted::new(key), Some(self.element));
        let (flags, _, value) = found.ok()??;
        (flags & BUCKET_FLAG == 0).then_some(value)
    }
}
