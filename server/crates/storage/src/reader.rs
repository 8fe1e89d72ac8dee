//! Reading a committed state of the file in place.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use crate::disk::map::Map;
use crate::page::{
    BUCKET_FLAG, BUCKET_HEADER_SIZE, LeafElement, Meta, Node, NodeKind, PageHeader, PageNumber, SearchKey, u64_at,
};
use crate::{StorageError, ValueRef};

/// Maximum depth of a tree. A branch has at least two children, and no file system holds 2^48 pages of 4 KiB, so a
/// greater depth means that the file is damaged and its pages form a cycle.
pub(crate) const DEPTH_MAX: usize = 48;

/// A durable state of the file: immutable, cheap to clone, readable from any thread.
///
/// The writer does not reuse the pages of this state while any clone of it, or any bytes read from it, are alive.
#[derive(Clone)]
pub struct Committed {
    pub(crate) state: Arc<FileState>,
}

/// The state that all clones of a [`Committed`] share.
#[derive(Clone)]
pub(crate) struct FileState {
    pub(crate) path: Arc<Path>,
    pub(crate) map: Arc<Map>,
    pub(crate) meta: Meta,
    /// Number of free pages, including released pages that cannot be reused yet.
    pub(crate) free_pages: u64,
    /// Those of `free_pages` that readers of older states still use.
    pub(crate) held_pages: u64,
    /// Unused bytes in single-page leaves.
    pub(crate) slack: u64,
    /// The free pages; set only by [`Store::record_free_pages`](crate::Store::record_free_pages).
    pub(crate) gaps: OnceLock<Gaps>,
}

/// Runs of free pages: first page and length, ascending.
pub(crate) type Gaps = Arc<[(PageNumber, u64)]>;

impl Committed {
    pub(crate) fn new(state: FileState) -> Committed {
        let state = Arc::new(state);
        Committed { state }
    }

    /// Number of the transaction that created this state.
    pub fn transaction(&self) -> u64 {
        self.state.meta.transaction
    }

    /// Size in bytes of all pages up to the high-water mark. A backup of this state has the same size.
    pub fn size(&self) -> u64 {
        self.state.meta.high_water.0 * u64::from(self.state.meta.page_size)
    }

    /// Size of all pages in use, in bytes.
    pub fn size_in_use(&self) -> u64 {
        self.size() - self.state.free_pages * u64::from(self.state.meta.page_size)
    }

    /// Size of the free pages that readers of older states still used when this state was committed.
    pub fn size_held_by_readers(&self) -> u64 {
        self.state.held_pages * u64::from(self.state.meta.page_size)
    }

    /// Number of unused bytes in leaves that could be packed more densely.
    pub fn slack(&self) -> u64 {
        self.state.slack
    }

    /// Removes the file's pages from this process's resident memory. Useful after startup, which reads the whole file.
    pub fn release_resident_pages(&self) {
        self.state.map.release_pages();
    }

    /// The meta page of this state.
    pub fn meta(&self) -> &Meta {
        &self.state.meta
    }

    /// The bucket `name`, if it exists.
    pub fn bucket(&self, name: &str) -> Result<Option<Bucket>, StorageError> {
        let found = self.root_bucket()?.find_bucket(name.as_bytes())?;
        Ok(found.map(|root| Bucket {
            committed: self.clone(),
            root: root.extent,
        }))
    }

    /// Names of all buckets, in byte order.
    pub fn bucket_names(&self) -> Result<Vec<Bytes>, StorageError> {
        let root = self.root_bucket()?;
        let mut cursor = Cursor::new(&root.committed.state, root.root, &[])?;
        let mut names = Vec::new();
        while let Some(item) = cursor.next_item()? {
            if item.flags & BUCKET_FLAG != 0 {
                names.push(item.key(&self.state));
            }
        }
        Ok(names)
    }

    pub(crate) fn root_bucket(&self) -> Result<Bucket, StorageError> {
        let root = self.state.page_extent(self.state.meta.root)?;
        Ok(Bucket {
            committed: self.clone(),
            root,
        })
    }
}

/// A byte range of the file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Extent {
    pub(crate) offset: u64,
    pub(crate) length: usize,
}

impl FileState {
    /// The bytes of an extent.
    pub(crate) fn slice(&self, extent: Extent) -> Result<&[u8], StorageError> {
        self.map
            .bytes(extent.offset, extent.length)
            .ok_or_else(|| self.damaged(format!("offset {} is beyond its end", extent.offset)))
    }

    /// The extent of a slice of the mapped file.
    pub(crate) fn extent_of(&self, bytes: &[u8]) -> Extent {
        Extent {
            offset: self.map.offset_of(bytes),
            length: bytes.len(),
        }
    }

