//! The last step of an image build, run inside the guest: removes instance-specific state.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::{Child, HostError, file_error};
use crate::paths::{FIRST_BOOT_UNIT, SERVER_UNIT};

/// Created by the image builder on a tmpfs, so it vanishes at shutdown. Nothing is removed unless it exists.
const BAKE_MARK: &str = "/run/provision/bake";

/// Services to stop, if installed, because they would rewrite their state at shutdown.
const STOPPED: [&str; 2] = ["chrony.service", "systemd-random-seed.service"];
const UNIT_DIR: &str = "/usr/lib/systemd/system";
/// Cloud base images include cloud-init, which fetches keys and a hostname at first boot.
const CLOUD_INIT: &str = "/usr/bin/cloud-init";

/// Files and directories to remove.
const REMOVED: [&str; 10] = [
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
];

/// Directories whose files are removed. Subdirectories stay, because packages set their owners and modes.
const EMPTIED: [&str; 5] = [
    "/var/lib/apt/lists",
    "/var/cache/apt",
    "/var/cache/debconf",
    "/var/log",
    "/var/backups",
];

/// Directories that are emptied, except for the private directories of running services.
const SWEPT: [&str; 2] = ["/tmp", "/var/tmp"];
const HELD_BY_SERVICES: &str = "systemd-private-";

/// Removes instance-specific state from the guest being baked.
///
/// # Errors
/// When a removal fails, or the host is not being baked; in that case nothing is removed.
pub(crate) fn empty_baked_guest() -> Result<(), HostError> {
    if !Path::new(BAKE_MARK).exists() {
        return Err(HostError::NotBaked(BAKE_MARK));
    }
    let stopped = STOPPED.into_iter();
    Child::new("systemctl")
        .args(["--no-pager", "stop"])
        .args(stopped.filter(|unit| Path::new(UNIT_DIR).join(unit).exists()))
        .succeed()?;
    if Path::new(CLOUD_INIT).exists() {
        Child::new(CLOUD_INIT).args(["clean", "--logs"]).succeed()?;
    }
    // The host's identity must be set before its server starts.
    if Path::new(FIRST_BOOT_UNIT).exists() {
        Child::new("systemctl")
            .args(["--no-pager", "disable", SERVER_UNIT])
            .succeed()?;
    }
    // From here on the journal is kept in memory.
    Child::new("journalctl").arg("--relinquish-var").succeed()?;
    for path in REMOVED {
        remove(Path::new(path))?;
    }
    for home in names(Path::new("/home"))? {
        remove(&home.join(".ssh"))?;
    }
    for folder in EMPTIED {
        remove_files(Path::new(folder))?;
    }
    for entry in names(Path::new("/var/log/journal"))? {
        remove(&entry)?;
    }
    for folder in SWEPT {
        for path in names(Path::new(folder))? {
            let name = path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            if !name.starts_with(HELD_BY_SERVICES) {
                remove(&path)?;
            }
        }
    }
    for path in names(Path::new("/etc/ssh"))? {
        if path
            .file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with("ssh_host_"))
        {
            remove(&path)?;
        }
    }
    // Empty, not missing: a missing one means "first boot", and presets would undo what was
    // enabled.
    let machine_id = Path::new("/etc/machine-id");
    fs::write(machine_id, "").map_err(file_error("write", machine_id.display()))?;
    // Freed blocks become holes in the image.
    Child::new("fstrim").arg("/").succeed()?;
    Ok(())
}

fn names(folder: &Path) -> Result<Vec<PathBuf>, HostError> {
    match fs::read_dir(folder) {
        Ok(entries) => Ok(entries.flatten().map(|entry| entry.path()).collect()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(file_error("read", folder.display())(error)),
    }
}

fn remove_files(folder: &Path) -> Result<(), HostError> {
    for path in names(folder)? {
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
    let removed = match path.is_dir() && !path.is_symlink() {
        true => fs::remove_dir_all(path),
        false => fs::remove_file(path),
    };
    match removed {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(file_error("remove", path.display())(error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_that_is_not_being_baked_keeps_all_it_has() {
        assert!(
            !Path::new(BAKE_MARK).exists(),
            "tests do not run in a guest that is being baked"
        );
        assert!(matches!(empty_baked_guest(), Err(HostError::NotBaked(_))));
    }
}
