//! A FUSE file system, served by the test's own process, that loses unsynced data.
//!
//! Mounting needs root and `/dev/fuse`. The kernel does not
//! cache writes, so every write of a killed process has been seen here. The kernel caches pages for reads and mappings
//! until the file system is mounted again. It handles file locks itself.

use std::ffi::{OsStr, OsString};
use std::io::ErrorKind;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fuser::{
    BackgroundSession, BsdFileFlags, Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation,
    INodeNo, LockOwner, MountOption, OpenFlags, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory,
    ReplyEmpty, ReplyEntry, ReplyStatfs, ReplyWrite, Request, TimeOrNow, WriteFlags,
};
use prerequisites::{Need, has};
use tempfile::TempDir;

use crate::file_system::{kernel_supports, unmount};
use crate::lossy_disk::{Dir, Disk, File, Kind, Loss, LossStats, PAGE_BYTES, Power};

/// How long the kernel may cache entries. The time can be long, because the file system never changes without the
/// kernel's knowledge.
const CACHE_TTL: Duration = Duration::from_secs(86_400);
/// How often a delayed sync checks whether the delay was shortened.
const DELAY_STEP: Duration = Duration::from_millis(2);
const BLOCK_BYTES: u64 = 512;
/// The reported size of the disk; it is not enforced.
const CAPACITY_BYTES: u64 = 64 << 30;

/// A mounted file system. Dropping the value unmounts it.
#[derive(Debug)]
pub struct LossyFileSystem {
    disk: Arc<Mutex<Disk>>,
    session: Option<BackgroundSession>,
    mount_point: TempDir,
}

impl LossyFileSystem {
    /// Mounts an empty file system. Without root or FUSE, reports a skip and returns `None`.
    ///
    /// # Panics
    /// If a temporary directory cannot be created.
    pub fn new() -> Option<LossyFileSystem> {
        has(Need::Root).then_some(())?;
        let mount_point = tempfile::Builder::new().prefix("holdfast-mount-").tempdir();
        let mut made = LossyFileSystem {
            disk: Arc::new(Mutex::new(Disk::new())),
            session: None,
            mount_point: mount_point.expect("a temporary directory can be made"),
        };
        kernel_supports("FUSE", made.mount()).then_some(made)
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        self.mount_point.path()
    }

    /// Cuts the power just before the next sync of a file: from then on every change and sync fails, until
    /// [`Self::crash_and_remount`].
    pub fn lose_power_at_next_sync(&self) {
        lock(&self.disk).power = Power::FailsAtSync;
    }

    /// Makes each sync of a file take this much longer, also the one in progress. All other requests wait for it.
    pub fn slow_down(&self, sync: Duration) {
        lock(&self.disk).sync_delay = sync;
    }

    /// Discards unsynced data and remounts the file system with the remaining data. The file system must not be in use.
    ///
    /// # Panics
    /// If the file system is in use.
    pub fn crash_and_remount(&mut self, loss: Loss) -> LossStats {
        let session = self.session.take().expect("it is mounted");
        unmount(self.path());
        match session.join() {
            // The kernel may close the connection while the session reads the next request.
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
            ended => ended.expect("the session ends without an error"),
        }
        let lost = lock(&self.disk).apply_loss(loss);
        self.mount().expect("it was mounted before");
        lost
    }

    fn mount(&mut self) -> Result<(), String> {
        let mut config = Config::default();
        let name = MountOption::FSName("holdfast-test".to_owned());
        config.mount_options = vec![name, MountOption::DefaultPermissions];
        let disk = FuseHandler(self.disk.clone());
        let session = fuser::spawn_mount(disk, self.path(), &config);
        self.session = Some(session.map_err(|error| format!("FUSE: {error}"))?);
        Ok(())
    }
}

impl Drop for LossyFileSystem {
    fn drop(&mut self) {
        if self.session.is_some() {
            // As in `FileSystem`, the unmount is lazy because the file system may still be in use, and a failure is
            // ignored.
            let _ = Command::new("umount").arg("-l").arg(self.path()).status();
        }
    }
}

/// Serves the kernel's requests from the disk.
struct FuseHandler(Arc<Mutex<Disk>>);

fn lock(disk: &Mutex<Disk>) -> MutexGuard<'_, Disk> {
    disk.lock().unwrap_or_else(PoisonError::into_inner)
}

