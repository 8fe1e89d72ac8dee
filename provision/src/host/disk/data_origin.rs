//! Remembers which file systems had the member's data and its log, because an empty directory proves no loss: its disk
//! may only be unmounted.
//!
//! The record counts only for a directory without data. So the data may move at any time, and the next `apply` or job
//! records its new place.

use std::fmt;
use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::data_disk::{can_format_data_disk, is_data_disk_mounted, is_data_disk_unmounted};
use super::device::block_device;
use super::measure::existing_ancestor;
use super::mount::MountEntry;
use crate::command::guard::{Consent, Loss};
use crate::config::Spec;
use crate::host::maintenance::runs::write_history;
use crate::host::records::state_file;
use crate::host::{HostError, MemberDirs};
use crate::output::Output;

/// In the directory of the maintenance state, to which the jobs may write.
const RECORD_NAME: &str = "file-systems.json";
/// udev's database. Unlike `/dev/disk`, it is also visible in the sandbox of a job.
const UDEV_DATA: &str = "/run/udev/data";
/// The others derive the ID of `statvfs` from a device number or from chance, so it changes with a reboot.
const KINDS_WITH_STABLE_ID: [&str; 5] = ["ext2", "ext3", "ext4", "btrfs", "zfs"];

/// Where a directory is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct Location {
    /// The directory as it is configured, and without symbolic links.
    pub(crate) dir: PathBuf,
    pub(crate) real_dir: PathBuf,
    pub(crate) mount_point: PathBuf,
    /// Its path from the root of the file system. It tells bind mounts and subvolumes apart.
    pub(crate) inner_path: PathBuf,
    /// Such as `ext4`.
    pub(crate) kind: String,
    /// Only for people, because the names of devices change.
    pub(crate) source: String,
    pub(crate) uuid: Option<String>,
    /// From `statvfs`, which also works without udev.
    pub(crate) id: Option<u32>,
    /// Whether it is on a virtual device, such as LVM, dm-crypt or RAID, which hides its UUID until it is activated.
    pub(crate) is_stacked: bool,
}

/// A file system that had data of the member, and is not mounted at that directory, which is empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct MissingFileSystem {
    pub(crate) location: Location,
    pub(crate) attachment: Attachment,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Attachment {
    MountedAt(PathBuf),
    /// It is on this device.
    Attached(PathBuf),
    Detached,
    /// It is detached, and the settings have another data disk for its place.
    Replaced,
    /// With the reason.
    Unknown(String),
}

impl Location {
    /// The place of `dir`, or the one in which it would be created.
    fn of(dir: &Path) -> Result<Location, HostError> {
        let unknown = || HostError::NotShown {
            origin: "/proc/self/mountinfo".to_owned(),
            what: format!("the mount of {}", dir.display()),
        };
        let existing = existing_ancestor(dir);
        let mut real_dir = existing.canonicalize().map_err(|_| unknown())?;
        let mount = MountEntry::of(&real_dir).ok_or_else(unknown)?;
        real_dir.extend(dir.strip_prefix(&existing).map_err(|_| unknown())?);

        let mut inner_path = mount.root.clone();
        inner_path.extend(real_dir.strip_prefix(&mount.dir).map_err(|_| unknown())?);
        Ok(Location {
            dir: dir.to_owned(),
            real_dir,
            inner_path,
            ..Location::of_mount(&mount, &existing)
        })
    }

    /// Has only what identifies the file system. `visible` is a path in it.
    fn of_mount(mount: &MountEntry, visible: &Path) -> Location {
        // btrfs reports a device number that no block device has.
        let sys = Path::new("/sys");
        let by_number = sys.join("dev/block").join(&mount.device);
        let device = if mount.kind == "btrfs" {
            block_device(Path::new(&mount.source), sys).unwrap_or(by_number)
        } else {
            by_number
        };

        let id = || statvfs(visible).ok().map(|found| found.filesystem_id());
        let id = KINDS_WITH_STABLE_ID.contains(&mount.kind.as_str()).then(id).flatten();
        Location {
            mount_point: mount.dir.clone(),
            kind: mount.kind.clone(),
            source: mount.source.clone(),
            uuid: uuid_of(&device),
            // musl reports only the lower half.
            id: id.and_then(|id| u32::try_from(id & 0xffff_ffff).ok()),
            is_stacked: is_stacked(&device),
            ..Location::default()
        }
    }

