//! Reads a consistent copy of the database file while the file is in use. The copy is the content of a backup.

use bytes::Bytes;

use crate::StorageError;
use crate::page::{Meta, PageHeader, PageNumber};
use crate::reader::{Committed, Extent, Gaps};
use crate::recover::find_reachable;

/// Streams a copy of one committed state. Both meta pages of the copy point to that state. Pages in use are copied
/// unchanged to the same offsets. Free pages are copied as zeros, because the writer may reuse them at any time.
pub struct BackupReader {
    committed: Committed,
    gaps: Gaps,
    /// Index of the next run of free pages.
    gap: usize,
    offset: u64,
}

impl BackupReader {
    /// Starts a copy. This is immediate if [`Store::record_free_pages`](crate::Store::record_free_pages) was called for
    /// this state. Otherwise it walks all trees to find the pages in use.
    ///
    /// # Errors
    /// If a page is damaged.
    pub fn new(committed: &Committed) -> Result<BackupReader, StorageError> {
        let gaps = match committed.state.gaps.get() {
            Some(gaps) => gaps.clone(),
            None => find_reachable(committed)?.gaps().into(),
        };
        Ok(BackupReader {
            committed: committed.clone(),
            gaps,
            gap: 0,
            offset: 0,
        })
    }

    /// Size of the whole copy in bytes.
    pub fn size(&self) -> u64 {
        self.committed.size()
    }

    /// Returns the next bytes of the copy, at most `limit` of them. `limit` must be at least one page. The result is
    /// empty only at the end of the copy.
    pub fn read(&mut self, limit: usize) -> Result<Bytes, StorageError> {
        let page_size = u64::from(self.committed.meta().page_size);
        let offset = self.offset;
        let rest = self.size() - offset;
        let limit = usize::try_from(rest).unwrap_or(usize::MAX).min(limit);
        let chunk = if offset < 2 * page_size {
            self.meta_pages(offset, limit)
        } else {
            let (gap_start, gap_end) = match self.gaps.get(self.gap) {
                Some((first, count)) => (first.0 * page_size, (first.0 + count) * page_size),
                None => (u64::MAX, u64::MAX),
            };
            let to = |end: u64| usize::try_from(end - offset).unwrap_or(usize::MAX).min(limit);
            if offset >= gap_start {
                Bytes::from(vec![0; to(gap_end)])
            } else {
                let length = to(gap_start);
                self.committed.state.share(Extent { offset, length })?
            }
        };
        self.offset += chunk.len() as u64;
        while let Some((first, count)) = self.gaps.get(self.gap)
            && (first.0 + count) * page_size <= self.offset
        {
            self.gap += 1;
        }
        Ok(chunk)
    }

    fn meta_pages(&self, offset: u64, limit: usize) -> Bytes {
        let newest = *self.committed.meta();
        let older = Meta {
            transaction: newest.transaction.wrapping_sub(1),
            ..newest
        };
        let both = [encode_meta_at(&newest, 0), encode_meta_at(&older, 1)].concat();
        let both = Bytes::from(both);
        let start = usize::try_from(offset).expect("below two pages");
        both.slice(start..both.len().min(start + limit))
    }
}

/// Encodes a meta page for page `position` (0 or 1). Normally the parity of the transaction number determines that
/// page.
fn encode_meta_at(meta: &Meta, position: u64) -> Vec<u8> {
    let mut page = meta.encode();
    let header = PageHeader::decode(&page).expect("a whole page");
    PageHeader {
        number: PageNumber(position),
        ..header
    }
    .encode(&mut page);
    page
}
