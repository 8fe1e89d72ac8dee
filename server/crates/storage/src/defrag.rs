//! Online defrag: moves nodes from the end of the file into free pages near its start, then truncates the file.
//!
//! A defrag pass walks all trees once in key order, and handles a bounded number of pages per transaction. Branch pages
//! hold the positions of their leaves, so leaves that stay in place are not read. A node that moves is copied to a
//! lower page and its parents are rewritten, as after any other change. So each step is an ordinary commit, which is
//! crash-safe and invisible to readers. The last steps of a pass are empty commits. After two empty commits neither
//! meta page refers to the old pages, so the end of the file is free.

use crate::StorageError;
use crate::page::{
    BUCKET_HEADER_SIZE, BranchItem, LeafItem, NodeKind, PageHeader, PageNumber, branch_size, encode_branch,
};
use crate::reader::{Committed, DEPTH_MAX, Extent};
use crate::rewrite::{DirtyNode, FILL_APPENDED, FILL_RANDOM, PageAllocator, Rewriter, rewrite_root};

/// Maximum number of branch pages that a step reads, whether or not the step moves any node. Each branch page refers to
/// about 100 leaves.
const BRANCHES_READ_MAX: u64 = 2_000;
/// Maximum number of branch pages per step of a dense pass, which also reads all their leaves.
const BRANCHES_READ_MAX_DENSE: u64 = 32;
/// Number of empty commits at the start of a defrag pass. These commits free the pages that the last ordinary commit
/// released.
const LEADING_COMMITS: u32 = 1;
/// Number of empty commits at the end of a defrag pass. Two commits make both meta pages refer to the new pages, and
/// the third truncates the file.
const TRAILING_COMMITS: u32 = 3;
/// A defrag pass ends after more than this many steps without progress, which happens when readers hold the released
/// pages.
const IDLE_STEPS_MAX: u32 = 8;
/// A run of leaves is repacked only if that saves at least `1 / DENSE_GAIN` of its pages.
const DENSE_GAIN: usize = 8;

/// The progress of a defrag pass.
#[derive(Debug, Clone)]
pub struct DefragPass {
    /// Nodes at or above this page number are moved to pages below it.
    target: u64,
    dense: bool,
    phase: DefragPhase,
    idle_steps: u32,
    moved: u64,
    slack_kept: u64,
}

#[derive(Debug, Clone)]
enum DefragPhase {
    /// Number of empty commits left before the walk starts.
    Starting(u32),
    /// The walk continues at this key of this bucket.
    Walking {
        bucket: Vec<u8>,
        key: Vec<u8>,
    },
    /// All nodes have been visited. The value is the number of empty commits left.
    Finishing(u32),
    Done,
}

impl DefragPass {
    /// Creates a defrag pass that shrinks the file to about the size of the pages now in use. A `dense` pass also
    /// merges half-empty leaves, which requires reading the whole file.
    pub fn new(committed: &Committed, dense: bool) -> DefragPass {
        DefragPass {
            target: compact_end_page(committed),
            dense,
            phase: DefragPhase::Starting(LEADING_COMMITS),
            idle_steps: 0,
            moved: 0,
            slack_kept: 0,
        }
    }

    /// Whether all nodes were visited and the file was truncated.
    pub fn is_done(&self) -> bool {
        matches!(self.phase, DefragPhase::Done)
    }

    /// Whether the pass merges half-empty leaves.
    pub fn is_dense(&self) -> bool {
        self.dense
    }

    /// Approximate number of unused bytes that remain in the visited leaves; see [`Committed::slack`]. If a branch was
    /// processed in two steps, its leaves are counted twice.
    pub fn slack_kept(&self) -> u64 {
        self.slack_kept
    }

    /// Extends a finished pass by one empty commit. Called when the file can be truncated further.
    pub(crate) fn add_trailing_commit(&mut self) {
        if self.is_done() {
            self.phase = DefragPhase::Finishing(1);
        }
    }

    /// Pages moved so far.
    pub fn moved_pages(&self) -> u64 {
        self.moved
    }