impl FuseHandler {
    fn file<T>(&self, number: INodeNo, act: impl FnOnce(&mut File) -> T) -> Result<T, Errno> {
        lock(&self.0).file(number.0).map(act).ok_or(Errno::EISDIR)
    }

    fn dir<T>(&self, number: INodeNo, act: impl FnOnce(&mut Dir) -> T) -> Result<T, Errno> {
        let mut disk = lock(&self.0);
        disk.dir(number.0).map(act).ok_or(Errno::ENOTDIR)
    }

    fn find(&self, parent: INodeNo, name: &OsStr) -> Result<INodeNo, Errno> {
        let number = self.dir(parent, |dir| dir.number(name))?;
        number.map(INodeNo).ok_or(Errno::ENOENT)
    }

    /// Fails if the power is off. Every request that changes something calls this.
    fn check_power(&self) -> Result<(), Errno> {
        match lock(&self.0).power {
            Power::Off => Err(Errno::EIO),
            Power::On | Power::FailsAtSync => Ok(()),
        }
    }

    fn sync(&self, number: INodeNo) -> Result<(), Errno> {
        let mut waited = Duration::ZERO;
        while waited < lock(&self.0).sync_delay {
            std::thread::sleep(DELAY_STEP);
            waited += DELAY_STEP;
        }
        let is_synced = self.file(number, |file| file.is_synced())?;
        let mut disk = lock(&self.0);
        if disk.power == Power::FailsAtSync && !is_synced {
            disk.power = Power::Off;
        }
        drop(disk);
        self.check_power()?;
        self.file(number, File::sync)
    }

    fn add(&self, parent: INodeNo, name: &OsStr, mode: u32, kind: Kind) -> Result<FileAttr, Errno> {
        self.check_power()?;
        let number = lock(&self.0).add((mode & 0o7777) as u16, kind);
        let change = vec![(name.to_owned(), Some(number))];
        self.dir(parent, |dir| dir.change(change))?;
        self.attributes(INodeNo(number))
    }

    fn remove(&self, parent: INodeNo, name: &OsStr) -> Result<(), Errno> {
        self.check_power()?;
        let change = vec![(name.to_owned(), None)];
        self.dir(parent, |dir| dir.change(change))
    }

    fn remove_dir(&self, parent: INodeNo, name: &OsStr) -> Result<(), Errno> {
        let number = self.find(parent, name)?;
        if self.dir(number, |dir| dir.names().is_empty())? {
            self.remove(parent, name)
        } else {
            Err(Errno::ENOTEMPTY)
        }
    }

    fn rename(&self, parent: INodeNo, name: &OsStr, new_name: &OsStr) -> Result<(), Errno> {
        self.check_power()?;
        let number = self.find(parent, name)?;
        let change = vec![(name.to_owned(), None), (new_name.to_owned(), Some(number.0))];
        self.dir(parent, |dir| dir.change(change))
    }

    fn attributes(&self, number: INodeNo) -> Result<FileAttr, Errno> {
        let mut disk = lock(&self.0);
        let node = disk.node(number.0).ok_or(Errno::ENOENT)?;
        let (kind, size, pages) = match &node.kind {
            Kind::File(file) => (FileType::RegularFile, file.size(), file.pages()),
            Kind::Dir(_) => (FileType::Directory, 0, 0),
        };
        Ok(FileAttr {
            ino: number,
            size,
            blocks: pages * PAGE_BYTES as u64 / BLOCK_BYTES,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind,
            perm: node.mode,
            nlink: 1,
            uid: nix::unistd::getuid().as_raw(),
            gid: nix::unistd::getgid().as_raw(),
            rdev: 0,
            blksize: PAGE_BYTES as u32,
            flags: 0,
        })
    }

    /// The entries of a directory whose inode number is greater than `above`, sorted by inode number.
    fn list(&self, dir: INodeNo, above: u64) -> Result<Vec<Entry>, Errno> {
        let names = self
            .dir(dir, |dir| dir.names().clone())?
            .into_iter()
            .filter(|(_, number)| *number > above);
        let entry = |(name, number)| {
            let number = INodeNo(number);
            Ok((number, self.attributes(number)?.kind, name))
        };
        let mut entries = names.map(entry).collect::<Result<Vec<Entry>, Errno>>()?;
        entries.sort_by_key(|(number, ..)| *number);
        Ok(entries)
    }
}

type Entry = (INodeNo, FileType, OsString);

