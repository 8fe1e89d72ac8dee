//! A unit that runs nothing, and takes the name of etcd's unit while holdfast has the data.
//!
//! Units that depend on etcd need that name to stay active: systemd stops them with it, and does not start them
//! without it. The stand-in is only ordered after holdfast.service. So a restart of holdfast does not reach these
//! units, and they cannot start a member that was disabled on purpose.
//!
//! Its files are in the directory that systemd searches first. They hide etcd's own files, which stay where they are.

use std::path::{Path, PathBuf};

use provision_base::subprocess::Subprocess;

use crate::host::{HostError, Ownership, file_error, remove_if_present, replace_file, sync_parent, systemd};

const DIR: &str = "/etc/systemd/system.control";
const HEADER: &str = "# Written by provision adopt: holdfast.service runs on this etcd's data. To return to etcd: provision adopt --back\n";
/// The dependencies of etcd's unit that start other units at a boot, or make them wait.
const KEPT_DEPENDENCIES: [&str; 2] = ["Wants", "Before"];
/// What follows those in the section `[Unit]`.
const UNIT: &str = "\
Description=Stand-in for etcd, which holdfast.service has replaced
After=holdfast.service

[Service]
Type=oneshot
RemainAfterExit=yes
# The exit of etcd, or of its wrapper shell, when this unit replaces it.
SuccessExitStatus=SIGTERM 143

[Install]
WantedBy=multi-user.target
";
/// The command is in a drop-in that sorts last, so that no other drop-in can start etcd.
const COMMAND: &str = "[Service]\nExecStart=\nExecStart=/bin/true\n";
const COMMAND_FILE: &str = "zzz-holdfast.conf";

fn drop_in_dir(unit: &str) -> PathBuf {
    Path::new(DIR).join(format!("{unit}.d"))
}

/// Stops etcd, and leaves the stand-in active in its place.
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
        let names = systemd::unit_property(unit, key)?;
        // systemctl quotes names that contain a backslash, but unit files have no such quoting.
        text.push_str(&format!("{key}={}\n", names.replace('"', "").replace("\\\\", "\\")));
    }
    text.push_str(UNIT);
    let dir = drop_in_dir(unit);
    std::fs::create_dir_all(&dir).map_err(file_error("create", dir.display()))?;
    sync_parent(Path::new(DIR))?;
    sync_parent(&dir)?;
    // The command comes first, so that etcd never starts with a part of its settings after a power failure.
    write(dir.join(COMMAND_FILE), COMMAND)?;
    write(Path::new(DIR).join(unit), &text)?;
    // An empty drop-in hides one of the same name. Those of `systemctl set-property` are in the same directory.
    let hidden = drop_ins.split(' ').map(Path::new).filter(|path| !path.starts_with(DIR));
    for name in hidden.filter_map(Path::file_name) {
        write(dir.join(name), "")?;
    }
    systemd::reload()?;
    restart_alone(unit)?.run()?;
    Ok(())
}

/// Removes the files in the reverse order, if there are any.
pub(super) fn remove(unit: &str) -> Result<(), HostError> {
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
    Subprocess::new("systemctl")
        .args(["reset-failed", unit])
        .run_unchecked()?;
    Ok(Subprocess::new("systemctl").args(["restart", "--job-mode=ignore-dependencies", unit]))
}
