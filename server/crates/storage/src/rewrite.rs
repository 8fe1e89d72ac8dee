//! Merges a batch of changes into a tree in a single pass, using copy-on-write.
//!
//! Only nodes on the path to a change are read into memory ("dirty"). All other subtrees stay in place and are only
//! referenced. A dirty node that is too small is merged with a neighbour; one that is too large is split when it is
//! packed into pages. Trees stay balanced because all leaves have the same depth: levels are added and removed at the
//! root only.

use crate::StorageError;
use crate::page::{
    BUCKET_FLAG, BranchItem, ELEMENT_COUNT_MAX, HEADER_SIZE, LeafItem, NodeKind, PageNumber, branch_size,
    encode_branch, encode_leaf, leaf_size,
};
use crate::reader::{Bucket, DEPTH_MAX, Extent, FileState};

/// How full a page is after a split, in percent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FillPercent(pub(crate) usize);

/// The fill level for keys that are only appended. It leaves little room, because no key is ever inserted between them.
pub(crate) const FILL_APPENDED: FillPercent = FillPercent(95);
/// The fill level for keys that arrive in random order. It leaves room for later insertions.
pub(crate) const FILL_RANDOM: FillPercent = FillPercent(60);

/// A leaf of this many pages may hold just a single item, because adding a second item would save at most one page in
/// sixteen.
const LARGE_LEAF_PAGES: usize = 16;

/// The new state of a key in a leaf.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeafChange<'a> {
    pub(crate) key: &'a [u8],
    /// The new flags and value; `None` deletes the key.
    pub(crate) value: Option<(u32, &'a [u8])>,
}

/// Allocates pages for changed nodes and receives their new content.
pub(crate) trait PageAllocator {
    /// Allocates `count` adjacent pages.
    fn allocate(&mut self, count: u64) -> PageNumber;
    /// Allocates `count` adjacent pages below page `limit`, if there are any.
    fn allocate_below(&mut self, count: u64, limit: u64) -> Option<PageNumber>;
    /// Whether this transaction allocated the page, so that it holds no committed data.
    fn is_new(&self, page: PageNumber) -> bool;
    /// Releases the pages of a node that is rewritten.
    fn free_pages(&mut self, first: PageNumber, count: u64);
    /// Adjusts the count of unused bytes in single-page leaves.
    fn adjust_slack(&mut self, bytes: i64);
    /// Receives the bytes of a new node that starts at page `first`.
    fn write(&mut self, first: PageNumber, bytes: Vec<u8>);
}

/// The contents of a node in memory.
#[derive(Debug)]
pub(crate) enum DirtyNode<'a> {
    Leaf(Vec<LeafItem<'a>>),
    Branch(Vec<BranchItem<'a>>),
}

impl DirtyNode<'_> {
    fn size(&self) -> usize {
        match self {
            DirtyNode::Leaf(items) => leaf_size(items),
            DirtyNode::Branch(items) => branch_size(items),
        }
    }

    fn is_empty(&self) -> bool {
        match self {
            DirtyNode::Leaf(items) => items.is_empty(),
            DirtyNode::Branch(items) => items.is_empty(),
        }
    }
}

/// The root of a tree after a merge.
pub(crate) enum MergedRoot<'a> {
    Dirty(DirtyNode<'a>),
    /// The root is already stored in this page and needs no packing.
    Packed(PageNumber),
}

/// Merges changes into trees of one committed state.
pub(crate) struct Rewriter<'a, 'p, P> {
    pub(crate) state: &'a FileState,
    pub(crate) pages: &'p mut P,
    pub(crate) fill: FillPercent,
}

