//! Tracks the unused pages of the database file, and decides when the writer may overwrite them.
//!
//! Each commit creates a new state of the file, identified by the number of its transaction. A page that transaction A
//! allocates and transaction F releases is part of the states `A..F`.
//!
//! Invariant: a page is never reused while a meta page or an open reader refers to it. So transaction N may reuse the
//! page only if
//! - N >= F + 2, because only then do both meta pages point to trees without the page, and
//! - no reader holds one of the states `A..F`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::page::PageNumber;

/// Free pages as runs of adjacent pages, and released pages that meta pages or readers still refer to.
#[derive(Debug, Default, Clone)]
pub(crate) struct FreeList {
    /// First page and length of each run; runs are never adjacent.
    runs: BTreeMap<u64, u64>,
    /// The same runs as (length, first page), to find the best fit.
    by_length: BTreeSet<(u64, u64)>,
    /// Released pages that a meta page may still refer to, oldest first.
    pending: VecDeque<FreedPages>,
    /// Released pages that open readers still use, keyed by the newest of the states that those readers hold. When the
    /// last reader of that state closes, the pages become free, or move to the key of an older state that uses them.
    held_by_readers: BTreeMap<u64, Vec<FreedPages>>,
    /// The transaction that allocated each node, keyed by the node's first page. An entry is kept only while a reader
    /// holds a state older than that transaction.
    allocations: BTreeMap<u64, u64>,
    /// The oldest state that a reader held when `allocations` was last pruned.
    oldest_reader: u64,
    /// Number of pages in `runs`.
    free: u64,
    /// Number of pages in `pending` and `held_by_readers`.
    waiting: u64,
    /// Number of pages in `held_by_readers`.
    held: u64,
}

/// The pages of a released node.
#[derive(Debug, Clone, Copy)]
struct FreedPages {
    first: u64,
    count: u64,
    /// The transaction that allocated the node, or 0 if unknown.
    allocated_by: u64,
    /// The transaction that released the node.
    freed_by: u64,
}

impl FreeList {
    /// Number of free pages, including those that may not be reused yet.
    pub(crate) fn pages(&self) -> u64 {
        self.free + self.waiting
    }

    /// Number of released pages that only open readers keep from being reused.
    pub(crate) fn held_pages(&self) -> u64 {
        self.held
    }

    /// All free pages as runs of (first page, length), in ascending order. Runs may be adjacent.
    pub(crate) fn gaps(&self) -> Vec<(PageNumber, u64)> {
        let held = self.held_by_readers.values().flatten();
        let waiting = self.pending.iter().chain(held).map(|pages| (pages.first, pages.count));
        let mut gaps: Vec<_> = self
            .runs
            .iter()
            .map(|(first, count)| (*first, *count))
            .chain(waiting)
            .collect();
        gaps.sort_unstable();
        let numbered = |(first, count)| (PageNumber(first), count);
        gaps.into_iter().map(numbered).collect()
    }

    /// Records that `transaction` allocated a node that starts at page `first`.
    pub(crate) fn record_allocation(&mut self, transaction: u64, first: PageNumber) {
        self.allocations.insert(first.0, transaction);
    }

    /// Records that `transaction` released a node of `count` pages that starts at `first`.
    pub(crate) fn defer_free(&mut self, transaction: u64, first: PageNumber, count: u64) {
        let last = self.pending.back();
        debug_assert!(last.is_none_or(|last| last.freed_by <= transaction));
        self.pending.push_back(FreedPages {
            first: first.0,
            count,
            allocated_by: self.allocations.remove(&first.0).unwrap_or(0),
            freed_by: transaction,
        });
        self.waiting += count;
    }

    /// Frees the released pages that `transaction`, which is about to begin, may reuse. `readers` lists the states held
    /// by readers, in ascending order.
    pub(crate) fn release_pending(&mut self, transaction: u64, readers: &[u64]) {
        assert!(readers.is_sorted());
        let is_closed = |reader: &u64, _: &mut Vec<FreedPages>| readers.binary_search(reader).is_err();
        let closed = self.held_by_readers.extract_if(.., is_closed);
        let mut candidates: Vec<FreedPages> = closed.flat_map(|(_, pages)| pages).collect();
        self.held -= candidates.iter().map(|pages| pages.count).sum::<u64>();
        while let Some(pages) = self.pending.pop_front_if(|pages| pages.freed_by + 2 <= transaction) {
            candidates.push(pages);
        }
        for pages in candidates {
            let before = readers.partition_point(|reader| *reader < pages.freed_by);
            match readers[..before].last() {
                Some(reader) if *reader >= pages.allocated_by => {
                    self.held += pages.count;
                    self.held_by_readers.entry(*reader).or_default().push(pages);
                }
                _ => {
                    self.waiting -= pages.count;
                    self.free += pages.count;
                    self.insert(pages.first, pages.count);
                }
            }
        }
        let oldest = readers.first().copied().unwrap_or(u64::MAX);
        if oldest != self.oldest_reader {
            self.oldest_reader = oldest;
            self.allocations.retain(|_, allocated_by| *allocated_by > oldest);
        }
    }

    /// Allocates `count` adjacent pages below page `limit`; `None` if no run fits. Uses best fit, so that long runs
    /// remain for large nodes. Among runs of equal length it takes the lowest.
    pub(crate) fn allocate_below(&mut self, count: u64, limit: u64) -> Option<PageNumber> {
        let mut at_least = count;
        let (length, first) = loop {
            // Find the lowest run of the next sufficient length. There are few distinct lengths, so the loop is short.
            let (length, first) = *self.by_length.range((at_least, 0)..).next()?;
            if first + count <= limit {
                break (length, first);
            }
            at_least = length + 1;
        };
        self.remove(first, length);
        if length > count {
            self.add(first + count, length - count);
        }
        self.free -= count;
        Some(PageNumber(first))
    }

