//! The last step of an image build, run inside the guest: removes instance-specific state.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use provision_base::subprocess::Subprocess;
use serde_json::json;

use super::user_data::has_cloud_init;
use crate::appliance::first_boot::hostname::reset_host_name;
use crate::host::records::commands;
use crate::host::systemd;
use crate::host::{HostError, file_error};
use crate::output::{Output, StepStatus};
use crate::paths::{CLOUD_INIT, PROVISION_DIR, SEED_FQDN, SERVER_UNIT};
use crate::setup::first_boot_state;

const PHASE: &str = "sysprep";

/// Services to stop, if installed, because they would rewrite their state at shutdown.
const UNITS_TO_STOP: [&str; 2] = ["chrony.service", "systemd-random-seed.service"];
const UNIT_DIR: &str = "/usr/lib/systemd/system";
/// Exists if cloud-init has run.
const CLOUD_INIT_INSTANCES: &str = "/var/lib/cloud/instances";
/// Settings from the build's seed that `cloud-init clean` keeps: the guest's addresses, and logins with a password. Each
/// is a directory, and the start of the names in it.
const CLOUD_INIT_SETTINGS: [(&str, &str); 5] = [
    ("/etc/netplan", "50-cloud-init.yaml"),
    ("/etc/network/interfaces.d", "50-cloud-init"),
    ("/etc/systemd/network", "10-cloud-init-"),
    ("/etc/NetworkManager/system-connections", "cloud-init-"),
    ("/etc/ssh/sshd_config.d", "50-cloud-init.conf"),
];

/// Removed from each home directory.
const HOME_ENTRIES: [&str; 4] = [".bash_history", ".cache", ".lesshst", ".ssh"];

/// Files and directories to remove.
const PATHS_TO_REMOVE: [&str; 11] = [
    SEED_FQDN,
    "/var/lib/NetworkManager/secret_key",
    "/var/lib/dbus/machine-id",
    "/var/lib/systemd/credential.secret",
    "/var/lib/systemd/random-seed",
    "/var/lib/systemd/timers",
    "/var/lib/chrony/chrony.drift",
    "/var/lib/chrony/drift",
    "/etc/.pwd.lock",
    // This cache has the inode numbers and times of this build.
    "/var/cache/ldconfig/aux-cache",
    "/var/lib/wtmpdb/wtmp.db",
];

/// Directories whose files are removed. Subdirectories stay, because packages set their owners and modes.
const DIRS_TO_STRIP: [&str; 6] = [
    "/var/lib/dhcp",
    "/var/lib/apt/lists",
    "/var/cache/apt",
    "/var/cache/debconf",
    "/var/log",
    "/var/backups",
];

/// Directories that are emptied, except for the private directories of running services.
const TEMP_DIRS: [&str; 2] = ["/tmp", "/var/tmp"];
const PRIVATE_TMP_PREFIX: &str = "systemd-private-";

/// Removes instance-specific state from the guest being baked. Open SSH connections and `sudo` keep working, so that the
/// template can shut the guest down.
pub(super) fn generalize_guest(output: &Output) -> Result<(), HostError> {
    let stopped = UNITS_TO_STOP.into_iter();
    systemd::control()
        .args(["--no-pager", "stop"])
        .args(stopped.filter(|unit| Path::new(UNIT_DIR).join(unit).exists()))
        .run()?;
    reset_cloud_init()?;
    reset_host_name()?;

    // The host's identity must be set before its server starts.
    systemd::control()
        .args(["--no-pager", "--no-reload", "disable", SERVER_UNIT])
        .run()?;
    first_boot_state::mark_baked().map_err(HostError::Other)?;

    // From here on the journal is kept in memory.
    Subprocess::new("journalctl").arg("--relinquish-var").run()?;
    for path in PATHS_TO_REMOVE {
        remove(Path::new(path))?;
    }
    for name in commands::FILE_NAMES {
        remove(&Path::new(PROVISION_DIR).join(name))?;
    }
    for dir in DIRS_TO_STRIP {
        remove_files(Path::new(dir))?;
    }
    for entry in list_dir(Path::new("/var/log/journal"))? {
        remove(&entry)?;
    }

    // Truncate the machine-id instead of removing it: a missing file means "first boot", and presets would then
    // override the enabled units.
    let machine_id = Path::new("/etc/machine-id");
    fs::write(machine_id, "").map_err(file_error("write", machine_id.display()))?;

    // The uploads and the keys go last, because another attempt after a failure needs them.
    for dir in TEMP_DIRS {
        for path in list_dir(Path::new(dir))? {
            if !name_starts_with(&path, PRIVATE_TMP_PREFIX) {
                remove(&path)?;
            }
        }
    }
    let homes = list_dir(Path::new("/home"))?.into_iter().chain(["/root".into()]);
    for home in homes.filter(|home| home.is_dir()) {
        for name in HOME_ENTRIES {
            remove(&home.join(name))?;
        }
    }
    for path in list_dir(Path::new("/etc/ssh"))? {
        if name_starts_with(&path, "ssh_host_") {
            remove(&path)?;
        }
    }

    // Trim the file system, so that freed blocks become holes in the image file. Amazon's EBS cannot be trimmed.
    if let Err(error) = Subprocess::new("fstrim").args(["--quiet-unsupported", "/"]).run() {
        let text = format!("the image keeps the blocks of deleted files: {error}");
        output.log(StepStatus::Warning, PHASE, &text, json!({}));
    }
    output.log(
        StepStatus::Changed,
        PHASE,
        "removed this guest's machine-specific state",
        json!({}),
    );
    Ok(())
}

/// Undoes the build's seed, also for a host on which cloud-init will not run.
fn reset_cloud_init() -> Result<(), HostError> {
    if !Path::new(CLOUD_INIT_INSTANCES).exists() {
        return Ok(());
    }

    // If cloud-init was removed or disabled since, nothing would configure the network again.
    if has_cloud_init(Path::new("/")) {
        for (dir, prefix) in CLOUD_INIT_SETTINGS {
            for path in list_dir(Path::new(dir))? {
                if name_starts_with(&path, prefix) {
                    remove(&path)?;
                }
            }
        }
    }
    if Path::new(CLOUD_INIT).exists() {
        Subprocess::new(CLOUD_INIT).args(["clean", "--logs"]).run()?;
    }
    remove(Path::new(CLOUD_INIT_INSTANCES))
}

fn name_starts_with(path: &Path, prefix: &str) -> bool {
    let name = path.file_name().unwrap_or_default();
    name.to_string_lossy().starts_with(prefix)
}

pub(super) fn list_dir(dir: &Path) -> Result<Vec<PathBuf>, HostError> {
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
