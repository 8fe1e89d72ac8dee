//! The dedicated data disk: formatted if it is blank and the configuration allows that, mounted before the data
//! directory is used, and grown after the disk has grown.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use provision_base::subprocess::Subprocess;

use super::partition::grow_partition;
use super::{HostError, Ownership, data_move, file_error, replace_file, systemd};
use crate::command::CommandError;
use crate::config::{DataDisk, Spec};
use crate::host::render::{RenderError, data_mount};
use crate::paths;

/// How many bytes at the start of a disk must be zero for it to count as blank. Every partition table, file system or
/// volume writes into this range.
const BLANK_CHECK_BYTES: u64 = 4 << 20;
/// The exit code of `blkid` if it recognises nothing.
const BLKID_FOUND_NOTHING: i32 = 2;
const GROW_FILE_SYSTEM: &str = "/usr/lib/systemd/systemd-growfs";

/// Mounts the configured data disk, if there is one.
///
/// # Errors
/// When the disk is missing and formatting is not allowed, or it would hide data. The server must not start without the
/// disk.
pub(crate) fn attach_data_disk(spec: &Spec) -> Result<(), CommandError> {
    let Some(disk) = &spec.data_disk else {
        return Ok(());
    };
    let (label, dir) = (&disk.label, &spec.data_dir);
    if data_move::pending(spec).is_some() {
        return Err(CommandError::refused(format!(
            "the data in {dir} is not on the disk {label} yet. To move it there: provision apply"
        )));
    }
    if !is_mount_point(dir.as_path()) {
        ensure_file_system(disk)?;
        return mount(spec, disk);
    }
    // After the next boot, the configured disk would take the place of the mounted one.
    let is_other_disk = !by_label(disk).exists() || is_data_disk_unmounted(spec);
    if is_other_disk && dir.as_path().join("member").exists() {
        return Err(CommandError::refused(format!(
            "the data in {dir} is on a mounted disk that is not {label}. To keep that disk, give it this label with e2label. To change disks, stop the server, copy the data to {label}, and unmount {dir}"
        )));
    }
    Ok(())
}

pub(super) fn is_mount_point(dir: &Path) -> bool {
    let findmnt = Subprocess::new("findmnt").arg("--mountpoint").arg(dir);
    findmnt.run().is_ok()
}

/// Formats the disk, unless a file system has its label.
pub(super) fn ensure_file_system(disk: &DataDisk) -> Result<(), CommandError> {
    if by_label(disk).exists() {
        return Ok(());
    }
    format_blank_disk(disk)
}

/// Installs and starts the mount unit. From then on the server's unit requires it.
pub(super) fn mount(spec: &Spec, disk: &DataDisk) -> Result<(), CommandError> {
    let refused = |error: RenderError| CommandError::failed(error.to_string());
    let (name, text) = data_mount(spec, disk).map_err(refused)?;
    let unit = Path::new(paths::UNIT_DIR).join(&name);
    replace_file(&unit, text.as_bytes(), Ownership::current_user(0o644))?;
    systemd::reload()?;
    Subprocess::new("systemctl").args(["start", &name]).run()?;
    Ok(())
}

/// Whether the configured data disk exists but is not mounted, so that it may hold a member's data.
pub(crate) fn is_data_disk_unmounted(spec: &Spec) -> bool {
    let device = |path: &Path| std::fs::metadata(path).ok();
    let disk = spec.data_disk.as_ref().and_then(|disk| device(&by_label(disk)));
    disk.is_some_and(|disk| device(spec.data_dir.as_path()).is_none_or(|dir| dir.dev() != disk.rdev()))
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

fn format_blank_disk(disk: &DataDisk) -> Result<(), CommandError> {
    let label = &disk.label;
    let missing = |why: String| CommandError::failed(format!("no disk has the label {label}: {why}"));
    let Some(device) = &disk.format_blank else {
        let why = "attach it, or set node.format_blank to a blank disk to have it formatted".to_owned();
        return Err(missing(why));
    };
    let device = device.as_path();
    if !device.exists() {
        return Err(missing(format!("{} does not exist either", device.display())));
    }
    if !is_blank(device)? {
        return Err(missing(format!(
            "{} is not blank and was not formatted; if you do not need its data: wipefs --all {0}, then blkdiscard --zeroout --length 4MiB {0}",
            device.display()
        )));
    }
    Subprocess::new("mkfs.ext4")
        .args(["-q", "-m", "0", "-L", label.as_str()])
        .arg(device)
        .run()?;
    Subprocess::new("udevadm")
        .args(["trigger", "--settle"])
        .arg(device)
        .run()?;
    Ok(())
}

/// Whether the device has no signature that `blkid` knows, and starts with zeros.
pub(crate) fn is_blank(device: &Path) -> Result<bool, HostError> {
    // A partition's entry in the partition table says nothing about the partition's contents, so `blkid` is told to
    // ignore the entry.
    let probe = Subprocess::new("blkid")
        .args(["-p", "--no-part-details"])
        .arg(device)
        .run_unchecked()?;
    if probe.status.code() != Some(BLKID_FOUND_NOTHING) {
        return Ok(false);
    }
    let mut start = Vec::new();
    File::open(device)
        .and_then(|disk| disk.take(BLANK_CHECK_BYTES).read_to_end(&mut start))
        .map_err(file_error("read", device.display()))?;
    Ok(!start.is_empty() && start.iter().all(|byte| *byte == 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_zeroed_disk_is_blank() {
        prerequisites::require!("blkid", "mkfs.ext4");
        let dir = tempfile::tempdir().expect("temporary directory");
        let disk = dir.path().join("disk");
        let size = 16 << 20;
        let file = File::create(&disk).expect("create");
        file.set_len(size).expect("resize");
        assert!(is_blank(&disk).expect("read"));
        // A disk with an unrecognised header is not blank.
        std::fs::write(&disk, "secret").expect("write");
        assert!(!is_blank(&disk).expect("read"));
        let file = File::create(&disk).expect("truncate");
        file.set_len(size).expect("resize");
        Subprocess::new("mkfs.ext4")
            .arg("-q")
            .arg(&disk)
            .run()
            .expect("a file system");
        assert!(!is_blank(&disk).expect("read"));
    }
}
