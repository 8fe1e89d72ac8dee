//! Inspects an image without booting it: debugfs reads the root file system at its offset in the disk.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use ext4_view::Ext4;
use provision_base::output::print_stderr;
use provision_base::subprocess::Subprocess;
use serde_json::Value;

use crate::artifacts::content::PartitionReader;
use crate::base::SECTOR_BYTES;
use crate::support::error::{ImageError, file_error};
use crate::support::remove::remove;
use provision_base::checks::{Entry, FileSystemView};

const OS_RELEASE: &str = "/usr/lib/os-release";

/// An image's root file system. The unpacked copy is deleted on drop.
pub(crate) struct OfflineImage {
    raw: PathBuf,
    root_offset_bytes: u64,
    users: BTreeMap<u32, String>,
    groups: BTreeMap<u32, String>,
}

impl OfflineImage {
    /// Unpacks an image into `work`, which needs enough space for the image's content.
    pub(crate) fn open(image: &Path, work: &Path) -> Result<Self, ImageError> {
        let raw = work.join("sealed.raw");
        Subprocess::new("qemu-img")
            .args(["convert", "-O", "raw"])
            .arg(image)
            .arg(&raw)
            .run()?;
        let table = Subprocess::new("sfdisk").arg("--json").arg(&raw).run()?.text();
        let root_offset_bytes = root_start(&table).ok_or_else(|| {
            let message = "has no partition called root: it was not made by `provision image base`";
            ImageError::invalid(image, message)
        })? * SECTOR_BYTES;
        let mut sealed = Self {
            raw,
            root_offset_bytes,
            users: BTreeMap::new(),
            groups: BTreeMap::new(),
        };
        sealed.users = names_by_id(&sealed.read_text("/etc/passwd")?);
        sealed.groups = names_by_id(&sealed.read_text("/etc/group")?);
        Ok(sealed)
    }

    /// The text of a file in the image; empty if it does not exist.
    pub(crate) fn read_text(&self, path: &str) -> Result<String, ImageError> {
        let outcome = self.debugfs(&format!("cat \"{path}\""))?;
        Ok(String::from_utf8_lossy(&outcome).into_owned())
    }

    /// The code name of the Debian release.
    pub(crate) fn suite(&self) -> Result<String, ImageError> {
        let release = self.read_text(OS_RELEASE)?;
        let suite = release.lines().find_map(|line| line.strip_prefix("VERSION_CODENAME="));
        let missing = || ImageError::description(format!("{OS_RELEASE} of the image"), "has no VERSION_CODENAME");
        suite.map(str::to_owned).ok_or_else(missing)
    }

    /// Extracts the kernel, for the KVM probe.
    pub(crate) fn extract_kernel(&self, to: &Path) -> Result<Option<PathBuf>, ImageError> {
        self.extract_boot_file("vmlinuz", to)
    }

    /// Copies the file in `/boot` whose name starts with `prefix` into the directory `to`.
    pub(crate) fn extract_boot_file(&self, prefix: &str, to: &Path) -> Result<Option<PathBuf>, ImageError> {
        let dir = self.list("/boot")?;
        let Some((name, _)) = dir.iter().find(|(name, _)| name.starts_with(prefix)) else {
            return Ok(None);
        };
        let copy = to.join(prefix);
        self.debugfs(&format!("dump \"/boot/{name}\" \"{}\"", copy.display()))?;
        Ok(Some(copy))
    }

    /// Copies a binary from `/usr/bin` into the directory `to`.
    pub(crate) fn extract_program(&self, name: &str, to: &Path) -> Result<PathBuf, ImageError> {
        let copy = to.join(name);
        // debugfs exits with 0 even if it fails, so an earlier copy must not remain.
        remove(&copy)?;
        self.debugfs(&format!("dump \"/usr/bin/{name}\" \"{}\"", copy.display()))?;
        fs::set_permissions(&copy, fs::Permissions::from_mode(0o755))
            .map_err(file_error("extract from the image", &copy))?;
        Ok(copy)
    }

    /// The virtual size of the disk.
    pub(crate) fn disk_bytes(&self) -> Result<u64, ImageError> {
        let metadata = fs::metadata(&self.raw).map_err(file_error("look at", &self.raw))?;
        Ok(metadata.len())
    }

    /// Opens the root file system for in-process reading.
    pub(crate) fn file_system(&self) -> Result<Ext4, ImageError> {
        let disk = File::open(&self.raw).map_err(file_error("open", &self.raw))?;
        let offset_bytes = self.root_offset_bytes;
        Ext4::load(Box::new(PartitionReader { disk, offset_bytes }))
            .map_err(|error| file_error("read the file system of", &self.raw)(error.into()))
    }

    fn list(&self, dir: &str) -> Result<Vec<(String, Entry)>, ImageError> {
        let listing = self.debugfs(&format!("ls -p \"{dir}\""))?;
        let listing = String::from_utf8_lossy(&listing);
        Ok(listing
            .lines()
            .filter_map(|line| self.parse_listing_line(line))
            .collect())
    }

    /// Parses a line of `ls -p`, which has the form `/inode/mode/user/group/name/size/` with the mode in octal.
    fn parse_listing_line(&self, line: &str) -> Option<(String, Entry)> {
        let fields: Vec<&str> = line.split('/').collect();
        let [_, _, mode, user, group, name, size, ..] = fields[..] else {
            return None;
        };
        if name == "." || name == ".." || name.is_empty() {
            return None;
        }
        let (user, group): (u32, u32) = (user.parse().ok()?, group.parse().ok()?);
        let named = |names: &BTreeMap<u32, String>, id: u32| names.get(&id).cloned().unwrap_or_else(|| id.to_string());
        let entry = Entry {
            mode: u32::from_str_radix(mode, 8).ok()?,
            owner: format!("{}:{}", named(&self.users, user), named(&self.groups, group)),
            // debugfs lists no size for directories.
            bytes: size.parse().unwrap_or(0),
        };
        Some((name.to_owned(), entry))
    }

