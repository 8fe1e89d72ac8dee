//! The last step of an image build, run inside the guest: removes instance-specific state.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use provision_base::subprocess::Subprocess;

use crate::host::{HostError, file_error};
use crate::paths::{FIRST_BOOT_UNIT, SERVER_UNIT};
use crate::setup::first_boot_state;

/// The image builder creates this file on a tmpfs, so the file vanishes at shutdown. Sysprep removes nothing unless the
/// file exists.
const BAKE_MARKER: &str = "/run/provision/bake";

/// Services to stop, if installed, because they would rewrite their state at shutdown.
const UNITS_TO_STOP: [&str; 2] = ["chrony.service", "systemd-random-seed.service"];
const UNIT_DIR: &str = "/usr/lib/systemd/system";
/// Cloud base images include cloud-init, which fetches keys and a hostname at first boot.
const CLOUD_INIT: &str = "/usr/bin/cloud-init";
/// Exists if cloud-init has run.
const CLOUD_INIT_INSTANCES: &str = "/var/lib/cloud/instances";

/// Files and directories to remove.
const PATHS_TO_REMOVE: [&str; 12] = [
    "/root/.ssh",
    "/root/.bash_history",
    "/root/.cache",
    "/root/.lesshst",
    "/var/lib/dbus/machine-id",
    "/var/lib/systemd/credential.secret",
    "/var/lib/systemd/random-seed",
    "/var/lib/systemd/timers",
    "/var/lib/chrony/drift",
    "/etc/.pwd.lock",
    // This cache has the inode numbers and times of this build.
    "/var/cache/ldconfig/aux-cache",
    "/var/lib/wtmpdb/wtmp.db",
];

/// Directories whose files are removed. Subdirectories stay, because packages set their owners and modes.
const DIRS_TO_STRIP: [&str; 5] = [
    "/var/lib/apt/lists",
    "/var/cache/apt",
    "/var/cache/debconf",
    "/var/log",
    "/var/backups",
];

/// Directories that are emptied, except for the private directories of running services.
const TEMP_DIRS: [&str; 2] = ["/tmp", "/var/tmp"];
const PRIVATE_TMP_PREFIX: &str = "systemd-private-";

/// Removes instance-specific state from the guest being baked.
///
/// # Errors
/// When a removal fails, or the host is not being baked. In the latter case nothing is removed.
pub(crate) fn generalize_guest() -> Result<(), HostError> {
    if !Path::new(BAKE_MARKER).exists() {
        return Err(HostError::NotBaked(BAKE_MARKER));
    }
    let stopped = UNITS_TO_STOP.into_iter();
    Subprocess::new("systemctl")
        .args(["--no-pager", "stop"])
        .args(stopped.filter(|unit| Path::new(UNIT_DIR).join(unit).exists()))
        .run()?;
    if Path::new(CLOUD_INIT_INSTANCES).exists() {
        Subprocess::new(CLOUD_INIT).args(["clean", "--logs"]).run()?;
    }
    // The host's identity must be set before its server starts.
    if Path::new(FIRST_BOOT_UNIT).exists() {
        Subprocess::new("systemctl")
            .args(["--no-pager", "disable", SERVER_UNIT])
            .run()?;
        first_boot_state::mark_baked().map_err(HostError::Other)?;
    }
    // From here on the journal is kept in memory.
    Subprocess::new("journalctl").arg("--relinquish-var").run()?;
    for path in PATHS_TO_REMOVE {
        remove(Path::new(path))?;
    }
    for home in list_dir(Path::new("/home"))? {
        remove(&home.join(".ssh"))?;
    }
    for dir in DIRS_TO_STRIP {
        remove_files(Path::new(dir))?;
    }
    for entry in list_dir(Path::new("/var/log/journal"))? {
        remove(&entry)?;
    }
    for dir in TEMP_DIRS {
        for path in list_dir(Path::new(dir))? {
            if !name_starts_with(&path, PRIVATE_TMP_PREFIX) {
                remove(&path)?;
            }
        }
    }
    for path in list_dir(Path::new("/etc/ssh"))? {
        if name_starts_with(&path, "ssh_host_") {
            remove(&path)?;
        }
    }
    // Truncate the machine-id instead of removing it: a missing file means "first boot", and presets would then
    // override the enabled units.
    let machine_id = Path::new("/etc/machine-id");
    fs::write(machine_id, "").map_err(file_error("write", machine_id.display()))?;
    // Trim the file system, so that freed blocks become holes in the image file. Amazon's EBS cannot be trimmed.
    Subprocess::new("fstrim").args(["--quiet-unsupported", "/"]).run()?;
    Ok(())
}

fn name_starts_with(path: &Path, prefix: &str) -> bool {
    let name = path.file_name().unwrap_or_default();
    name.to_string_lossy().starts_with(prefix)
}

fn list_dir(dir: &Path) -> Result<Vec<PathBuf>, HostError> {
    match fs::read_dir(dir) {
        Ok(entries) => Ok(entries.flatten().map(|entry| entry.path()).collect()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(file_error("read", dir.display())(error)),
    }
}

fn remove_files(dir: &Path) -> Result<(), HostError> {
    for path in list_dir(dir)? {
        if path.is_dir() && !path.is_symlink() {
            remove_files(&path)?;
        } else {
            remove(&path)?;
        }
    }
    Ok(())
}

/// Removes a file or a directory tree, if it exists.
fn remove(path: &Path) -> Result<(), HostError> {
    let removed = if path.is_dir() && !path.is_symlink() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    };
    match removed {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(file_error("remove", path.display())(error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sysprep_refuses_to_run_outside_an_image_build() {
        assert!(
            !Path::new(BAKE_MARKER).exists(),
            "tests do not run in a guest that is being baked"
        );
        assert!(matches!(generalize_guest(), Err(HostError::NotBaked(_))));
    }
}
