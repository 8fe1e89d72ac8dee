//! The storage of a path: its file system, and the block devices below it.
//!
//! The stack is read from sysfs: `/sys/dev/block/M:m`, from a partition to its disk, then through `slaves/` (device
//! mapper, md) down to the leaf devices. btrfs lists its devices in `/sys/fs/btrfs`. The worst leaf device
//! determines the verdict.

use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::sys::stat::{major, minor};

use crate::host::disk::measure::existing_ancestor;
use crate::host::disk::mount::{Mount, mount_of};

/// Real block device stacks are never this deep; the limit guards against cycles.
const STACK_DEPTH_MAX: usize = 16;
const BTRFS: Filesystem = Filesystem::CopyOnWrite("btrfs");

/// The storage of a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PathStorage {
    pub(crate) filesystem: Filesystem,
    /// The mount point and the source of the file system.
    pub(crate) mount: Option<Mount>,
    /// The devices at the bottom of the stack; empty if none was found.
    pub(crate) leaves: Vec<LeafDevice>,
}

/// Kinds of file systems, by their suitability for a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Filesystem {
    /// The file system overwrites pages in place (ext4, xfs).
    InPlace(&'static str),
    /// The file system relocates a page on every write (btrfs, zfs).
    CopyOnWrite(&'static str),
    /// The file system is in memory, so its content is lost on reboot.
    Memory(&'static str),
    /// The file system is stored on another machine.
    Network(&'static str),
    /// A container's layers.
    Overlay,
    /// Served by a program in user space.
    Fuse,
    Other(i64),
}

/// A device at the bottom of the stack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LeafDevice {
    pub(crate) name: String,
    pub(crate) kind: LeafKind,
    /// What the classification is based on.
    pub(crate) evidence: String,
    /// The I/O scheduler, if the kernel reports it.
    pub(crate) scheduler: Option<Scheduler>,
}

/// `queue/scheduler`: the active scheduler and the available ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Scheduler {
    pub(crate) active: String,
    pub(crate) available: Vec<String>,
}

/// Kinds of devices, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LeafKind {
    LocalSsd,
    /// The local disk of a cloud instance. It is fast, but is erased when the instance stops.
    LocalEphemeral,
    /// The hardware is unknown, for example because a guest cannot see what backs its virtual disk.
    Unknown,
    LocalRotational,
    MemoryCard,
    Remote,
    Memory,
}

impl fmt::Display for Filesystem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Filesystem::InPlace(name)
            | Filesystem::CopyOnWrite(name)
            | Filesystem::Memory(name)
            | Filesystem::Network(name) => formatter.write_str(name),
            Filesystem::Overlay => formatter.write_str("overlay"),
            Filesystem::Fuse => formatter.write_str("fuse"),
            Filesystem::Other(magic) => write!(formatter, "type {magic:#x}"),
        }
    }
}

impl LeafKind {
    pub(crate) fn label(self) -> &'static str {
        match self {
            LeafKind::LocalSsd => "local SSD",
            LeafKind::LocalEphemeral => "local SSD of a cloud instance",
            LeafKind::Unknown => "virtual or unknown",
            LeafKind::LocalRotational => "rotating disk",
            LeafKind::MemoryCard => "SD card or eMMC",
            LeafKind::Remote => "remote block device",
            LeafKind::Memory => "memory",
        }
    }
}

/// The storage of `path`, or of the directory that it will be created in. `sys` and `dev` are `/sys` and `/dev`.
///
/// # Errors
/// When the file system cannot be queried.
pub(crate) fn inspect_storage(path: &Path, sys: &Path, dev: &Path) -> std::io::Result<PathStorage> {
    let mut storage = storage_below(&existing_ancestor(path), sys, &DeviceStack::new())?;
    mark_temporary_disk(dev, &mut storage.leaves);
    Ok(storage)
}