    /// Runs the next step: a transaction that writes about `pages_max` pages. Returns the new root page of the file.
    pub(crate) fn step(
        &mut self,
        previous: &Committed,
        pages: &mut impl PageAllocator,
        pages_max: u64,
    ) -> Result<PageNumber, StorageError> {
        let (bucket, key) = match &self.phase {
            DefragPhase::Walking { bucket, key } => (bucket.clone(), key.clone()),
            DefragPhase::Starting(rest) if *rest > 0 => {
                self.phase = DefragPhase::Starting(rest - 1);
                return Ok(previous.meta().root);
            }
            DefragPhase::Starting(_) => (Vec::new(), Vec::new()),
            DefragPhase::Finishing(rest) => {
                self.phase = match rest - 1 {
                    0 => DefragPhase::Done,
                    rest => DefragPhase::Finishing(rest),
                };
                return Ok(previous.meta().root);
            }
            DefragPhase::Done => return Ok(previous.meta().root),
        };
        let mut step_state = DefragStep {
            target: self.target,
            dense: self.dense,
            from: key,
            next: None,
            pages_left: pages_max,
            branches_left: if self.dense {
                BRANCHES_READ_MAX_DENSE
            } else {
                BRANCHES_READ_MAX
            },
            leaf_depth: 0,
            moved: 0,
            slack_kept: 0,
            stuck: false,
        };
        let root = self.step_buckets(previous, pages, &bucket, &mut step_state)?;
        self.moved += step_state.moved;
        self.slack_kept += step_state.slack_kept;
        self.idle_steps = match step_state.moved {
            0 if step_state.stuck => self.idle_steps + 1,
            _ => 0,
        };
        if self.idle_steps > IDLE_STEPS_MAX {
            self.phase = DefragPhase::Finishing(TRAILING_COMMITS);
        }
        Ok(root)
    }

    fn step_buckets(
        &mut self,
        previous: &Committed,
        pages: &mut impl PageAllocator,
        from: &[u8],
        step_state: &mut DefragStep,
    ) -> Result<PageNumber, StorageError> {
        let root = previous.root_bucket()?;
        let mut headers: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
        self.phase = DefragPhase::Finishing(TRAILING_COMMITS);
        for name in previous.bucket_names()? {
            if name[..] < *from {
                continue;
            }
            let Some(old) = root.find_bucket(&name)? else {
                continue;
            };
            let fill = match (&name[..], self.dense) {
                (b"key", _) | (_, true) => FILL_APPENDED,
                _ => FILL_RANDOM,
            };
            let mut rewriter = Rewriter {
                state: &previous.state,
                pages: &mut *pages,
                fill,
            };
            let page_size = u64::from(previous.meta().page_size);
            let mut page = old.extent.offset / page_size;
            if old.inline {
                page = 0;
            } else if let Some(moved) = rewriter.relocate(PageNumber(page), step_state)? {
                page = moved.0;
            }
            if page > 0 {
                let mut value = vec![0; BUCKET_HEADER_SIZE];
                value[0..8].copy_from_slice(&page.to_le_bytes());
                value[8..16].copy_from_slice(&old.sequence.to_le_bytes());
                headers.push((name.to_vec(), value));
            }
            if let Some(key) = step_state.next.take() {
                let bucket = name.to_vec();
                self.phase = DefragPhase::Walking { bucket, key };
                break;
            }
            step_state.from.clear();
        }
        // This also rewrites the pages of the root bucket to the lowest free position.
        rewrite_root(&root, &headers, pages)
    }
}

/// The page number below which all data would fit without gaps: the number of pages in use, plus a reserve, because
/// pages that a transaction releases become free only two commits later.
pub(crate) fn compact_end_page(committed: &Committed) -> u64 {
    let used = committed.size_in_use() / u64::from(committed.meta().page_size);
    used + used / 128 + 32
}

/// State of one step.
struct DefragStep {
    target: u64,
    dense: bool,
    /// The key to start at.
    from: Vec<u8>,
    /// The key at which the next step continues. It is set when this step reaches one of its limits.
    next: Option<Vec<u8>>,
    pages_left: u64,
    branches_left: u64,
    /// Depth of the leaves of this tree; the root's is 0.
    leaf_depth: usize,
    moved: u64,
    slack_kept: u64,
    /// Whether there is no free page to move to.
    stuck: bool,
}

