//! The mount that contains a path.

use std::fs::OpenOptions;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mount {
    pub(crate) dir: PathBuf,
    pub(crate) source: String,
    /// Also true for a bind mount of the root file system, and for another subvolume of it.
    pub(crate) is_root_filesystem: bool,
}

/// A line of `/proc/self/mountinfo`.
#[derive(Clone, Debug)]
pub(crate) struct MountEntry {
    id: String,
    /// Such as `8:1`.
    pub(crate) device: String,
    /// The directory of the file system that is mounted.
    pub(crate) root: PathBuf,
    pub(crate) dir: PathBuf,
    pub(crate) kind: String,
    pub(crate) source: String,
}

impl MountEntry {
    pub(crate) fn all() -> Vec<MountEntry> {
        let mountinfo = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
        parse(&String::from_utf8_lossy(&mountinfo))
    }

    /// The kernel is asked for the mount's ID. A device number would not do, because btrfs gives each subvolume one that
    /// no mount has. A path would not do, because a mount can be hidden by a later one.
    pub(crate) fn of(path: &Path) -> Option<MountEntry> {
        let id = mount_id(path)?;
        MountEntry::all().into_iter().find(|entry| entry.id == id)
    }
}

pub(crate) fn mount_of(path: &Path) -> Option<Mount> {
    find_mount(&MountEntry::all(), &mount_id(path)?, &mount_id(Path::new("/"))?)
}

fn mount_id(path: &Path) -> Option<String> {
    // O_PATH needs no permission to read the directory.
    let mut options = OpenOptions::new();
    let file = options.read(true).custom_flags(nix::libc::O_PATH).open(path).ok()?;
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).ok()?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?;
    Some(id.trim().to_owned())
}

/// A line reads `36 35 98:0 /root /mnt rw,noatime master:1 - ext3 /dev/root rw,errors=continue`. The `procfs` crate
/// decodes no escapes, and fails on the whole table if the name of one mount is not UTF-8.
fn parse(mountinfo: &str) -> Vec<MountEntry> {
    let entry = |line: &str| {
        let (_, filesystem) = line.split_once(" - ")?;
        Some(MountEntry {
            id: field(line, 0)?.to_owned(),
            device: field(line, 2)?.to_owned(),
            root: unescape(field(line, 3)?).into(),
            dir: unescape(field(line, 4)?).into(),
            kind: field(filesystem, 0)?.to_owned(),
            source: unescape(field(filesystem, 1)?),
        })
    };
    mountinfo.lines().filter_map(entry).collect()
}

fn find_mount(entries: &[MountEntry], id: &str, root_id: &str) -> Option<Mount> {
    let entry_of = |id: &str| entries.iter().find(|entry| entry.id == id);
    let entry = entry_of(id)?;
    Some(Mount {
        dir: entry.dir.clone(),
        source: entry.source.clone(),
        is_root_filesystem: entry_of(root_id).is_some_and(|root| root.device == entry.device),
    })
}

fn field(line: &str, index: usize) -> Option<&str> {
    line.split(' ').nth(index)
}

/// Decodes the octal escapes, such as `\040`, with which mountinfo writes blanks and backslashes.
fn unescape(text: &str) -> String {
    text.replace("\\040", " ").replace("\\011", "\t").replace("\\134", "\\")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subvolume_of_the_root_is_no_file_system_of_its_own() {
        let mountinfo = "\
22 1 0:30 /@ / rw - btrfs /dev/mapper/root rw
220 22 0:30 /@var /var rw shared:2 - btrfs /dev/mapper/root rw
31 22 0:40 / /srv/x\\040y rw - btrfs /dev/sdb rw
";
        let mount = |dir: &str, source: &str, is_root_filesystem| Mount {
            dir: dir.into(),
            source: source.to_owned(),
            is_root_filesystem,
        };
        let find = |id| find_mount(&parse(mountinfo), id, "22");
        assert_eq!(find("22"), Some(mount("/", "/dev/mapper/root", true)));
        assert_eq!(find("220"), Some(mount("/var", "/dev/mapper/root", true)));
        assert_eq!(find("31"), Some(mount("/srv/x y", "/dev/sdb", false)));
        assert_eq!(find("2"), None);
    }

    #[test]
    fn kernel_names_the_mount_of_a_path() {
        let mount = mount_of(Path::new("/proc/self/fd")).expect("a mount");
        assert_eq!((mount.dir, mount.is_root_filesystem), ("/proc".into(), false));
    }
}