/// The storage that `dir` will have once the data disk `device` is mounted there.
///
/// # Errors
/// When there is no such block device.
pub(crate) fn inspect_data_disk(device: &Path, dir: &Path, sys: &Path, dev: &Path) -> std::io::Result<PathStorage> {
    let missing = || std::io::Error::other(format!("the data disk {} was not found", device.display()));
    let mut leaves = Vec::new();
    let top = block_device(device, sys).ok_or_else(missing)?;
    descend(sys, &top, &DeviceStack::new(), &mut leaves);
    mark_temporary_disk(dev, &mut leaves);

    let mount = Mount {
        dir: dir.to_owned(),
        source: device.display().to_string(),
        is_root_filesystem: false,
    };
    Ok(PathStorage {
        filesystem: Filesystem::InPlace("ext4"),
        mount: Some(mount),
        leaves,
    })
}

fn storage_below(path: &Path, sys: &Path, stack: &DeviceStack) -> std::io::Result<PathStorage> {
    let filesystem = filesystem(nix::sys::statfs::statfs(path)?.filesystem_type().0);
    let device = std::fs::metadata(path)?.dev();
    let mount = mount_of(path);

    // btrfs reports a device number that no block device has.
    let leaves = match &mount {
        Some(mount) if filesystem == BTRFS => btrfs_leaves(sys, Path::new(&mount.source), stack),
        _ => leaves(sys, (major(device), minor(device)), stack),
    };
    Ok(PathStorage {
        filesystem,
        mount,
        leaves,
    })
}

/// Whether other machines may have the files of the directory `path` too. That is assumed if it cannot be examined.
pub(crate) fn may_be_shared(path: &Path) -> bool {
    let found = nix::sys::statfs::statfs(path).map(|found| filesystem(found.filesystem_type().0));
    matches!(found, Ok(Filesystem::Network(_) | Filesystem::Fuse) | Err(_))
}

fn filesystem(magic: i64) -> Filesystem {
    match magic {
        0xef53 => Filesystem::InPlace("ext4"),
        0x5846_5342 => Filesystem::InPlace("xfs"),
        0x9123_683e => BTRFS,
        0x2fc1_2fc1 => Filesystem::CopyOnWrite("zfs"),
        0x0102_1994 => Filesystem::Memory("tmpfs"),
        0x8584_58f6 => Filesystem::Memory("ramfs"),
        0x794c_7630 => Filesystem::Overlay,
        0x6573_5546 => Filesystem::Fuse,
        0x6969 => Filesystem::Network("nfs"),
        0xff53_4d42 | 0xfe53_4d42 => Filesystem::Network("cifs"),
        0x0102_1997 => Filesystem::Network("9p"),
        0x00c3_6400 => Filesystem::Network("ceph"),
        other => Filesystem::Other(other),
    }
}

/// The directory in sysfs of the device `node`, which need not exist: the sandbox of the scheduled check hides it.
pub(crate) fn block_device(node: &Path, sys: &Path) -> Option<PathBuf> {
    let devices = sys.join("class/block");
    let dir = if let Ok(name) = node.strip_prefix("/dev/mapper") {
        let has_name = |dir: &PathBuf| {
            std::fs::read_to_string(dir.join("dm/name")).is_ok_and(|text| Path::new(text.trim_end()) == name)
        };
        entries(&devices).find(has_name)?
    } else {
        let target = node.canonicalize().or_else(|_| node.read_link());
        devices.join(target.as_deref().unwrap_or(node).file_name()?)
    };
    dir.canonicalize().ok()
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let all = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = all.map(|entry| entry.path()).collect();
    paths.sort();
    paths.into_iter()
}

/// A btrfs can span several devices, of which its mount names only `source`.
fn btrfs_leaves(sys: &Path, source: &Path, stack: &DeviceStack) -> Vec<LeafDevice> {
    let mut found = Vec::new();
    let Some(named) = block_device(source, sys) else {
        return found;
    };
    let name = named.file_name().unwrap_or_default();
    let list = entries(&sys.join("fs/btrfs"))
        .map(|filesystem| filesystem.join("devices"))
        .find(|list| list.join(name).exists());

    if let Some(list) = list {
        entries(&list).for_each(|link| descend_link(sys, &link, stack, &mut found));
    } else {
        descend(sys, &named, stack, &mut found);
        found.push(hidden_leaf("other devices of the btrfs"));
    }
    found
}

