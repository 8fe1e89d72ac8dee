//! File systems for a single test, which can fill them up, simulate a power loss, and make them fail.
//!
//! Mounting needs root, and images need loop devices. Without them, the constructors report a skip and return `None`.

use std::ffi::OsStr;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statvfs::statvfs;
use prerequisites::{Need, has, skip};
use tempfile::TempDir;

/// Shuts down a file system as a power loss would: nothing is written any more, not even the journal. The ioctl is
/// FS_IOC_SHUTDOWN with EXT4_GOING_FLAGS_NOLOGFLUSH.
const SHUT_DOWN: &str = "
import fcntl, os, struct, sys
fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587d, struct.pack('I', 2))
";

/// Attempts to unmount a busy file system, and the pause between them.
const UNMOUNT_TRIES: u32 = 200;
const UNMOUNT_PAUSE: Duration = Duration::from_millis(50);

/// A mounted file system. Dropping the value unmounts it, even if it is still in use, and releases its loop device.
#[derive(Debug)]
pub struct FileSystem {
    source: Source,
    mounted: bool,
    mount_point: TempDir,
}

#[derive(Debug)]
enum Source {
    Memory,
    Image(PathBuf),
}

impl FileSystem {
    /// Mounts a tmpfs of `mebibytes` MiB.
    pub fn in_memory(mebibytes: u64) -> Option<FileSystem> {
        has(Need::Root).then_some(())?;
        let mut created = FileSystem::new(Source::Memory);
        let size = format!("size={mebibytes}m");
        let arguments = ["-t", "tmpfs", "-o", &size, "holdfast-test"].map(OsStr::new);
        created.mount(&arguments).expect("root can mount a tmpfs");
        Some(created)
    }

    /// Mounts ext4 in the new sparse file `image`.
    pub fn ext4(image: &Path, mebibytes: u64) -> Option<FileSystem> {
        (has(Need::Root) && has("mkfs.ext4")).then_some(())?;
        let size = format!("{mebibytes}M");
        // A small journal and few inodes, because they use space from the first mount on.
        let options = "-q -J size=4 -m 0 -N 512 -E nodiscard";
        let mut arguments: Vec<&OsStr> = options.split(' ').map(OsStr::new).collect();
        arguments.extend([image.as_os_str(), size.as_ref()]);
        run("mkfs.ext4", &arguments).expect("an image can be made");
        let mut created = FileSystem::new(Source::Image(image.to_owned()));
        kernel_supports("loop devices", created.mount_image()).then_some(created)
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        self.mount_point.path()
    }

    /// Fills the file system with one file until only `bytes_left` bytes are free. Deleting the file frees the space
    /// again.
    ///
    /// # Panics
    /// If less than `bytes_left` bytes are free to begin with.
    pub fn fill_up_to(&self, bytes_left: u64) -> PathBuf {
        let filler = self.path().join("filler");
        let file = File::create_new(&filler).expect("a file can be made");
        let stats = statvfs(self.path()).expect("it is mounted");
        let bytes = stats.blocks_available() * stats.fragment_size() - bytes_left;
        let bytes = i64::try_from(bytes).expect("test file systems are small");
        fallocate(&file, FallocateFlags::empty(), 0, bytes).expect("there is space");
        filler
    }

    /// Resizes a tmpfs.
    ///
    /// # Panics
    /// If the remount fails.
    pub fn resize(&self, mebibytes: u64) {
        let options = format!("remount,size={mebibytes}m");
        let arguments = ["-o".as_ref(), options.as_ref(), self.path().as_os_str()];
        run("mount", &arguments).expect("a mounted file system can be resized");
    }

    /// Simulates a power loss: synced data stays, unsynced data is lost, and every later call fails.
    ///
    /// # Panics
    /// If the file system cannot be shut down.
    pub fn lose_power(&self) {
        let arguments = ["-c".as_ref(), SHUT_DOWN.as_ref(), self.path().as_os_str()];
        run("python3", &arguments).expect("ext4 can be shut down");
    }

    /// Unmounts the file system, which must no longer be in use.
    ///
    /// # Panics
    /// If unmounting fails.
    pub fn unmount(&mut self) {
        unmount(self.path());
        self.mounted = false;
    }

    /// Mounts an unmounted image again.
    ///
    /// # Panics
    /// If mounting fails.
    pub fn remount(&mut self) {
        self.mount_image().expect("it was mounted before");
    }

    fn new(source: Source) -> FileSystem {
        let mount_point = tempfile::Builder::new().prefix("holdfast-mount-").tempdir();
        FileSystem {
            source,
            mounted: false,
            mount_point: mount_point.expect("a temporary directory can be made"),
        }
    }

    fn mount_image(&mut self) -> Result<(), String> {
        let Source::Image(image) = &self.source else {
            panic!("a tmpfs cannot be mounted again");
        };
        let image = image.clone();
        // The loop device is released when its last file system is unmounted.
        self.mount(&[
            "-t".as_ref(),
            "ext4".as_ref(),
            "-o".as_ref(),
            "loop".as_ref(),
            image.as_os_str(),
        ])
    }

    fn mount(&mut self, arguments: &[&OsStr]) -> Result<(), String> {
        let mut arguments = arguments.to_vec();
        arguments.push(self.mount_point.path().as_os_str());
        run("mount", &arguments)?;
        self.mounted = true;
        Ok(())
    }
}

impl Drop for FileSystem {
    fn drop(&mut self) {
        if self.mounted {
            // If this fails, nothing more can be done.
            let _ = run("umount", &["-l".as_ref(), self.path().as_os_str()]);
        }
    }
}

/// Unmounts the file system at `mount_point`. A process that another test has just forked briefly holds this process's
/// files, so a failed attempt is retried.
///
/// # Panics
/// If unmounting still fails after several seconds.
pub(crate) fn unmount(mount_point: &Path) {
    for _ in 0..UNMOUNT_TRIES {
        if run("umount", &[mount_point.as_os_str()]).is_ok() {
            return;
        }
        std::thread::sleep(UNMOUNT_PAUSE);
    }
    run("umount", &[mount_point.as_os_str()]).expect("the file system is no longer in use");
}

/// Reports a skip if the kernel refused to set up `feature`, even for root.
pub(crate) fn kernel_supports(feature: &str, setup: Result<(), String>) -> bool {
    setup.err().is_none_or(|error| {
        let cause = error.lines().next().unwrap_or_default();
        skip(feature, &format!("enable this in the kernel or container; {cause}"))
    })
}

fn run(program: &str, arguments: &[&OsStr]) -> Result<(), String> {
    let output = Command::new(program)
        .args(arguments)
        .output()
        .map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim()))
    }
}
