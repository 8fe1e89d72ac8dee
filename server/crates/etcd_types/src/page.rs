//! The header of each page of a bbolt file.
//!
//! Source: bbolt's file format, version 2; all integers are little endian. A page starts with
//!
//! ```text
//! 0         8       10      12         16
//! +---------+-------+-------+----------+----------------
//! | number  | flags | count | overflow | body
//! +---------+-------+-------+----------+----------------
//! ```
//!
//! and takes `overflow + 1` times the page size.
//!
//! The functions are `#[inline]` because another crate, `storage`, calls them for every page that it reads or writes.

use std::fmt;

/// Size of the header of every page, in bytes.
pub const HEADER_SIZE: usize = 16;
/// Valid page sizes. Operating systems use 4, 16 and 64 KiB.
pub const PAGE_SIZE_RANGE: std::ops::RangeInclusive<u32> = 1024..=65_536;

/// The position of a page: its offset in the file divided by the page size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PageNumber(pub u64);

impl fmt::Display for PageNumber {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "page {}", self.0)
    }
}

/// What a page holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageKind {
    /// Keys and child pages. Each child holds the keys from its own key up to the key of the next child.
    Branch,
    /// Keys and values.
    Leaf,
    /// A meta page, which points to the root of the file; there are two.
    Meta,
    /// The free list.
    FreeList,
}

const BRANCH_FLAG: u16 = 0x01;
const LEAF_FLAG: u16 = 0x02;
const META_FLAG: u16 = 0x04;
const FREE_LIST_FLAG: u16 = 0x10;

impl PageKind {
    /// The flag bits that mark this kind in a page header.
    #[inline]
    pub fn flags(self) -> u16 {
        match self {
            PageKind::Branch => BRANCH_FLAG,
            PageKind::Leaf => LEAF_FLAG,
            PageKind::Meta => META_FLAG,
            PageKind::FreeList => FREE_LIST_FLAG,
        }
    }

    /// The page kind that `flags` indicates; `None` unless exactly one known bit is set.
    #[inline]
    pub fn from_flags(flags: u16) -> Option<PageKind> {
        match flags {
            BRANCH_FLAG => Some(PageKind::Branch),
            LEAF_FLAG => Some(PageKind::Leaf),
            META_FLAG => Some(PageKind::Meta),
            FREE_LIST_FLAG => Some(PageKind::FreeList),
            _ => None,
        }
    }
}

/// The first sixteen bytes of a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageHeader {
    /// The page's own number, as stored in it.
    pub number: PageNumber,
    /// The raw flag bits; see [`PageKind::from_flags`].
    pub flags: u16,
    /// Number of elements.
    pub count: u16,
    /// Number of overflow pages that follow this one.
    pub overflow: u32,
}

impl PageHeader {
    /// Decodes a header; `None` if there are fewer than sixteen bytes.
    #[inline]
    pub fn decode(bytes: &[u8]) -> Option<PageHeader> {
        let header = bytes.first_chunk::<HEADER_SIZE>()?;
        Some(PageHeader {
            number: PageNumber(u64_at(header, 0)),
            flags: u16::from_le_bytes([header[8], header[9]]),
            count: u16::from_le_bytes([header[10], header[11]]),
            overflow: u32_at(header, 12),
        })
    }

    /// Writes the header to the start of `page`, which must have at least sixteen bytes.
    #[inline]
    pub fn encode(&self, page: &mut [u8]) {
        page[0..8].copy_from_slice(&self.number.0.to_le_bytes());
        page[8..10].copy_from_slice(&self.flags.to_le_bytes());
        page[10..12].copy_from_slice(&self.count.to_le_bytes());
        page[12..16].copy_from_slice(&self.overflow.to_le_bytes());
    }
}

/// The little-endian number at `offset`; the caller has checked the bounds.
#[inline]
pub fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("four bytes"))
}

/// The little-endian number at `offset`; the caller has checked the bounds.
#[inline]
pub fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("eight bytes"))
}
