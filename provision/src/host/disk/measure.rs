//! Measures a file system, and the files of the appliance on it. Writes nothing, so it works on a full disk.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::sys::statfs::{BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, FsType, XFS_SUPER_MAGIC, statfs};
use nix::sys::statvfs::statvfs;

use crate::config::{ByteSize, Spec};
use crate::desired::space::{DiskUsage, FileSystem};
use crate::host::disk::mount::mount_of;
use crate::host::{HostError, file_error, is_set_aside};

const ZFS_SUPER_MAGIC: FsType = FsType(0x2fc1_2fc1);
/// Stands in for the size of a file system without a limit, which reports a total of zero.
const UNLIMITED: ByteSize = ByteSize::from_gib(1 << 20);

impl FileSystem {
    /// The file system on which `dir` is, or will be created.
    pub(crate) fn of(dir: &Path) -> Result<FileSystem, HostError> {
        let found =
            statvfs(&existing_ancestor(dir)).map_err(|errno| file_error("examine", dir.display())(errno.into()))?;
        let size_of = |blocks: u64| match found.blocks() {
            0 => UNLIMITED,
            _ => ByteSize::from_bytes(blocks.saturating_mul(found.fragment_size())),
        };

        let reserved = found.blocks_free().saturating_sub(found.blocks_available()) * found.fragment_size();
        Ok(FileSystem {
            reserved: (found.blocks_available() > 0).then_some(reserved),
            size: size_of(found.blocks()),
            used: size_of(found.blocks().saturating_sub(found.blocks_free())),
            available: size_of(found.blocks_available()),
            has_free_inodes: found.files() == 0 || found.files_available() > 0,
        })
    }
}

/// The number of further files that fit on the file system of `dir`. `None` if it has no fixed number of inodes.
pub(crate) fn free_inodes(dir: &Path) -> Result<Option<u64>, HostError> {
    let found = statvfs(dir).map_err(|errno| file_error("examine", dir.display())(errno.into()))?;
    Ok((found.files() > 0).then(|| found.files_available()))
}

impl DiskUsage {
    /// Measures the file system of `dir`. That examines every segment of an archive there.
    pub(crate) fn measure(spec: &Spec, dir: &Path) -> Result<DiskUsage, HostError> {
        let backups = spec.backup.dir.as_path();
        Ok(DiskUsage {
            backups: size_if_on(dir, backups, |name| {
                name.starts_with("holdfast-") || name.ends_with(".scratch")
            }),
            archive: size_if_on(dir, backups, |name| name == "log"),
            ..DiskUsage::without_backups(spec, dir)?
        })
    }

    /// Like [`DiskUsage::measure`], as if the backups and the archive were on another file system.
    pub(crate) fn without_backups(spec: &Spec, dir: &Path) -> Result<DiskUsage, HostError> {
        let data = spec.data_dir.as_path();
        let log = spec
            .wal_dir
            .as_ref()
            .map_or_else(|| data.join("member/wal"), |wal| wal.as_path().to_owned());

        // The backup directory may have unrelated files too.
        let mut set_aside = entries(spec.backup.dir.as_path(), |name| {
            let prefixes = ["before-recovery-", "before-upgrade-", "given-up-"];
            prefixes.iter().any(|prefix| name.starts_with(prefix))
        });
        for own in [data, &log] {
            let prefix = format!("{}.", own.file_name().unwrap_or_default().display());
            set_aside.extend(entries(own, is_kept_copy));
            set_aside.extend(entries(own.parent().unwrap_or(own), |name| {
                name.starts_with(&prefix) && is_kept_copy(name)
            }));
        }
        set_aside.retain(|path| have_same_space(path, dir));
        let with_size = |path: &PathBuf| (path.display().to_string(), ByteSize::from_bytes(allocated_bytes(path)));

        Ok(DiskUsage {
            database: size_if_on(dir, &data.join("member/snap"), |name| name == "db"),
            log: size_if_on(dir, &log, |name| name.ends_with(".wal") || name.ends_with(".tmp")),
            backups: None,
            archive: None,
            set_aside: set_aside.iter().map(with_size).collect(),
            file_system: FileSystem::of(dir)?,
        })
    }
}

