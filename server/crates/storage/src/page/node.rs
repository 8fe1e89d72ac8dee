//! Leaf and branch pages, read in place without decoding.
//!
//! ```text
//! leaf element (16 bytes)             branch element (16 bytes)
//! 0      4     8          12          0     4          8
//! +------+-----+----------+--------+  +-----+----------+------------+
//! | flags| pos | key size | value  |  | pos | key size | child page |
//! +------+-----+----------+--------+  +-----+----------+------------+
//! ```
//!
//! `pos` is the distance from the element's first byte to its key; the value follows the key.

use std::cmp::Ordering;

use super::{BUCKET_FLAG, ELEMENT_SIZE, HEADER_SIZE, KEY_SIZE_MAX, PageHeader, PageKind, PageNumber, u32_at, u64_at};

/// Interpolation search is no faster than binary search in a node with fewer elements than this.
const INTERPOLATION_MIN: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeKind {
    Leaf,
    Branch,
}

/// A leaf or branch page whose element array has been checked to lie inside the page. The offsets stored in the
/// elements are checked at each access, because the bytes come from disk.
#[derive(Clone, Copy)]
pub(crate) struct Node<'a> {
    bytes: &'a [u8],
    kind: NodeKind,
    count: usize,
}

/// Flags, key and value.
pub(crate) type LeafElement<'a> = (u32, &'a [u8], &'a [u8]);

/// The first 8 bytes of a key as a big-endian number, zero-padded. Unequal prefixes sort in the same order as their
/// keys.
pub fn key_prefix(key: &[u8]) -> u64 {
    if let Some(bytes) = key.first_chunk() {
        return u64::from_be_bytes(*bytes);
    }
    let mut bytes = [0; size_of::<u64>()];
    bytes[..key.len()].copy_from_slice(key);
    u64::from_be_bytes(bytes)
}

/// A key to search for, with its prefix precomputed.
pub(crate) struct SearchKey<'k> {
    key: &'k [u8],
    /// See [`key_prefix`].
    pub(crate) prefix: u64,
}

impl<'k> SearchKey<'k> {
    pub(crate) fn new(key: &'k [u8]) -> SearchKey<'k> {
        SearchKey {
            key,
            prefix: key_prefix(key),
        }
    }
}

/// Prefetches element `index` of a leaf by reading the first byte of its key. Returns 0 if the element or the key is
/// outside `page`. The function uses as few instructions as possible.
pub(crate) fn prefetch_element(page: &[u8], index: usize) -> u8 {
    let at = HEADER_SIZE.saturating_add(index.saturating_mul(ELEMENT_SIZE));
    let element: Option<&[u8; ELEMENT_SIZE]> = page.get(at..).and_then(<[u8]>::first_chunk);
    element
        .and_then(|element| page.get(at + u32_at(element, 4) as usize))
        .copied()
        .unwrap_or_default()
}

/// Returns the value of element `index` of a leaf, if the element has the key `key` and is not a bucket. The function
/// uses as few instructions as possible.
#[inline]
pub(crate) fn value_at<'a>(leaf: &'a [u8], index: usize, key: &[u8]) -> Option<&'a [u8]> {
    let at = HEADER_SIZE + index * ELEMENT_SIZE;
    let element: &[u8; ELEMENT_SIZE] = leaf.get(at..)?.first_chunk()?;
    let [flags, position, key_size, value_size] = [0, 4, 8, 12].map(|field| u32_at(element, field));
    let pair = leaf.get(at + position as usize..)?;
    let (found, rest) = pair.split_at_checked(key_size as usize)?;
    let value = rest.get(..value_size as usize)?;
    (found == key && flags & BUCKET_FLAG == 0).then_some(value)
}

impl<'a> Node<'a> {
    /// Creates a node from `bytes`, which are either a whole page with its overflow pages or the page image of an
    /// inline bucket.
    pub(crate) fn new(bytes: &'a [u8]) -> Result<Node<'a>, String> {
        let header = PageHeader::decode(bytes).ok_or("shorter than a page header")?;
        let kind = match PageKind::from_flags(header.flags) {
            Some(PageKind::Leaf) => NodeKind::Leaf,
            Some(PageKind::Branch) => NodeKind::Branch,
            _ => {
                return Err(format!("flags {:#x} mark neither a leaf nor a branch", header.flags));
            }
        };
        let count = usize::from(header.count);
        if HEADER_SIZE + count * ELEMENT_SIZE > bytes.len() {
            return Err(format!("{count} elements do not fit in {} bytes", bytes.len()));
        }
        if kind == NodeKind::Branch && count == 0 {
            return Err("a branch without elements".to_owned());
        }
        Ok(Node { bytes, kind, count })
    }

    pub(crate) fn kind(&self) -> NodeKind {
        self.kind
    }

    pub(crate) fn count(&self) -> usize {
        self.count
    }

    fn element(&self, index: usize) -> usize {
        assert!(index < self.count, "element {index} of {}", self.count);
        HEADER_SIZE + index * ELEMENT_SIZE
    }

    fn slice(&self, index: usize, start: usize, length: usize) -> Result<&'a [u8], String> {
        start
            .checked_add(length)
            .and_then(|end| self.bytes.get(start..end))
            .ok_or_else(|| format!("element {index} points outside the page"))
    }

