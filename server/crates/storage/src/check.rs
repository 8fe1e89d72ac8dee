//! The whole-file check: every page is valid and is referenced exactly once.
//!
//! It applies the rules of `bbolt check`: every page is either reachable or free, no page is reachable twice, and keys
//! ascend within a page and stay within the bounds that the parent page sets.

use crate::StorageError;
use crate::page::{
    BUCKET_FLAG, HEADER_SIZE, META_SIZE, Meta, NOT_PERSISTED, NodeKind, PageHeader, PageKind, PageNumber, u64_at,
};
use crate::page_map::Trailer;
use crate::reader::{Committed, DEPTH_MAX, Extent, FileState};
use crate::recover::find_reachable;

/// The counts from a whole-file check.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CheckSummary {
    /// Pages reachable from the root, plus the two meta pages.
    pub reachable_pages: u64,
    /// Free pages.
    pub free_pages: u64,
    /// Key-value pairs in all buckets.
    pub pairs: u64,
}

/// Checks all pages of a committed state. Returns the first problem as a [`StorageError`] that names the page and the
/// element.
pub fn check(committed: &Committed) -> Result<CheckSummary, StorageError> {
    let state = &committed.state;
    let reachable = find_reachable(committed)?;
    let recorded = Trailer::read(state).and_then(|trailer| trailer.reachable(state));
    if recorded.is_some_and(|recorded| recorded.gaps() != reachable.gaps()) {
        let reason = "the pages in use differ from the page map that the last commit has recorded";
        return Err(state.damaged(reason.to_owned()));
    }
    let free_pages = reachable.gaps().iter().map(|gap| gap.1).sum();
    let mut summary = CheckSummary {
        free_pages,
        reachable_pages: state.meta.high_water.0 - free_pages,
        pairs: 0,
    };
    let root = state.page_extent(state.meta.root)?;
    check_node(state, root, KeyBounds::default(), 0, &mut summary)?;
    Ok(summary)
}

/// Like [`check`], for a file that is being written. Later commits overwrite the page map, so it is not compared.
pub fn check_tree(committed: &Committed) -> Result<(), StorageError> {
    let state = &committed.state;
    find_reachable(committed)?;
    let root = state.page_extent(state.meta.root)?;
    check_node(state, root, KeyBounds::default(), 0, &mut CheckSummary::default())
}

/// Checks the meta page that is not in use, and the free list. Opening a file relies on neither, and the next two
/// commits overwrite both.
pub fn check_meta_and_free_list(committed: &Committed) -> Result<(), StorageError> {
    check_meta_pages(committed)?;
    let reachable = find_reachable(committed)?;
    check_free_list(&committed.state, &reachable.gaps())
}

/// Checks that both meta pages are valid. One valid meta page is enough to open the file, but an invalid one always
/// means damage: a meta page fits in one disk sector, so a crash cannot tear its write.
fn check_meta_pages(committed: &Committed) -> Result<(), StorageError> {
    let state = &committed.state;
    for number in 0..2 {
        let offset = number * u64::from(state.meta.page_size);
        let bytes = state.slice(Extent {
            offset,
            length: META_SIZE,
        })?;
        let header = PageHeader::decode(bytes).expect("META_SIZE includes the header");
        let kind = PageKind::from_flags(header.flags);
        if Meta::decode(bytes).is_none() || (header.number, kind) != (PageNumber(number), Some(PageKind::Meta)) {
            let reason = "the meta page is invalid; the file can be opened with the other one";
            return Err(state.damaged(format!("page {number}: {reason}")));
        }
    }
    Ok(())
}