/// A part of the stack that cannot be seen must not leave the verdict to the parts that can.
fn hidden_leaf(name: &str) -> LeafDevice {
    LeafDevice {
        name: name.to_owned(),
        kind: LeafKind::Unknown,
        evidence: "not visible in sysfs".to_owned(),
        scheduler: None,
    }
}

/// Marks Azure's temporary disk, which is erased when the machine moves to another host. Azure's agent creates a
/// symlink to that disk. The link is not followed, because the sandbox of the scheduled check hides its target.
fn mark_temporary_disk(dev: &Path, leaves: &mut [LeafDevice]) {
    let Ok(disk) = std::fs::read_link(dev.join("disk/azure/resource")) else {
        return;
    };
    let name = disk.file_name().unwrap_or_default().to_string_lossy();
    for leaf in leaves.iter_mut().filter(|leaf| leaf.name == name) {
        leaf.kind = LeafKind::LocalEphemeral;
        leaf.evidence = "Azure's temporary disk".to_owned();
    }
}

/// The names of the local disks of a cloud instance, in order. `sys` is `/sys`.
pub(crate) fn instance_disks(sys: &Path) -> Vec<String> {
    let disks = std::fs::read_dir(sys.join("block")).into_iter().flatten();
    let mut names = Vec::new();
    for disk in disks.filter_map(|entry| entry.ok()?.path().canonicalize().ok()) {
        let name = disk.file_name().unwrap_or_default().display().to_string();
        if classify(&disk, &name).0 == LeafKind::LocalEphemeral {
            names.push(name);
        }
    }
    names.sort();
    names
}

/// The devices at the bottom of the stack below `device`.
fn leaves(sys: &Path, device: (u64, u64), stack: &DeviceStack) -> Vec<LeafDevice> {
    let mut found = Vec::new();
    if let Ok(dir) = sys.join(format!("dev/block/{}:{}", device.0, device.1)).canonicalize() {
        descend(sys, &dir, stack, &mut found);
    }
    found
}

/// The layers above the current device.
#[derive(Clone)]
struct DeviceStack {
    depth_left: usize,
    /// The kinds of the layers, such as `LVM` or `dm-crypt`, from top to bottom.
    layers: Vec<&'static str>,
}

impl DeviceStack {
    fn new() -> DeviceStack {
        DeviceStack {
            depth_left: STACK_DEPTH_MAX,
            layers: Vec::new(),
        }
    }

    fn below(&self, layer: Option<&'static str>) -> DeviceStack {
        let mut below = self.clone();
        below.depth_left -= 1;
        below.layers.extend(layer);
        below
    }
}

fn descend_link(sys: &Path, link: &Path, stack: &DeviceStack, found: &mut Vec<LeafDevice>) {
    match link.canonicalize() {
        Ok(dir) => descend(sys, &dir, stack, found),
        Err(_) => found.push(hidden_leaf(&link.file_name().unwrap_or_default().to_string_lossy())),
    }
}

fn descend(sys: &Path, dir: &Path, stack: &DeviceStack, found: &mut Vec<LeafDevice>) {
    let disk = if dir.join("partition").exists() {
        dir.parent().unwrap_or(dir)
    } else {
        dir
    };
    let layer = layer(disk);
    // A multipath device is a single disk in a storage network that is reached over several paths, so it counts as a
    // leaf. So does DRBD, which lists its local disk, but also waits for the other host.
    let is_drbd = disk
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .starts_with("drbd");
    if stack.depth_left == 0 || is_drbd || layer == Some(MULTIPATH) {
        found.push(leaf(disk, layer, stack));
        return;
    }
    let before = found.len();
    if let Ok(file) = std::fs::read_to_string(disk.join("loop/backing_file"))
        && let Ok(storage) = storage_below(Path::new(file.trim_end()), sys, &stack.below(Some("a loop device")))
    {
        found.extend(storage.leaves);
    }
    for link in entries(&disk.join("slaves")) {
        descend_link(sys, &link, &stack.below(layer), found);
    }
    if found.len() == before {
        found.push(leaf(disk, layer, stack));
    }
}

