//! The machine's own file system.

use std::fs::{self, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, FcntlArg, fallocate, fcntl};
use nix::libc;
use rustix::fs::{AtFlags, StatxFlags, statx};

use super::map::Map;
use super::{Disk, File, LockKind, OpenMode};

/// Mode of every file: only the server's user may read keys and values.
const FILE_MODE: u32 = 0o600;
/// Mode of every directory: only the server's user may enter it.
const DIR_MODE: u32 = 0o700;
/// Linux caches a write in folios as large as the write. A later write of one page makes its whole folio dirty, and
/// counts as that much in the process's `write_bytes`.
const WRITE_BYTES_MAX: usize = 16 << 10;

/// The machine's file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let mut options = OpenOptions::new();
        options.read(true).mode(FILE_MODE);
        match mode {
            OpenMode::Read => {}
            OpenMode::Write => {
                options.write(true);
            }
            OpenMode::Create => {
                options.write(true).create_new(true);
            }
        }
        Ok(Arc::new(RealFile {
            file: options.open(path)?,
        }))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        fs::DirBuilder::new().mode(DIR_MODE).create(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        fs::File::open(path)?.sync_all()
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(path)? {
            // Holdfast creates only UTF-8 names, so a lossy conversion affects only unrelated files.
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.sort_unstable();
        Ok(names)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        path.try_exists()
    }
}

struct RealFile {
    file: fs::File,
}

impl File for RealFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn has_name(&self) -> io::Result<bool> {
        // Since Linux 6.13, a query of the timestamps makes the next write update the inode. After each sync of the log,
        // that would make a write and its sync take 40 % longer. statx(2) can leave the timestamps out.
        match statx(&self.file, "", AtFlags::EMPTY_PATH, StatxFlags::NLINK) {
            Ok(status) if StatxFlags::from_bits_truncate(status.stx_mask).contains(StatxFlags::NLINK) => {
                Ok(status.stx_nlink > 0)
            }
            _ => Ok(self.file.metadata()?.nlink() > 0),
        }
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        self.file.set_len(size)
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        let length = i64::try_from(size).map_err(|_| io::Error::from(Errno::EFBIG))?;
        loop {
            match fallocate(&self.file, FallocateFlags::empty(), 0, length) {
                Ok(()) => return Ok(()),
                Err(Errno::EINTR) => {}
                // This file system cannot preallocate. Readers rely only on the file size, so extending the file is
                // enough.
                Err(Errno::EOPNOTSUPP | Errno::ENOSYS) => {
                    return if self.size()? < size {
                        self.set_size(size)
                    } else {
                        Ok(())
                    };
                }
                Err(errno) => return Err(errno.into()),
            }
        }
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let offsets = (offset..).step_by(WRITE_BYTES_MAX);
        let mut chunks = bytes.chunks(WRITE_BYTES_MAX).zip(offsets);
        chunks.try_for_each(|(chunk, offset)| self.file.write_all_at(chunk, offset))
    }

    fn write_once_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn map(&self, size: u64) -> io::Result<Arc<Map>> {
        Map::from_file(&self.file, size).map(Arc::new)
    }

    fn lock(&self, lock: LockKind) -> io::Result<bool> {
        let taken = match lock {
            LockKind::Exclusive => self.file.try_lock(),
            LockKind::Shared => self.file.try_lock_shared(),
            LockKind::OpenFileDescription => return lock_open_file_description(&self.file),
        };
        match taken {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}

fn lock_open_file_description(file: &fs::File) -> io::Result<bool> {
    let whole_file = libc::flock {
        l_type: libc::F_WRLCK as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    match fcntl(file, FcntlArg::F_OFD_SETLK(&whole_file)) {
        Ok(_) => Ok(true),
        Err(Errno::EAGAIN | Errno::EACCES) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn files_and_dirs_are_private_to_their_owner() {
        let dir = tempfile::tempdir().unwrap();
        let inner = dir.path().join("inner");
        RealDisk.create_dir(&inner).unwrap();
        RealDisk.open(&inner.join("file"), OpenMode::Create).unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(&inner) & 0o077, 0);
        assert_eq!(mode(&inner.join("file")) & 0o177, 0);
        assert!(RealDisk.open(&inner.join("file"), OpenMode::Create).is_err());
        assert!(RealDisk.create_dir(&inner).is_err());
    }

    #[test]
    fn conflicting_locks_are_refused_until_close() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        RealDisk.open(&path, OpenMode::Create).unwrap();
        let open = || RealDisk.open(&path, OpenMode::Write).unwrap();
        for (held, wanted, free) in [
            (LockKind::Exclusive, LockKind::Exclusive, false),
            (LockKind::Exclusive, LockKind::Shared, false),
            (LockKind::Shared, LockKind::Shared, true),
            (LockKind::Shared, LockKind::Exclusive, false),
            (LockKind::OpenFileDescription, LockKind::OpenFileDescription, false),
            (LockKind::OpenFileDescription, LockKind::Exclusive, true),
        ] {
            let (first, second) = (open(), open());
            assert!(first.lock(held).unwrap());
            assert_eq!(second.lock(wanted).unwrap(), free, "{wanted:?} beside {held:?}");
            drop(first);
            assert!(second.lock(wanted).unwrap(), "{wanted:?} after {held:?}");
        }
    }

    #[test]
    fn large_writes_are_complete_at_their_offsets() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let file = RealDisk.open(&path, OpenMode::Create).unwrap();
        let bytes: Vec<u8> = (0..251).cycle().take(3 * WRITE_BYTES_MAX + 5).collect();
        file.write_at(&bytes, 1).unwrap();
        file.write_once_at(&bytes, 1 + bytes.len() as u64).unwrap();
        assert!(std::fs::read(&path).unwrap() == [&[0][..], &bytes, &bytes].concat());
    }

    #[test]
    fn allocate_zero_fills_and_never_truncates() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk.open(&dir.path().join("file"), OpenMode::Create).unwrap();
        file.write_at(b"abc", 0).unwrap();
        file.allocate(10_000).unwrap();
        file.allocate(5_000).unwrap();
        assert_eq!(file.size().unwrap(), 10_000);
        let mut bytes = vec![1; 10_000];
        file.read_at(&mut bytes, 0).unwrap();
        assert_eq!(&bytes[..3], b"abc");
        assert!(bytes[3..].iter().all(|byte| *byte == 0));
        let beyond = file.read_at(&mut bytes, 1).unwrap_err();
        assert_eq!(beyond.kind(), io::ErrorKind::UnexpectedEof);
    }
}