/// Checks the free list, if the file has one. The list must be sorted and must not contain a page that is in use. Every
/// unreachable page must either be in the list or be one of the pages that store the list.
fn check_free_list(state: &FileState, gaps: &[(PageNumber, u64)]) -> Result<(), StorageError> {
    let list = state.meta.free_list;
    if list == NOT_PERSISTED {
        return Ok(());
    }
    let extent = state.page_extent(list)?;
    let bytes = state.slice(extent)?;
    let damaged = |reason: String| state.damaged_at(extent, &reason);
    let header = PageHeader::decode(bytes).expect("page_extent read it");
    if PageKind::from_flags(header.flags) != Some(PageKind::FreeList) {
        let reason = format!("flags {:#x} do not mark a free list", header.flags);
        return Err(damaged(reason));
    }
    // A count that does not fit in the header is stored before the page numbers.
    let (count, start) = match header.count {
        u16::MAX => (u64_at(bytes, HEADER_SIZE), HEADER_SIZE + 8),
        count => (u64::from(count), HEADER_SIZE),
    };
    let fits = count.checked_mul(8).and_then(|size| size.checked_add(start as u64));
    if fits.is_none_or(|end| end > bytes.len() as u64) {
        return Err(damaged(format!("{count} free pages do not fit in the free list")));
    }
    let list_pages = extent.length as u64 / u64::from(state.meta.page_size);
    let list_pages = list.0..list.0 + list_pages;
    let mut listed = (0..count as usize).map(|index| u64_at(bytes, start + index * 8));
    let free = gaps
        .iter()
        .flat_map(|(first, count)| first.0..first.0 + count)
        .filter(|page| !list_pages.contains(page));
    let wrongly_listed = |page: u64| {
        let reason = format!("page {page} is listed as free but is in use, or is listed twice");
        damaged(reason)
    };
    for page in free {
        match listed.next() {
            Some(found) if found == page => {}
            Some(found) if found < page => return Err(wrongly_listed(found)),
            _ => return Err(damaged(format!("page {page} is neither in use nor listed"))),
        }
    }
    match listed.next() {
        None => Ok(()),
        Some(found) => Err(wrongly_listed(found)),
    }
}

/// The bounds that a parent sets for the keys of a child.
#[derive(Clone, Copy, Default)]
struct KeyBounds<'a> {
    at_least: Option<&'a [u8]>,
    below: Option<&'a [u8]>,
}

fn check_node(
    state: &FileState,
    extent: Extent,
    bounds: KeyBounds<'_>,
    depth: usize,
    summary: &mut CheckSummary,
) -> Result<(), StorageError> {
    if depth > DEPTH_MAX {
        return Err(state.too_deep_error());
    }
    let node = state.node(extent)?;
    let damaged = |reason: String| state.damaged_at(extent, &reason);
    let mut previous: Option<&[u8]> = None;
    for index in 0..node.count() {
        let key = node.key(index).map_err(damaged)?;
        if key.is_empty() {
            return Err(damaged(format!("key {index} is empty")));
        }
        if previous.is_some_and(|previous| previous >= key) {
            return Err(damaged(format!("key {index} is not greater than key {}", index - 1)));
        }
        if bounds.at_least.is_some_and(|least| key < least) {
            return Err(damaged(format!(
                "key {index} is below the lower bound set by the parent page"
            )));
        }
        if bounds.below.is_some_and(|below| key >= below) {
            return Err(damaged(format!(
                "key {index} is above the upper bound set by the parent page"
            )));
        }
        previous = Some(key);
        if node.kind() == NodeKind::Leaf {
            let (flags, _, value) = node.leaf(index).map_err(damaged)?;
            if flags & BUCKET_FLAG == 0 {
                summary.pairs += 1;
                continue;
            }
            let root = state.bucket_root(state.extent_of(value))?;
            check_node(state, root.extent, KeyBounds::default(), depth + 1, summary)?;
            continue;
        }
        let below = if index + 1 < node.count() {
            Some(node.key(index + 1).map_err(damaged)?)
        } else {
            bounds.below
        };
        // The leftmost child may hold keys below its parent's first key.
        let at_least = if index == 0 { bounds.at_least } else { Some(key) };
        let child = state.page_extent(node.child(index))?;
        let child_bounds = KeyBounds { at_least, below };
        check_node(state, child, child_bounds, depth + 1, summary)?;
    }
    Ok(())
}

