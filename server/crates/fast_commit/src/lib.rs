//! Kernels 5.10 to 5.16 may lose synced data of a file that has grown, if ext4 has the feature `fast_commit` and
//! power is lost. No program can prevent that, but the operator can. The server's startup and `provision check` both
//! call [`affected`].

use std::fs;
use std::os::linux::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::sys::stat::{major, minor};

/// A file system that may lose synced data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Affected {
    /// The kernel's name of the block device.
    pub device: String,
    /// The kernel's release.
    pub kernel: String,
}

impl Affected {
    /// The two ways to make the file system safe.
    #[must_use]
    pub fn remedy(&self) -> String {
        format!(
            "use kernel 5.17 or newer, or unmount the file system and turn the feature off with: \
             tune2fs -O ^fast_commit /dev/{}",
            self.device
        )
    }
}

/// The file system of `path`, if it is affected. Call this after a sync on that file system, because the feature is
/// detected from the count of fast commits. It needs no privileges.
#[must_use]
pub fn affected(path: &Path) -> Option<Affected> {
    affected_below(path, Path::new("/"))
}

/// `root` contains `proc` and `sys`.
fn affected_below(path: &Path, root: &Path) -> Option<Affected> {
    let release = fs::read_to_string(root.join("proc/sys/kernel/osrelease")).ok()?;
    let release = release.trim();
    let device = device_of(path, root)?;
    let statistics = root.join("proc/fs/ext4").join(&device).join("fc_info");
    let is_affected = is_affected_kernel(release) && makes_fast_commits(&fs::read_to_string(statistics).ok()?);
    is_affected.then(|| Affected {
        device: device.display().to_string(),
        kernel: release.to_owned(),
    })
}

/// The kernel's name of the block device that holds `path`.
fn device_of(path: &Path, root: &Path) -> Option<PathBuf> {
    let device = fs::metadata(path).ok()?.st_dev();
    let link = format!("sys/dev/block/{}:{}", major(device), minor(device));
    let target = fs::read_link(root.join(link)).ok()?;
    target.file_name().map(PathBuf::from)
}

/// Whether this kernel release has the `fast_commit` bugs, which were introduced in 5.10 and fixed in 5.15.27 and 5.17.
/// Releases with a distribution's own numbering, such as 5.15.0-91, count as not fixed.
fn is_affected_kernel(release: &str) -> bool {
    let digits = release.split(|character: char| !character.is_ascii_digit());
    let mut numbers = digits.map(|digits| digits.parse::<u32>().ok());
    let mut next = || numbers.next().flatten();
    let version = (next(), next(), next());
    let (Some(major), Some(minor), patch) = version else {
        return false;
    };
    match (major, minor) {
        (5, 15) => patch.is_none_or(|patch| patch < 27),
        (5, 10..=16) => true,
        _ => false,
    }
}

/// Whether ext4 has counted any fast commits since the file system was mounted. Without `fast_commit`, the count is 0.
/// With that feature, every sync after a file has grown is a fast commit, unless ext4 falls back to a full commit.
fn makes_fast_commits(statistics: &str) -> bool {
    let counted = statistics.lines().find_map(|line| line.trim().strip_suffix(" commits"));
    counted.is_some_and(|count| count.parse::<u64>().is_ok_and(|count| count > 0))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// [D17]
    #[test]
    fn kernels_5_10_to_5_16_are_affected_unless_patched() {
        for release in [
            "5.10.0",
            "5.10.0-8-amd64",
            "5.10.234",
            "5.14",
            "5.15.26",
            "5.15.0-91-generic",
            "5.16.20-200.fc35.x86_64",
        ] {
            assert!(is_affected_kernel(release), "{release}");
        }
        for release in [
            "4.19.0-21-amd64",
            "5.4.0",
            "5.9.16",
            "5.15.27",
            "5.15.167.4-microsoft",
            "5.17.0-rc1",
            "6.1.0-10-amd64",
            "6.10.3",
            "15.10.0",
            "5",
            "",
            "odd",
            "99999999999.10.0",
        ] {
            assert!(!is_affected_kernel(release), "{release}");
        }
    }

    fn statistics(commits: &str) -> String {
        format!("fc stats:\n{commits} commits\n7 ineligible\n0 numblks\n0us avg_commit_time\nIneligible reasons:\n")
    }

    #[test]
    fn fast_commits_are_detected_from_counter() {
        assert!(makes_fast_commits(&statistics("1")));
        assert!(makes_fast_commits(&statistics("48213")));
        for none in [&statistics("0")[..], &statistics("-"), "", "7 ineligible\n"] {
            assert!(!makes_fast_commits(none), "{none}");
        }
    }

    /// A fake `proc` and `sys` whose only block device holds `path`.
    fn fake_root(path: &Path, release: &str, commits: &str) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        let dir = |name: &str| {
            let dir = root.path().join(name);
            fs::create_dir_all(&dir).unwrap();
            dir
        };
        let write = |parent, name, text: String| fs::write(dir(parent).join(name), text).unwrap();
        write("proc/sys/kernel", "osrelease", format!("{release}\n"));
        write("proc/fs/ext4/vdb1", "fc_info", statistics(commits));
        let device = fs::metadata(path).unwrap().st_dev();
        let link = format!("{}:{}", major(device), minor(device));
        let target = "../../devices/virtual/block/vdb/vdb1";
        symlink(target, dir("sys/dev/block").join(link)).unwrap();
        root
    }

    /// [D17]
    #[test]
    fn affected_file_system_is_reported_with_its_remedy() {
        let path = tempfile::tempdir().unwrap();
        let affected_with = |release, commits| {
            let root = fake_root(path.path(), release, commits);
            affected_below(path.path(), root.path())
        };
        let found = affected_with("5.10.0-8-amd64", "3").unwrap();
        assert_eq!(found.kernel, "5.10.0-8-amd64");
        assert!(found.remedy().ends_with("tune2fs -O ^fast_commit /dev/vdb1"));
        assert_eq!(affected_with("5.10.0-8-amd64", "0"), None, "feature is off");
        assert_eq!(affected_with("6.1.0-10-amd64", "3"), None, "kernel is fixed");

        let root = fake_root(path.path(), "5.10.0", "3");
        fs::remove_dir_all(root.path().join("sys")).unwrap();
        assert_eq!(affected_below(path.path(), root.path()), None, "no block device");
        assert_eq!(affected_below(Path::new("/absent"), root.path()), None);
    }
}
