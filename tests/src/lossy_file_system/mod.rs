//! A FUSE file system, served by the test's own process, that loses unsynced data.
//!
//! It lets real processes use a [`SimulatedDisk`], which decides what survives a power loss. Files have mode 0600, and
//! directories 0700.
//!
//! Mounting needs root and `/dev/fuse`. The kernel does not cache writes, so every write of a killed process has been
//! seen here. The kernel caches pages for reads and mappings until the file system is mounted again. It handles file
//! locks itself.

mod inodes;

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    BackgroundSession, Config, Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, LockOwner, Mode, MountOption, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyStatfs, ReplyWrite, Request, SecurityContext, SetAttr,
    WriteFlags,
};
use prerequisites::{Need, has};
use storage::disk::simulated::{PowerLoss, SimulatedDisk};
use tempfile::TempDir;

use crate::file_system::{kernel_supports, unmount};
use inodes::Inodes;

/// How long the kernel may cache entries. The time can be long, because the file system never changes without the
/// kernel's knowledge.
const CACHE_TTL: Duration = Duration::from_secs(86_400);
/// How often a delayed sync checks whether the delay was shortened.
const DELAY_STEP: Duration = Duration::from_millis(2);
const BLOCK_BYTES: u64 = 512;
const PAGE_BYTES: u32 = 4096;
/// The reported size of the disk; it is not enforced.
const CAPACITY_BYTES: u64 = 64 << 30;

/// The content of the file system, and its faults.
struct Disk {
    inodes: Inodes,
    power: Power,
    /// The minimum duration of a file sync.
    sync_delay: Duration,
}

/// Whether the disk accepts changes. Unlike with [`SimulatedDisk::stop_at`], reads always succeed, because a failed
/// read of a mapped page would end the process with SIGBUS.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Power {
    On,
    /// The power fails at the next sync of a file with unsynced writes.
    FailsAtSync,
    Off,
}

