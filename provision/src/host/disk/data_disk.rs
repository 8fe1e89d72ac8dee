//! The dedicated data disk: formatted if it is blank and the configuration allows that, mounted before the data
//! directory is used, and grown after the disk has grown.

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use provision_base::subprocess::Subprocess;
use serde_json::json;

use super::data_content::lock_mounting;
use super::partition::grow_partition;
use super::{data_move, instance_disk};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{AbsolutePath, DataDisk, Spec};
use crate::desired::DirKind;
use crate::desired::render::data_mount;
use crate::host::{HostError, Ownership, file_error, replace_file, systemd};
use crate::paths;

/// How many bytes at the start of a disk must be zero for it to count as blank. Every partition table, file system or
/// volume writes into this range.
const BLANK_CHECK_BYTES: u64 = 4 << 20;
/// The exit code of `blkid` if it recognises nothing.
const BLKID_FOUND_NOTHING: i32 = 2;
const GROW_FILE_SYSTEM: &str = "/usr/lib/systemd/systemd-growfs";

/// A change of the data disk. None of them is rolled back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DiskStep {
    Format {
        device: AbsolutePath,
        disk: DataDisk,
    },
    Mount {
        disk: DataDisk,
        dir: AbsolutePath,
    },
    /// Stops the server, copies its data, and mounts the disk.
    MoveData {
        disk: DataDisk,
        dir: AbsolutePath,
    },
}

impl DiskStep {
    /// Returns the place of the old data, if the step has moved any.
    pub(crate) fn execute(&self, spec: &Spec) -> Result<Option<PathBuf>, CommandError> {
        match self {
            DiskStep::Format { device, disk } => format(spec, device, disk).map(|()| None),
            DiskStep::Mount { disk, .. } => mount(spec, disk).map(|()| None),
            DiskStep::MoveData { disk, .. } => data_move::run(spec, disk),
        }
    }

    pub(crate) fn to_json(&self) -> serde_json::Value {
        match self {
            DiskStep::Format { device, .. } => json!({ "action": "format-disk", "path": device.as_str() }),
            DiskStep::Mount { dir, .. } => json!({ "action": "mount-disk", "path": dir.as_str() }),
            DiskStep::MoveData { dir, .. } => json!({ "action": "move_data", "path": dir.as_str() }),
        }
    }
}

impl fmt::Display for DiskStep {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DiskStep::Format { device, disk } => write!(
                formatter,
                "format the blank disk {device} as ext4, with the label {}",
                disk.label
            ),
            DiskStep::Mount { disk, dir } => write!(formatter, "mount the disk {} at {dir}", disk.label),
            DiskStep::MoveData { disk, dir } => {
                write!(formatter, "stop the server, and copy {dir} to the disk {}", disk.label)
            }
        }
    }
}

/// The steps that put the data directory on the configured disk. [`check_data_disk`] says whether they are possible.
pub(crate) fn disk_steps(spec: &Spec) -> Vec<DiskStep> {
    let Some(disk) = &spec.data_disk else {
        return Vec::new();
    };
    let dir = spec.data_dir.clone();
    let last = if data_move::pending(spec).is_some() {
        DiskStep::MoveData {
            disk: disk.clone(),
            dir,
        }
    } else if is_mount_point(dir.as_path()) {
        return Vec::new();
    } else {
        DiskStep::Mount {
            disk: disk.clone(),
            dir,
        }
    };

    // A named device stays in the plan although it is not blank, and `check_data_disk` says so.
    let device = if by_label(disk).exists() {
        None
    } else if instance_disk::is_allowed(spec) {
        blank_device(spec, disk).ok()
    } else {
        disk.format_blank.clone()
    };
    let format = device.map(|device| DiskStep::Format {
        device,
        disk: disk.clone(),
    });
    format.into_iter().chain([last]).collect()
}

/// The device that [`disk_steps`] would put the data on, if there are any steps.
pub(crate) fn pending_data_device(spec: &Spec) -> Option<PathBuf> {
    Some(match disk_steps(spec).first()? {
        DiskStep::Format { device, .. } => device.as_path().to_owned(),
        DiskStep::Mount { disk, .. } | DiskStep::MoveData { disk, .. } => by_label(disk),
    })
}

