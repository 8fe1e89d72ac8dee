//! The two meta pages, which point to the newest complete tree.
//!
//! Body of a meta page, at offset 16:
//!
//! ```text
//! 0      4        8          12     16         24        32         40          48           56
//! +------+--------+----------+------+----------+---------+----------+-----------+------------+---------+
//! | magic| version| page size| flags| root page| sequence| free list| high water| transaction| FNV-1a  |
//! +------+--------+----------+------+----------+---------+----------+-----------+------------+---------+
//! ```

use crate::page::{HEADER_SIZE, PAGE_SIZE_RANGE, PageHeader, PageKind, PageNumber, u32_at, u64_at};

/// The first bytes after the header of a meta page.
pub const META_MAGIC: [u8; 4] = 0xED0C_DAED_u32.to_le_bytes();
const VERSION: u32 = 2;
const BODY_SIZE: usize = 64;
const CHECKED_SIZE: usize = 56;

/// The value of `free_list` when the free list is not stored in the file. Neither etcd nor Holdfast stores it: opening
/// a file finds the free pages by walking the tree.
pub const NOT_PERSISTED: PageNumber = PageNumber(u64::MAX);

/// A meta page, which points to the root of the file. A file has two meta pages; the newest valid one is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Meta {
    /// Page size in bytes.
    pub page_size: u32,
    /// Root page of the root bucket, which holds all buckets.
    pub root: PageNumber,
    /// Sequence number of the root bucket. Unused, but preserved.
    pub sequence: u64,
    /// Page of the free list, or `NOT_PERSISTED`.
    pub free_list: PageNumber,
    /// The first page that was never allocated.
    pub high_water: PageNumber,
    /// Number of the transaction that wrote this meta page.
    pub transaction: u64,
}

impl Meta {
    /// Decodes a meta page; `None` unless magic, version, page size and checksum are valid.
    pub fn decode(page: &[u8]) -> Option<Meta> {
        let body = page.get(HEADER_SIZE..HEADER_SIZE + BODY_SIZE)?;
        let page_size = u32_at(body, 8);
        let valid = body.starts_with(&META_MAGIC)
            && u32_at(body, 4) == VERSION
            && PAGE_SIZE_RANGE.contains(&page_size)
            && page_size.is_power_of_two()
            && u64_at(body, CHECKED_SIZE) == fnv1a(&body[..CHECKED_SIZE]);
        valid.then(|| Meta {
            page_size,
            root: PageNumber(u64_at(body, 16)),
            sequence: u64_at(body, 24),
            free_list: PageNumber(u64_at(body, 32)),
            high_water: PageNumber(u64_at(body, 40)),
            transaction: u64_at(body, 48),
        })
    }

    /// Encodes the whole meta page, which must be written to page number `transaction mod 2`.
    pub fn encode(&self) -> Vec<u8> {
        let mut page = vec![0; self.page_size as usize];
        let number = PageNumber(self.transaction % 2);
        PageHeader {
            number,
            flags: PageKind::Meta.flags(),
            count: 0,
            overflow: 0,
        }
        .encode(&mut page);
        let body = &mut page[HEADER_SIZE..HEADER_SIZE + BODY_SIZE];
        body[0..4].copy_from_slice(&META_MAGIC);
        body[4..8].copy_from_slice(&VERSION.to_le_bytes());
        body[8..12].copy_from_slice(&self.page_size.to_le_bytes());
        body[16..24].copy_from_slice(&self.root.0.to_le_bytes());
        body[24..32].copy_from_slice(&self.sequence.to_le_bytes());
        body[32..40].copy_from_slice(&self.free_list.0.to_le_bytes());
        body[40..48].copy_from_slice(&self.high_water.0.to_le_bytes());
        body[48..56].copy_from_slice(&self.transaction.to_le_bytes());
        let checksum = fnv1a(&body[..CHECKED_SIZE]);
        body[56..64].copy_from_slice(&checksum.to_le_bytes());
        page
    }
}

/// Finds the newest valid meta page of a file. `read` must return `HEADER_SIZE + 64` bytes from the given offset.
///
/// Page 0 holds the page size, which determines the offset of page 1. If page 0 is invalid, this function looks for
/// page 1 at the offset of every possible page size, as bbolt does.
pub fn find_meta(mut read: impl FnMut(u64) -> Option<Vec<u8>>) -> Option<Meta> {
    let mut at = |offset| read(offset).and_then(|bytes| Meta::decode(&bytes));
    let first = at(0);
    let second = match first {
        Some(meta) => at(u64::from(meta.page_size)),
        None => second_page_offsets().find_map(at),
    };
    match (first, second) {
        (Some(a), Some(b)) => Some(if a.transaction > b.transaction { a } else { b }),
        (a, b) => a.or(b),
    }
}

/// Whether one of the first two pages has the magic number, which distinguishes a damaged database from another kind of
/// file. `read` is as for [`find_meta`].
pub fn has_magic(read: impl FnMut(u64) -> Option<Vec<u8>>) -> bool {
    std::iter::once(0)
        .chain(second_page_offsets())
        .filter_map(read)
        .any(|page| {
            page.get(HEADER_SIZE..)
                .is_some_and(|body| body.starts_with(&META_MAGIC))
        })
}

/// Where page 1 can be if the page size is unknown.
fn second_page_offsets() -> impl Iterator<Item = u64> {
    (0..15).map(|power| 1024_u64 << power)
}

/// FNV-1a, 64 bit.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
    })
}

/// Bytes that [`find_meta`] reads at a time.
pub const META_SIZE: usize = HEADER_SIZE + BODY_SIZE;

#[cfg(test)]
mod tests {
    use super::*;

    /// Body of page 0 of a file that etcd 3.5.30 wrote.
    const GOLDEN: &str = "edda0ced02000000001000000000000004000000000000000000000000000000\
                          ffffffffffffffff05000000000000000c000000000000004e83c70a507c2ddb";

    fn golden() -> Vec<u8> {
        (0..GOLDEN.len() / 2)
            .map(|at| u8::from_str_radix(&GOLDEN[2 * at..2 * at + 2], 16).expect("hex"))
            .collect()
    }

    #[test]
    fn etcd_meta_page_round_trips() {
        let mut page = vec![0; HEADER_SIZE];
        page.extend(golden());
        let meta = Meta::decode(&page).expect("valid");
        assert_eq!(meta.transaction, 12);
        assert_eq!(meta.root, PageNumber(4));
        assert_eq!(meta.high_water, PageNumber(5));
        assert_eq!(meta.free_list, NOT_PERSISTED);
        assert_eq!(&meta.encode()[HEADER_SIZE..META_SIZE], &golden()[..]);
    }

    #[test]
    fn a_flipped_bit_makes_a_meta_page_invalid() {
        let mut page = vec![0; HEADER_SIZE];
        page.extend(golden());
        for bit in 0..BODY_SIZE * 8 {
            let mut flipped = page.clone();
            flipped[HEADER_SIZE + bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Meta::decode(&flipped), None, "bit {bit}");
        }
    }
}