/// Describes a page as text: its header, then one line per element.
pub fn describe_page(committed: &Committed, number: PageNumber) -> Result<String, StorageError> {
    let state = &committed.state;
    if number.0 < 2 {
        return Ok(format!("{number}: meta\nnewest {:?}\n", state.meta));
    }
    let reachable = find_reachable(committed)?;
    let free = reachable
        .gaps()
        .iter()
        .any(|(first, count)| (first.0..first.0 + count).contains(&number.0));
    if free {
        return Ok(format!("{number}: free\n"));
    }
    let extent = state.page_extent(number)?;
    let node = state.node(extent)?;
    let damaged = |reason: String| state.damaged_at(extent, &reason);
    let kind = match node.kind() {
        NodeKind::Leaf => "leaf",
        NodeKind::Branch => "branch",
    };
    let mut text = format!("{number}: {kind}, {} elements, {} bytes\n", node.count(), extent.length);
    for index in 0..node.count() {
        let line = match node.kind() {
            NodeKind::Branch => {
                let key = node.key(index).map_err(damaged)?.escape_ascii();
                format!("{index:>5} {key} -> {}\n", node.child(index))
            }
            NodeKind::Leaf => {
                let (flags, key, value) = node.leaf(index).map_err(damaged)?;
                let bucket = if flags & BUCKET_FLAG != 0 { " bucket" } else { "" };
                let (key, size) = (key.escape_ascii(), value.len());
                format!("{index:>5} {key} = {size} bytes{bucket}\n")
            }
        };
        text.push_str(&line);
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use super::*;
    use crate::disk::simulated::SimulatedDisk;
    use crate::disk::{Disk, File, OpenMode};
    use crate::{PAGE_SIZE, Store, open_read_only};

    const PATH: &str = "/db";
    const PAGE: u64 = PAGE_SIZE as u64;

    /// A file with four pages in use and two free ones. `list` is its free list.
    fn file_with_list(list: &[u64]) -> SimulatedDisk {
        let disk = SimulatedDisk::new();
        let shared: Arc<dyn Disk> = Arc::new(disk.clone());
        let store = Store::create(shared, Path::new(PATH)).unwrap();
        let meta = Meta {
            high_water: PageNumber(6),
            ..*store.committed().meta()
        };
        drop(store);
        let file = open(&disk);
        file.set_size(6 * PAGE).unwrap();
        for transaction in 0..2 {
            let meta = Meta { transaction, ..meta };
            file.write_at(&meta.encode(), transaction * PAGE).unwrap();
        }
        let mut page = vec![0; PAGE_SIZE as usize];
        PageHeader {
            number: PageNumber(2),
            flags: PageKind::FreeList.flags(),
            count: list.len() as u16,
            overflow: 0,
        }
        .encode(&mut page);
        for (index, number) in list.iter().enumerate() {
            page[HEADER_SIZE + index * 8..][..8].copy_from_slice(&number.to_le_bytes());
        }
        file.write_at(&page, 2 * PAGE).unwrap();
        disk
    }

    fn open(disk: &SimulatedDisk) -> Arc<dyn File> {
        disk.open(Path::new(PATH), OpenMode::Write).unwrap()
    }

    #[test]
    fn free_list_must_match_unreachable_pages() {
        let check = |list: &[u64], expected: &str| {
            let disk = file_with_list(list);
            let (committed, _lock) = open_read_only(&disk, Path::new(PATH)).unwrap();
            match check_meta_and_free_list(&committed) {
                Ok(()) => assert_eq!(expected, "", "{list:?}"),
                Err(error) => assert_eq!(error.to_string(), format!("/db is damaged: {expected}")),
            }
        };
        check(&[4, 5], "");
        check(&[4], "page 2: page 5 is neither in use nor listed");
        check(&[5], "page 2: page 4 is neither in use nor listed");
        check(&[], "page 2: page 4 is neither in use nor listed");
        for (list, page) in [([3, 4, 5], 3), ([4, 4, 5], 4), ([4, 5, 9], 9)] {
            let reason = "is listed as free but is in use, or is listed twice";
            check(&list, &format!("page 2: page {page} {reason}"));
        }
        check(&[5, 4], "page 2: page 4 is neither in use nor listed");
    }

    #[test]
    fn both_meta_pages_must_be_valid() {
        let disk = file_with_list(&[4, 5]);
        let check = |expected: Option<&str>| {
            let (committed, _lock) = open_read_only(&disk, Path::new(PATH)).unwrap();
            let found = check_meta_and_free_list(&committed).err().map(|f| f.to_string());
            let found = found.as_deref().and_then(|text| text.split(": ").nth(1));
            assert_eq!(found, expected);
        };
        check(None);
        let file = open(&disk);
        for (page, name) in [(0, "page 0"), (1, "page 1")] {
            for at in [0, 8, 16, 40, 72] {
                let mut byte = [0];
                file.read_at(&mut byte, page * PAGE + at).unwrap();
                file.write_at(&[byte[0] ^ 2], page * PAGE + at).unwrap();
                check(Some(name));
                file.write_at(&byte, page * PAGE + at).unwrap();
            }
        }
        check(None);
    }
}