    /// The bytes of an extent as a value that keeps this state alive.
    pub(crate) fn share(self: &Arc<Self>, extent: Extent) -> Result<Bytes, StorageError> {
        if extent.length == 0 {
            return Ok(Bytes::new());
        }
        self.slice(extent)?;
        Ok(Bytes::from_owner(SharedExtent {
            state: self.clone(),
            extent,
        }))
    }

    /// Returns page `number` without its overflow pages. The page header is not checked.
    pub(crate) fn page(&self, number: PageNumber) -> Result<&[u8], StorageError> {
        self.page_at(number).ok_or_else(|| {
            let high_water = self.meta.high_water.0;
            self.damaged(format!("{number} is referenced but not in 2..{high_water}"))
        })
    }

    /// Like `page`, but returns `None` if there is no such page.
    #[inline]
    pub(crate) fn page_at(&self, number: PageNumber) -> Option<&[u8]> {
        let page_size = self.meta.page_size;
        let is_in_range = (2..self.meta.high_water.0).contains(&number.0);
        is_in_range.then(|| self.map.bytes(number.0 * u64::from(page_size), page_size as usize))?
    }

    /// The extent of page `number` with its overflow pages. Checks the page's header.
    pub(crate) fn page_extent(&self, number: PageNumber) -> Result<Extent, StorageError> {
        let header = PageHeader::decode(self.page(number)?).expect("a whole page");
        if header.number != number {
            return Err(self.damaged(format!("{number} is marked as {} in its header", header.number)));
        }
        let (page_size, high_water) = (u64::from(self.meta.page_size), self.meta.high_water.0);
        let pages = u64::from(header.overflow) + 1;
        if number.0 + pages > high_water {
            return Err(self.damaged(format!("{number} extends beyond the last page")));
        }
        let length = usize::try_from(pages * page_size)
            .map_err(|_| self.damaged(format!("{number} is too large for this machine")))?;
        Ok(Extent {
            offset: number.0 * page_size,
            length,
        })
    }

    /// The node in an extent.
    pub(crate) fn node(&self, extent: Extent) -> Result<Node<'_>, StorageError> {
        Node::new(self.slice(extent)?).map_err(|reason| self.damaged_at(extent, &reason))
    }

    pub(crate) fn damaged(&self, reason: String) -> StorageError {
        StorageError::damaged(&self.path, reason)
    }

    pub(crate) fn too_deep_error(&self) -> StorageError {
        self.damaged("a tree is too deep to be valid".to_owned())
    }

    /// Creates the error for damage in the page at `extent`.
    pub(crate) fn damaged_at(&self, extent: Extent, reason: &str) -> StorageError {
        let number = PageNumber(extent.offset / u64::from(self.meta.page_size));
        self.damaged(format!("{number}: {reason}"))
    }

    /// The position of a bucket's root node, given the extent of the bucket's value in its parent's leaf.
    pub(crate) fn bucket_root(&self, value: Extent) -> Result<BucketRoot, StorageError> {
        let bytes = self.slice(value)?;
        if bytes.len() < BUCKET_HEADER_SIZE {
            return Err(self.damaged_at(value, "a bucket is shorter than its header"));
        }
        let sequence = u64_at(bytes, 8);
        let extent = match u64_at(bytes, 0) {
            0 => Extent {
                offset: value.offset + BUCKET_HEADER_SIZE as u64,
                length: value.length - BUCKET_HEADER_SIZE,
            },
            page => self.page_extent(PageNumber(page))?,
        };
        Ok(BucketRoot {
            extent,
            sequence,
            inline: u64_at(bytes, 0) == 0,
        })
    }
}

/// The decoded value of a bucket element.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BucketRoot {
    pub(crate) extent: Extent,
    pub(crate) sequence: u64,
    pub(crate) inline: bool,
}

/// Keeps a state of the file alive while bytes of it are in use.
struct SharedExtent {
    state: Arc<FileState>,
    extent: Extent,
}

impl AsRef<[u8]> for SharedExtent {
    fn as_ref(&self) -> &[u8] {
        self.state.slice(self.extent).expect("checked in FileState::share")
    }
}

/// A key and its value, in the mapped file.
type BorrowedPair<'b> = (&'b [u8], &'b [u8]);

/// A bucket in one committed state of the file.
#[derive(Clone)]
pub struct Bucket {
    pub(crate) committed: Committed,
    pub(crate) root: Extent,
}