    /// Drops the free pages at the end of a file that has `high_water` pages, but keeps at least `at_least` pages.
    /// Returns the number of pages left in the file.
    pub(crate) fn truncate_tail(&mut self, high_water: u64, at_least: u64) -> u64 {
        match self.runs.last_key_value() {
            Some((&first, &length)) if first + length == high_water && high_water > at_least => {
                self.remove(first, length);
                let left = at_least.max(first);
                if left > first {
                    self.add(first, left - first);
                }
                self.free -= high_water - left;
                left
            }
            _ => high_water,
        }
    }

    fn insert(&mut self, first: u64, count: u64) {
        let (mut start, mut length) = (first, count);
        if let Some((&before, &before_length)) = self.runs.range(..first).next_back() {
            assert!(before + before_length <= first, "page {first} is freed twice");
            if before + before_length == first {
                self.remove(before, before_length);
                (start, length) = (before, length + before_length);
            }
        }
        if let Some((&after, &after_length)) = self.runs.range(first..).next() {
            assert!(first + count <= after, "page {after} is freed twice");
            if first + count == after {
                self.remove(after, after_length);
                length += after_length;
            }
        }
        self.add(start, length);
    }

    fn add(&mut self, first: u64, length: u64) {
        let replaced = self.runs.insert(first, length);
        let is_new = self.by_length.insert((length, first));
        assert!(replaced.is_none() && is_new, "page {first} starts two runs");
    }

    fn remove(&mut self, first: u64, length: u64) {
        let removed = self.runs.remove(&first);
        let was_listed = self.by_length.remove(&(length, first));
        assert!(removed == Some(length) && was_listed, "both maps have the same runs");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allocate(list: &mut FreeList, count: u64) -> Option<PageNumber> {
        list.allocate_below(count, u64::MAX)
    }

    #[test]
    fn freed_pages_are_not_reused_while_a_meta_page_or_reader_needs_them() {
        let mut list = FreeList::default();
        list.defer_free(5, PageNumber(10), 2);
        list.release_pending(6, &[]);
        assert_eq!(allocate(&mut list, 1), None, "the older meta page still refers to them");
        list.release_pending(7, &[4]);
        assert_eq!(allocate(&mut list, 1), None, "a reader of state 4 still sees them");
        list.release_pending(7, &[5]);
        assert_eq!(allocate(&mut list, 1), Some(PageNumber(10)));
        assert_eq!(list.pages(), 1);
    }

    #[test]
    fn reader_blocks_reuse_only_of_pages_it_can_see() {
        let mut list = FreeList::default();
        let check = |list: &mut FreeList, transaction, readers: &[u64], expected: &[u64]| {
            list.release_pending(transaction, readers);
            let found: Vec<u64> = list.runs.keys().copied().collect();
            assert_eq!(found, expected, "{transaction}, {readers:?}");
        };
        check(&mut list, 10, &[4], &[]);
        list.record_allocation(10, PageNumber(100));
        list.record_allocation(10, PageNumber(200));
        check(&mut list, 20, &[4, 15], &[]);
        list.defer_free(20, PageNumber(100), 1);
        list.defer_free(20, PageNumber(300), 1);
        check(&mut list, 30, &[4, 15], &[]);
        list.defer_free(30, PageNumber(200), 1);
        check(&mut list, 32, &[4, 25], &[100]);
        check(&mut list, 33, &[4], &[100, 200]);
        check(&mut list, 34, &[20], &[100, 200, 300]);
        assert_eq!((list.pages(), list.waiting), (3, 0));
    }

    #[test]
    fn allocation_stays_below_page_limit_and_trailing_free_pages_are_truncated() {
        let mut list = FreeList::default();
        for (first, count) in [(10, 3), (20, 2), (40, 4), (90, 10)] {
            list.defer_free(1, PageNumber(first), count);
        }
        list.release_pending(3, &[]);
        assert_eq!(list.allocate_below(2, 12), Some(PageNumber(10)));
        assert_eq!(list.allocate_below(2, 21), None, "20 and 21 reach page 21");
        assert_eq!(list.allocate_below(2, 22), Some(PageNumber(20)));
        assert_eq!(list.allocate_below(1, 13), Some(PageNumber(12)));
        assert_eq!(list.allocate_below(1, 40), None);
        assert_eq!(list.allocate_below(1, 41), Some(PageNumber(40)));
        assert_eq!(list.truncate_tail(101, 4), 101, "page 100 is in use");
        assert_eq!(list.truncate_tail(100, 95), 95);
        assert_eq!((list.truncate_tail(95, 4), list.pages()), (90, 3));
    }

    #[test]
    fn adjacent_runs_merge_and_best_fit_is_allocated() {
        let mut list = FreeList::default();
        for (first, count) in [(10, 1), (12, 1), (20, 5), (11, 1), (30, 4)] {
            list.defer_free(1, PageNumber(first), count);
        }
        list.release_pending(3, &[]);
        assert_eq!(allocate(&mut list, 3), Some(PageNumber(10)));
        assert_eq!(allocate(&mut list, 4), Some(PageNumber(30)));
        assert_eq!(allocate(&mut list, 6), None);
        assert_eq!(allocate(&mut list, 1), Some(PageNumber(20)));
        assert_eq!(list.pages(), 4);
    }
}