macro_rules! answer {
    ($reply:ident, $result:expr, $value:pat => $answer:expr) => {
        match $result {
            Ok($value) => $answer,
            Err(error) => $reply.error(error),
        }
    };
}

impl Filesystem for FuseHandler {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let found = self.find(parent, name).and_then(|it| self.attributes(it));
        answer!(reply, found, it => reply.entry(&CACHE_TTL, &it, Generation(0)));
    }

    fn getattr(&self, _: &Request, number: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        answer!(reply, self.attributes(number), it => reply.attr(&CACHE_TTL, &it));
    }

    fn setattr(
        &self,
        _: &Request,
        number: INodeNo,
        mode: Option<u32>,
        _: Option<u32>,
        _: Option<u32>,
        size: Option<u64>,
        _: Option<TimeOrNow>,
        _: Option<TimeOrNow>,
        _: Option<SystemTime>,
        _: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        reply: ReplyAttr,
    ) {
        if let (Some(mode), Some(node)) = (mode, lock(&self.0).node(number.0)) {
            node.mode = (mode & 0o7777) as u16;
        }
        let resized = size.map_or(Ok(()), |size| {
            self.check_power()?;
            self.file(number, |file| file.resize(size))
        });
        let attributes = resized.and_then(|()| self.attributes(number));
        answer!(reply, attributes, it => reply.attr(&CACHE_TTL, &it));
    }

    fn create(&self, _: &Request, parent: INodeNo, name: &OsStr, mode: u32, _: u32, _: i32, reply: ReplyCreate) {
        let made = self.add(parent, name, mode, Kind::File(File::default()));
        answer!(reply, made, it =>
            reply.created(&CACHE_TTL, &it, Generation(0), FileHandle(0), FopenFlags::empty()));
    }

    fn mkdir(&self, _: &Request, parent: INodeNo, name: &OsStr, mode: u32, _: u32, reply: ReplyEntry) {
        let made = self.add(parent, name, mode, Kind::Dir(Dir::default()));
        answer!(reply, made, it => reply.entry(&CACHE_TTL, &it, Generation(0)));
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        answer!(reply, self.remove(parent, name), () => reply.ok());
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        answer!(reply, self.remove_dir(parent, name), () => reply.ok());
    }

    /// Renames within one directory. A rename across directories fails with EXDEV.
    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        reply: ReplyEmpty,
    ) {
        if parent != new_parent || !flags.is_empty() {
            return reply.error(Errno::EXDEV);
        }
        answer!(reply, self.rename(parent, name, new_name), () => reply.ok());
    }

    fn read(
        &self,
        _: &Request,
        number: INodeNo,
        _: FileHandle,
        offset: u64,
        count: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let read = self.file(number, |file| file.read(offset, u64::from(count)));
        answer!(reply, read, bytes => reply.data(&bytes));
    }

    fn write(
        &self,
        _: &Request,
        number: INodeNo,
        _: FileHandle,
        offset: u64,
        bytes: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let written = self
            .check_power()
            .and_then(|()| self.file(number, |file| file.write(offset, bytes)));
        answer!(reply, written, () => reply.written(bytes.len() as u32));
    }

    fn fsync(&self, _: &Request, number: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        answer!(reply, self.sync(number), () => reply.ok());
    }

    fn fsyncdir(&self, _: &Request, number: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let synced = self.check_power().and_then(|()| self.dir(number, Dir::sync));
        answer!(reply, synced, () => reply.ok());
    }

    /// Reserves nothing, because there is always space; only the size grows.
    fn fallocate(
        &self,
        _: &Request,
        number: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        if mode != 0 {
            return reply.error(Errno::EOPNOTSUPP);
        }
        let grown = self.check_power().and_then(|()| {
            self.file(number, |file| {
                if file.size() < offset + length {
                    file.resize(offset + length);
                }
            })
        });
        answer!(reply, grown, () => reply.ok());
    }

    fn readdir(&self, _: &Request, number: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        // Listing by inode number skips no entry if others are removed in between.
        let listed = self.list(number, offset);
        answer!(reply, listed, entries => {
            for (number, kind, name) in entries {
                if reply.add(number, number.0, kind, name) {
                    break;
                }
            }
            reply.ok();
        });
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let blocks = CAPACITY_BYTES / PAGE_BYTES as u64;
        reply.statfs(
            blocks,
            blocks,
            blocks,
            1 << 20,
            1 << 20,
            PAGE_BYTES as u32,
            255,
            PAGE_BYTES as u32,
        );
    }
}
