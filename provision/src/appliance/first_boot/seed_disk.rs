//! A seed disk ("NoCloud"), with which virtual machine managers pass a host its identity at the first boot. Its file
//! system has the label `cidata`.

use std::path::{Path, PathBuf};

use provision_base::subprocess::Subprocess;

use super::inputs::read_seed_file;
use crate::host::{HostError, file_error};

/// The file system label, in the spellings that tools for ISO images and for FAT write.
const LABELS: [&str; 2] = ["cidata", "CIDATA"];
const MOUNT_POINT: &str = "/run/provision/seed";

/// The contents of the files `names` on the seed disk, in the same order; `None` without a seed disk.
///
/// # Errors
/// When the seed disk cannot be mounted or read.
pub(crate) fn read_seed<const COUNT: usize>(
    names: [&str; COUNT],
) -> Result<Option<[Option<Vec<u8>>; COUNT]>, HostError> {
    // During boot, the links to disks may not exist yet, so wait for udev first.
    let _ = Subprocess::new("udevadm")
        .args(["settle", "--timeout=30"])
        .run_unchecked();
    find_device().map(|device| read_files(&device, names)).transpose()
}

/// The seed disk, if udev has found one so far.
pub(super) fn find_device() -> Option<PathBuf> {
    let by_label = LABELS.map(|label| PathBuf::from("/dev/disk/by-label").join(label));
    by_label.into_iter().find(|device| device.exists())
}

pub(super) fn read_files<const COUNT: usize>(
    device: &Path,
    names: [&str; COUNT],
) -> Result<[Option<Vec<u8>>; COUNT], HostError> {
    let dir = Path::new(MOUNT_POINT);
    std::fs::create_dir_all(dir).map_err(file_error("create", dir.display()))?;
    Subprocess::new("mount")
        .args(["-o", "ro,nosuid,nodev,noexec"])
        .args([device, dir])
        .run()?;
    let contents = names.map(|name| read_seed_file(&dir.join(name)));
    Subprocess::new("umount").arg(dir).run()?;
    let mut found = [const { None }; COUNT];
    for (slot, content) in found.iter_mut().zip(contents) {
        *slot = content?;
    }
    Ok(found)
}
