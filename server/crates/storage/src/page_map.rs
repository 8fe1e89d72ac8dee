//! A durable record of the pages in use, so that a large file opens without a walk of its trees.
//!
//! The record is a chain of pages that bbolt considers free. Each lists page numbers at which "in use" flips, so the
//! order does not matter, and a number that occurs twice cancels out. The oldest pages describe a whole state, and each
//! commit adds the runs that it has allocated or released. The chain's own pages count as unused.
//!
//! ```text
//! page of the chain   0               8              12      16
//!                     | previous page | its CRC-32C  | count | count page numbers, 8 bytes each
//!
//! meta page           80           88            92      100             132
//!                     | newest page | its CRC-32C | slack | checkpoint id | CRC-32C of bytes 0..132
//! ```
//!
//! The chain is written and synced with the other pages of a commit, and the trailer is in the meta page's first
//! sector. So both survive any crash. Any other writer, such as etcd, leaves zeros in place of the trailer, which
//! invalidates both.

use crate::page::{META_SIZE, Meta, PageNumber, u32_at, u64_at};
use crate::reader::FileState;
use crate::recover::ReachablePages;

/// Identifies data that is derived from the file, such as a checkpoint of an index. Commits pass it on, so it also
/// proves that no other program has written the file since it was set.
pub type CheckpointId = [u8; 32];

const HEADER_BYTES: usize = 16;
const TRAILER_CHECKED_END: usize = META_SIZE + 52;
/// A chain is rewritten when it has doubled in length, but not before it has this many pages.
const REWRITE_PAGES_MIN: usize = 16;

/// A page of the chain and its checksum. Page 0 ends the chain.
#[derive(Debug, Clone, Copy, Default)]
struct Link {
    page: u64,
    checksum: u32,
}

/// The bytes that follow bbolt's fields in a meta page.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Trailer {
    newest: Link,
    slack: u64,
    pub(crate) checkpoint: CheckpointId,
}

/// The chain of the newest commit.
#[derive(Debug, Default)]
pub(crate) struct PageMap {
    pages: Vec<PageNumber>,
    newest: Link,
    /// How many of the pages describe the whole state.
    base_pages: usize,
}

impl PageMap {
    /// Whether the next commit should start a new chain.
    pub(crate) fn is_long(&self) -> bool {
        self.pages.len() >= REWRITE_PAGES_MIN.max(2 * self.base_pages)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    pub(crate) fn pages(&self) -> &[PageNumber] {
        &self.pages
    }

    /// Extends the chain. `write` stores a page and returns its number.
    pub(crate) fn append(&mut self, flips: Vec<u64>, page_size: usize, mut write: impl FnMut(Vec<u8>) -> PageNumber) {
        let is_base = self.is_empty();
        for chunk in cancel_pairs(flips).chunks((page_size - HEADER_BYTES) / 8) {
            let mut page = Vec::with_capacity(page_size);
            page.extend(self.newest.page.to_le_bytes());
            page.extend(self.newest.checksum.to_le_bytes());
            page.extend((chunk.len() as u32).to_le_bytes());
            page.extend(chunk.iter().flat_map(|flip| flip.to_le_bytes()));
            page.resize(page_size, 0);
            let checksum = crc32c::crc32c(&page);
            let number = write(page);
            self.pages.push(number);
            self.newest = Link {
                page: number.0,
                checksum,
            };
        }
        if is_base {
            self.base_pages = self.pages.len();
        }
    }

    pub(crate) fn trailer(&self, slack: u64, checkpoint: CheckpointId) -> Trailer {
        Trailer {
            newest: self.newest,
            slack,
            checkpoint,
        }
    }
}

impl Trailer {
    /// Adds the trailer to an encoded meta page.
    pub(crate) fn encode_into(&self, page: &mut [u8]) {
        let fields = [
            &self.newest.page.to_le_bytes()[..],
            &self.newest.checksum.to_le_bytes(),
            &self.slack.to_le_bytes(),
            &self.checkpoint,
        ];
        page[META_SIZE..TRAILER_CHECKED_END].copy_from_slice(&fields.concat());
        let checksum = crc32c::crc32c(&page[..TRAILER_CHECKED_END]).to_le_bytes();
        page[TRAILER_CHECKED_END..][..checksum.len()].copy_from_slice(&checksum);
    }

    /// The trailer of the newest state of a file that nobody is writing, if it has a valid one.
    pub(crate) fn read(state: &FileState) -> Option<Trailer> {
        let slot = state.meta.transaction % 2 * u64::from(state.meta.page_size);
        let page = state.map.bytes(slot, TRAILER_CHECKED_END + 4)?;
        let is_valid = Meta::decode(page) == Some(state.meta)
            && u32_at(page, TRAILER_CHECKED_END) == crc32c::crc32c(&page[..TRAILER_CHECKED_END]);
        is_valid.then_some(Trailer {
            newest: read_link(&page[META_SIZE..]),
            slack: u64_at(page, META_SIZE + 12),
            checkpoint: *page[META_SIZE + 20..].first_chunk()?,
        })
    }

    /// The pages in use according to the chain; `None` if the chain is damaged.
    pub(crate) fn reachable(&self, state: &FileState) -> Option<ReachablePages> {
        let high_water = state.meta.high_water;
        let (mut flips, mut link) = (Vec::new(), self.newest);
        // The bound ends a cycle.
        for _ in 0..high_water.0 {
            if link.page == 0 {
                let flips = cancel_pairs(flips);
                let (runs, rest) = flips.as_chunks();
                let is_valid = rest.is_empty() && *flips.first()? >= 2 && *flips.last()? <= high_water.0;
                return is_valid.then(|| ReachablePages::from_runs(high_water, runs, self.slack));
            }
            let page = state.page_at(PageNumber(link.page))?;
            if crc32c::crc32c(page) != link.checksum {
                return None;
            }
            let (numbers, _) = page[HEADER_BYTES..].as_chunks();
            let numbers = numbers.get(..u32_at(page, 12) as usize)?;
            flips.extend(numbers.iter().copied().map(u64::from_le_bytes));
            link = read_link(page);
        }
        None
    }
}

fn read_link(bytes: &[u8]) -> Link {
    Link {
        page: u64_at(bytes, 0),
        checksum: u32_at(bytes, 8),
    }
}

/// The numbers that occur an odd number of times, ascending.
fn cancel_pairs(mut flips: Vec<u64>) -> Vec<u64> {
    flips.sort_unstable();
    flips
        .chunk_by(PartialEq::eq)
        .filter(|it| it.len() % 2 == 1)
        .map(|equal| equal[0])
        .collect()
}
