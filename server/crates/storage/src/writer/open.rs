//! Creates a database file, or opens one and finds its newest state and its free pages.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use super::{PAGE_SIZE, PAGES_MIN, SizeSteps, Store, map, reader_entry};
use crate::StorageError;
use crate::disk::{
    Disk, File, LockKind, OpenMode, file_size, lock_file, open_file, parent_dir, path_exists, recreate_file, rename,
    sync_dir,
};
use crate::free_list::FreeList;
use crate::page::{META_SIZE, Meta, PageHeader, PageKind, PageNumber, find_meta};
use crate::page_map::{PageMap, Trailer};
use crate::reader::{Committed, FileState};
use crate::recover::{ReachablePages, find_reachable};

impl Store {
    /// Whether `path` is a database file that has been initialised. bbolt creates its file in place, so a power loss
    /// during etcd's first start can leave the file empty, or with zeros instead of its first pages.
    pub fn exists(disk: &dyn Disk, path: &Path) -> Result<bool, StorageError> {
        if !path_exists(disk, path)? {
            return Ok(false);
        }
        let file = open_file(disk, path, OpenMode::Read)?;
        let size = file_size(&*file, path)?;
        // bbolt's pages have the size of the kernel's, which can be 16 or 64 KiB on arm64.
        let has_initial_size = size <= PAGES_MIN * u64::from(PAGE_SIZE)
            || [16 << 10, 64 << 10].map(|page| PAGES_MIN * page).contains(&size);
        if !has_initial_size {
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
            "neither of its two meta pages is valid, so it is not a database file",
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
        held_pages: 0,
        slack: 0,
        gaps: OnceLock::new(),
    };
    Ok(Committed::new(state))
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
