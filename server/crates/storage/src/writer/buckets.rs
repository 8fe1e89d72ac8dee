//! Merges a batch into the trees of its buckets.

use super::new_pages::NewPages;
use crate::StorageError;
use crate::batch::Batch;
use crate::page::{BUCKET_HEADER_SIZE, LeafItem, PageNumber, encode_leaf, leaf_size};
use crate::reader::{Bucket, Committed, FileState};
use crate::rewrite::{
    DirtyNode, FILL_APPENDED, FILL_RANDOM, FillPercent, LeafChange, MergedRoot, Rewriter, rewrite_root,
};

/// Buckets whose keys are only appended.
const APPENDED_BUCKETS: [&str; 1] = ["key"];

/// Merges a batch into its buckets. Returns the new root page of the file.
pub(super) fn rewrite_buckets(
    previous: &Committed,
    batch: Batch,
    pages: &mut NewPages<'_>,
) -> Result<PageNumber, StorageError> {
    let root = previous.root_bucket()?;
    let sorted: Vec<_> = batch.into_sorted().collect();
    let mut headers: Vec<(&[u8], Vec<u8>)> = Vec::with_capacity(sorted.len());
    for (name, changes) in &sorted {
        let changes: Vec<LeafChange<'_>> = changes
            .iter()
            .map(|(key, value)| LeafChange {
                key,
                value: value.as_deref().map(|value| (0, value)),
            })
            .collect();
        let value = rewrite_bucket(previous, &root, name, &changes, pages)?;
        headers.push((name.as_bytes(), value));
    }
    rewrite_root(&root, &headers, pages)
}

/// Merges changes into a bucket. Returns the new value of the bucket's element in the root bucket.
fn rewrite_bucket<'a>(
    previous: &'a Committed,
    root: &Bucket,
    name: &str,
    changes: &[LeafChange<'a>],
    pages: &mut NewPages<'_>,
) -> Result<Vec<u8>, StorageError> {
    let fill: FillPercent = if APPENDED_BUCKETS.contains(&name) {
        FILL_APPENDED
    } else {
        FILL_RANDOM
    };
    let state: &'a FileState = &previous.state;
    let old = root.find_bucket(name.as_bytes())?;
    let mut rewriter = Rewriter { state, pages, fill };
    let (merged, sequence) = match old {
        Some(old) => (rewriter.merge(old.extent, !old.inline, changes)?, old.sequence),
        None => (rewriter.new_tree(changes), 0),
    };
    let mut value = vec![0; BUCKET_HEADER_SIZE];
    value[8..16].copy_from_slice(&sequence.to_le_bytes());
    match &merged {
        MergedRoot::Dirty(DirtyNode::Leaf(items)) if fits_inline(items, state.meta.page_size) => {
            encode_leaf(&mut value, PageNumber(0), 0, leaf_size(items), items);
        }
        _ => {
            let page = rewriter.pack_root(merged);
            value[0..8].copy_from_slice(&page.0.to_le_bytes());
        }
    }
    Ok(value)
}

/// Whether a bucket with these items is stored inline in its parent's leaf, by bbolt's rule.
fn fits_inline(items: &[LeafItem<'_>], page_size: u32) -> bool {
    leaf_size(items) <= page_size as usize / 4 && !items.iter().any(LeafItem::is_bucket)
}
