//! Takes the data of an adopted member back after etcd's installer has given it to etcd's user.
//!
//! The server exits when it loses access to its files. A drop-in for its unit restores the owner before each start,
//! and starts the server again after such an exit. `CAP_DAC_OVERRIDE` would avoid the restart, but would let the
//! server read every key on the host.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use provision_base::subprocess::Subprocess;

use super::package_dir;
use super::servers::{DATABASE, EtcdServer};
use super::stand_in::HEADER;
use crate::config::Spec;
use crate::host::systemd;
use crate::host::{
    Host, HostError, MemberDirs, Ownership, RealHost, SavedOwnership, chown_tree, file_error, parent_dir,
    remove_if_present, replace_file, service_can_access, sync_parent,
};
use crate::paths::{SERVER_UNIT, SERVICE_ACCOUNT};

const DROP_IN_FILE: &str = "/etc/systemd/system/holdfast.service.d/10-adopted.conf";
/// With the `-`, a failed hook does not fail the unit. [`is_hooks_drop_in`] recognises only this exact text.
const HOOKS: &str = "\
[Service]
# These take the data back from etcd's installer, as root and outside the sandbox.
ExecStartPre=-+/usr/bin/provision adopt --hook=start
ExecStopPost=-+/usr/bin/provision adopt --hook=exit
";
/// The [`identity`] of the data on which the server was last started.
const STARTED_ON_FILE: &str = "/run/provision/started-on";

/// The stand-in must be active even if it was disabled: Ansible skips the stop of an inactive unit, and reports success.
fn drop_in(stand_in: Option<&str>) -> String {
    let wants = stand_in.map(|unit| format!("[Unit]\nWants={unit}\n\n"));
    format!("{HEADER}{}{HOOKS}", wants.unwrap_or_default())
}

/// Whether this is the drop-in with the hooks, for any stand-in.
pub(super) fn is_hooks_drop_in(path: &str, text: &str) -> bool {
    let stand_in = text.lines().find_map(|line| line.strip_prefix("Wants="));
    path == DROP_IN_FILE && text == drop_in(stand_in)
}

pub(super) fn has_hooks(stand_in: Option<&str>) -> bool {
    std::fs::read_to_string(DROP_IN_FILE).is_ok_and(|text| text == drop_in(stand_in))
}

/// The hooks take effect at systemd's next reload, also for a running server.
pub(super) fn install_hooks(stand_in: Option<&str>) -> Result<(), HostError> {
    let path = Path::new(DROP_IN_FILE);
    std::fs::create_dir_all(parent_dir(path)).map_err(file_error("create the directory of", DROP_IN_FILE))?;
    sync_parent(parent_dir(path))?;
    replace_file(path, drop_in(stand_in).as_bytes(), Ownership::current_user(0o644))
}

pub(crate) fn remove_hooks() -> Result<(), HostError> {
    let path = Path::new(DROP_IN_FILE);
    remove_if_present(path)?;
    // Removal fails if the directory contains other drop-ins, so the error is ignored.
    let _ = std::fs::remove_dir(parent_dir(path));
    Ok(())
}

/// Gives the member's files to the service's account, unless an etcd runs on them.
pub(crate) fn claim(spec: &Spec) -> Result<(), HostError> {
    if let Some(etcd) = EtcdServer::all()?.iter().find(|etcd| etcd.shares_directory_with(spec)) {
        return Err(HostError::NotServing(format!("an etcd runs on the data in {etcd}")));
    }
    let ids = RealHost::open(None)?
        .service_ids()?
        .ok_or(HostError::NoServiceAccount(SERVICE_ACCOUNT))?;

    // The server reports a missing directory itself.
    let dirs = MemberDirs::of(spec).with_kinds();
    for (kind, dir) in dirs.filter(|(_, dir)| dir.exists()) {
        let content = kind.content(dir)?;
        SavedOwnership::capture(dir)?.open_parents()?;

        // A shared directory keeps its mode, and its owner too unless the server cannot run otherwise.
        let chmod = || Subprocess::new("chmod");
        if !content.is_shared() || service_can_access("-w", dir) != Some(true) {
            std::os::unix::fs::chown(dir, Some(ids.user), Some(ids.group))
                .map_err(file_error("set the owner of", dir.display()))?;
            let mode = if content.is_shared() { "u+rwx" } else { "u+rwx,go=" };
            chmod().args([mode, "--"]).arg(dir).run()?;
        }
        for entry in content.own.iter().filter(|entry| !entry.is_symlink()) {
            chown_tree(entry, ids.user, ids.group)?;
            chmod().args(["-R", "u+rwX,go=", "--"]).arg(entry).run()?;
        }
    }
    package_dir::claim(spec)
}

pub(crate) fn before_start(spec: &Spec) -> Result<(), HostError> {
    claim(spec)?;
    let path = Path::new(STARTED_ON_FILE);
    std::fs::create_dir_all(parent_dir(path))
        .and_then(|()| std::fs::write(path, identity(spec).unwrap_or_default()))
        .map_err(file_error("write", STARTED_ON_FILE))
}

/// Starts the failed server again if it has only lost access to its data, and returns whether it did.
pub(crate) fn after_failure(spec: &Spec) -> Result<bool, HostError> {
    // Other data may be a restore that is still under way. Nothing is recorded for a member that started without data.
    let started_on = std::fs::read_to_string(STARTED_ON_FILE).unwrap_or_default();
    let is_same_data = identity(spec).is_some_and(|now| started_on.is_empty() || started_on == now);
    if !is_same_data || has_access(spec) {
        return Ok(false);
    }

    // Without this check, a read-only disk would restart the server for ever.
    claim(spec)?;
    if !has_access(spec) {
        return Ok(false);
    }

    // In this job mode, the start does not cancel a stop that the operator has requested.
    systemd::control()
        .args(["start", "--no-block", "--job-mode=fail", SERVER_UNIT])
        .run()?;
    Ok(true)
}

/// Identifies the directory of the database, which the server never replaces. A new one may reuse the inode's number.
fn identity(spec: &Spec) -> Option<String> {
    let dir = std::fs::metadata(spec.data_dir.as_path().join("member/snap")).ok()?;
    Some(format!("{} {} {:?}", dir.dev(), dir.ino(), dir.created().ok()))
}

fn has_access(spec: &Spec) -> bool {
    let data_dir = spec.data_dir.as_path();
    let database = data_dir.join(DATABASE);
    let paths = [data_dir, &database, spec.wal_path().as_path()];
    paths.iter().all(|path| service_can_access("-w", path) == Some(true))
}