    /// `None` if the two have no identifier that could be compared.
    fn has_file_system_of(&self, other: &Location) -> Option<bool> {
        if self.kind != other.kind {
            return Some(false);
        }
        match (&self.uuid, &other.uuid) {
            (Some(own), Some(other)) => Some(own == other),
            _ => Some(self.id? == other.id?),
        }
    }

    fn is_same_place(&self, other: &Location) -> bool {
        self.inner_path == other.inner_path && self.has_file_system_of(other) != Some(false)
    }

    fn attachment(&self) -> Attachment {
        // Other kinds are left alone, because a network file system may hang.
        let mounts = MountEntry::all().into_iter().filter(|mount| mount.kind == self.kind);
        for mount in mounts {
            let is_visible = || MountEntry::of(&mount.dir).is_some_and(|top| top.device == mount.device);
            let is_identified = self.uuid.is_some() || self.id.is_some();
            if is_identified
                && is_visible()
                && self.has_file_system_of(&Location::of_mount(&mount, &mount.dir)) == Some(true)
            {
                return Attachment::MountedAt(mount.dir);
            }
        }

        let unknown = |why: &str| Attachment::Unknown(why.to_owned());
        let Some(uuid) = &self.uuid else {
            return unknown("udev knew no UUID of it");
        };
        let links = Path::new("/dev/disk/by-uuid");
        match links.join(uuid).canonicalize() {
            Ok(device) => Attachment::Attached(device),
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => unknown(&error.to_string()),
            Err(_) if !links.exists() => unknown("udev lists no disks here"),
            Err(_) if self.is_stacked => unknown("its volume may only be locked or inactive"),
            Err(_) => Attachment::Detached,
        }
    }

    /// What a consent calls it.
    fn name(&self) -> &str {
        self.uuid.as_deref().unwrap_or(&self.source)
    }
}

/// `device` is its directory in sysfs. That of a partition is below that of its disk. A loop device counts as a disk, for
/// which it stands in.
fn is_stacked(device: &Path) -> bool {
    let Ok(real) = device.canonicalize() else {
        return false;
    };
    let virtual_disk = real.ancestors().find(|dir| {
        dir.parent()
            .is_some_and(|parent| parent.ends_with("devices/virtual/block"))
    });
    let name = virtual_disk.and_then(Path::file_name);
    name.is_some_and(|name| !name.as_encoded_bytes().starts_with(b"loop"))
}

/// `device` is its directory in sysfs.
fn uuid_of(device: &Path) -> Option<String> {
    let number = std::fs::read_to_string(device.join("dev")).ok()?;
    let properties = std::fs::read_to_string(format!("{UDEV_DATA}/b{}", number.trim_end())).ok()?;
    let uuid = properties.lines().find_map(|line| line.strip_prefix("E:ID_FS_UUID="))?;
    Some(uuid.to_owned())
}

impl MissingFileSystem {
    /// Whether the way back is to mount it.
    pub(crate) fn is_expected_back(&self) -> bool {
        self.attachment != Attachment::Replaced
    }

    /// What a person must do, such as "mount it at /srv".
    pub(crate) fn action(&self) -> String {
        let Location { dir, mount_point, .. } = &self.location;
        match &self.attachment {
            Attachment::MountedAt(place) if place == mount_point => {
                format!("unmount what hides {}, or mount its data there", dir.display())
            }
            Attachment::MountedAt(_) | Attachment::Attached(_) => format!("mount it at {}", mount_point.display()),
            _ => format!("check that it is attached, and mount it at {}", mount_point.display()),
        }
    }

    /// The loss in continuing without it. `None` if it is known to be detached.
    pub(crate) fn loss(&self, host: &str) -> Option<Loss> {
        let is_gone = matches!(self.attachment, Attachment::Detached | Attachment::Replaced);
        (!is_gone).then(|| Loss {
            consent: Consent::Discard(self.location.name().to_owned()),
            text: format!("{host}: {self}. To keep its data, {}", self.action()),
        })
    }
}

