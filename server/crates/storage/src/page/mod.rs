//! The page formats of a bbolt file.
//!
//! Source: bbolt's file format, version 2; all integers are little endian. Each page starts with a [`PageHeader`]. The
//! element arrays of leaf and branch pages start at offset 16. Keys and values follow in the order of the elements.

mod encode;
mod node;

pub(crate) use encode::{BranchItem, LeafItem, branch_size, encode_branch, encode_leaf, leaf_size};
pub use etcd_types::meta::{META_MAGIC, Meta};
pub(crate) use etcd_types::meta::{META_SIZE, NOT_PERSISTED, find_meta};
pub use etcd_types::page::{HEADER_SIZE, PageHeader, PageKind, PageNumber};
pub(crate) use etcd_types::page::{u32_at, u64_at};
pub use node::key_prefix;
pub(crate) use node::{LeafElement, Node, NodeKind, SearchKey, prefetch_element, value_at};

/// Size of one element of a leaf or branch page, in bytes.
pub const ELEMENT_SIZE: usize = 16;
/// Marks a leaf element whose value is a bucket.
pub const BUCKET_FLAG: u32 = 0x01;
/// Size of the header of a bucket (root page, sequence) in its parent's leaf, in bytes.
pub const BUCKET_HEADER_SIZE: usize = 16;
/// The format's longest key, in bytes.
pub const KEY_SIZE_MAX: usize = 32_768;
/// The format's longest value, in bytes.
pub const VALUE_SIZE_MAX: usize = (1 << 31) - 2;
/// Maximum number of elements in a page. The count in the page header has 16 bits, and its highest value has a special
/// meaning in free list pages.
pub const ELEMENT_COUNT_MAX: usize = 0xFFFE;
