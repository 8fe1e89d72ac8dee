//! A unit that runs nothing, and takes the name of etcd's unit while holdfast has the data.
//!
//! Units that depend on etcd need that name to stay active: systemd stops them with it, and does not start them
//! without it. The stand-in is only ordered after holdfast.service. So a restart of holdfast does not reach these
//! units, and they cannot start a member that was disabled on purpose.
//!
//! It refuses `systemctl stop` and `restart`. These commands cannot do what the caller expects, because the member reads
//! neither etcd's settings nor its binary. So a runbook for etcd fails at its first step, before it deletes the data.
//!
//! Its files are in the directory that systemd searches first. They hide etcd's own files, which stay where they are.

use std::path::{Path, PathBuf};

use provision_base::subprocess::Subprocess;

use super::inheritance::{self, Inheritance};
use crate::host::{HostError, Ownership, file_error, remove_if_present, replace_file, sync_parent, systemd};

const DIR: &str = "/etc/systemd/system.control";
pub(super) const HEADER: &str = "# Written by provision adopt: holdfast.service runs on this etcd's data. To return to etcd: provision adopt --back\n";
/// The dependencies of etcd's unit that start other units at a boot, or make them wait.
const KEPT_DEPENDENCIES: [&str; 2] = ["Wants", "Before"];
/// What follows those in the section `[Unit]`.
const UNIT: &str = "\
Description=Stand-in for etcd, which holdfast.service has replaced
After=holdfast.service

[Install]
WantedBy=multi-user.target
";
/// The command is in a drop-in that sorts last, so that no other drop-in can start etcd.
const COMMAND: &str = "\
[Service]
Type=oneshot
RemainAfterExit=yes
Restart=no
ExecStartPre=
ExecStart=
ExecStart=/bin/true
ExecStartPost=
# The exit of etcd, or of its wrapper shell, when this unit replaces it.
SuccessExitStatus=SIGTERM 143
";
/// Follows the command once the stand-in is active, because it also refuses the restart that replaces etcd.
const REFUSAL: &str = "\n[Unit]\nRefuseManualStop=yes\n";
const COMMAND_FILE: &str = "zzz-holdfast.conf";
/// A link to the inherited dependencies. While neither server runs, systemd would otherwise stop a unit that has
/// `StopWhenUnneeded=`, and with it perhaps the data volume.
const DEPENDENCIES_LINK: &str = "holdfast-inherited.conf";

fn drop_in_dir(unit: &str) -> PathBuf {
    Path::new(DIR).join(format!("{unit}.d"))
}

/// Up to release 0.2.0, a unit without dependents got no stand-in, but this drop-in, which made systemd skip it.
fn blocking_drop_in(unit: &str) -> PathBuf {
    Path::new(crate::paths::UNIT_DIR).join(format!("{unit}.d/50-holdfast.conf"))
}

fn remove_blocking_drop_in(unit: &str) -> Result<(), HostError> {
    let path = blocking_drop_in(unit);
    remove_if_present(&path)?;
    // Removal fails if the directory contains other drop-ins, so the error is ignored.
    let _ = std::fs::remove_dir(path.parent().expect("it is in the unit's directory"));
    Ok(())
}

/// Whether any release has written the file at `path` to keep etcd from running.
pub(super) fn owns(unit: &str, path: &Path, text: &str) -> bool {
    text.starts_with(HEADER) || path == blocking_drop_in(unit) || path.ends_with(DEPENDENCIES_LINK)
}

/// Whether any release keeps etcd from running as `unit`. If not, the operator has freed the name for another use.
pub(super) fn occupies(unit: &str) -> bool {
    drop_in_dir(unit).join(COMMAND_FILE).exists() || blocking_drop_in(unit).exists()
}

/// Whether [`replace_etcd`] of this release has run to its end.
pub(super) fn is_complete(unit: &str) -> bool {
    std::fs::read_to_string(drop_in_dir(unit).join(COMMAND_FILE)).is_ok_and(|text| text.ends_with(REFUSAL))
}