impl fmt::Display for MissingFileSystem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let location = &self.location;
        let (dir, kind) = (location.dir.display(), &location.kind);
        write!(formatter, "{dir} was on the {kind} file system {}", location.name())?;
        match &self.attachment {
            Attachment::MountedAt(place) => write!(formatter, ", which is mounted at {}", place.display()),
            Attachment::Attached(device) => write!(formatter, ", which is still attached as {}", device.display()),
            Attachment::Detached => write!(formatter, ", which is not attached"),
            Attachment::Replaced => write!(formatter, ", whose disk was erased or replaced"),
            Attachment::Unknown(why) => write!(formatter, "; it is unknown whether that is attached, because {why}"),
        }
    }
}

/// The member's directories, each with whether it has its files. One that cannot be read is left out.
fn contents(dirs: MemberDirs<'_>) -> Vec<(&Path, bool)> {
    let has_entry = |dir: &Path, is_wanted: fn(&str) -> bool| match std::fs::read_dir(dir) {
        Ok(entries) => Some(
            entries
                .flatten()
                .any(|entry| is_wanted(&entry.file_name().to_string_lossy())),
        ),
        Err(error) => (error.kind() == std::io::ErrorKind::NotFound).then_some(false),
    };
    let data = has_entry(dirs.data, |name| name == "member").map(|has_files| (dirs.data, has_files));
    let log = dirs
        .wal
        .and_then(|dir| Some((dir, has_entry(dir, |name| name.ends_with(".wal"))?)));
    data.into_iter().chain(log).collect()
}

fn read(state_dir: &Path) -> Result<Vec<Location>, HostError> {
    Ok(state_file::read(&state_dir.join(RECORD_NAME))?.unwrap_or_default())
}

/// Records the places of the directories that have data. A failure is shown, and does not fail the command.
pub(crate) fn record(spec: &Spec, state_dir: &Path, output: &Output) {
    let dirs = MemberDirs::of(spec);
    if let Err(error) = update(dirs, state_dir) {
        output.progress(&format!("The file system of the data could not be recorded: {error}"));
    }
}

fn update(dirs: MemberDirs<'_>, state_dir: &Path) -> Result<(), HostError> {
    let contents = contents(dirs);
    if !state_dir.exists() || contents.iter().all(|(_, has_files)| !has_files) {
        return Ok(());
    }

    // A damaged record is replaced. An empty directory keeps its entry.
    let before = read(state_dir).unwrap_or_default();
    let mut locations = Vec::new();
    for (dir, has_files) in contents {
        if has_files {
            locations.push(Location::of(dir)?);
        } else {
            locations.extend(before.iter().find(|location| location.dir == dir).cloned());
        }
    }
    if locations == before {
        return Ok(());
    }
    write_history(&state_dir.join(RECORD_NAME), &locations)
}

