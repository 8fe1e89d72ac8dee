//! Reboots this host under the cluster's lock.
//!
//! No process can renew the lock's lease during a reboot. So the lock moves to a lease that outlasts the reboot, and a
//! unit that runs once at the next boot revokes that lease when the member is healthy. If the host does not come back,
//! the lease expires.

use std::fs;
use std::path::Path;
use std::time::Duration;

use provision_base::subprocess::Subprocess;

use crate::client::{ClusterLock, MemberAddress, MemberClient, MemberError, REBOOT_TTL, inspect_cluster};
use crate::config::Spec;
use crate::desired::{RenderError, render};
use crate::host::{
    HostError, Ownership, file_error, main_pid, remove_if_present, replace_file, sync_parent, unit_state,
};
use crate::maintenance::rolling::{LocalOperation, RollingError};
use crate::{clock, paths};

/// The transient unit that reboots the host.
const REBOOT_UNIT: &str = "holdfast-reboot.service";
/// The unit that releases the cluster's lock after the reboot.
const UNLOCK_UNIT: &str = "holdfast-reboot-unlock.service";
/// The time between the end of the command and the reboot, in which ssh delivers the result.
const REBOOT_DELAY: Duration = Duration::from_secs(3);
const HEALTH_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Schedules the reboot for a moment after this process releases the host's lock.
pub(crate) struct Reboot<'a> {
    pub(crate) endpoint: &'a MemberAddress,
    pub(crate) lock: &'a ClusterLock,
    /// The absolute path of the configuration.
    pub(crate) config: &'a str,
}

impl LocalOperation for Reboot<'_> {
    fn execute(&mut self) -> Result<(), RollingError> {
        let Some(lease) = self.lock.keep_for_reboot()? else {
            return Ok(schedule("true")?);
        };
        let scheduled =
            install_unlock_unit(self.config, lease).and_then(|()| schedule(&format!("systemctl start {UNLOCK_UNIT}")));
        if scheduled.is_err() {
            // If the revocation fails too, the lease expires by itself.
            let _ = revoke(self.endpoint, lease);
        }
        Ok(scheduled?)
    }
}

/// Starts the unit that reboots. It holds the host's lock until the shutdown, so that no other command starts work that
/// the reboot would interrupt. The shell command `on_failure` runs if systemd refuses to reboot.
fn schedule(on_failure: &str) -> Result<(), HostError> {
    let (delay, limit) = (REBOOT_DELAY.as_secs(), REBOOT_TTL.as_secs());
    let script = format!("sleep {delay}; systemctl reboot && exec sleep {limit}; {on_failure}");
    Subprocess::new("systemd-run")
        .args(["--quiet", "--collect", "--unit", REBOOT_UNIT])
        .arg("--description=Holdfast: reboot after updates")
        .args(["flock", paths::HOST_LOCK, "sh", "-c", &script])
        .run()?;
    Ok(())
}

/// Whether the host is about to reboot.
pub(crate) fn is_scheduled() -> bool {
    unit_state(REBOOT_UNIT).is_some_and(|state| state == "active")
}

/// Whether a reboot would also upgrade the server, without the backup and the rollback of `provision upgrade`.
pub(crate) fn would_upgrade_server() -> Result<bool, HostError> {
    let Some(process) = main_pid(paths::SERVER_UNIT)? else {
        return Ok(false);
    };
    let running = format!("/proc/{process}/exe");
    let target = fs::read_link(&running).map_err(file_error("read", &running))?;
    if target != Path::new(&format!("{} (deleted)", paths::SERVER_BINARY)) {
        return Ok(false);
    }
    let read = |path: &str| fs::read(path).map_err(file_error("read", path));
    Ok(read(&running)? != read(paths::SERVER_BINARY)?)
}

/// Waits until this host's member is healthy, then releases the lock that was kept for the reboot.
pub(crate) fn unlock(spec: &Spec, lease: i64) -> Result<(), RollingError> {
    let endpoint = MemberAddress::local(spec);
    let deadline = clock::now() + REBOOT_TTL;
    let released = loop {
        // The inspection includes a linearizable read, which succeeds only when the member has caught up.
        match inspect_cluster(spec, &endpoint).and_then(|_| revoke(&endpoint, lease)) {
            Err(_) if clock::now() < deadline => std::thread::sleep(HEALTH_POLL_INTERVAL),
            result => break result,
        }
    };
    let (unit, link) = unlock_unit_paths();
    remove_if_present(link.as_ref())?;
    remove_if_present(unit.as_ref())?;
    Ok(released?)
}

fn revoke(endpoint: &MemberAddress, lease: i64) -> Result<(), MemberError> {
    match MemberClient::connect(endpoint)?.revoke_lease(lease) {
        // The lease has expired.
        Err(MemberError::Refused {
            code: tonic::Code::NotFound,
            ..
        }) => Ok(()),
        result => result,
    }
}

fn install_unlock_unit(config: &str, lease: i64) -> Result<(), HostError> {
    let (unit, link) = unlock_unit_paths();
    let text = render::reboot_unlock_service(config, lease)
        .map_err(|error: RenderError| file_error("write", &unit)(std::io::Error::other(error)))?;
    let ownership = Ownership::current_user(0o644);
    replace_file(unit.as_ref(), text.as_bytes(), ownership)?;
    // After `systemctl enable`, systemd would report that all units need a reload.
    remove_if_present(link.as_ref())?;
    std::os::unix::fs::symlink(&unit, &link).map_err(file_error("create", &link))?;
    sync_parent(link.as_ref())
}

/// The unit's file, and the link that enables it.
fn unlock_unit_paths() -> (String, String) {
    let dir = paths::UNIT_DIR;
    (
        format!("{dir}/{UNLOCK_UNIT}"),
        format!("{dir}/multi-user.target.wants/{UNLOCK_UNIT}"),
    )
}