/// The size of the counted entries of `parent`, if that is on the file system of `dir`.
fn size_if_on(dir: &Path, parent: &Path, is_counted: fn(&str) -> bool) -> Option<ByteSize> {
    let bytes = || {
        entries(parent, is_counted)
            .iter()
            .map(|path| allocated_bytes(path))
            .sum()
    };
    have_same_space(parent, dir).then(|| ByteSize::from_bytes(bytes()))
}

/// `path` itself, or the nearest directory above it that exists.
pub(crate) fn existing_ancestor(path: &Path) -> PathBuf {
    let existing = path.ancestors().find(|dir| dir.exists());
    existing.unwrap_or(Path::new("/")).to_owned()
}

fn is_kept_copy(name: &str) -> bool {
    is_set_aside(name) || name.starts_with("removed-")
}

/// Whether the two directories are on one file system, or will be created there.
pub(crate) fn is_same_file_system(left: &Path, right: &Path) -> Result<bool, HostError> {
    Ok(Pool::of(left)?.id == Pool::of(right)?.id)
}

fn have_same_space(left: &Path, right: &Path) -> bool {
    Pool::of(left).ok() == Pool::of(right).ok()
}

/// Subvolumes of btrfs and datasets of ZFS have their own device numbers, but share the free space of their disk or pool.
#[derive(PartialEq, Eq)]
struct Pool {
    id: (FsType, String),
    /// Directories with project quotas share a device, but report their own sizes.
    blocks: Option<u64>,
}

impl Pool {
    fn of(dir: &Path) -> Result<Pool, HostError> {
        // The parent of a directory that cannot be examined may be on another file system.
        let mut ancestors = dir.ancestors();
        let path = ancestors.find(|path| !matches!(path.try_exists(), Ok(false)));
        let path = path.unwrap_or(Path::new("/"));
        let found = statfs(path).map_err(|errno| file_error("examine", path.display())(errno.into()))?;
        let source = || {
            mount_of(path)
                .map(|mount| mount.source)
                .ok_or_else(|| HostError::NotShown {
                    origin: "/proc/self/mountinfo".to_owned(),
                    what: format!("the mount of {}", path.display()),
                })
        };

        let kind = found.filesystem_type();
        let name = match kind {
            BTRFS_SUPER_MAGIC => source()?,
            ZFS_SUPER_MAGIC => source()?.split('/').next().unwrap_or_default().to_owned(),
            _ => path
                .metadata()
                .map_err(file_error("examine", path.display()))?
                .dev()
                .to_string(),
        };
        Ok(Pool {
            id: (kind, name),
            blocks: matches!(kind, XFS_SUPER_MAGIC | EXT4_SUPER_MAGIC).then(|| found.blocks()),
        })
    }
}

fn entries(dir: &Path, is_wanted: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let all = std::fs::read_dir(dir).into_iter().flatten().flatten();
    all.filter(|entry| is_wanted(&entry.file_name().to_string_lossy()))
        .map(|entry| entry.path())
        .collect()
}

/// The size of a file, or of all files below a directory.
pub(crate) fn allocated_bytes(path: &Path) -> u64 {
    bytes_of(path.symlink_metadata(), &|| path.to_owned(), |_| true)
}

/// The part of [`allocated_bytes`] that a removal of `path` would free. A file with a second name stays.
pub(crate) fn unshared_bytes(path: &Path) -> u64 {
    bytes_of(path.symlink_metadata(), &|| path.to_owned(), |file| file.nlink() == 1)
}

/// The server and the jobs remove files at any time, so one that cannot be read does not count.
fn bytes_of(metadata: std::io::Result<Metadata>, path: &dyn Fn() -> PathBuf, is_counted: fn(&Metadata) -> bool) -> u64 {
    match metadata {
        // An entry is examined relative to its open directory, which saves the kernel the lookup of the whole path.
        Ok(metadata) if metadata.is_dir() => {
            let entries = std::fs::read_dir(path()).into_iter().flatten().flatten();
            entries
                .map(|entry| bytes_of(entry.metadata(), &|| entry.path(), is_counted))
                .sum()
        }
        Ok(metadata) if is_counted(&metadata) => metadata.blocks() * 512,
        _ => 0,
    }
}