/// Changes nothing.
///
/// # Errors
/// When the configured disk is missing and cannot be formatted, or it would hide data or other programs' files.
pub(crate) fn check_data_disk(spec: &Spec) -> Result<(), CommandError> {
    let Some(disk) = &spec.data_disk else {
        return Ok(());
    };
    let (label, dir) = (&disk.label, &spec.data_dir);

    if is_mount_point(dir.as_path()) {
        // After the next boot, the configured disk would take the place of the mounted one.
        let is_other_disk = !by_label(disk).exists() || is_data_disk_unmounted(spec);
        if is_other_disk && dir.as_path().join("member").exists() {
            let change = format!("to change disks, stop the server, copy the data to {label}, and unmount {dir}");
            return Err(
                CommandError::refused(format!("the data in {dir} is on a mounted disk that is not {label}"))
                    .hint(Hint::text("to keep that disk, give it this label with e2label"))
                    .hint(Hint::text(change)),
            );
        }
        return Ok(());
    }

    // A host that has used the disk must get it back, whatever was written below the mount point meanwhile.
    let (mount_unit, _) = data_mount(spec, disk)?;
    if !Path::new(paths::UNIT_DIR).join(mount_unit).exists() {
        let content = DirKind::Data.content(dir.as_path())?;
        if content.is_shared() {
            let names = content.foreign_names();
            return Err(CommandError::refused(format!(
                "the disk {label} would hide the files of other programs in {dir} ({names})"
            ))
            .hint(Hint::text(format!(
                "move them away, or set node.data_dir to a separate directory, such as \"{dir}/holdfast\""
            ))));
        }
    }

    if by_label(disk).exists() {
        return Ok(());
    }
    blank_device(spec, disk).map(drop)
}

/// Whether no disk has the label, and the settings allow to format one that is there.
pub(crate) fn can_format_data_disk(spec: &Spec) -> bool {
    spec.data_disk.as_ref().is_some_and(|disk| {
        !by_label(disk).exists() && !is_mount_point(spec.data_dir.as_path()) && blank_device(spec, disk).is_ok()
    })
}

/// The device that may be formatted if no disk has the label.
fn blank_device(spec: &Spec, disk: &DataDisk) -> Result<AbsolutePath, CommandError> {
    let missing = format!("no disk has the label {}", disk.label);
    if instance_disk::is_allowed(spec) {
        let search = instance_disk::search()?;
        let Some(device) = search.blank else {
            let lines = [
                vec![format!("{missing}, and the instance has no blank local disk")],
                search.skipped,
            ];
            return Err(CommandError::failed(lines.concat().join("\n")).hint(Hint::text(
                "use an instance with a local disk, or set node.format_blank to another blank disk",
            )));
        };
        return AbsolutePath::try_from(device.display().to_string()).map_err(CommandError::failed);
    }

    let Some(device) = &disk.format_blank else {
        return Err(CommandError::failed(missing).hint(Hint::text(
            "attach it, or set node.format_blank to a blank disk to have it formatted",
        )));
    };
    require_blank(device.as_path(), disk)?;
    Ok(device.clone())
}

/// Formats and mounts the data disk, for a command that may not stop the server to move its data.
///
/// # Errors
/// When the disk cannot be used. The server must not start without it.
pub(crate) fn attach_data_disk(spec: &Spec) -> Result<(), CommandError> {
    if let Some(disk) = data_move::pending(spec) {
        let cause = format!("the data in {} is not on the disk {} yet", spec.data_dir, disk.label);
        return Err(
            CommandError::refused(cause).hint(Hint::run("to move it there", shell_command!["provision", "apply"]))
        );
    }
    check_data_disk(spec)?;
    disk_steps(spec)
        .iter()
        .try_for_each(|step| step.execute(spec).map(drop))
}

pub(super) fn is_mount_point(dir: &Path) -> bool {
    let findmnt = Subprocess::new("findmnt").arg("--mountpoint").arg(dir);
    findmnt.run().is_ok()
}

/// Installs and starts the mount unit. From then on the server's unit requires it.
pub(super) fn mount(spec: &Spec, disk: &DataDisk) -> Result<(), CommandError> {
    let (name, text) = data_mount(spec, disk)?;
    let unit = Path::new(paths::UNIT_DIR).join(&name);
    let _lock = lock_mounting()?;
    replace_file(&unit, text.as_bytes(), Ownership::current_user(0o644))?;
    systemd::reload()?;
    systemd::control().args(["start", &name]).run()?;
    Ok(())
}

/// Whether the configured data disk exists but is not mounted, so that it may hold a member's data.
pub(crate) fn is_data_disk_unmounted(spec: &Spec) -> bool {
    let device = |path: &Path| std::fs::metadata(path).ok();
    let disk = spec.data_disk.as_ref().and_then(|disk| device(&by_label(disk)));
    disk.is_some_and(|disk| device(spec.data_dir.as_path()).is_none_or(|dir| dir.dev() != disk.rdev()))
}