const MULTIPATH: &str = "multipath";

/// The kind of a device that is built on other devices.
fn layer(disk: &Path) -> Option<&'static str> {
    if let Ok(uuid) = std::fs::read_to_string(disk.join("dm/uuid")) {
        return Some(match uuid.split('-').next().unwrap_or_default() {
            "LVM" => "LVM",
            "CRYPT" => "dm-crypt",
            "mpath" => MULTIPATH,
            _ => "device mapper",
        });
    }
    disk.join("md").exists().then_some("RAID")
}

fn leaf(disk: &Path, layer: Option<&'static str>, stack: &DeviceStack) -> LeafDevice {
    let name = disk.file_name().unwrap_or_default().display().to_string();
    let (kind, mut evidence) = match layer {
        Some(MULTIPATH) => (LeafKind::Remote, "multipath, as in a storage network".to_owned()),
        _ => classify(disk, &name),
    };
    if !stack.layers.is_empty() {
        evidence.push_str(", below ");
        evidence.push_str(&stack.layers.join(", "));
    }
    LeafDevice {
        name,
        kind,
        evidence,
        scheduler: scheduler(disk),
    }
}

/// Reads the disk's I/O schedulers from a line such as `none [mq-deadline] kyber bfq`.
fn scheduler(disk: &Path) -> Option<Scheduler> {
    let text = std::fs::read_to_string(disk.join("queue/scheduler")).ok()?;
    let available: Vec<String> = text
        .split_whitespace()
        .map(|label| label.trim_matches(['[', ']']).to_owned())
        .collect();
    let active = match text.split_once('[') {
        Some((_, rest)) => rest.split(']').next()?.to_owned(),
        // If only one scheduler is available, the kernel prints it without brackets.
        None => available.first()?.clone(),
    };
    Some(Scheduler { active, available })
}

fn classify(disk: &Path, name: &str) -> (LeafKind, String) {
    let read = |path: &str| {
        std::fs::read_to_string(disk.join(path))
            .map(|text| text.trim().to_owned())
            .ok()
    };
    let starts = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
    if starts(&["rbd", "nbd", "drbd"]) {
        return (LeafKind::Remote, format!("a {name} device"));
    }
    if starts(&["zram", "ram"]) {
        return (LeafKind::Memory, format!("a {name} device"));
    }
    if starts(&["mmcblk"]) {
        return (LeafKind::MemoryCard, "on an MMC bus".to_owned());
    }
    if let Some(file) = read("loop/backing_file") {
        return (LeafKind::Unknown, format!("a loop device over {file}"));
    }
    let path = disk.to_string_lossy();
    for (part, what) in [("/session", "iSCSI"), ("/rport-", "Fibre Channel")] {
        if path.contains(part) {
            return (LeafKind::Remote, what.to_owned());
        }
    }
    if name.starts_with("nvme") {
        return classify_nvme(disk, &read("device/model").unwrap_or_default());
    }
    let model = format!(
        "{} {}",
        read("device/vendor").unwrap_or_default(),
        read("device/model").unwrap_or_default()
    );
    let model = model.trim();
    for (mark, kind) in SCSI_MODELS {
        if model.contains(mark) {
            return (kind, format!("model {model:?}"));
        }
    }
    // Only now: clouds attach the models above through virtio-scsi.
    if path.contains("/virtio") || name.starts_with("xvd") {
        return (
            LeafKind::Unknown,
            "a virtual disk; a guest cannot see what is behind it".to_owned(),
        );
    }

    // Only a disk on a SATA or SAS port describes itself. RAID controllers and USB bridges report a default.
    let is_direct = path.contains("/ata") || path.contains("/end_device-") || model.starts_with("ATA ");
    if !is_direct {
        return (LeafKind::Unknown, format!("not on a SATA or SAS port, model {model:?}"));
    }
    match read("queue/rotational").as_deref() {
        Some("0") => (LeafKind::LocalSsd, format!("not rotational, model {model:?}")),
        Some("1") => (LeafKind::LocalRotational, format!("rotational, model {model:?}")),
        _ => (LeafKind::Unknown, "sysfs does not describe it".to_owned()),
    }
}