impl Bucket {
    /// The value of `key`. The bytes point into the mapped file and are not copied.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        match self.find(key)?.and_then(Item::plain_value) {
            Some(value) => self.committed.state.share(value).map(Some),
            None => Ok(None),
        }
    }

    /// The page that contains `key`, or would contain it. Error messages use this to name the page.
    pub fn page_of(&self, key: &[u8]) -> Result<PageNumber, StorageError> {
        let state = &self.committed.state;
        let mut extent = self.root;
        for _ in 0..DEPTH_MAX {
            let node = state.node(extent)?;
            if node.kind() == NodeKind::Leaf {
                break;
            }
            let child = node
                .child_for(&SearchKey::new(key))
                .map_err(|reason| state.damaged_at(extent, &reason))?;
            extent = state.page_extent(node.child(child))?;
        }
        let page_size = u64::from(state.meta.page_size);
        Ok(PageNumber(extent.offset / page_size))
    }

    /// Iterates over all pairs with a key `>= from`, in ascending order. The iterator ends after the first error.
    pub fn range(&self, from: &[u8]) -> Result<BucketRange, StorageError> {
        let cursor = Cursor::new(&self.committed.state, self.root, from)?;
        Ok(BucketRange { cursor, failed: false })
    }

    /// Like [`Bucket::range`], but borrows the pairs, which saves two allocations for each.
    pub fn borrowed_range(
        &self,
        from: &[u8],
    ) -> Result<impl Iterator<Item = Result<(&[u8], ValueRef<'_>), StorageError>> + use<'_>, StorageError> {
        let (state, mut range) = (&self.committed.state, self.range(from)?);
        let borrow = move |item: Item| Ok((state.slice(item.key)?, ValueRef::new(state, state.slice(item.value)?)));
        Ok(std::iter::from_fn(move || range.next_plain()).map(move |item| item.and_then(borrow)))
    }

    /// The first pair with a key `>= from`. Unlike a range, this usually allocates nothing.
    pub fn first_from(&self, from: &[u8]) -> Result<Option<BorrowedPair<'_>>, StorageError> {
        let (extent, leaf, _) = self.leaf_for(&SearchKey::new(from))?;
        let damaged = |reason: String| self.committed.state.damaged_at(extent, &reason);
        let index = leaf.lower_bound(from).map_err(damaged)?;
        if index < leaf.count() {
            let (flags, key, value) = leaf.leaf(index).map_err(damaged)?;
            if flags & BUCKET_FLAG == 0 {
                return Ok(Some((key, value)));
            }
        }
        let next = self.borrowed_range(from)?.next().transpose()?;
        Ok(next.map(|(key, value)| (key, value.bytes())))
    }

    /// Calls `visit` for each pair in ascending order. Stops at the first error from `visit` or from reading the file.
    /// Nothing is copied or reference-counted, which suits full scans that keep few of the pairs.
    pub fn visit<F: From<StorageError>>(&self, mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), F>) -> Result<(), F> {
        visit_node(&self.committed.state, self.root, 0, &mut visit)
    }

    /// The pair with the highest key.
    pub fn last(&self) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        let state = &self.committed.state;
        let mut extent = self.root;
        for _ in 0..DEPTH_MAX {
            let node = state.node(extent)?;
            if node.kind() == NodeKind::Leaf {
                let Some(index) = node.count().checked_sub(1) else {
                    return Ok(None);
                };
                let item = Item::new(state, extent, &node, index)?;
                return Ok(Some((item.key(state), state.share(item.value)?)));
            }
            extent = state.page_extent(node.child(node.count() - 1))?;
        }
        Err(state.too_deep_error())
    }

    /// The position of the nested bucket `name`.
    pub(crate) fn find_bucket(&self, name: &[u8]) -> Result<Option<BucketRoot>, StorageError> {
        match self.find(name)? {
            Some(item) if item.flags & BUCKET_FLAG != 0 => self.committed.state.bucket_root(item.value).map(Some),
            _ => Ok(None),
        }
    }

    pub(crate) fn find(&self, key: &[u8]) -> Result<Option<Item>, StorageError> {
        let state = &self.committed.state;
        let search_key = SearchKey::new(key);
        let (extent, leaf, guess) = self.leaf_for(&search_key)?;
        let found = leaf.find(&search_key, guess);
        let found = found.map_err(|reason| state.damaged_at(extent, &reason))?;
        Ok(found.map(|element| Item::from_element(state, element)))
    }

    /// The only leaf that can have the key, and a guess of its index there.
    #[inline]
    pub(crate) fn leaf_for(&self, key: &SearchKey<'_>) -> Result<(Extent, Node<'_>, Option<usize>), StorageError> {
        let state = &self.committed.state;
        let (mut extent, mut guess) = (self.root, None);
        for _ in 0..DEPTH_MAX {
            let node = state.node(extent)?;
            if node.kind() == NodeKind::Leaf {
                return Ok((extent, node, guess));
            }
            let child = node
                .child_for(key)
                .map_err(|reason| state.damaged_at(extent, &reason))?;
            // Key prefixes are usually consecutive numbers, so the distance from the child's first prefix is a good
            // guess for the key's index in the child.
            let first = node.prefix_at(child);
            guess = first.map(|first| key.prefix.wrapping_sub(first) as usize);
            extent = state.page_extent(node.child(child))?;
        }
        Err(state.too_deep_error())
    }
}