/// A child of a branch that is being rewritten.
enum ChildSlot<'a> {
    /// The child is unchanged and stays in its current page.
    Clean(BranchItem<'a>),
    Dirty(DirtyNode<'a>),
}

impl<'a, P: PageAllocator> Rewriter<'a, '_, P> {
    /// Returns the root node of a tree after `changes` (ascending, distinct keys). `own_pages` is false if the root is
    /// stored inline in its parent.
    pub(crate) fn merge(
        &mut self,
        root: Extent,
        own_pages: bool,
        changes: &[LeafChange<'a>],
    ) -> Result<MergedRoot<'a>, StorageError> {
        let dirty = self.merge_node(root, own_pages, changes, 0)?;
        Ok(match &dirty {
            // A root with a single child is a superfluous level, so the child becomes the root.
            DirtyNode::Branch(items) if items.len() == 1 => MergedRoot::Packed(items[0].child),
            DirtyNode::Branch(items) if items.is_empty() => MergedRoot::Dirty(DirtyNode::Leaf(Vec::new())),
            _ => MergedRoot::Dirty(dirty),
        })
    }

    /// The root node of a new tree that holds only `changes`, not yet packed.
    pub(crate) fn new_tree(&self, changes: &[LeafChange<'a>]) -> MergedRoot<'a> {
        MergedRoot::Dirty(DirtyNode::Leaf(merge_leaf(&[], changes)))
    }

    /// Packs a root into pages, adding branch levels until the top level fits into one node. Returns the page of that
    /// node.
    pub(crate) fn pack_root(&mut self, root: MergedRoot<'a>) -> PageNumber {
        let mut items = match root {
            MergedRoot::Dirty(dirty) => self.pack(dirty),
            MergedRoot::Packed(page) => return page,
        };
        while items.len() > 1 {
            items = self.pack(DirtyNode::Branch(items));
        }
        items[0].child
    }

    fn merge_node(
        &mut self,
        extent: Extent,
        own_pages: bool,
        changes: &[LeafChange<'a>],
        depth: usize,
    ) -> Result<DirtyNode<'a>, StorageError> {
        if depth > DEPTH_MAX {
            return Err(self.state.too_deep_error());
        }
        let dirty = if own_pages {
            self.make_dirty(extent)?
        } else {
            self.read(extent)?
        };
        match dirty {
            DirtyNode::Leaf(items) => Ok(DirtyNode::Leaf(merge_leaf(&items, changes))),
            DirtyNode::Branch(items) => self.merge_branch(&items, changes, depth),
        }
    }

    fn merge_branch(
        &mut self,
        items: &[BranchItem<'a>],
        changes: &[LeafChange<'a>],
        depth: usize,
    ) -> Result<DirtyNode<'a>, StorageError> {
        let mut slots = Vec::with_capacity(items.len());
        let mut rest = changes;
        for (index, item) in items.iter().enumerate() {
            let split_index = match items.get(index + 1) {
                Some(next) => rest.partition_point(|change| change.key < next.key),
                None => rest.len(),
            };
            let (child_changes, later) = rest.split_at(split_index);
            rest = later;
            slots.push(match child_changes {
                [] => ChildSlot::Clean(*item),
                _ => {
                    let child = self.state.page_extent(item.child)?;
                    ChildSlot::Dirty(self.merge_node(child, true, child_changes, depth + 1)?)
                }
            });
        }
        let slots = self.merge_small_nodes(slots)?;
        let mut packed = Vec::with_capacity(slots.len());
        for slot in slots {
            match slot {
                ChildSlot::Clean(item) => packed.push(item),
                ChildSlot::Dirty(dirty) if dirty.is_empty() => {}
                ChildSlot::Dirty(dirty) => packed.extend(self.pack(dirty)),
            }
        }
        Ok(DirtyNode::Branch(packed))
    }

    /// Merges each dirty node that is smaller than a quarter of a page with a neighbour, if the two fit into one page.
    fn merge_small_nodes(&mut self, slots: Vec<ChildSlot<'a>>) -> Result<Vec<ChildSlot<'a>>, StorageError> {
        let page_size = self.state.meta.page_size as usize;
        let mut joined: Vec<ChildSlot<'a>> = Vec::with_capacity(slots.len());
        for mut slot in slots {
            let small = |slot: &ChildSlot<'_>| match slot {
                ChildSlot::Dirty(dirty) => dirty.size() < page_size / 4,
                ChildSlot::Clean(_) => false,
            };
            if let Some(previous) = joined.pop_if(|previous| small(previous) || small(&slot)) {
                let before = self.slot_size(&previous)?;
                let after = self.slot_size(&slot)?;
                if before + after - HEADER_SIZE <= page_size {
                    let merged = concat(self.take_dirty(previous)?, self.take_dirty(slot)?);
                    let reason = "leaves are at different depths";
                    let merged = merged.ok_or_else(|| self.state.damaged(reason.to_owned()))?;
                    slot = ChildSlot::Dirty(merged);
                } else {
                    joined.push(previous);
                }
            }
            joined.push(slot);
        }
        Ok(joined)
    }

    /// Size in bytes of the node in a slot.
    fn slot_size(&self, slot: &ChildSlot<'a>) -> Result<usize, StorageError> {
        match slot {
            ChildSlot::Dirty(dirty) => Ok(dirty.size()),
            ChildSlot::Clean(item) => Ok(self.read(self.state.page_extent(item.child)?)?.size()),
        }
    }

    fn take_dirty(&mut self, slot: ChildSlot<'a>) -> Result<DirtyNode<'a>, StorageError> {
        match slot {
            ChildSlot::Dirty(dirty) => Ok(dirty),
            ChildSlot::Clean(item) => self.make_dirty(self.state.page_extent(item.child)?),
        }
    }

    /// Reads a node that will be rewritten, and releases its pages.
    fn make_dirty(&mut self, extent: Extent) -> Result<DirtyNode<'a>, StorageError> {
        let dirty = self.read(extent)?;
        let page_size = u64::from(self.state.meta.page_size);
        let number = PageNumber(extent.offset / page_size);
        self.pages.free_pages(number, extent.length as u64 / page_size);
        if let DirtyNode::Leaf(items) = &dirty
            && extent.length as u64 == page_size
        {
            self.pages.adjust_slack(-self.slack(items));
        }
        Ok(dirty)
    }

    /// Unused bytes in a single-page leaf.
    pub(crate) fn slack(&self, items: &[LeafItem<'_>]) -> i64 {
        i64::from(self.state.meta.page_size) - leaf_size(items) as i64
    }

    pub(crate) fn read(&self, extent: Extent) -> Result<DirtyNode<'a>, StorageError> {
        let state = self.state;
        let node = state.node(extent)?;
        let damaged = |reason: String| state.damaged_at(extent, &reason);
        match node.kind() {
            NodeKind::Leaf => (0..node.count())
                .map(|index| node.leaf(index))
                .map(|item| item.map(|(flags, key, value)| LeafItem { flags, key, value }))
                .collect::<Result<_, _>>()
                .map(DirtyNode::Leaf)
                .map_err(damaged),
            NodeKind::Branch => (0..node.count())
                .map(|index| {
                    Ok(BranchItem {
                        key: node.key(index)?,
                        child: node.child(index),
                    })
                })
                .collect::<Result<_, _>>()
                .map(DirtyNode::Branch)
                .map_err(damaged),
        }
    }

    /// Writes the contents of a dirty node to pages, split into as many nodes as needed. At least one node is written.
    pub(crate) fn pack(&mut self, dirty: DirtyNode<'a>) -> Vec<BranchItem<'a>> {
        match dirty {
            DirtyNode::Leaf(items) => {
                let ends = self.split_points(&items, LeafItem::size, 1);
                let mut start = 0;
                let pack_one = |end: usize| {
                    let group = &items[start..end];
                    start = end;
                    let key = group.first().map_or(&[][..], |item| item.key);
                    let (first, overflow, size) = self.allocate_node(leaf_size(group));
                    let mut bytes = Vec::with_capacity(size);
                    encode_leaf(&mut bytes, first, overflow, size, group);
                    if overflow == 0 {
                        self.pages.adjust_slack(self.slack(group));
                    }
                    self.pages.write(first, bytes);
                    BranchItem { key, child: first }
                };
                ends.into_iter().map(pack_one).collect()
            }
            DirtyNode::Branch(items) => {
                let ends = self.split_points(&items, BranchItem::size, 2);
                let mut start = 0;
                let pack_one = |end: usize| {
                    let group = &items[start..end];
                    start = end;
                    let (first, overflow, size) = self.allocate_node(branch_size(group));
                    let mut bytes = Vec::with_capacity(size);
                    encode_branch(&mut bytes, first, overflow, size, group);
                    self.pages.write(first, bytes);
                    BranchItem {
                        key: group[0].key,
                        child: first,
                    }
                };
                ends.into_iter().map(pack_one).collect()
            }
        }
    }

    /// Allocates pages for a node of `size` bytes. Returns the first page, the number of overflow pages, and the total
    /// size in bytes.
    fn allocate_node(&mut self, size: usize) -> (PageNumber, u32, usize) {
        let page_size = self.state.meta.page_size as usize;
        let count = size.div_ceil(page_size);
        let overflow = u32::try_from(count - 1).expect("a node is smaller than 2^32 pages");
        (self.pages.allocate(count as u64), overflow, count * page_size)
    }

    /// Splits the items of a node into groups that each form a new node, and returns the end index of each group. Each
    /// group has at least `at_least` items if there are enough. A group in a leaf has at least two items, unless one of
    /// the items is large.
    pub(crate) fn split_points<T>(&self, items: &[T], size: impl Fn(&T) -> usize, at_least: usize) -> Vec<usize> {
        let page_size = self.state.meta.page_size as usize;
        let total: usize = HEADER_SIZE + items.iter().map(&size).sum::<usize>();
        if total <= page_size && items.len() <= ELEMENT_COUNT_MAX {
            return vec![items.len()];
        }
        let limit = page_size * self.fill.0 / 100;
        let large = page_size * LARGE_LEAF_PAGES;
        let mut ends = Vec::new();
        let (mut start, mut used) = (0, HEADER_SIZE);
        for (index, item) in items.iter().enumerate() {
            let next = size(item);
            let count = index - start;
            let enough = count >= at_least && (count >= 2 || used >= large || next >= large);
            if enough && used + next > limit || count == ELEMENT_COUNT_MAX {
                ends.push(index);
                (start, used) = (index, HEADER_SIZE);
            }
            used += next;
        }
        if items.len() - start < at_least {
            // The last group would have too few items, so merge it into the previous group, which may then need
            // overflow pages.
            ends.pop();
        }
        ends.push(items.len());
        ends
    }
}

/// Stores `buckets`, given as names and values, in the root bucket. Returns the new root page of the file.
pub(crate) fn rewrite_root(
    root: &Bucket,
    buckets: &[(impl AsRef<[u8]>, Vec<u8>)],
    pages: &mut impl PageAllocator,
) -> Result<PageNumber, StorageError> {
    let changes: Vec<LeafChange<'_>> = buckets
        .iter()
        .map(|(name, value)| LeafChange {
            key: name.as_ref(),
            value: Some((BUCKET_FLAG, value)),
        })
        .collect();
    let mut rewriter = Rewriter {
        state: &root.committed.state,
        pages,
        fill: FILL_RANDOM,
    };
    let merged = rewriter.merge(root.root, true, &changes)?;
    Ok(rewriter.pack_root(merged))
}

fn merge_leaf<'a>(items: &[LeafItem<'a>], changes: &[LeafChange<'a>]) -> Vec<LeafItem<'a>> {
    let mut merged = Vec::with_capacity(items.len() + changes.len());
    let mut old = items.iter().copied().peekable();
    for change in changes {
        while let Some(item) = old.next_if(|item| item.key < change.key) {
            merged.push(item);
        }
        let replaced = old.next_if(|item| item.key == change.key);
        // A key-value pair never replaces or deletes a bucket of the same name.
        match (replaced, change.value) {
            (Some(item), value) if item.is_bucket() && !is_bucket_change(value) => {
                merged.push(item);
            }
            (_, Some((flags, value))) => merged.push(LeafItem {
                flags,
                key: change.key,
                value,
            }),
            (_, None) => {}
        }
    }
    merged.extend(old);
    merged
}

fn is_bucket_change(value: Option<(u32, &[u8])>) -> bool {
    value.is_some_and(|(flags, _)| flags & BUCKET_FLAG != 0)
}

fn concat<'a>(before: DirtyNode<'a>, after: DirtyNode<'a>) -> Option<DirtyNode<'a>> {
    match (before, after) {
        (DirtyNode::Leaf(mut a), DirtyNode::Leaf(b)) => {
            a.extend(b);
            Some(DirtyNode::Leaf(a))
        }
        (DirtyNode::Branch(mut a), DirtyNode::Branch(b)) => {
            a.extend(b);
            Some(DirtyNode::Branch(a))
        }
        _ => None,
    }
}
