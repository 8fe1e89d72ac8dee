//! A view of the file system on which the server's startup code runs without changing anything.

use std::io;
use std::path::Path;
use std::sync::Arc;

use storage::disk::map::Map;
use storage::disk::real::RealDisk;
use storage::disk::{Disk, File, LockKind, OpenMode};

/// Opens every file for reading only, and fails each call that would change something. It takes no locks, so the caller
/// must keep a server out.
pub(super) struct ReadOnlyDisk;

struct ReadOnlyFile(Arc<dyn File>);

fn refuse<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

impl Disk for ReadOnlyDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        if mode == OpenMode::Create {
            return refuse();
        }
        Ok(Arc::new(ReadOnlyFile(RealDisk.open(path, OpenMode::Read)?)))
    }

    fn create_dir(&self, _: &Path) -> io::Result<()> {
        refuse()
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        refuse()
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        refuse()
    }

    fn remove_dir(&self, _: &Path) -> io::Result<()> {
        refuse()
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        RealDisk.exists(path)
    }
}

impl File for ReadOnlyFile {
    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn has_name(&self) -> io::Result<bool> {
        self.0.has_name()
    }

    fn set_size(&self, _: u64) -> io::Result<()> {
        refuse()
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        refuse()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_at(buffer, offset)
    }

    /// Accepts the bytes that the file already has, because a store rewrites its meta page when it opens.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut present = vec![0; bytes.len()];
        self.0.read_at(&mut present, offset)?;
        if present == bytes { Ok(()) } else { refuse() }
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn map(&self, size: u64) -> io::Result<Arc<Map>> {
        self.0.map(size)
    }

    fn lock(&self, _: LockKind) -> io::Result<bool> {
        Ok(true)
    }
}