fn visit_node<F: From<StorageError>>(
    state: &FileState,
    extent: Extent,
    depth: usize,
    visit: &mut impl FnMut(&[u8], &[u8]) -> Result<(), F>,
) -> Result<(), F> {
    if depth > DEPTH_MAX {
        return Err(state.too_deep_error().into());
    }
    let node = state.node(extent)?;
    for index in 0..node.count() {
        if node.kind() == NodeKind::Branch {
            let child = state.page_extent(node.child(index))?;
            visit_node(state, child, depth + 1, visit)?;
            continue;
        }
        let (flags, key, value) = node.leaf(index).map_err(|reason| state.damaged_at(extent, &reason))?;
        if flags & BUCKET_FLAG == 0 {
            visit(key, value)?;
        }
    }
    Ok(())
}

/// The positions of an element's key and value.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Item {
    pub(crate) flags: u32,
    pub(crate) key: Extent,
    pub(crate) value: Extent,
}

impl Item {
    fn new(state: &FileState, at: Extent, node: &Node<'_>, index: usize) -> Result<Item, StorageError> {
        let element = node.leaf(index).map_err(|reason| state.damaged_at(at, &reason))?;
        Ok(Item::from_element(state, element))
    }

    fn from_element(state: &FileState, (flags, key, value): LeafElement<'_>) -> Item {
        Item {
            flags,
            key: state.extent_of(key),
            value: state.extent_of(value),
        }
    }

    /// The extent of the value; `None` if the element is a bucket.
    pub(crate) fn plain_value(self) -> Option<Extent> {
        (self.flags & BUCKET_FLAG == 0).then_some(self.value)
    }

    fn key(&self, state: &FileState) -> Bytes {
        let key = state.slice(self.key);
        Bytes::copy_from_slice(key.expect("checked when the item was found"))
    }
}

/// Iterates over the elements of a tree in ascending order.
pub(crate) struct Cursor {
    state: Arc<FileState>,
    /// From the root down: each node and the index of its next element.
    stack: Vec<(Extent, usize)>,
}

impl Cursor {
    /// A cursor positioned before the first element whose key is `>= from`.
    pub(crate) fn new(state: &Arc<FileState>, root: Extent, from: &[u8]) -> Result<Cursor, StorageError> {
        let mut cursor = Cursor {
            state: state.clone(),
            stack: Vec::new(),
        };
        let mut extent = root;
        loop {
            cursor.check_depth()?;
            let node = state.node(extent)?;
            let damaged = |reason: String| state.damaged_at(extent, &reason);
            if node.kind() == NodeKind::Leaf {
                let index = node.lower_bound(from).map_err(damaged)?;
                cursor.stack.push((extent, index));
                return Ok(cursor);
            }
            let child = node.child_for(&SearchKey::new(from)).map_err(damaged)?;
            cursor.stack.push((extent, child + 1));
            extent = state.page_extent(node.child(child))?;
        }
    }

    pub(crate) fn next_item(&mut self) -> Result<Option<Item>, StorageError> {
        while let Some((extent, index)) = self.stack.last_mut() {
            let (extent, at) = (*extent, *index);
            *index += 1;
            let node = self.state.node(extent)?;
            if at >= node.count() {
                self.stack.pop();
            } else if node.kind() == NodeKind::Leaf {
                return Item::new(&self.state, extent, &node, at).map(Some);
            } else {
                let child = self.state.page_extent(node.child(at))?;
                self.stack.push((child, 0));
                self.check_depth()?;
            }
        }
        Ok(None)
    }

    fn check_depth(&self) -> Result<(), StorageError> {
        if self.stack.len() > DEPTH_MAX {
            return Err(self.state.too_deep_error());
        }
        Ok(())
    }
}

/// An iterator over the pairs of a bucket; see [`Bucket::range`].
pub struct BucketRange {
    cursor: Cursor,
    failed: bool,
}

impl BucketRange {
    /// The next element that is not a bucket.
    #[inline]
    fn next_plain(&mut self) -> Option<Result<Item, StorageError>> {
        while !self.failed {
            let next = self.cursor.next_item().transpose()?;
            self.failed = next.is_err();
            if !next.as_ref().is_ok_and(|item| item.flags & BUCKET_FLAG != 0) {
                return Some(next);
            }
        }
        None
    }
}

impl Iterator for BucketRange {
    type Item = Result<(Bytes, Bytes), StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        let item = self.next_plain()?;
        let state = &self.cursor.state;
        Some(item.and_then(|item| Ok((item.key(state), state.share(item.value)?))))
    }
}
