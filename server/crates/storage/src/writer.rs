//! The writer of the database file: opens it and commits batches.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};

use crate::StorageError;
use crate::batch::Batch;
use crate::defrag::{DefragPass, compact_end_page};
use crate::disk::map::Map;
use crate::disk::{
    Disk, File, LockKind, OpenMode, file_size, lock_file, open_file, parent_dir, path_exists, recreate_file,
    remove_if_exists, rename, sync_dir,
};
use crate::free_list::FreeList;
use crate::page::{
    BUCKET_HEADER_SIZE, LeafItem, META_SIZE, Meta, NOT_PERSISTED, PageHeader, PageKind, PageNumber, encode_leaf,
    find_meta, leaf_size,
};
use crate::page_map::{CheckpointId, PageMap, Trailer};
use crate::reader::{Bucket, Committed, FileState};
use crate::recover::{ReachablePages, find_reachable};
use crate::rewrite::{
    DirtyNode, FILL_APPENDED, FILL_RANDOM, FillPercent, LeafChange, MergedRoot, PageAllocator, Rewriter, rewrite_root,
};

/// Page size of new files.
pub const PAGE_SIZE: u32 = 4096;
/// Pages of an empty file: two meta pages, a free list, a root.
const PAGES_MIN: u64 = 4;
/// Minimum size of a mapping. Unused address space costs nothing, and it lets the file grow without being remapped.
const MAP_SIZE_MIN: u64 = 16 << 30;
/// Maximum size of one write of adjacent pages, in bytes. Once it is reached, the next page starts a new write.
const WRITE_SIZE_MAX: usize = 4 << 20;
/// Buckets whose keys are only appended.
const APPENDED_BUCKETS: [&str; 1] = ["key"];

/// The steps in which the file grows and shrinks, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SizeSteps {
    /// The file grows by this much at a time, so that not every commit changes its size. The file is truncated when
    /// twice this amount is free at its end.
    pub growth: u64,
    /// Maximum number of bytes that one commit truncates. The limit exists because clients wait for the truncation,
    /// which takes 4 ms for 16 MiB in the page cache.
    pub truncate_max: u64,
}

impl Default for SizeSteps {
    /// The size steps that a member uses.
    fn default() -> SizeSteps {
        SizeSteps {
            growth: 16 << 20,
            truncate_max: 16 << 20,
        }
    }
}

/// The database file, open for writing. It has one owner and commits one batch at a time.
///
/// After a [`StorageError`] the store must not be used: only reopening the file shows what is on disk.
pub struct Store {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    file: Arc<dyn File>,
    file_size: u64,
    size_steps: SizeSteps,
    committed: Committed,
    /// States that readers may still hold, oldest first.
    readers: Vec<(u64, Weak<FileState>)>,
    free: FreeList,
    /// While there is a checkpoint, commits also record the pages in use.
    checkpoint: Option<CheckpointId>,
    page_map: PageMap,
    failed: bool,
}

impl Store {
    /// Whether `path` is a database file that has been initialised. bbolt creates its file in place, so a power loss
    /// during etcd's first start can leave the file empty, or with zeros instead of its first pages.
    pub fn exists(disk: &dyn Disk, path: &Path) -> Result<bool, StorageError> {
        if !path_exists(disk, path)? {
            return Ok(false);
        }
        let file = open_file(disk, path, OpenMode::Read)?;
        let size = file_size(&*file, path)?;
        if size > PAGES_MIN * u64::from(PAGE_SIZE) {
            return Ok(true);
        }
        let mut bytes = vec![0; size as usize];
        file.read_at(&mut bytes, 0).map_err(StorageError::io("read", path))?;
        Ok(bytes.iter().any(|byte| *byte != 0))
    }

