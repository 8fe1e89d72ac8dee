//! Finds the pages that are reachable in a tree. When a file is opened, all other pages are considered free.

use crate::StorageError;
use crate::page::{BUCKET_FLAG, NodeKind, PageNumber};
use crate::reader::{Committed, DEPTH_MAX, Extent, FileState};

/// A set of pages.
pub(crate) struct ReachablePages {
    /// One bit for each page.
    words: Vec<u64>,
    high_water: u64,
    /// Unused bytes in single-page leaves.
    pub(crate) slack: u64,
}

impl ReachablePages {
    /// Creates a set for a file with `high_water` pages. Initially the set contains only the two meta pages.
    fn new(high_water: PageNumber) -> ReachablePages {
        let words = usize::try_from(high_water.0.div_ceil(64)).expect("a map of the file fits memory");
        let mut reachable = ReachablePages {
            words: vec![0; words],
            high_water: high_water.0,
            slack: 0,
        };
        reachable.insert(0);
        reachable.insert(1);
        reachable
    }

    /// The set of these runs, each a first page and the page after its last. They must end at or below `high_water`.
    pub(crate) fn from_runs(high_water: PageNumber, runs: &[[u64; 2]], slack: u64) -> ReachablePages {
        let mut reachable = ReachablePages::new(high_water);
        for page in runs.iter().flat_map(|[first, end]| *first..*end) {
            reachable.insert(page);
        }
        ReachablePages { slack, ..reachable }
    }

    /// Adds a page. Returns false if the page was already in the set.
    fn insert(&mut self, page: u64) -> bool {
        let word = &mut self.words[usize::try_from(page / 64).expect("below the high-water mark")];
        let before = *word;
        *word |= 1 << (page % 64);
        before != *word
    }

    fn contains(&self, page: u64) -> bool {
        self.words[usize::try_from(page / 64).expect("below the mark")] & (1 << (page % 64)) != 0
    }

    /// Runs of pages that are not in the set, as first page and length, ascending.
    pub(crate) fn gaps(&self) -> Vec<(PageNumber, u64)> {
        let mut gaps = Vec::new();
        let mut start = None;
        for page in 0..=self.high_water {
            let inside = page == self.high_water || self.contains(page);
            match (start, inside) {
                (None, false) => start = Some(page),
                (Some(first), true) => {
                    gaps.push((PageNumber(first), page - first));
                    start = None;
                }
                _ => {}
            }
        }
        gaps
    }
}

/// Finds all pages reachable in a committed state. A page that is reachable twice means damage.
pub(crate) fn find_reachable(committed: &Committed) -> Result<ReachablePages, StorageError> {
    let state = &committed.state;
    let mut reachable = ReachablePages::new(state.meta.high_water);
    walk_page(state, state.meta.root, &mut reachable, 0)?;
    Ok(reachable)
}

fn walk_page(
    state: &FileState,
    number: PageNumber,
    reachable: &mut ReachablePages,
    depth: usize,
) -> Result<(), StorageError> {
    let extent = state.page_extent(number)?;
    for page in 0..extent.length as u64 / u64::from(state.meta.page_size) {
        if !reachable.insert(number.0 + page) {
            let twice = PageNumber(number.0 + page);
            return Err(state.damaged(match page {
                0 => format!("{twice} is used twice"),
                _ => format!("{twice} is used twice, the second time as an overflow page of {number}"),
            }));
        }
    }
    if extent.length == state.meta.page_size as usize {
        let node = state.node(extent)?;
        let used = node.leaf_end().map_err(|reason| state.damaged_at(extent, &reason))?;
        reachable.slack += (extent.length - used) as u64;
    }
    walk_node(state, extent, reachable, depth)
}

fn walk_node(
    state: &FileState,
    extent: Extent,
    reachable: &mut ReachablePages,
    depth: usize,
) -> Result<(), StorageError> {
    if depth > DEPTH_MAX {
        return Err(state.too_deep_error());
    }
    let node = state.node(extent)?;
    for index in 0..node.count() {
        match node.kind() {
            NodeKind::Branch => walk_page(state, node.child(index), reachable, depth + 1)?,
            NodeKind::Leaf if node.flags(index) & BUCKET_FLAG != 0 => {
                let damaged = |reason: String| state.damaged_at(extent, &reason);
                let (_, _, value) = node.leaf(index).map_err(damaged)?;
                let value = state.extent_of(value);
                let root = state.bucket_root(value)?;
                if root.inline {
                    walk_node(state, root.extent, reachable, depth + 1)?;
                } else {
                    let page = root.extent.offset / u64::from(state.meta.page_size);
                    walk_page(state, PageNumber(page), reachable, depth + 1)?;
                }
            }
            NodeKind::Leaf => {}
        }
    }
    Ok(())
}