    fn debugfs(&self, request: &str) -> Result<Vec<u8>, ImageError> {
        let device = format!("{}?offset={}", self.raw.display(), self.root_offset_bytes);
        Ok(Subprocess::new("debugfs")
            .arg("-R")
            .arg(request)
            .arg(device)
            .run()?
            .stdout)
    }
}

impl FileSystemView for OfflineImage {
    fn entry(&self, path: &str) -> io::Result<Option<Entry>> {
        let Some((dir, name)) = path.rsplit_once('/') else {
            return Err(io::Error::other(format!("{path} is not an absolute path")));
        };
        let dir = if dir.is_empty() { "/" } else { dir };
        let entries = self.list(dir).map_err(io::Error::other)?;
        Ok(entries
            .into_iter()
            .find(|(found, _)| found == name)
            .map(|(_, entry)| entry))
    }

    fn names(&self, dir: &str) -> io::Result<Vec<String>> {
        let entries = self.list(dir).map_err(io::Error::other)?;
        Ok(entries.into_iter().map(|(name, _)| name).collect())
    }
}

impl Drop for OfflineImage {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.raw).map_err(file_error("remove", &self.raw)) {
            print_stderr(&error.to_string());
        }
    }
}

fn root_start(table: &str) -> Option<u64> {
    let table: Value = serde_json::from_str(table).ok()?;
    let partitions = table["partitiontable"]["partitions"].as_array()?;
    partitions.iter().find(|partition| partition["name"] == "root")?["start"].as_u64()
}

/// Parses the names by ID from a file like /etc/passwd: `name:x:id:…`.
fn names_by_id(text: &str) -> BTreeMap<u32, String> {
    let pair = |line: &str| {
        let fields: Vec<&str> = line.split(':').collect();
        Some((fields.get(2)?.parse().ok()?, (*fields.first()?).to_owned()))
    };
    text.lines().filter_map(pair).collect()
}

/// Creates a disk image with `tree` as its root file system, for tests.
#[cfg(test)]
pub(crate) fn make_test_image(tree: &Path, image: &Path) {
    let layout = crate::base::Layout::for_disk_size(1 << 30);
    let disk = fs::File::create(image).expect("it can be made");
    disk.set_len(1 << 30).expect("it can grow");
    let offset = layout.root.offset_bytes();
    Subprocess::new("mke2fs")
        .args(["-q", "-F", "-t", "ext4", "-E", &format!("offset={offset}"), "-d"])
        .arg(tree)
        .arg(image)
        .arg("100M")
        .run()
        .expect("mke2fs runs");
    let script = format!("label: gpt\nstart={}, name=root\n", offset / SECTOR_BYTES);
    Subprocess::new("sfdisk")
        .arg("--quiet")
        .arg(image)
        .input(script)
        .run()
        .expect("sfdisk runs");
}

#[cfg(test)]
mod tests {
    use super::*;
    use provision_base::checks::Checks;

    /// The paths, owners and modes of files in a small image are read back unchanged.
    #[test]
    #[ignore = "needs mke2fs, debugfs and other programs"]
    fn image_files_are_readable_without_booting() {
        prerequisites::require!("mke2fs", "debugfs", "sfdisk", "qemu-img");
        let dir = tempfile::tempdir().expect("a directory can be made");
        let tree = dir.path().join("tree");
        for (path, text) in [
            ("etc/passwd", "root:x:0:0::/root:/bin/sh\n"),
            ("etc/group", "root:x:0:\n"),
            ("etc/machine-id", ""),
            ("boot/vmlinuz-1", "kernel"),
        ] {
            let path = tree.join(path);
            fs::create_dir_all(path.parent().expect("it has one")).expect("it can be made");
            fs::write(path, text).expect("it can be written");
        }
        fs::create_dir_all(tree.join("var/empty")).expect("it can be made");
        let image = dir.path().join("image.raw");
        make_test_image(&tree, &image);

        let sealed = OfflineImage::open(&image, dir.path()).expect("it is an image");
        let checks = Checks::parse(
            "[[sealed]]\nfile = '/etc/machine-id'\nempty = true\n\
             [[sealed]]\nfile = '/etc/passwd'\nempty = false\n\
             [[sealed]]\nfolder = '/var/empty'\nempty = true\n\
             [[sealed]]\nabsent = '/etc/hostname'\n",
        )
        .expect("they are right");
        for check in &checks.sealed {
            let verdict = check.evaluate(&sealed);
            assert!(verdict.passed, "{verdict:?}");
        }
        let wrong = Checks::parse(
            "[[sealed]]\nfile = '/etc/passwd'\nempty = true\n\
             [[sealed]]\nabsent = '/boot/vmlinuz-1'\n\
             [[sealed]]\nfolder = '/boot'\nwithout_prefix = 'vmlinuz'\n",
        )
        .expect("they are right");
        for check in &wrong.sealed {
            assert!(!check.evaluate(&sealed).passed, "{check:?}");
        }
        let kernel = sealed
            .extract_kernel(dir.path())
            .expect("it can be read")
            .expect("it is there");
        assert_eq!(fs::read_to_string(kernel).expect("it can be read"), "kernel");
    }
}
