//! Tests a sparse database file of 50 GiB, far above the maximum of 8 GiB that etcd recommends.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use storage::disk::real::RealDisk;
use storage::page::{BUCKET_FLAG, ELEMENT_SIZE, HEADER_SIZE, Meta, PageHeader, PageKind, PageNumber};
use storage::{Batch, DefragPass, PAGE_SIZE, Store, check};

const PAGE_BYTES: u64 = PAGE_SIZE as u64;
/// Number of pages by which all pages are moved up.
const SHIFT_PAGES: u64 = (50 << 30) / PAGE_BYTES;

#[test]
fn sparse_50_gib_file_opens_and_shrinks() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("db");
    let pairs = write_small(&path);
    shift_pages(&path);

    let mut store = Store::open(Arc::new(RealDisk), &path).expect("opened");
    assert!(store.committed().size() > 50 << 30);
    assert!(store.committed().size_in_use() < 8 << 20);
    compare(&store, &pairs);

    let mut defrag = DefragPass::new(store.committed(), false);
    while !defrag.is_done() {
        store.defrag_step(&mut defrag, 64).expect("committed");
    }
    compare(&store, &pairs);
    let (size, used) = (store.committed().size(), store.committed().size_in_use());
    assert!(size < used + used / 10 + (1 << 20), "{size} of {used} in use");
    let on_disk = std::fs::metadata(&path).expect("exists").len();
    assert!(on_disk < 64 << 20, "{on_disk} bytes remain on disk");
}

/// Writes values of 8 KiB to 1 MiB between small ones.
fn write_small(path: &Path) -> BTreeMap<Bytes, Bytes> {
    let mut store = Store::create(Arc::new(RealDisk), path).expect("created");
    let mut pairs = BTreeMap::new();
    for (round, size) in [100, 8 << 10, 100, 1 << 20].into_iter().enumerate() {
        let mut batch = Batch::new();
        let count = if size > 100 { 3 } else { 1_000 };
        for number in 0..count {
            let key = Bytes::from(format!("{round}/{number:06}"));
            let value = Bytes::from(vec![b'a' + round as u8; size]);
            batch.put("key", key.clone(), value.clone());
            pairs.insert(key, value);
        }
        store.commit(batch).expect("committed");
    }
    pairs
}

fn compare(store: &Store, pairs: &BTreeMap<Bytes, Bytes>) {
    check(store.committed()).expect("a valid file");
    let bucket = store.committed().bucket("key").expect("readable");
    let found: BTreeMap<_, _> = bucket
        .expect("exists")
        .range(&[])
        .expect("readable")
        .map(Result::unwrap)
        .collect();
    assert!(found == *pairs, "the pairs differ from those written");
}

/// Moves every page except the two meta pages up by [`SHIFT_PAGES`] pages and adjusts all references. The space below
/// becomes a hole.
fn shift_pages(path: &Path) {
    let bytes = std::fs::read(path).expect("read");
    let pages: Vec<&[u8]> = bytes.chunks(PAGE_SIZE as usize).collect();
    let metas = [0, 1].map(|page| Meta::decode(pages[page]).expect("a meta page"));
    let newest = metas.into_iter().max_by_key(|meta| meta.transaction);
    let high_water = newest.expect("two").high_water.0;

    let file = File::create(path).expect("created");
    for mut meta in metas {
        meta.root.0 += SHIFT_PAGES;
        meta.high_water.0 += SHIFT_PAGES;
        let at = meta.transaction % 2 * PAGE_BYTES;
        file.write_all_at(&meta.encode(), at).expect("written");
    }
    let mut number = 2;
    while number < high_water {
        let start = (number * PAGE_BYTES) as usize;
        let header = PageHeader::decode(&bytes[start..]).expect("a header");
        // A page that was never written, or was released in the middle of a run, does not have its own number.
        let length = if header.number == PageNumber(number) {
            u64::from(header.overflow) + 1
        } else {
            1
        };
        let mut page = bytes[start..start + (length * PAGE_BYTES) as usize].to_vec();
        shift_page(&mut page);
        file.write_all_at(&page, (number + SHIFT_PAGES) * PAGE_BYTES)
            .expect("written");
        number += length;
    }
    let blocks = file.metadata().expect("exists").blocks();
    assert!(blocks * 512 < 64 << 20, "the file is sparse");
}

fn shift_page(page: &mut [u8]) {
    let mut header = PageHeader::decode(page).expect("a header");
    let kind = PageKind::from_flags(header.flags);
    header.number.0 += SHIFT_PAGES;
    header.encode(page);
    for index in 0..usize::from(header.count) {
        let element = HEADER_SIZE + index * ELEMENT_SIZE;
        match kind {
            Some(PageKind::Branch) => shift_page_number(page, element + 8),
            Some(PageKind::Leaf) if u32_at(page, element) & BUCKET_FLAG != 0 => {
                let position = u32_at(page, element + 4) + u32_at(page, element + 8);
                let root = element + position as usize;
                // Root 0 marks an inline bucket.
                if page[root..root + 8] != [0; 8] {
                    shift_page_number(page, root);
                }
            }
            _ => {}
        }
    }
}

/// Adds [`SHIFT_PAGES`] to the page number at `offset`.
fn shift_page_number(page: &mut [u8], offset: usize) {
    let number: &mut [u8; 8] = page[offset..].first_chunk_mut().expect("eight bytes");
    *number = (u64::from_le_bytes(*number) + SHIFT_PAGES).to_le_bytes();
}

fn u32_at(page: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(*page[offset..].first_chunk().expect("four bytes"))
}