/// A mounted file system. Dropping the value unmounts it.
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
            disk: Arc::new(Mutex::new(Disk {
                inodes: Inodes::new(SimulatedDisk::new()),
                power: Power::On,
                sync_delay: Duration::ZERO,
            })),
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
    /// Returns the number of files that had unsynced writes.
    ///
    /// # Panics
    /// If the file system is in use.
    pub fn crash_and_remount(&mut self, loss: PowerLoss) -> usize {
        let session = self.session.take().expect("it is mounted");
        unmount(self.path());
        // The container of another test may have a copy of the mount, which keeps the session open. Removing the mount
        // point detaches it in all namespaces.
        std::fs::remove_dir(self.path()).expect("the mount point is empty");
        std::fs::create_dir(self.path()).expect("it can be made again");
        match session.join() {
            // The kernel may close the connection while the session reads the next request.
            Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
            ended => ended.expect("the session ends without an error"),
        }
        let mut disk = lock(&self.disk);
        let unsynced = disk.inodes.files_with_unsynced_writes();
        disk.inodes = disk.inodes.crash(loss);
        disk.power = Power::On;
        drop(disk);
        self.mount().expect("it was mounted before");
        unsynced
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
    /// Makes a change, or fails if the power is off.
    fn change<T>(&self, act: impl FnOnce(&mut Inodes) -> Result<T, Errno>) -> Result<T, Errno> {
        let mut disk = lock(&self.0);
        match disk.power {
            Power::Off => Err(Errno::EIO),
            Power::On | Power::FailsAtSync => act(&mut disk.inodes),
        }
    }

    fn sync(&self, number: INodeNo) -> Result<(), Errno> {
        let mut waited = Duration::ZERO;
        while waited < lock(&self.0).sync_delay {
            std::thread::sleep(DELAY_STEP);
            waited += DELAY_STEP;
        }
        let mut disk = lock(&self.0);
        if disk.power == Power::FailsAtSync && disk.inodes.has_unsynced_writes(number) {
            disk.power = Power::Off;
        }
        drop(disk);
        self.change(|inodes| inodes.sync_file(number))
    }

    fn attributes(&self, number: INodeNo) -> Result<FileAttr, Errno> {
        let inodes = &lock(&self.0).inodes;
        let kind = inodes.kind(number);
        let (size, perm) = match kind {
            FileType::Directory => (0, 0o700),
            _ => (inodes.file(number)?.size()?, 0o600),
        };
        Ok(FileAttr {
            ino: number,
            size,
            blocks: size.div_ceil(BLOCK_BYTES),
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind,
            perm,
            nlink: 1,
            uid: nix::unistd::getuid().as_raw(),
            gid: nix::unistd::getgid().as_raw(),
            rdev: 0,
            blksize: PAGE_BYTES,
            flags: 0,
        })
    }
}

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
        let number = lock(&self.0).inodes.find(parent, name);
        let found = number.and_then(|it| self.attributes(it));
        answer!(reply, found, it => reply.entry(&CACHE_TTL, &it, Generation(0)));
    }

    fn getattr(&self, _: &Request, number: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        answer!(reply, self.attributes(number), it => reply.attr(&CACHE_TTL, &it));
    }

    fn setattr(
        &self,
        _: &Request,
        number: INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let resized = changes.size.map_or(Ok(()), |size| {
            self.change(|inodes| Ok(inodes.file(number)?.set_size(size)?))
        });
        let attributes = resized.and_then(|()| self.attributes(number));
        answer!(reply, attributes, it => reply.attr(&CACHE_TTL, &it));
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _: Mode,
        _: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let number = self.change(|inodes| inodes.create_file(parent, name));
        let made = number.and_then(|it| self.attributes(it));
        answer!(reply, made, it =>
            reply.created(&CACHE_TTL, &it, Generation(0), FileHandle(0), FopenFlags::empty()));
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _: Mode,
        _: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let number = self.change(|inodes| inodes.create_dir(parent, name));
        let made = number.and_then(|it| self.attributes(it));
        answer!(reply, made, it => reply.entry(&CACHE_TTL, &it, Generation(0)));
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        answer!(reply, self.change(|inodes| inodes.remove(parent, name)), () => reply.ok());
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        answer!(reply, self.change(|inodes| inodes.remove(parent, name)), () => reply.ok());
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        if !flags.is_empty() {
            return reply.error(Errno::EINVAL);
        }
        let renamed = self.change(|inodes| inodes.rename((parent, name), (new_parent, new_name)));
        answer!(reply, renamed, () => reply.ok());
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
        let read = lock(&self.0).inodes.read(number, offset, u64::from(count));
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
        let written = self.change(|inodes| inodes.write(number, offset, bytes));
        answer!(reply, written, () => reply.written(bytes.len() as u32));
    }

    fn fsync(&self, _: &Request, number: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        answer!(reply, self.sync(number), () => reply.ok());
    }

    fn fsyncdir(&self, _: &Request, number: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let synced = self.change(|inodes| inodes.sync_dir(number));
        answer!(reply, synced, () => reply.ok());
    }

    fn fallocate(
        &self,
        _: &Request,
        number: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        if !mode.is_empty() {
            return reply.error(Errno::EOPNOTSUPP);
        }
        let grown = self.change(|inodes| Ok(inodes.file(number)?.allocate(offset + length)?));
        answer!(reply, grown, () => reply.ok());
    }

    fn readdir(&self, _: &Request, number: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let inodes = &lock(&self.0).inodes;
        answer!(reply, inodes.list(number), entries => {
            // With inode numbers as offsets, no entry is skipped if others are removed between two requests.
            for (number, name) in entries.into_iter().filter(|(number, _)| number.0 > offset) {
                if reply.add(number, number.0, inodes.kind(number), name) {
                    break;
                }
            }
            reply.ok();
        });
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let blocks = CAPACITY_BYTES / u64::from(PAGE_BYTES);
        reply.statfs(blocks, blocks, blocks, 1 << 20, 1 << 20, PAGE_BYTES, 255, PAGE_BYTES);
    }
}