    /// Creates an empty database file (mode 0600). The file and its name are durable on return. After a crash, either
    /// the new file is complete or `path` is unchanged.
    ///
    /// # Errors
    /// If [`Store::exists`] is true for `path`, or if the disk fails.
    pub fn create(disk: Arc<dyn Disk>, path: &Path) -> Result<Store, StorageError> {
        if Store::exists(&*disk, path)? {
            let error = io::Error::from(io::ErrorKind::AlreadyExists);
            return Err(StorageError::io("create", path)(error));
        }
        let temp_path = temp_path_for(path);
        let file = recreate_file(&*disk, &temp_path)?;
        lock_file(&*file, LockKind::Exclusive, path)?;
        let size = 4 * u64::from(PAGE_SIZE);
        let mut pages = Vec::new();
        for transaction in 0..2 {
            let meta = Meta {
                page_size: PAGE_SIZE,
                root: PageNumber(3),
                sequence: 0,
                free_list: PageNumber(2),
                high_water: PageNumber(4),
                transaction,
            };
            pages.extend(meta.encode());
        }
        for (number, kind) in [(2, PageKind::FreeList), (3, PageKind::Leaf)] {
            let number = PageNumber(number);
            let start = pages.len();
            pages.resize(start + PAGE_SIZE as usize, 0);
            PageHeader {
                number,
                flags: kind.flags(),
                count: 0,
                overflow: 0,
            }
            .encode(&mut pages[start..]);
        }
        file.set_size(size).map_err(StorageError::io("grow", path))?;
        file.write_at(&pages, 0).map_err(StorageError::io("write", path))?;
        file.sync().map_err(StorageError::io("sync", path))?;
        rename(&*disk, &temp_path, path)?;
        sync_dir(&*disk, parent_dir(path))?;
        Store::from_file(disk, path, file, false)
    }

    /// Opens an existing file without changing its content, and checks all its pages. Fails if the file is damaged or
    /// locked by another process. The first commit removes the file's checkpoint id.
    pub fn open(disk: Arc<dyn Disk>, path: &Path) -> Result<Store, StorageError> {
        Store::open_existing(disk, path, false)
    }

    /// Like [`Store::open`]. But if the last commit had a checkpoint id, the store keeps it, and reads only a few
    /// pages.
    pub fn resume(disk: Arc<dyn Disk>, path: &Path) -> Result<Store, StorageError> {
        Store::open_existing(disk, path, true)
    }

    fn open_existing(disk: Arc<dyn Disk>, path: &Path, is_resumed: bool) -> Result<Store, StorageError> {
        let file = open_file(&*disk, path, OpenMode::Write)?;
        lock_file(&*file, LockKind::Exclusive, path)?;
        let store = Store::from_file(disk, path, file, is_resumed)?;
        store.sync_recovered()?;
        Ok(store)
    }

    /// The checkpoint id that commits pass on.
    pub fn checkpoint(&self) -> Option<CheckpointId> {
        self.checkpoint
    }

    /// Sets the checkpoint id, from the next commit on.
    pub fn set_checkpoint(&mut self, id: CheckpointId) {
        self.checkpoint = Some(id);
    }

    /// Turns a store that was just resumed into one that was opened: checks all pages, and drops the checkpoint id.
    pub fn rescan(&mut self) -> Result<(), StorageError> {
        assert!(self.page_map.is_empty(), "there was no commit yet");
        if self.checkpoint.take().is_some() {
            let reachable = find_reachable(&self.committed)?;
            (self.committed, self.free) = with_free_pages(&self.committed, &reachable);
            self.readers.push(reader_entry(&self.committed));
        }
        Ok(())
    }

    /// Makes the state found in the file durable before it is used. The previous process may have ended before its
    /// sync, or its sync may have failed. In that case reads could return data from the page cache that would never
    /// reach the disk.
    fn sync_recovered(&self) -> Result<(), StorageError> {
        let meta = self.committed.state.meta;
        match self.write_meta(&meta, &meta.encode()[..META_SIZE]) {
            // The disk is full, but the data can still be read, so ignore the error. The next commit either writes a
            // meta page or fails.
            Err(StorageError::Io { source, .. }) if source.kind() == io::ErrorKind::StorageFull => {}
            written => written?,
        }
        self.sync()?;
        sync_dir(&*self.disk, parent_dir(&self.path))
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.file.sync().map_err(StorageError::io("sync", &self.path))
    }

