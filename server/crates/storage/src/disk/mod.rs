//! The file system interface of the storage engine.
//!
//! All file access goes through [`Disk`]. [`real::RealDisk`] is the machine's file system. [`simulated::SimulatedDisk`]
//! keeps written data apart from synced data, so that a test can simulate a power loss at any call.

pub mod map;
pub mod real;
pub mod simulated;

use std::io;
use std::path::Path;
use std::sync::Arc;

use map::Map;

use crate::StorageError;

/// The directory that contains `path`. Unlike [`Path::parent`], this never returns an empty path for a bare file name,
/// because an empty path cannot be opened.
pub fn parent_dir(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => path,
    }
}

// The following functions add the operation and the path to the operating system's error.

pub(crate) fn path_exists(disk: &dyn Disk, path: &Path) -> Result<bool, StorageError> {
    disk.exists(path).map_err(StorageError::io("check for", path))
}

pub(crate) fn open_file(disk: &dyn Disk, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>, StorageError> {
    let action = match mode {
        OpenMode::Create => "create",
        OpenMode::Read | OpenMode::Write => "open",
    };
    disk.open(path, mode).map_err(StorageError::io(action, path))
}

pub(crate) fn remove_if_exists(disk: &dyn Disk, path: &Path) -> Result<(), StorageError> {
    if path_exists(disk, path)? {
        disk.remove(path).map_err(StorageError::io("remove", path))?;
    }
    Ok(())
}

/// Creates an empty file. A file with this name, left by an interrupted attempt, is removed first.
pub(crate) fn recreate_file(disk: &dyn Disk, path: &Path) -> Result<Arc<dyn File>, StorageError> {
    remove_if_exists(disk, path)?;
    open_file(disk, path, OpenMode::Create)
}

pub(crate) fn sync_dir(disk: &dyn Disk, dir: &Path) -> Result<(), StorageError> {
    disk.sync_dir(dir).map_err(StorageError::io("sync", dir))
}

pub(crate) fn rename(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), StorageError> {
    disk.rename(from, to).map_err(StorageError::io("rename", from))
}

pub(crate) fn file_size(file: &dyn File, path: &Path) -> Result<u64, StorageError> {
    file.size().map_err(StorageError::io("get the size of", path))
}

/// Takes the lock, or fails with [`StorageError::Locked`] if another process holds it.
pub(crate) fn lock_file(file: &dyn File, kind: LockKind, path: &Path) -> Result<(), StorageError> {
    if file.lock(kind).map_err(StorageError::io("lock", path))? {
        return Ok(());
    }
    let path = path.to_owned();
    Err(StorageError::Locked { path })
}

/// How [`Disk::open`] opens a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// An existing file, for reading only.
    Read,
    /// An existing file, for reading and writing.
    Write,
    /// A new file (mode 0600), for reading and writing. Fails if the name exists.
    Create,
}

/// Which lock [`File::lock`] takes. etcd takes the same locks, so an etcd and a Holdfast server never share a data
/// directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockKind {
    /// flock(2), exclusive: the database file of a running member, and a removed log segment while it is freed.
    Exclusive,
    /// flock(2), shared: the database file or a log segment, opened for reading only.
    Shared,
    /// An open-file-description write lock over the whole file: log segments open for appending.
    OpenFileDescription,
}

/// A file system. All errors are those of the operating system.
pub trait Disk: Send + Sync + 'static {
    /// Opens or creates the file at `path`.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>>;
    /// Creates the directory `path` (mode 0700). Its parent must exist. Fails if `path` exists.
    fn create_dir(&self, path: &Path) -> io::Result<()>;
    /// Renames the file or directory `from` to `to`, replacing an existing file.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory and everything in it.
    fn remove_dir(&self, path: &Path) -> io::Result<()>;
    /// fsync(2) on the directory `path`: makes its entries durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// The names in the directory `path`, in byte order.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;
    /// Whether a file or directory with this name exists.
    fn exists(&self, path: &Path) -> io::Result<bool>;
}

/// An open file. Its writers and readers may run on different threads.
pub trait File: Send + Sync {
    /// Size in bytes.
    fn size(&self) -> io::Result<u64>;
    /// Whether any directory has an entry for the file.
    fn has_name(&self) -> io::Result<bool>;
    /// Truncates the file, or extends it with a hole that reads as zeros.
    fn set_size(&self, size: u64) -> io::Result<()>;
    /// fallocate(2): allocates blocks so that the file has at least `size` bytes. New bytes read as zero.
    fn allocate(&self, size: u64) -> io::Result<()>;
    /// Fills `buffer` from `offset`. Fails with `UnexpectedEof` if the file is too short.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Like [`File::write_at`], but cheaper for a large range that will not be overwritten.
    fn write_once_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_at(bytes, offset)
    }
    /// fdatasync(2): returns once all earlier writes and the file size are durable. After a failure it is unknown
    /// whether those writes are on disk, and the caller must stop.
    fn sync(&self) -> io::Result<()>;
    /// Maps the first `size` bytes of the file, read-only and shared. `size` may exceed the size of the file, but the
    /// caller must not access bytes beyond the end of the file.
    fn map(&self, size: u64) -> io::Result<Arc<Map>>;
    /// Takes the lock without waiting. Returns false if another process holds the lock. Closing the file releases the
    /// lock.
    fn lock(&self, lock: LockKind) -> io::Result<bool>;
}