pub(super) fn is_data_disk_mounted(spec: &Spec) -> bool {
    spec.data_disk.as_ref().is_some_and(|disk| by_label(disk).exists()) && !is_data_disk_unmounted(spec)
}

/// Grows the data partition, if there is one, and the file system to the size of the disk; both may be in use. Returns
/// a description of the changes.
///
/// # Errors
/// When the partition or the file system cannot be grown.
pub(crate) fn grow_data_disk(spec: &Spec, disk: &DataDisk) -> Result<String, HostError> {
    let device = by_label(disk);
    let device = device.canonicalize().map_err(file_error("find", device.display()))?;
    let partition = if grow_partition(&device)? {
        format!("{} was grown to the size of its disk; ", device.display())
    } else {
        String::new()
    };
    let grown = Subprocess::new(GROW_FILE_SYSTEM).arg(spec.data_dir.as_str()).run()?;
    Ok(format!("{partition}{}", grown.message()))
}

pub(super) fn by_label(disk: &DataDisk) -> PathBuf {
    Path::new("/dev/disk/by-label").join(disk.label.as_str())
}

fn require_blank(device: &Path, disk: &DataDisk) -> Result<(), CommandError> {
    let path = device.display();
    let missing = |why: &str| CommandError::failed(format!("no disk has the label {}: {path} {why}", disk.label));
    if !device.exists() {
        return Err(missing("does not exist either").hint(Hint::text(
            "attach the disk, or set node.format_blank to the blank disk that replaces it",
        )));
    }
    if content_of(device)? != Content::Zeros {
        return Err(missing("is not blank and was not formatted")
            .hint(Hint::run(
                "if you do not need its data",
                shell_command!["wipefs", "--all", path],
            ))
            .hint(Hint::run(
                "and then",
                shell_command!["blkdiscard", "--zeroout", "--length", "4MiB", path],
            )));
    }
    Ok(())
}

fn format(spec: &Spec, device: &AbsolutePath, disk: &DataDisk) -> Result<(), CommandError> {
    if blank_device(spec, disk)? != *device {
        let cause = format!("the disks have changed since the plan was made, so {device} was not formatted");
        return Err(CommandError::failed(cause).hint(Hint::text("run the command again")));
    }

    let device = device.as_path();
    Subprocess::new("mkfs.ext4")
        .args(["-q", "-m", "0", "-L", disk.label.as_str()])
        .arg(device)
        .run()?;
    Subprocess::new("udevadm")
        .args(["trigger", "--settle"])
        .arg(device)
        .run()?;
    Ok(())
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Content {
    /// What `blkid` prints. Empty if it has found several signatures, or has failed.
    Signature(String),
    /// It has no signature that `blkid` knows, but does not start with zeros.
    Unrecognized,
    Zeros,
}

pub(super) fn content_of(device: &Path) -> Result<Content, HostError> {
    // A partition's entry in the partition table says nothing about the partition's contents, so `blkid` is told to
    // ignore the entry.
    let probe = Subprocess::new("blkid")
        .args(["-p", "--no-part-details"])
        .arg(device)
        .run_unchecked()?;
    if probe.status.code() != Some(BLKID_FOUND_NOTHING) {
        return Ok(Content::Signature(probe.text()));
    }
    let mut start = Vec::new();
    File::open(device)
        .and_then(|disk| disk.take(BLANK_CHECK_BYTES).read_to_end(&mut start))
        .map_err(file_error("read", device.display()))?;
    let has_zeros = !start.is_empty() && start.iter().all(|byte| *byte == 0);
    Ok(if has_zeros {
        Content::Zeros
    } else {
        Content::Unrecognized
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs blkid and mkfs.ext4"]
    fn zeros_unknown_bytes_and_signatures_are_told_apart() {
        prerequisites::require!("blkid", "mkfs.ext4");
        let dir = tempfile::tempdir().expect("temporary directory");
        let disk = dir.path().join("disk");
        let size = 16 << 20;
        let file = File::create(&disk).expect("create");
        file.set_len(size).expect("resize");
        assert_eq!(content_of(&disk).expect("read"), Content::Zeros);
        std::fs::write(&disk, "secret").expect("write");
        assert_eq!(content_of(&disk).expect("read"), Content::Unrecognized);
        let file = File::create(&disk).expect("truncate");
        file.set_len(size).expect("resize");
        Subprocess::new("mkfs.ext4")
            .arg("-q")
            .arg(&disk)
            .run()
            .expect("a file system");
        assert!(matches!(content_of(&disk), Ok(Content::Signature(tags)) if tags.contains("ext4")));
    }
}
