//! The writer of the database file, which commits batches.

mod buckets;
mod new_pages;
mod open;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{Ordering, fence};
use std::sync::{Arc, OnceLock, Weak};

use self::buckets::rewrite_buckets;
use self::new_pages::NewPages;
pub use self::open::open_read_only;
use crate::StorageError;
use crate::batch::Batch;
use crate::defrag::DefragPass;
use crate::disk::map::Map;
use crate::disk::{Disk, File, parent_dir, remove_if_exists, rename, sync_dir};
use crate::free_list::FreeList;
use crate::page::{Meta, NOT_PERSISTED, PageNumber};
use crate::page_map::{CheckpointId, PageMap};
use crate::reader::{Committed, FileState};

/// Page size of new files.
pub const PAGE_SIZE: u32 = 4096;
/// Pages of an empty file: two meta pages, a free list, a root.
const PAGES_MIN: u64 = 4;
/// Minimum size of a mapping. Unused address space costs nothing, and it lets the file grow without being remapped.
const MAP_SIZE_MIN: u64 = 16 << 30;
/// Maximum size of one write of adjacent pages, in bytes. Once it is reached, the next page starts a new write.
const WRITE_SIZE_MAX: usize = 4 << 20;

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
    /// The checkpoint id that commits pass on.
    pub fn checkpoint(&self) -> Option<CheckpointId> {
        self.checkpoint
    }

    /// Sets the checkpoint id, from the next commit on.
    pub fn set_checkpoint(&mut self, id: CheckpointId) {
        self.checkpoint = Some(id);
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
        // `strong_count` is a relaxed load. The fence pairs with the release in `Arc::drop`, so that the last reads of a
        // finished reader happen before its pages are overwritten.
        fence(Ordering::Acquire);
        let readers: Vec<u64> = self.readers.iter().map(|reader| reader.0).collect();
        self.free.release_pending(transaction, &readers);
        let previous = self.committed.clone();
        let old = previous.state.meta;
        let mut pages = NewPages::new(&mut self.free, &previous, transaction);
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
            held_pages: self.free.held_pages(),
            slack,
            gaps: OnceLock::new(),
        };
        self.committed = Committed::new(state);
        self.readers.push(reader_entry(&self.committed));
        Ok(())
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
}

fn map(file: &dyn File, size: u64, path: &Path) -> Result<Arc<Map>, StorageError> {
    let mut reserved = MAP_SIZE_MIN;
    while reserved < size {
        reserved *= 2;
    }
    file.map(reserved).map_err(StorageError::io("map", path))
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