/// SCSI models of clouds and hypervisors.
const SCSI_MODELS: [(&str, LeafKind); 12] = [
    ("VBOX", LeafKind::Unknown),
    ("BHYVE", LeafKind::Unknown),
    ("Virtual HD", LeafKind::Unknown),
    ("HC Volume", LeafKind::Remote),
    ("DO Volume", LeafKind::Remote),
    ("ORACLE BlockVolume", LeafKind::Remote),
    ("Nutanix", LeafKind::Unknown),
    ("PersistentDisk", LeafKind::Remote),
    ("EphemeralDisk", LeafKind::LocalEphemeral),
    ("Virtual Disk", LeafKind::Unknown),
    ("VMware", LeafKind::Unknown),
    ("QEMU", LeafKind::Unknown),
];

/// NVMe models of clouds and hypervisors. Matched by prefix, so longer names come first.
const NVME_MODELS: [(&str, LeafKind); 11] = [
    ("ORCL-VBOX", LeafKind::Unknown),
    ("bhyve", LeafKind::Unknown),
    ("Alibaba Cloud Elastic Block Storage", LeafKind::Remote),
    ("VMware", LeafKind::Unknown),
    ("Amazon Elastic Block Store", LeafKind::Remote),
    ("Amazon EC2 NVMe Instance Storage", LeafKind::LocalEphemeral),
    ("nvme_card-pd", LeafKind::Remote),
    ("nvme_card", LeafKind::LocalEphemeral),
    ("MSFT NVMe Accelerator", LeafKind::Remote),
    ("Microsoft NVMe Direct Disk", LeafKind::LocalEphemeral),
    ("QEMU", LeafKind::Unknown),
];

/// The transport of an NVMe disk, if one of its controllers is reached over a network.
fn nvme_network_transport(disk: &Path) -> Option<String> {
    // `device` is the controller. With native multipath, which network targets usually have, it is the subsystem, and
    // links to each controller.
    let device = disk.join("device");
    let children = std::fs::read_dir(&device).into_iter().flatten().flatten();
    std::iter::once(device)
        .chain(children.map(|entry| entry.path()))
        .filter_map(|controller| std::fs::read_to_string(controller.join("transport")).ok())
        .map(|transport| transport.trim().to_owned())
        .find(|transport| matches!(transport.as_str(), "tcp" | "rdma" | "fc"))
}