/// The recorded file systems of the empty directories, unless they are mounted there.
pub(crate) fn find_missing(
    spec: &Spec,
    dirs: MemberDirs<'_>,
    state_dir: &Path,
) -> Result<Vec<MissingFileSystem>, HostError> {
    let mut missing = Vec::new();
    for (dir, has_files) in contents(dirs) {
        // Every command that needs the configured data disk mounts it first.
        let is_data = dir == spec.data_dir.as_path();
        if has_files || (is_data && is_data_disk_unmounted(spec)) {
            continue;
        }
        let Some(location) = read(state_dir)?.into_iter().find(|location| location.dir == dir) else {
            continue;
        };

        // The directory may be a link whose target is gone.
        let present = Location::of(if dir.exists() { dir } else { &location.real_dir })?;
        if location.is_same_place(&present) {
            continue;
        }
        let has_successor = || is_data && (is_data_disk_mounted(spec) || can_format_data_disk(spec));
        let attachment = match location.attachment() {
            Attachment::Detached if has_successor() => Attachment::Replaced,
            attachment => attachment,
        };
        missing.push(MissingFileSystem { location, attachment });
    }
    Ok(missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn location(kind: &str, uuid: Option<&str>, id: Option<u32>, inner_path: &str) -> Location {
        Location {
            kind: kind.to_owned(),
            uuid: uuid.map(str::to_owned),
            id,
            inner_path: inner_path.into(),
            ..Location::default()
        }
    }

    #[test]
    fn places_differ_only_by_what_outlasts_a_reboot() {
        let disk = location("ext4", Some("a"), Some(1), "/");
        let renamed = Location {
            source: "/dev/sdc".to_owned(),
            ..disk.clone()
        };
        assert!(disk.is_same_place(&renamed));
        assert!(disk.is_same_place(&location("ext4", None, Some(1), "/")));
        assert!(!disk.is_same_place(&location("ext4", None, Some(2), "/")));
        assert!(!disk.is_same_place(&location("ext4", Some("b"), Some(1), "/")));
        assert!(!disk.is_same_place(&location("ext4", Some("a"), Some(1), "/var/lib/holdfast")));
        assert!(!disk.is_same_place(&location("xfs", None, None, "/")));

        let memory = location("tmpfs", None, None, "/");
        assert!(memory.is_same_place(&memory));
    }

    #[test]
    fn only_a_file_system_that_is_known_to_be_detached_needs_no_consent() {
        let consent = |attachment| {
            let location = location("ext4", Some("a"), None, "/");
            MissingFileSystem { location, attachment }
                .loss("db-1")
                .map(|loss| loss.consent)
        };
        let named = Some(Consent::Discard("a".to_owned()));
        assert_eq!(consent(Attachment::Attached("/dev/sdb".into())), named);
        assert_eq!(consent(Attachment::MountedAt("/mnt".into())), named);
        assert_eq!(consent(Attachment::Unknown(String::new())), named);
        assert_eq!(consent(Attachment::Detached), None);
        assert_eq!(consent(Attachment::Replaced), None);
    }

    #[test]
    fn virtual_devices_and_their_partitions_are_stacked() {
        for (device, expected) in [
            ("virtual/block/md0", true),
            ("virtual/block/md0/md0p1", true),
            ("virtual/block/dm-3", true),
            ("virtual/block/bcache0", true),
            ("virtual/block/drbd1", true),
            ("virtual/block/zd16/zd16p1", true),
            ("virtual/block/loop0", false),
            ("virtual/nvme-subsystem/nvme-subsys0/nvme0n1/nvme0n1p1", false),
            ("pci0000:00/0000:00:04.0/virtio1/block/vda/vda1", false),
        ] {
            let sys = tempfile::tempdir().expect("temporary directory");
            let (dir, by_number) = (sys.path().join("devices").join(device), sys.path().join("9:0"));
            std::fs::create_dir_all(&dir).expect("directory");
            std::os::unix::fs::symlink(dir, &by_number).expect("link");
            assert_eq!(is_stacked(&by_number), expected, "{device}");
        }
    }

    /// Symbolic links stand in for mounts: they also put another place at a directory.
    #[test]
    fn record_follows_the_data_and_outlasts_an_empty_directory() {
        let root = tempfile::tempdir().expect("temporary directory");
        let path = |name: &str| root.path().join(name);
        let (data, wal) = (path("data"), path("wal"));
        let dirs = MemberDirs {
            data: &data,
            wal: Some(&wal),
        };
        let spec = crate::config::parse("", None).expect("the defaults");
        let mount = |disk: &str, dir: &Path| {
            std::fs::create_dir_all(path(disk)).expect("directory");
            crate::host::remove_if_present(dir).expect("removed");
            std::os::unix::fs::symlink(path(disk), dir).expect("link");
        };
        let missing = || -> Vec<PathBuf> {
            let found = find_missing(&spec, dirs, root.path()).expect("a readable record");
            found.into_iter().map(|missing| missing.location.dir).collect()
        };
        let record = || update(dirs, root.path()).expect("recorded");

        mount("first", &data);
        mount("log", &wal);
        std::fs::create_dir(data.join("member")).expect("directory");
        std::fs::write(wal.join("0-0.wal"), "").expect("file");
        record();

        mount("empty", &wal);
        record();
        assert_eq!(missing(), [wal.as_path()]);
        mount("second", &data);
        record();
        assert_eq!(missing(), [data.as_path(), wal.as_path()]);

        // A move is no finding, before and after it is recorded. Neither is a deletion in the recorded place.
        mount("log", &wal);
        std::fs::create_dir(data.join("member")).expect("directory");
        assert!(missing().is_empty());
        record();
        std::fs::remove_dir_all(path("second")).expect("removed");
        assert!(missing().is_empty());

        std::fs::write(path(RECORD_NAME), "[{").expect("damage");
        assert!(find_missing(&spec, dirs, root.path()).is_err());
    }
}