/// Stops etcd, and leaves the stand-in active in its place. It refuses a stop from systemd's next reload on.
pub(super) fn replace_etcd(unit: &str) -> Result<(), HostError> {
    let write = |path: PathBuf, text: &str| {
        replace_file(
            &path,
            format!("{HEADER}{text}").as_bytes(),
            Ownership::current_user(0o644),
        )
    };
    systemd::reload()?;
    let drop_ins = systemd::unit_property(unit, "DropInPaths")?;
    let mut text = "[Unit]\n".to_owned();
    for key in KEPT_DEPENDENCIES {
        let names = systemd::unit_names(&systemd::unit_property(unit, key)?);
        text.push_str(&format!("{key}={}\n", names.join(" ")));
    }
    text.push_str(UNIT);
    let dir = drop_in_dir(unit);
    std::fs::create_dir_all(&dir).map_err(file_error("create", dir.display()))?;
    sync_parent(Path::new(DIR))?;
    sync_parent(&dir)?;
    // The command comes first, so that etcd never starts with a part of its settings after a power failure.
    write(dir.join(COMMAND_FILE), COMMAND)?;
    let link = dir.join(DEPENDENCIES_LINK);
    if Inheritance::has_dependencies() && !link.is_symlink() {
        std::os::unix::fs::symlink(inheritance::DROP_IN_FILE, &link).map_err(file_error("create", link.display()))?;
    }
    write(Path::new(DIR).join(unit), &text)?;
    // An empty drop-in hides one of the same name. Those of `systemctl set-property` are in the same directory.
    let hidden = drop_ins.split(' ').map(Path::new).filter(|path| !path.starts_with(DIR));
    for name in hidden.filter_map(Path::file_name) {
        write(dir.join(name), "")?;
    }
    remove_blocking_drop_in(unit)?;

    systemd::reload()?;
    restart_alone(unit)?.run()?;
    write(dir.join(COMMAND_FILE), &format!("{COMMAND}{REFUSAL}"))
}

/// Removes the files in the reverse order, if there are any.
pub(super) fn remove(unit: &str) -> Result<(), HostError> {
    remove_blocking_drop_in(unit)?;
    let dir = drop_in_dir(unit);
    let command = dir.join(COMMAND_FILE);
    if !command.exists() {
        return Ok(());
    }
    for entry in std::fs::read_dir(&dir).map_err(file_error("read", dir.display()))? {
        let path = entry.map_err(file_error("read", dir.display()))?.path();
        if std::fs::read(&path).is_ok_and(|content| content == HEADER.as_bytes()) {
            remove_if_present(&path)?;
        }
    }
    remove_if_present(&dir.join(DEPENDENCIES_LINK))?;
    sync_parent(&command)?;
    remove_if_present(&Path::new(DIR).join(unit))?;
    sync_parent(&dir)?;
    remove_if_present(&command)?;
    sync_parent(&command)?;
    // Removal fails if the directory contains other drop-ins, so the error is ignored.
    let _ = std::fs::remove_dir(&dir);
    Ok(())
}

/// Starts etcd if its unit is still active as the stand-in, in which case a start would do nothing.
pub(super) fn restart_if_active(unit: &str) -> Result<(), HostError> {
    if systemd::unit_property(unit, "SubState")? == "exited" {
        restart_alone(unit)?.arg("--no-block").run()?;
    }
    Ok(())
}

/// In this job mode, systemd neither stops nor restarts the units that depend on `unit`.
fn restart_alone(unit: &str) -> Result<Subprocess, HostError> {
    // A unit that failed too often does not start until its counter is reset.
    systemd::control().args(["reset-failed", unit]).run_unchecked()?;
    Ok(systemd::control().args(["restart", "--job-mode=ignore-dependencies", unit]))
}