impl DefragStep {
    fn is_exhausted(&self) -> bool {
        self.pages_left == 0 || self.branches_left == 0
    }

    fn spend(&mut self, pages: u64) {
        self.pages_left = self.pages_left.saturating_sub(pages);
    }
}

impl<'a, P: PageAllocator> Rewriter<'a, '_, P> {
    /// Moves the nodes of a tree that are at or above the target page. Returns the new root page if the root changed.
    fn relocate(&mut self, root: PageNumber, step_state: &mut DefragStep) -> Result<Option<PageNumber>, StorageError> {
        step_state.leaf_depth = self.leaf_depth(root)?;
        let from = std::mem::take(&mut step_state.from);
        self.relocate_node(root, &from, 0, step_state)
    }

    /// Number of branch levels above the leaves, which are all at the same depth.
    fn leaf_depth(&self, root: PageNumber) -> Result<usize, StorageError> {
        let mut page = root;
        for depth in 0..=DEPTH_MAX {
            let node = self.state.node(self.state.page_extent(page)?)?;
            if node.kind() == NodeKind::Leaf || node.count() == 0 {
                return Ok(depth);
            }
            page = node.child(0);
        }
        Err(self.state.too_deep_error())
    }

    fn relocate_node(
        &mut self,
        page: PageNumber,
        from: &[u8],
        depth: usize,
        step_state: &mut DefragStep,
    ) -> Result<Option<PageNumber>, StorageError> {
        // Do not read a leaf that stays in place.
        if depth >= step_state.leaf_depth && page.0 < step_state.target {
            return Ok(None);
        }
        let extent = self.state.page_extent(page)?;
        match self.read(extent)? {
            DirtyNode::Leaf(_) => self.move_leaf(page, extent, step_state),
            DirtyNode::Branch(items) => self.relocate_branch(page, extent, items, from, depth, step_state),
        }
    }

    fn relocate_branch(
        &mut self,
        page: PageNumber,
        extent: Extent,
        mut items: Vec<BranchItem<'a>>,
        from: &[u8],
        depth: usize,
        step_state: &mut DefragStep,
    ) -> Result<Option<PageNumber>, StorageError> {
        if depth > DEPTH_MAX {
            return Err(self.state.too_deep_error());
        }
        step_state.branches_left = step_state.branches_left.saturating_sub(1);
        let mut changed = false;
        if step_state.dense && depth + 1 == step_state.leaf_depth {
            let before = items.len();
            items = self.pack_leaves(items, step_state)?;
            changed = items.len() < before;
        }
        let first = items.partition_point(|item| item.key <= from).saturating_sub(1);
        for (index, item) in items.iter_mut().enumerate().skip(first) {
            if step_state.is_exhausted() && (index > first || depth + 1 == step_state.leaf_depth) {
                step_state.next = Some(item.key.to_vec());
                break;
            }
            // A leaf that this step has just packed is not in a committed page yet, so skip it.
            if self.pages.is_new(item.child) {
                continue;
            }
            let from = if index == first { from } else { &[] };
            if let Some(moved) = self.relocate_node(item.child, from, depth + 1, step_state)? {
                item.child = moved;
                changed = true;
            } else if step_state.stuck && step_state.next.is_none() {
                step_state.next = Some(item.key.to_vec());
            }
            if step_state.next.is_some() {
                break;
            }
        }
        let pages = self.page_count(extent);
        if !changed && page.0 < step_state.target {
            return Ok(None);
        }
        let size = branch_size(&items);
        let count = size.div_ceil(self.state.meta.page_size as usize) as u64;
        let destination = match self.pages.allocate_below(count, step_state.target) {
            Some(destination) => destination,
            None if changed => self.pages.allocate(count),
            None => return Ok(None),
        };
        self.pages.free_pages(page, pages);
        let overflow = u32::try_from(count - 1).expect("a node is smaller than 2^32 pages");
        let size = usize::try_from(count).expect("fits memory") * self.state.meta.page_size as usize;
        let mut bytes = Vec::with_capacity(size);
        encode_branch(&mut bytes, destination, overflow, size, &items);
        self.pages.write(destination, bytes);
        step_state.spend(count);
        Ok(Some(destination))
    }

    /// Copies a leaf with its overflow pages to a lower position, if one is free.
    fn move_leaf(
        &mut self,
        page: PageNumber,
        extent: Extent,
        step_state: &mut DefragStep,
    ) -> Result<Option<PageNumber>, StorageError> {
        let count = self.page_count(extent);
        if page.0 < step_state.target {
            return Ok(None);
        }
        let mut destination = self.pages.allocate_below(count, step_state.target);
        if destination.is_none() && count > 1 {
            // No free run below the target is large enough. Accept any position up to halfway between the target and
            // the current page.
            let limit = step_state.target + (page.0 - step_state.target) / 2;
            destination = self.pages.allocate_below(count, limit);
        }
        let Some(destination) = destination else {
            step_state.stuck = count == 1;
            return Ok(None);
        };
        let mut bytes = self.state.slice(extent)?.to_vec();
        let header = PageHeader::decode(&bytes).expect("a whole page");
        PageHeader {
            number: destination,
            ..header
        }
        .encode(&mut bytes);
        self.pages.free_pages(page, count);
        self.pages.write(destination, bytes);
        step_state.moved += count;
        step_state.spend(count);
        Ok(Some(destination))
    }

    /// Packs runs of adjacent single-page leaves into fewer pages, if the saving reaches the threshold `DENSE_GAIN`.
    fn pack_leaves(
        &mut self,
        items: Vec<BranchItem<'a>>,
        step_state: &mut DefragStep,
    ) -> Result<Vec<BranchItem<'a>>, StorageError> {
        let mut packed = Vec::with_capacity(items.len());
        let mut run: Vec<(BranchItem<'a>, Vec<LeafItem<'a>>)> = Vec::new();
        for item in items {
            let extent = self.state.page_extent(item.child)?;
            match self.read(extent)? {
                DirtyNode::Leaf(leaf) if self.page_count(extent) == 1 => {
                    run.push((item, leaf));
                }
                _ => {
                    self.pack_run(std::mem::take(&mut run), &mut packed, step_state);
                    packed.push(item);
                }
            }
        }
        self.pack_run(run, &mut packed, step_state);
        Ok(packed)
    }

    fn pack_run(
        &mut self,
        run: Vec<(BranchItem<'a>, Vec<LeafItem<'a>>)>,
        packed: &mut Vec<BranchItem<'a>>,
        step_state: &mut DefragStep,
    ) {
        let all: Vec<LeafItem<'a>> = run.iter().flat_map(|(_, leaf)| leaf.iter().copied()).collect();
        let needed = self.split_points(&all, LeafItem::size, 1).len();
        let slack: i64 = run.iter().map(|(_, leaf)| self.slack(leaf)).sum();
        if run.len() < 2 || needed + run.len().div_ceil(DENSE_GAIN) > run.len() {
            packed.extend(run.into_iter().map(|(item, _)| item));
            step_state.slack_kept += slack.unsigned_abs();
            return;
        }
        for (item, leaf) in &run {
            self.pages.free_pages(item.child, 1);
            self.pages.adjust_slack(-self.slack(leaf));
        }
        let mut new = self.pack(DirtyNode::Leaf(all));
        // The key in the parent may be lower than the first key of the leaf, so keep the parent's existing key.
        new[0].key = run[0].0.key;
        let saved = (run.len() - new.len()) as u64 * u64::from(self.state.meta.page_size);
        step_state.slack_kept += slack.unsigned_abs().saturating_sub(saved);
        step_state.spend(new.len() as u64);
        step_state.moved += new.len() as u64;
        packed.extend(new);
    }

    fn page_count(&self, extent: Extent) -> u64 {
        extent.length as u64 / u64::from(self.state.meta.page_size)
    }
}
