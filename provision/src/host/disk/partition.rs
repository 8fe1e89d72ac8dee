//! Grows a partition to the end of its disk while it is in use.

use std::ffi::OsString;
use std::path::Path;

use provision_base::subprocess::Subprocess;

use crate::host::{HostError, file_error};

/// Block devices in sysfs.
const BLOCK_DEVICES: &str = "/sys/class/block";
/// The unit in which the kernel reports sizes, regardless of the disk's actual sector size.
const SECTOR_BYTES: u64 = 512;
/// The minimum free space after a partition that is worth growing into. Smaller gaps are normal, because of alignment
/// and the backup partition table.
const FREE_BYTES_MIN: u64 = 2 << 20;

/// The last partition of a disk, with free space after it.
#[derive(Debug, PartialEq, Eq)]
struct GrowablePartition {
    /// The disk's name in `/dev`.
    disk: OsString,
    /// The partition's number in the partition table.
    number: u32,
}

/// Grows `device` to the end of its disk if it is a partition with only free space after it. Returns whether it grew.
///
/// # Errors
/// When the partition table cannot be written.
pub(super) fn grow_partition(device: &Path) -> Result<bool, HostError> {
    let sysfs_dir = Path::new(BLOCK_DEVICES).join(device.file_name().unwrap_or_default());
    let Some(GrowablePartition { disk, number }) = find_growable(&sysfs_dir)? else {
        return Ok(false);
    };
    let disk = Path::new("/dev").join(disk);
    let number = number.to_string();
    // The kernel does not reread the partition table while partitions are in use, so partx tells the kernel the new
    // size.
    Subprocess::new("sfdisk")
        .args(["--quiet", "--no-reread", "--force", "-N", &number])
        .arg(&disk)
        .input(", +\n")
        .run()?;
    Subprocess::new("partx")
        .args(["--update", "--nr", &number])
        .arg(&disk)
        .run()?;
    Ok(true)
}

/// Reads the partition from its directory in sysfs; `None` if it cannot grow.
fn find_growable(sysfs_dir: &Path) -> Result<Option<GrowablePartition>, HostError> {
    if !sysfs_dir.join("partition").exists() {
        return Ok(None);
    }
    let own = sysfs_dir
        .canonicalize()
        .map_err(file_error("find", sysfs_dir.display()))?;
    let disk = own.parent().unwrap_or(Path::new("/"));
    let start: u64 = read_number(&own.join("start"))?;
    let end = start + read_number::<u64>(&own.join("size"))?;
    let siblings = std::fs::read_dir(disk).map_err(file_error("read", disk.display()))?;
    for sibling in siblings.filter_map(Result::ok) {
        let sibling = sibling.path();
        if sibling.join("partition").exists() && read_number::<u64>(&sibling.join("start"))? > start {
            return Ok(None);
        }
    }
    let free_bytes = read_number::<u64>(&disk.join("size"))?.saturating_sub(end) * SECTOR_BYTES;
    Ok((free_bytes >= FREE_BYTES_MIN).then_some(GrowablePartition {
        disk: disk.file_name().unwrap_or_default().to_owned(),
        number: read_number(&own.join("partition"))?,
    }))
}

fn read_number<N: std::str::FromStr>(path: &Path) -> Result<N, HostError> {
    let text = std::fs::read_to_string(path).map_err(file_error("read", path.display()))?;
    text.trim().parse().map_err(|_| {
        let what = std::io::Error::other(format!("unexpected content {:?}", text.trim()));
        file_error("parse", path.display())(what)
    })
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    /// A disk of 100 MiB in sysfs, with partitions given by number, start and size in MiB.
    fn disk(partitions: &[(u32, u64, u64)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("temporary directory");
        let disk = dir.path().join("vdb");
        let sectors = |mebibytes: u64| format!("{}\n", (mebibytes << 20) / SECTOR_BYTES);
        let write = |path: PathBuf, text: String| {
            std::fs::create_dir_all(path.parent().expect("a directory")).expect("made");
            std::fs::write(path, text).expect("written");
        };
        write(disk.join("size"), sectors(100));
        write(disk.join("queue/rotational"), "0\n".to_owned());
        for (number, start, size) in partitions {
            let own = disk.join(format!("vdb{number}"));
            write(own.join("partition"), format!("{number}\n"));
            write(own.join("start"), sectors(*start));
            write(own.join("size"), sectors(*size));
        }
        dir
    }

    #[test]
    fn last_partition_grows_into_free_space() {
        let grows = |partitions: &[(u32, u64, u64)], name: &str| {
            let dir = disk(partitions);
            let found = find_growable(&dir.path().join("vdb").join(name)).expect("readable");
            found.map(|growing| growing.number)
        };
        assert_eq!(grows(&[(1, 1, 49)], "vdb1"), Some(1));
        assert_eq!(grows(&[(1, 1, 98)], "vdb1"), None);
        // Partition numbers need not follow the order of the partitions on disk.
        assert_eq!(grows(&[(1, 50, 20), (2, 1, 49)], "vdb1"), Some(1));
        assert_eq!(grows(&[(1, 50, 20), (2, 1, 49)], "vdb2"), None);
        // A whole disk is not a partition, so there is nothing to grow.
        assert_eq!(grows(&[], ""), None);
    }
}
