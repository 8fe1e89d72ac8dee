//! The file listing and packages of a system, read from an offline image or a directory tree.
//!
//! Two builds from the same inputs have the same content. Their disks are not byte-identical, because the last steps
//! run in a guest. These differences are ignored:
//!
//! - timestamps of files that the guest wrote;
//! - ext4's own bookkeeping: last mount and write, bytes written, journal sequence;
//! - the block placement of files, which the guest's kernel chooses;
//! - the line `IMAGE_VERSION` in the files that identify a build.
//!
//! Debian packages are not pinned, so a build on another day may have newer ones.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use ext4_view::{Ext4, Ext4Read};
use provision_base::hint::Hint;
use provision_base::image_release::{OS_RELEASE, VERSION_PREFIX};
use provision_base::shell_command;

use crate::artifacts::manifest::{self, Package};
use crate::artifacts::offline_image::OfflineImage;
use crate::support::digest;
use crate::support::error::{ImageError, file_error};

/// The keys that identify the build. `provision image install` adds them to `/etc/os-release`.
pub(crate) const IMAGE_RELEASE: &str = "/usr/lib/holdfast/image-release";

/// dpkg's database of installed packages.
const DPKG_STATUS: &str = "/var/lib/dpkg/status";

/// A system's files by their absolute paths, and its packages.
#[derive(Debug)]
pub(crate) struct SystemContent {
    pub(crate) entries: BTreeMap<PathBuf, Entry>,
    pub(crate) packages: Vec<Package>,
}

/// One file, directory or link.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Entry {
    pub(crate) kind: EntryKind,
    /// Permission bits; 0 for symlinks, whose permissions are ignored.
    pub(crate) mode: u32,
    /// Numeric user and group IDs.
    pub(crate) owner: (u32, u32),
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum EntryKind {
    Dir,
    File {
        bytes: u64,
        sha256: String,
    },
    Link {
        to: PathBuf,
    },
    /// A device, a socket, a pipe.
    Other,
}

impl SystemContent {
    /// Reads an image, or a directory as a root file system. A temporary copy of the image is placed in `work`.
    pub(crate) fn read(system: &Path, work: &Path) -> Result<Self, ImageError> {
        if system.is_dir() {
            return Self::read_tree(system);
        }
        if !system.is_file() {
            let remedy = Hint::run("make it with", shell_command!["provision", "image", "build"]);
            return Err(ImageError::missing("image or directory", system, remedy));
        }
        let sealed = OfflineImage::open(system, work)?;
        let status = sealed.read_text(DPKG_STATUS)?;
        let root = sealed.file_system()?;
        let mut entries = BTreeMap::new();
        read_image(&root, &mut entries).map_err(file_error("read the files of", system))?;
        Ok(Self {
            entries,
            packages: manifest::packages(&status),
        })
    }

    fn read_tree(root: &Path) -> Result<Self, ImageError> {
        let mut entries = BTreeMap::new();
        let mut dirs = vec![root.to_owned()];
        while let Some(dir) = dirs.pop() {
            for found in fs::read_dir(&dir).map_err(file_error("list", &dir))? {
                let path = found.map_err(file_error("list", &dir))?.path();
                let target = Path::new("/").join(path.strip_prefix(root).unwrap_or(&path));
                let entry = entry_of(&path, &target)?;
                entries.insert(target, entry.clone());
                if entry.kind == EntryKind::Dir {
                    dirs.push(path);
                }
            }
        }
        let status = root.join(DPKG_STATUS.trim_start_matches('/'));
        let packages = fs::read_to_string(status).unwrap_or_default();
        Ok(Self {
            entries,
            packages: manifest::packages(&packages),
        })
    }

    /// The total size of all files.
    pub(crate) fn bytes(&self) -> u64 {
        self.entries
            .values()
            .map(|entry| match entry.kind {
                EntryKind::File { bytes, .. } => bytes,
                _ => 0,
            })
            .sum()
    }
}

fn entry_of(path: &Path, target: &Path) -> Result<Entry, ImageError> {
    let metadata = fs::symlink_metadata(path).map_err(file_error("look at", path))?;
    let kind = if metadata.is_dir() {
        EntryKind::Dir
    } else if metadata.is_symlink() {
        let to = fs::read_link(path).map_err(file_error("read", path))?;
        EntryKind::Link { to }
    } else if metadata.is_file() {
        EntryKind::File {
            bytes: metadata.len(),
            sha256: (File::open(path).and_then(|file| digest_of(target, file))).map_err(file_error("read", path))?,
        }
    } else {
        EntryKind::Other
    };
    Ok(Entry {
        mode: mode_of(&kind, metadata.mode()),
        owner: (metadata.uid(), metadata.gid()),
        kind,
    })
}

fn read_image(root: &Ext4, entries: &mut BTreeMap<PathBuf, Entry>) -> io::Result<()> {
    let mut dirs = vec![ext4_view::PathBuf::new("/")];
    while let Some(dir) = dirs.pop() {
        for found in root.read_dir(&dir)? {
            let found = found?;
            if [b".".as_slice(), b".."].contains(&found.file_name().as_ref()) {
                continue;
            }
            let (path, metadata) = (found.path(), found.metadata()?);
            let kind = if metadata.is_dir() {
                dirs.push(path.clone());
                EntryKind::Dir
            } else if metadata.is_symlink() {
                let to = root.read_link(&path)?.into();
                EntryKind::Link { to }
            } else if metadata.file_type().is_regular_file() {
                EntryKind::File {
                    bytes: metadata.len(),
                    sha256: digest_of(&PathBuf::from(path.clone()), root.open(&path)?)?,
                }
            } else {
                EntryKind::Other
            };
            let entry = Entry {
                mode: mode_of(&kind, u32::from(metadata.mode())),
                owner: (metadata.uid(), metadata.gid()),
                kind,
            };
            entries.insert(path.into(), entry);
        }
    }
    // mke2fs creates `/lost+found`, so that directory does not count as part of the system.
    entries.remove(Path::new("/lost+found"));
    Ok(())
}

fn digest_of(path: &Path, mut content: impl io::Read) -> io::Result<String> {
    if ![OS_RELEASE, IMAGE_RELEASE].map(Path::new).contains(&path) {
        return digest::of_reader(content);
    }
    let mut text = String::new();
    content.read_to_string(&mut text)?;
    let lines = text
        .split_inclusive('\n')
        .filter(|line| !line.starts_with(VERSION_PREFIX));
    digest::of_reader(lines.collect::<String>().as_bytes())
}

fn mode_of(kind: &EntryKind, mode: u32) -> u32 {
    match kind {
        EntryKind::Link { .. } => 0,
        _ => mode & 0o7777,
    }
}

/// A file system at an offset within a disk file.
pub(crate) struct PartitionReader {
    pub(crate) disk: File,
    pub(crate) offset_bytes: u64,
}

impl Ext4Read for PartitionReader {
    fn read(&mut self, start_byte: u64, to: &mut [u8]) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let at = self.offset_bytes + start_byte;
        Ok(self.disk.read_exact_at(to, at)?)
    }
}