fn classify_nvme(disk: &Path, model: &str) -> (LeafKind, String) {
    if let Some(transport) = nvme_network_transport(disk) {
        return (LeafKind::Remote, format!("NVMe over {transport}"));
    }
    let known = NVME_MODELS.iter().find(|(mark, _)| model.starts_with(mark));
    let kind = known.map_or(LeafKind::LocalSsd, |(_, kind)| *kind);
    (kind, format!("NVMe, model {model:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leaves(sys: &Path, device: (u64, u64)) -> Vec<LeafDevice> {
        super::leaves(sys, device, &DeviceStack::new())
    }

    /// A sysfs in which `8:1` is the partition `NAME1` of a disk with these attributes.
    fn sysfs(bus: &str, name: &str, files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().expect("temporary directory");
        let disk = root.path().join(format!("devices/{bus}/block/{name}"));
        let partition = disk.join(format!("{name}1"));
        std::fs::create_dir_all(&partition).expect("partition");
        std::fs::write(partition.join("partition"), "1\n").expect("partition number");
        for (path, text) in files {
            let path = disk.join(path);
            std::fs::create_dir_all(path.parent().expect("parent")).expect("directory");
            std::fs::write(path, format!("{text}\n")).expect("attribute");
        }
        std::fs::create_dir_all(root.path().join("dev/block")).expect("numbers");
        std::os::unix::fs::symlink(&partition, root.path().join("dev/block/8:1")).expect("link");
        root
    }

    #[track_caller]
    fn check(bus: &str, name: &str, files: &[(&str, &str)], expected: LeafKind) {
        let root = sysfs(bus, name, files);
        let found = leaves(root.path(), (8, 1));
        let kinds: Vec<LeafKind> = found.iter().map(|leaf| leaf.kind).collect();
        assert_eq!(kinds, [expected], "{found:?}");
        assert_eq!(found[0].name, name);
    }

    #[test]
    fn device_is_classified_by_path_name_and_model() {
        use LeafKind::*;
        let rotational = |value| [("queue/rotational", value)];
        check("pci0/ata1", "sda", &rotational("0"), LocalSsd);
        check("pci0/ata1", "sda", &rotational("1"), LocalRotational);
        check("pci0/virtio1", "vda", &rotational("1"), Unknown);
        check("pci0/host0/session1", "sda", &rotational("0"), Remote);
        check("pci0/rport-0:0-1", "sda", &rotational("0"), Remote);
        check("virtual", "rbd0", &rotational("0"), Remote);
        let nvme = |files: &[(&str, &str)], kind| check("pci0/nvme/nvme0", "nvme0n1", files, kind);
        nvme(&[("device/transport", "tcp")], Remote);
        nvme(&[("device/transport", "pcie")], LocalSsd);
        let model = |model| [("device/model", model), ("queue/rotational", "0")];
        check("pci0/host0", "sda", &model("PersistentDisk"), Remote);
        for (named, kind) in [
            ("Amazon Elastic Block Store", Remote),
            ("nvme_card-pd", Remote),
            ("nvme_card0", LocalEphemeral),
            ("Amazon EC2 NVMe Instance Storage", LocalEphemeral),
            ("MSFT NVMe Accelerator v1.0", Remote),
            ("Microsoft NVMe Direct Disk v2", LocalEphemeral),
            ("QEMU NVMe Ctrl", Unknown),
            ("SAMSUNG MZVL2512", LocalSsd),
        ] {
            nvme(&model(named), kind);
        }
        for (vendor, named, kind) in [
            ("HC", "Volume", Remote),
            ("DO", "Volume", Remote),
            ("Google", "PersistentDisk", Remote),
            ("Google", "EphemeralDisk", LocalEphemeral),
            ("Msft", "Virtual Disk", Unknown),
            ("VMware", "Virtual disk", Unknown),
        ] {
            let mut files = model(named).to_vec();
            files.push(("device/vendor", vendor));
            check("pci0/host0", "sda", &files, kind);
            check("pci0/virtio0/host0", "sda", &files, kind);
        }
    }

    #[test]
    fn rotational_flag_counts_only_for_a_directly_attached_disk() {
        for (flag, direct) in [("0", LeafKind::LocalSsd), ("1", LeafKind::LocalRotational)] {
            let model = |model| [("device/model", model), ("queue/rotational", flag)];
            check("pci0/host0/port-0:0/end_device-0:0", "sda", &model("SAS disk"), direct);
            check("pci0/host0", "sda", &model("PERC H730P"), LeafKind::Unknown);
            check("pci0/usb1/host0", "sda", &model("Card Reader"), LeafKind::Unknown);
            check("pci0/ata1", "sda", &model("VBOX HARDDISK"), LeafKind::Unknown);
            check("platform/mmc0", "mmcblk0", &model(""), LeafKind::MemoryCard);
        }
    }

    #[test]
    fn drbd_is_remote_although_it_has_a_local_disk() {
        check(
            "virtual",
            "drbd0",
            &[("slaves/nvme0n1/device/transport", "pcie")],
            LeafKind::Remote,
        );
    }

    #[test]
    fn multipath_nvme_disk_is_remote_if_any_controller_is() {
        let subsystem = "virtual/nvme-subsystem/nvme-subsys0";
        let local = ("device/nvme3/transport", "pcie");
        check(subsystem, "nvme0n1", &[local], LeafKind::LocalSsd);

        for transport in ["tcp", "rdma", "fc"] {
            let remote = ("device/nvme7/transport", transport);
            check(subsystem, "nvme0n1", &[local, remote], LeafKind::Remote);
        }
    }

    #[test]
    fn azure_temporary_disk_is_detected_by_symlink() {
        let root = sysfs("pci0/host0", "sdb", &[("device/model", "Virtual Disk")]);
        let mut found = leaves(root.path(), (8, 1));
        let dev = root.path().join("nodes");
        std::fs::create_dir_all(dev.join("disk/azure")).expect("directory");
        std::os::unix::fs::symlink("../../sdb", dev.join("disk/azure/resource")).expect("link");
        mark_temporary_disk(&dev, &mut found);
        assert_eq!(found[0].kind, LeafKind::LocalEphemeral);
        let mut other = leaves(root.path(), (8, 1));
        other[0].name = "sdc".to_owned();
        mark_temporary_disk(&dev, &mut other);
        assert_eq!(other[0].kind, LeafKind::Unknown);
    }

    #[test]
    fn active_scheduler_is_parsed_from_brackets() {
        let read = |text| {
            let root = sysfs("pci0/ata1", "sda", &[("queue/scheduler", text)]);
            leaves(root.path(), (8, 1))[0].scheduler.clone().expect("scheduler")
        };
        let found = read("none mq-deadline [bfq]");
        assert_eq!(found.active, "bfq");
        assert_eq!(found.available, ["none", "mq-deadline", "bfq"]);
        assert_eq!(read("none").active, "none");
    }

    #[test]
    fn stacked_devices_resolve_to_all_leaf_disks() {
        let root = sysfs("pci0/ata1", "sda", &[("queue/rotational", "0")]);
        let mapper = root.path().join("devices/virtual/block/dm-0");
        std::fs::create_dir_all(mapper.join("slaves")).expect("mapper");
        let remote = root.path().join("devices/virtual/block/nbd0");
        std::fs::create_dir_all(&remote).expect("remote");
        let disk = root.path().join("devices/pci0/ata1/block/sda/sda1");
        std::os::unix::fs::symlink(disk, mapper.join("slaves/sda1")).expect("link");
        std::os::unix::fs::symlink(remote, mapper.join("slaves/nbd0")).expect("link");
        std::os::unix::fs::symlink(&mapper, root.path().join("dev/block/253:0")).expect("link");
        let mut kinds: Vec<LeafKind> = leaves(root.path(), (253, 0)).iter().map(|leaf| leaf.kind).collect();
        kinds.sort();
        assert_eq!(kinds, [LeafKind::LocalSsd, LeafKind::Remote]);

        std::fs::create_dir(mapper.join("dm")).expect("mapper");
        std::fs::write(mapper.join("dm/uuid"), "CRYPT-LUKS2-00-x\n").expect("uuid");
        let found = leaves(root.path(), (253, 0));
        assert!(
            found.iter().all(|leaf| leaf.evidence.ends_with(", below dm-crypt")),
            "{found:?}"
        );
        std::fs::write(mapper.join("dm/uuid"), "mpath-3600\n").expect("uuid");
        let found = leaves(root.path(), (253, 0));
        assert_eq!((found.len(), found[0].kind), (1, LeafKind::Remote), "{found:?}");
    }

    fn link(sys: &Path, from: &str, to: &str) {
        let from = sys.join(from);
        std::fs::create_dir_all(from.parent().expect("parent")).expect("directory");
        std::os::unix::fs::symlink(sys.join(to), from).expect("link");
    }

    /// A sysfs with the volume `vg-data` of LVM, on LUKS, on a partition of an SSD. It also has the remote disk `nbd0`.
    fn encrypted_volume() -> tempfile::TempDir {
        let root = sysfs("pci0/ata1", "sda", &[("queue/rotational", "0")]);
        let sys = root.path();
        for (device, name, uuid, below) in [
            ("dm-0", "crypt", "CRYPT-LUKS2-00-crypt", "pci0/ata1/block/sda/sda1"),
            ("dm-1", "vg-data", "LVM-00", "virtual/block/dm-0"),
        ] {
            let dir = format!("devices/virtual/block/{device}");
            link(sys, &format!("{dir}/slaves/below"), &format!("devices/{below}"));
            link(sys, &format!("class/block/{device}"), &dir);
            let attributes = sys.join(dir).join("dm");
            std::fs::create_dir(&attributes).expect("directory");
            std::fs::write(attributes.join("name"), format!("{name}\n")).expect("name");
            std::fs::write(attributes.join("uuid"), uuid).expect("uuid");
        }
        std::fs::create_dir(sys.join("devices/virtual/block/nbd0")).expect("remote");
        root
    }

    #[test]
    fn btrfs_resolves_to_all_its_disks_through_lvm_and_luks() {
        use LeafKind::*;
        let root = encrypted_volume();
        let sys = root.path();
        let found = |source| btrfs_leaves(sys, Path::new(source), &DeviceStack::new());
        let kinds = |source| found(source).iter().map(|leaf| leaf.kind).collect::<Vec<_>>();

        // Without the list, the file system may have further devices.
        assert_eq!(kinds("/dev/mapper/vg-data"), [LocalSsd, Unknown]);

        link(sys, "fs/btrfs/0/devices/other", "devices/virtual/block/nbd0");
        link(sys, "fs/btrfs/1/devices/dm-1", "devices/virtual/block/dm-1");
        assert_eq!(kinds("/dev/mapper/vg-data"), [LocalSsd]);
        let disk = &found("/dev/mapper/vg-data")[0];
        assert_eq!(disk.name, "sda");
        assert!(disk.evidence.ends_with("below LVM, dm-crypt"), "{disk:?}");
        assert_eq!(kinds("/dev/dm-1"), [LocalSsd]);
        assert_eq!(kinds("/dev/mapper/missing"), []);

        link(sys, "fs/btrfs/1/devices/nbd0", "devices/virtual/block/nbd0");
        assert_eq!(kinds("/dev/mapper/vg-data"), [LocalSsd, Remote]);

        link(sys, "devices/virtual/block/dm-0/slaves/hidden", "nowhere");
        assert_eq!(kinds("/dev/mapper/vg-data"), [LocalSsd, Unknown, Remote]);
    }

    #[test]
    fn data_disk_is_found_by_its_link_before_it_is_mounted() {
        let root = encrypted_volume();
        let (sys, dev) = (root.path(), root.path().join("dev"));
        link(sys, "dev/disk/by-label/data", "dev/dm-1");
        let inspect = |node| inspect_data_disk(&dev.join(node), Path::new("/data"), sys, &dev);
        assert_eq!(inspect("disk/by-label/data").expect("found").leaves[0].name, "sda");
        assert!(inspect("disk/by-label/missing").is_err());
    }

    #[test]
    fn missing_path_uses_nearest_existing_ancestor() {
        let [path, sys, dev] = ["/proc/no/such", "/sys", "/dev"].map(Path::new);
        let found = inspect_storage(path, sys, dev).expect("proc");
        assert_eq!(found.filesystem, Filesystem::Other(0x9fa0));
    }
}