    /// Writes `bytes` to the start of the page that `meta` belongs on.
    fn write_meta(&self, meta: &Meta, bytes: &[u8]) -> Result<(), StorageError> {
        let slot = (meta.transaction % 2) * u64::from(meta.page_size);
        self.file
            .write_at(bytes, slot)
            .map_err(StorageError::io("write", &self.path))
    }

    fn from_file(
        disk: Arc<dyn Disk>,
        path: &Path,
        file: Arc<dyn File>,
        is_resumed: bool,
    ) -> Result<Store, StorageError> {
        let committed = read_newest(&*file, path)?;
        let trailer = Trailer::read(&committed.state).filter(|_| is_resumed);
        let reachable = trailer
            .and_then(|it| it.reachable(&committed.state))
            .map_or_else(|| find_reachable(&committed), Ok)?;
        let (committed, free) = with_free_pages(&committed, &reachable);
        let file_size = file_size(&*file, path)?;
        let readers = vec![reader_entry(&committed)];
        let path = path.to_owned();
        Ok(Store {
            disk,
            path,
            file,
            file_size,
            size_steps: SizeSteps::default(),
            committed,
            readers,
            free,
            checkpoint: trailer.map(|it| it.checkpoint),
            page_map: PageMap::default(),
            failed: false,
        })
    }

    /// Replaces the default size steps.
    pub fn set_size_steps(&mut self, size_steps: SizeSteps) {
        self.size_steps = size_steps;
    }

    /// The newest durable state.
    pub fn committed(&self) -> &Committed {
        &self.committed
    }

    /// Records the list of free pages in the newest state, so that a [`BackupReader`](crate::BackupReader) of that
    /// state can start without walking all trees.
    pub fn record_free_pages(&self) {
        assert!(!self.failed, "a commit failed half-way");
        let gaps = &self.committed.state.gaps;
        gaps.get_or_init(|| self.free.gaps().into());
    }

    /// The file's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Makes all changes of `batch` durable, or none, and returns the new state.
    pub fn commit(&mut self, batch: Batch) -> Result<Committed, StorageError> {
        self.commit_with_progress(batch, || {})
    }

    /// Like [`Store::commit`], but calls `prepared` when the changed pages are ready to be written, so that the caller
    /// can time preparing and writing separately.
    pub fn commit_with_progress(&mut self, batch: Batch, prepared: impl FnOnce()) -> Result<Committed, StorageError> {
        self.transact(|previous, pages| {
            let root = rewrite_buckets(previous, batch, pages);
            prepared();
            root
        })
    }

    /// Runs the next step of a defrag pass: a commit that writes about `pages_max` pages and changes no content.
    pub fn defrag_step(&mut self, defrag: &mut DefragPass, pages_max: u64) -> Result<Committed, StorageError> {
        let committed = self.transact(|previous, pages| {
            pages.is_defrag = true;
            defrag.step(previous, pages, pages_max)
        })?;
        if self.is_truncation_due(committed.state.meta.high_water.0) {
            defrag.add_trailing_commit();
        }
        Ok(committed)
    }

