//! Allocates and frees the pages of one commit.

use std::collections::BTreeMap;

use crate::defrag::compact_end_page;
use crate::free_list::FreeList;
use crate::page::PageNumber;
use crate::page_map::PageMap;
use crate::reader::Committed;
use crate::rewrite::PageAllocator;

/// The pages of a commit that is being prepared.
pub(super) struct NewPages<'s> {
    free: &'s mut FreeList,
    transaction: u64,
    pub(super) high_water: u64,
    /// New pages are allocated below this page number if possible, so that the end of the file becomes free.
    compact_end_page: u64,
    page_size: u64,
    pub(super) written: BTreeMap<PageNumber, Vec<u8>>,
    /// Change in the number of unused bytes in leaves.
    pub(super) slack: i64,
    /// The first page of each run that was allocated or released, and the page after its last.
    flips: Vec<u64>,
    pub(super) is_defrag: bool,
}

impl<'s> NewPages<'s> {
    /// Starts the commit that follows the state `previous`.
    pub(super) fn new(free: &'s mut FreeList, previous: &Committed, transaction: u64) -> NewPages<'s> {
        let old = previous.state.meta;
        NewPages {
            free,
            transaction,
            high_water: old.high_water.0,
            compact_end_page: compact_end_page(previous),
            page_size: u64::from(old.page_size),
            written: BTreeMap::new(),
            slack: 0,
            flips: Vec::new(),
            is_defrag: false,
        }
    }

    /// Adds this commit to the page map, or replaces the map with one that describes the whole new state.
    pub(super) fn record_in(&mut self, map: &mut PageMap) {
        let mut flips = std::mem::take(&mut self.flips);
        let blocks_truncation = |page: &PageNumber| page.0 >= self.compact_end_page;
        if map.is_long() || self.is_defrag && map.pages().iter().any(blocks_truncation) {
            for page in std::mem::take(map).pages() {
                self.free_pages(*page, 1);
            }
        }
        if map.is_empty() {
            let gaps = self.free.gaps().into_iter();
            flips = gaps.flat_map(|(first, count)| [first.0, first.0 + count]).collect();
            flips.extend([2, self.high_water]);
        }
        map.append(flips, self.page_size as usize, |bytes| {
            let page = self.allocate(1);
            self.write(page, bytes);
            page
        });
    }
}

impl PageAllocator for NewPages<'_> {
    fn allocate(&mut self, count: u64) -> PageNumber {
        let low = self.free.allocate_below(count, self.compact_end_page);
        let free = low.or_else(|| self.free.allocate_below(count, u64::MAX));
        let first = free.unwrap_or_else(|| {
            let first = self.high_water;
            self.high_water += count;
            PageNumber(first)
        });
        self.free.record_allocation(self.transaction, first);
        self.flips.extend([first.0, first.0 + count]);
        first
    }

    fn allocate_below(&mut self, count: u64, limit: u64) -> Option<PageNumber> {
        let first = self.free.allocate_below(count, limit)?;
        self.free.record_allocation(self.transaction, first);
        self.flips.extend([first.0, first.0 + count]);
        Some(first)
    }

    fn is_new(&self, page: PageNumber) -> bool {
        self.written.contains_key(&page)
    }

    fn free_pages(&mut self, first: PageNumber, count: u64) {
        self.free.defer_free(self.transaction, first, count);
        self.flips.extend([first.0, first.0 + count]);
    }

    fn adjust_slack(&mut self, bytes: i64) {
        self.slack += bytes;
    }

    fn write(&mut self, first: PageNumber, bytes: Vec<u8>) {
        debug_assert_eq!(bytes.len() as u64 % self.page_size, 0);
        self.written.insert(first, bytes);
    }
}
