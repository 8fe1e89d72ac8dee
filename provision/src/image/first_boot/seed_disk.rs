//! A seed disk ("NoCloud"), with which virtual machine managers pass a host its identity at the first boot. Its file
//! system has the label `cidata`.

use std::path::{Path, PathBuf};

use provision_base::subprocess::Subprocess;

use crate::host::{HostError, file_error};

/// The file system label, in the spellings that tools for ISO images and for FAT write.
const LABELS: [&str; 2] = ["cidata", "CIDATA"];
const MOUNT_POINT: &str = "/run/provision/seed";
/// The size limit for a file on the seed disk.
const FILE_BYTES_MAX: u64 = 256 << 10;

/// The contents of the files `names` on the seed disk, in the same order; `None` without a seed disk.
///
/// # Errors
/// When the seed disk cannot be mounted or read.
pub(crate) fn read_seed<const COUNT: usize>(
    names: [&str; COUNT],
) -> Result<Option<[Option<String>; COUNT]>, HostError> {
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
) -> Result<[Option<String>; COUNT], HostError> {
    let dir = Path::new(MOUNT_POINT);
    std::fs::create_dir_all(dir).map_err(file_error("create", dir.display()))?;
    Subprocess::new("mount")
        .args(["-o", "ro,nosuid,nodev,noexec"])
        .args([device, dir])
        .run()?;
    let texts = names.map(|name| read(&dir.join(name)));
    Subprocess::new("umount").arg(dir).run()?;
    let mut found = [const { None }; COUNT];
    for (slot, text) in found.iter_mut().zip(texts) {
        *slot = text?;
    }
    Ok(found)
}

fn read(path: &Path) -> Result<Option<String>, HostError> {
    match std::fs::metadata(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Ok(metadata) if metadata.len() > FILE_BYTES_MAX => {
            let error = std::io::Error::other("it is longer than 256 KiB");
            return Err(file_error("read", path.display())(error));
        }
        _ => {}
    }
    // cloud-init also accepts compressed data.
    std::fs::read(path)
        .map(|bytes| Some(String::from_utf8_lossy(&bytes).into_owned()))
        .map_err(file_error("read", path.display()))
}