    /// Runs a transaction: prepares copies of the nodes that change, writes and syncs the copies, and then writes and
    /// syncs the meta page that refers to them. Finally truncates the file after the last page that either meta page
    /// needs.
    fn transact(
        &mut self,
        prepare: impl FnOnce(&Committed, &mut NewPages<'_>) -> Result<PageNumber, StorageError>,
    ) -> Result<Committed, StorageError> {
        assert!(!self.failed, "commit after a fault of {}", self.path.display());
        self.failed = true;
        let transaction = self.committed.transaction() + 1;
        self.readers.retain(|(_, state)| state.strong_count() > 0);
        let readers: Vec<u64> = self.readers.iter().map(|reader| reader.0).collect();
        self.free.release_pending(transaction, &readers);
        let previous = self.committed.clone();
        let old = previous.state.meta;
        let mut pages = NewPages {
            free: &mut self.free,
            transaction,
            high_water: old.high_water.0,
            compact_end_page: compact_end_page(&previous),
            page_size: u64::from(old.page_size),
            written: BTreeMap::new(),
            slack: 0,
            flips: Vec::new(),
            is_defrag: false,
        };
        let root = prepare(&previous, &mut pages)?;
        if self.checkpoint.is_some() {
            pages.record_in(&mut self.page_map);
        }
        let high_water = pages.high_water;
        let written = std::mem::take(&mut pages.written);
        let slack = previous.state.slack.saturating_add_signed(pages.slack);
        let meta = Meta {
            root,
            high_water: PageNumber(self.free.truncate_tail(high_water, PAGES_MIN)),
            transaction,
            free_list: NOT_PERSISTED,
            ..old
        };
        self.grow(&meta)?;
        self.write_pages(written, u64::from(meta.page_size))?;
        self.sync()?;
        let mut meta_page = meta.encode();
        if let Some(id) = self.checkpoint {
            self.page_map.trailer(slack, id).encode_into(&mut meta_page);
        }
        self.write_meta(&meta, &meta_page)?;
        self.sync()?;
        self.truncate(old.high_water.0.max(meta.high_water.0))?;
        self.publish(meta, slack)?;
        self.failed = false;
        Ok(self.committed.clone())
    }

    /// Copies all data into a new, compact file and replaces the old one with it. States held by readers stay readable.
    pub fn rewrite(&mut self) -> Result<Committed, StorageError> {
        let dir = parent_dir(&self.path).to_owned();
        let temp_path = dir.join(format!("db.tmp.{}", self.committed.transaction()));
        remove_if_exists(&*self.disk, &temp_path)?;
        let mut copy = Store::create(self.disk.clone(), &temp_path)?;
        copy.size_steps = self.size_steps;
        copy.copy_from(&self.committed)?;
        rename(&*self.disk, &temp_path, &self.path)?;
        sync_dir(&*self.disk, &dir)?;
        copy.set_path(&self.path);
        *self = copy;
        Ok(self.committed.clone())
    }

    /// Replaces the file with `other`, a database file in the same directory, which is opened and checked first. Older
    /// states held by readers stay readable.
    ///
    /// # Errors
    /// If the other file is damaged, in which case nothing changes, or if the disk fails.
    pub fn replace(&mut self, other: &Path) -> Result<Committed, StorageError> {
        let mut replacement = Store::open(self.disk.clone(), other)?;
        replacement.size_steps = self.size_steps;
        rename(&*self.disk, other, &self.path)?;
        sync_dir(&*self.disk, parent_dir(&self.path))?;
        replacement.set_path(&self.path);
        *self = replacement;
        Ok(self.committed.clone())
    }

    /// Records the file's new path after a rename.
    fn set_path(&mut self, path: &Path) {
        path.clone_into(&mut self.path);
        let state = FileState {
            path: path.into(),
            ..FileState::clone(&self.committed.state)
        };
        self.committed = Committed::new(state);
        self.readers = vec![reader_entry(&self.committed)];
    }

    /// Copies all buckets of `source` into an empty file, in transactions of bounded size.
    fn copy_from(&mut self, source: &Committed) -> Result<(), StorageError> {
        /// Limits of one transaction during the copy, to bound memory.
        const COPY_OPERATIONS: usize = 10_000;
        const COPY_BYTES: usize = 32 << 20;
        for name in source.bucket_names()? {
            let name = bucket_name(&name, &self.path)?;
            let mut batch = Batch::new();
            batch.create_bucket(name);
            let bucket = source.bucket(name)?.expect("just listed");
            for pair in bucket.range(&[])? {
                let (key, value) = pair?;
                batch.put(name, key, value);
                if batch.operations() == COPY_OPERATIONS || batch.bytes() > COPY_BYTES {
                    self.commit(std::mem::take(&mut batch))?;
                }
            }
            self.commit(batch)?;
        }
        Ok(())
    }

    fn grow(&mut self, meta: &Meta) -> Result<(), StorageError> {
        let needed = (meta.high_water.0 + 1) * u64::from(meta.page_size);
        if needed > self.file_size {
            let size = needed + self.size_steps.growth;
            self.file.set_size(size).map_err(StorageError::io("grow", &self.path))?;
            self.file_size = size;
        }
        Ok(())
    }

    /// Truncates the file by a bounded amount if enough space is free after its first `pages` pages. Those pages are
    /// kept because a meta page may still refer to them. Readers of older states are not affected, because the pages
    /// that they can see never count as free.
    fn truncate(&mut self, pages: u64) -> Result<(), StorageError> {
        if self.is_truncation_due(pages) {
            let needed = (pages + 1) * u64::from(self.committed.state.meta.page_size);
            let size_min = self.file_size.saturating_sub(self.size_steps.truncate_max);
            let size = (needed + self.size_steps.growth).max(size_min);
            self.file
                .set_size(size)
                .map_err(StorageError::io("truncate", &self.path))?;
            self.file_size = size;
        }
        Ok(())
    }

    fn is_truncation_due(&self, pages: u64) -> bool {
        let needed = (pages + 1) * u64::from(self.committed.state.meta.page_size);
        needed + 2 * self.size_steps.growth < self.file_size
    }

    fn write_pages(&self, written: BTreeMap<PageNumber, Vec<u8>>, page_size: u64) -> Result<(), StorageError> {
        let write = |bytes: &[u8], first: u64| {
            self.file
                .write_at(bytes, first * page_size)
                .map_err(StorageError::io("write", &self.path))
        };
        let size: usize = written.values().map(Vec::len).sum();
        let mut run = Vec::with_capacity(size.min(WRITE_SIZE_MAX));
        let mut run_first = 0;
        for (first, bytes) in written {
            assert!(
                (bytes.len() as u64).is_multiple_of(page_size),
                "pages are written whole"
            );
            let next_in_run = run_first + run.len() as u64 / page_size;
            if !run.is_empty() && (next_in_run != first.0 || run.len() >= WRITE_SIZE_MAX) {
                write(&run, run_first)?;
                run.clear();
            }
            if run.is_empty() {
                run_first = first.0;
            }
            run.extend_from_slice(&bytes);
        }
        if !run.is_empty() {
            write(&run, run_first)?;
        }
        Ok(())
    }

    fn publish(&mut self, meta: Meta, slack: u64) -> Result<(), StorageError> {
        let old = &self.committed.state;
        assert_eq!(meta.transaction, old.meta.transaction + 1);
        assert!(meta.high_water.0 * u64::from(meta.page_size) <= self.file_size);
        let map = if self.file_size <= old.map.size() {
            old.map.clone()
        } else {
            map(&*self.file, self.file_size, &self.path)?
        };
        let free_pages = self.free.pages();
        let state = FileState {
            path: old.path.clone(),
            map,
            meta,
            free_pages,
            slack,
            gaps: OnceLock::new(),
        };
        self.committed = Committed::new(state);
        self.readers.push(reader_entry(&self.committed));
        Ok(())
    }
}

/// Opens a file read-only, for inspection and checks, and returns its newest state. The shared lock keeps writers out
/// while the file is open.
pub fn open_read_only(disk: &dyn Disk, path: &Path) -> Result<(Committed, Arc<dyn File>), StorageError> {
    let file = open_file(disk, path, OpenMode::Read)?;
    lock_file(&*file, LockKind::Shared, path)?;
    Ok((read_newest(&*file, path)?, file))
}

/// The temporary name of a new file. etcd also removes files with this prefix when it starts.
fn temp_path_for(path: &Path) -> PathBuf {
    let mut name = OsString::from("tmp-");
    name.push(path.file_name().unwrap_or_default());
    path.with_file_name(name)
}

fn read_newest(file: &dyn File, path: &Path) -> Result<Committed, StorageError> {
    let size = file_size(file, path)?;
    let meta = find_meta(|offset| {
        let mut bytes = vec![0; META_SIZE];
        file.read_at(&mut bytes, offset).ok().map(|()| bytes)
    })
    .ok_or_else(|| {
        StorageError::damaged(
            path,
            "neither of its two meta pages is valid, so it is not a database file; \
             {DAMAGE_ADVICE}",
        )
    })?;
    let pages = meta.high_water.0.checked_mul(u64::from(meta.page_size));
    if pages.is_none_or(|needed| size < needed) || meta.high_water.0 < PAGES_MIN {
        let reason = format!(
            "its meta page names {} pages, but it has {size} bytes",
            meta.high_water.0
        );
        return Err(StorageError::damaged(path, reason));
    }
    let map = map(file, size, path)?;
    let state = FileState {
        path: path.into(),
        map,
        meta,
        free_pages: 0,
        slack: 0,
        gaps: OnceLock::new(),
    };
    Ok(Committed::new(state))
}

fn map(file: &dyn File, size: u64, path: &Path) -> Result<Arc<Map>, StorageError> {
    let mut reserved = MAP_SIZE_MIN;
    while reserved < size {
        reserved *= 2;
    }
    file.map(reserved).map_err(StorageError::io("map", path))
}

/// Derives the free pages of a file that was just opened: all pages that the newest tree does not reach.
///
/// The first commit must not write to these pages, because the other meta page may still refer to them. A free list
/// stored in the file is ignored, and the pages that store it become free too.
fn with_free_pages(committed: &Committed, reachable: &ReachablePages) -> (Committed, FreeList) {
    let state = &committed.state;
    let mut free = FreeList::default();
    for (first, count) in reachable.gaps() {
        free.defer_free(state.meta.transaction, first, count);
    }
    let state = FileState {
        free_pages: free.pages(),
        slack: reachable.slack,
        ..FileState::clone(state)
    };
    (Committed::new(state), free)
}

fn reader_entry(committed: &Committed) -> (u64, Weak<FileState>) {
    (committed.transaction(), Arc::downgrade(&committed.state))
}

/// A bucket's name as a string. All bucket names of etcd and Holdfast are UTF-8.
fn bucket_name<'n>(name: &'n [u8], path: &Path) -> Result<&'n str, StorageError> {
    std::str::from_utf8(name).map_err(|_| {
        let what = format!("the name of the bucket {name:?} is not valid UTF-8");
        StorageError::damaged(path, what)
    })
}

/// The pages of a commit that is being prepared.
struct NewPages<'s> {
    free: &'s mut FreeList,
    transaction: u64,
    high_water: u64,
    /// New pages are allocated below this page number if possible, so that the end of the file becomes free.
    compact_end_page: u64,
    page_size: u64,
    written: BTreeMap<PageNumber, Vec<u8>>,
    /// Change in the number of unused bytes in leaves.
    slack: i64,
    /// The first page of each run that was allocated or released, and the page after its last.
    flips: Vec<u64>,
    is_defrag: bool,
}

impl NewPages<'_> {
    /// Adds this commit to the page map, or replaces the map with one that describes the whole new state.
    fn record_in(&mut self, map: &mut PageMap) {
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

/// Merges a batch into its buckets. Returns the new root page of the file.
fn rewrite_buckets(previous: &Committed, batch: Batch, pages: &mut NewPages<'_>) -> Result<PageNumber, StorageError> {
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