    /// The key of element `index`.
    pub(crate) fn key(&self, index: usize) -> Result<&'a [u8], String> {
        let at = self.element(index);
        let (position, size) = match self.kind {
            NodeKind::Leaf => (u32_at(self.bytes, at + 4), u32_at(self.bytes, at + 8)),
            NodeKind::Branch => (u32_at(self.bytes, at), u32_at(self.bytes, at + 4)),
        };
        let size = size as usize;
        if size > KEY_SIZE_MAX {
            return Err(format!("element {index} has a key of {size} bytes"));
        }
        self.slice(index, at + position as usize, size)
    }

    /// Flags, key and value of element `index` of a leaf.
    pub(crate) fn leaf(&self, index: usize) -> Result<LeafElement<'a>, String> {
        debug_assert_eq!(self.kind, NodeKind::Leaf);
        let at = self.element(index);
        let element = self.bytes[at..]
            .first_chunk::<ELEMENT_SIZE>()
            .expect("the elements are in the page");
        let [position, key_size, value_size] = [4, 8, 12].map(|field| u32_at(element, field) as usize);
        if key_size > KEY_SIZE_MAX {
            return Err(format!("element {index} has a key of {key_size} bytes"));
        }
        let pair = self.slice(index, at + position, key_size.saturating_add(value_size))?;
        let (key, value) = pair.split_at(key_size);
        Ok((u32_at(element, 0), key, value))
    }

    /// Flags, key and value of the leaf element with this key. Fast path: the element at `guess` is tried first.
    #[inline]
    pub(crate) fn find(
        &self,
        search_key: &SearchKey<'_>,
        guess: Option<usize>,
    ) -> Result<Option<LeafElement<'a>>, String> {
        let guess = guess.unwrap_or_else(|| self.guess(search_key));
        if guess < self.count {
            let element = self.leaf(guess)?;
            if element.1 == search_key.key {
                return Ok(Some(element));
            }
        }
        let at = self.partition_point(guess, |at| self.compare_at(at, search_key).map(Ordering::is_lt))?;
        if at < self.count && self.compare_at(at, search_key)?.is_eq() {
            self.leaf(at).map(Some)
        } else {
            Ok(None)
        }
    }

    /// The offset at which the last value of a leaf ends. For a branch, the size of the whole page.
    pub(crate) fn leaf_end(&self) -> Result<usize, String> {
        let Some(last) = self.count.checked_sub(1) else {
            return Ok(HEADER_SIZE);
        };
        match self.kind {
            NodeKind::Branch => Ok(self.bytes.len()),
            NodeKind::Leaf => {
                let (_, _, value) = self.leaf(last)?;
                Ok(value.as_ptr().addr() - self.bytes.as_ptr().addr() + value.len())
            }
        }
    }

    /// Flags of element `index` of a leaf.
    pub(crate) fn flags(&self, index: usize) -> u32 {
        debug_assert_eq!(self.kind, NodeKind::Leaf);
        u32_at(self.bytes, self.element(index))
    }

    /// Child page of element `index` of a branch.
    pub(crate) fn child(&self, index: usize) -> PageNumber {
        debug_assert_eq!(self.kind, NodeKind::Branch);
        PageNumber(u64_at(self.bytes, self.element(index) + 8))
    }

    /// Index of the first element whose key is `>= key`, or the count if there is none.
    pub(crate) fn lower_bound(&self, key: &[u8]) -> Result<usize, String> {
        let search_key = SearchKey::new(key);
        self.partition_point(self.guess(&search_key), |at| {
            Ok(self.compare_at(at, &search_key)?.is_lt())
        })
    }

    /// Index of the branch element that leads to the search key: the last element whose key is not greater than the
    /// search key, or 0 if there is none.
    pub(crate) fn child_for(&self, search_key: &SearchKey<'_>) -> Result<usize, String> {
        let after = self.partition_point(self.guess(search_key), |at| {
            self.compare_at(at, search_key).map(Ordering::is_le)
        })?;
        Ok(after.saturating_sub(1))
    }

    /// Compares the key of element `index` with the search key.
    #[inline]
    fn compare_at(&self, index: usize, search_key: &SearchKey<'_>) -> Result<Ordering, String> {
        match self.prefix_at(index) {
            Some(number) if number != search_key.prefix => Ok(number.cmp(&search_key.prefix)),
            _ => Ok(self.key(index)?.cmp(search_key.key)),
        }
    }

    /// The 8-byte prefix of the key of element `index`; `None` if the key is shorter, or not inside the page.
    #[inline]
    pub(crate) fn prefix_at(&self, index: usize) -> Option<u64> {
        let at = HEADER_SIZE + index * ELEMENT_SIZE;
        let element: &[u8; ELEMENT_SIZE] = self.bytes.get(at..)?.first_chunk()?;
        let (position, size) = match self.kind {
            NodeKind::Leaf => (u32_at(element, 4), u32_at(element, 8)),
            NodeKind::Branch => (u32_at(element, 0), u32_at(element, 4)),
        };
        let key = self.bytes.get(at + position as usize..)?;
        let number = u64::from_be_bytes(*key.first_chunk()?);
        (size as usize >= size_of::<u64>()).then_some(number)
    }

    /// Estimates the key's index by interpolation. Keys that start with a revision are about evenly spaced.
    fn guess(&self, search_key: &SearchKey<'_>) -> usize {
        let middle = self.count / 2;
        if self.count < INTERPOLATION_MIN {
            return middle;
        }
        let last = self.count - 1;
        let (Some(low), Some(high)) = (self.prefix_at(0), self.prefix_at(last)) else {
            return middle;
        };
        let distance = search_key.prefix.clamp(low, high.max(low)) - low;
        match distance.checked_mul(last as u64) {
            Some(share) if high > low => (share / (high - low)) as usize,
            _ => middle,
        }
    }

    /// Returns the index of the first element for which `is_before` is false, or the element count if there is none.
    /// `is_before` must be true for all earlier elements. Uses exponential (galloping) search, starting at `guess`.
    #[inline]
    pub(crate) fn partition_point<E>(
        &self,
        guess: usize,
        is_before: impl Fn(usize) -> Result<bool, E>,
    ) -> Result<usize, E> {
        let (mut low, mut high) = (0, self.count);
        let mut step = 1;
        if guess < high && is_before(guess)? {
            low = guess + 1;
            while low + step <= high {
                let at = low + step - 1;
                if !is_before(at)? {
                    high = at;
                    break;
                }
                low = at + 1;
                step *= 2;
            }
        } else {
            high = high.min(guess);
            while low + step <= high {
                let at = high - step;
                if is_before(at)? {
                    low = at + 1;
                    break;
                }
                high = at;
                step *= 2;
            }
        }
        while low < high {
            let middle = low + (high - low) / 2;
            if is_before(middle)? {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(low)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::page::encode::{LeafItem, encode_leaf, leaf_size};

    proptest! {
        /// Mixes arbitrary byte keys with numeric keys, with and without shared prefixes.
        #[test]
        fn lower_bound_matches_a_sorted_list(
            mut keys in prop::collection::btree_set(prop::collection::vec(0u8..4, 1..12), 1..90),
            numbers in prop::collection::btree_set(0u64..2_000, 0..90),
            search_key in prop::collection::vec(0u8..4, 0..12),
            number in 0u64..2_000,
        ) {
            keys.extend(numbers.iter().map(|number| number.to_be_bytes().to_vec()));
            let keys: Vec<Vec<u8>> = keys.into_iter().collect();
            let item = |key| LeafItem { flags: 0, key, value: b"" };
            let items: Vec<LeafItem<'_>> = keys.iter().map(|key| item(&key[..])).collect();
            let mut page = Vec::new();
            encode_leaf(&mut page, PageNumber(2), 0, leaf_size(&items), &items);
            let node = Node::new(&page).expect("a leaf");
            for key in [search_key, number.to_be_bytes().to_vec()] {
                let expected = keys.partition_point(|other| *other < key);
                prop_assert_eq!(node.lower_bound(&key), Ok(expected));
                let has = keys.get(expected) == Some(&key);
                let search_key = SearchKey::new(&key);
                for guess in [None, Some(0), Some(expected), Some(usize::MAX)] {
                    let found = node.find(&search_key, guess);
                    prop_assert_eq!(found, Ok(has.then_some((0, &key[..], &b""[..]))));
                }
                let child = (expected + usize::from(has)).saturating_sub(1);
                prop_assert_eq!(node.child_for(&search_key), Ok(child));
            }
        }
    }
}
