//! Moves a member's data to a data disk that was added later.
//!
//! A drop-in keeps the server from starting for the whole move, also after a power failure, so it never sees a partial
//! copy or an empty directory. The old directory is renamed once the copy is complete. Therefore an interrupted move
//! copies again if the old directory is still there, and otherwise only mounts the disk.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use provision_base::subprocess::Subprocess;

use super::data_disk::{by_label, is_mount_point, mount};
use super::{
    HostError, Ownership, Target, UnitAction, file_error, parent_dir, remove_if_present, replace_file, set_aside,
    sync_parent, systemd, tree_bytes,
};
use crate::clock;
use crate::command::{CommandError, Hint};
use crate::config::{ByteSize, DataDisk, Spec};
use crate::host::space::FileSystem;
use crate::paths::SERVER_UNIT;

const GUARD: &str = "/etc/systemd/system/holdfast.service.d/40-data-move.conf";
/// Where the disk is mounted during the copy.
const STAGING: &str = "/run/provision/data-disk";
/// Enough for the largest database and its log at 10 MiB/s.
const COPY_TIMEOUT: Duration = Duration::from_secs(3600);

/// The configured disk, if the member's data has yet to move there.
pub(crate) fn pending(spec: &Spec) -> Option<&DataDisk> {
    let dir = spec.data_dir.as_path();
    let is_pending = || Path::new(GUARD).exists() || (dir.join("member").exists() && !is_mount_point(dir));
    spec.data_disk.as_ref().filter(|_| is_pending())
}

/// Moves the data, and starts the server again if the move has stopped it. Returns the renamed old directory, unless an
/// interrupted move had got that far.
///
/// # Errors
/// When the disk is missing, too small or has other data, or the copy fails. The member then stays on its old disk.
pub(crate) fn run(spec: &Spec, disk: &DataDisk) -> Result<Option<PathBuf>, CommandError> {
    let dir = spec.data_dir.as_path();
    let must_start = Path::new(GUARD).exists() || systemd::unit(&Target::Live, SERVER_UNIT)?.active;
    let resume_server = || {
        if Path::new(GUARD).exists() {
            remove_if_present(Path::new(GUARD))?;
            sync_parent(Path::new(GUARD))?;
            systemd::reload()?;
        }
        if must_start {
            systemd::run_unit_action(&Target::Live, SERVER_UNIT, UnitAction::Start)?;
        }
        Ok::<_, HostError>(())
    };
    let mut old = None;
    if dir.join("member").exists() && !is_mount_point(dir) {
        if let Err(error) = copy_to_disk(dir, disk) {
            resume_server()?;
            return Err(error);
        }
        old = set_aside(dir, "member", clock::unix_seconds())?;
    }
    mount(spec, disk)?;
    if !dir.join("member").exists() {
        return Err(CommandError::refused(format!(
            "an interrupted move has copied the data to another disk than {}",
            disk.label
        ))
        .hint(Hint::text("attach that one")));
    }
    resume_server()?;
    Ok(old)
}

fn copy_to_disk(dir: &Path, disk: &DataDisk) -> Result<(), CommandError> {
    let (staging, device) = (Path::new(STAGING), by_label(disk));
    let unmount = || Subprocess::new("umount").arg(staging).run();
    if is_mount_point(staging) {
        unmount()?;
    }
    fs::create_dir_all(staging).map_err(file_error("create", STAGING))?;
    let blkid = Subprocess::new("blkid").args(["-p", "-s", "UUID", "-o", "value"]);
    let guard = guard_text(&blkid.arg(&device).run()?.text());
    Subprocess::new("mount").args([&device, staging]).run()?;
    let copied = copy_member(dir, staging, disk, &guard);
    unmount()?;
    copied
}

fn copy_member(from: &Path, to: &Path, disk: &DataDisk, guard: &str) -> Result<(), CommandError> {
    let entries = fs::read_dir(from).map_err(file_error("read", from.display()))?;
    let copies: Vec<PathBuf> = entries.flatten().map(|entry| to.join(entry.file_name())).collect();
    let remove_copies = || Subprocess::new("rm").args(["-rf", "--"]).args(&copies).run();
    // The guard names the file system on which an interrupted move has left its partial copy.
    if fs::read_to_string(GUARD).is_ok_and(|found| found == guard) {
        remove_copies()?;
    }
    if let Some(existing) = copies.iter().find(|copy| copy.symlink_metadata().is_ok()) {
        return Err(CommandError::refused(format!(
            "both {} and the disk {} have data ({}), so nothing was moved",
            from.display(),
            disk.label,
            existing.file_name().unwrap_or_default().display()
        ))
        .hint(Hint::text("use a blank disk"))
        .hint(Hint::text(format!(
            "to keep the data on the disk instead, stop the server and rename {}",
            from.display()
        ))));
    }
    check_space(from, to, disk)?;

    let guard_dir = parent_dir(Path::new(GUARD));
    fs::create_dir_all(guard_dir).map_err(file_error("create", guard_dir.display()))?;
    sync_parent(guard_dir)?;
    replace_file(Path::new(GUARD), guard.as_bytes(), Ownership::current_user(0o644))?;
    systemd::reload()?;
    systemd::run_unit_action(&Target::Live, SERVER_UNIT, UnitAction::Stop)?;
    copy_contents(from, to).inspect_err(|_| {
        // The first error is the one to report. If the copy remains, the next attempt refuses the disk.
        let _ = remove_copies();
    })
}

fn check_space(from: &Path, to: &Path, disk: &DataDisk) -> Result<(), CommandError> {
    let needed = ByteSize::from_bytes(tree_bytes(from)?);
    let free = FileSystem::of(to)?.available;
    if free.bytes() > needed.bytes() {
        return Ok(());
    }
    Err(CommandError::failed(format!(
        "the disk {} has {} free, but the data needs {}; nothing was moved",
        disk.label,
        free.rounded(),
        needed.rounded()
    )))
}

/// Copies with owners and modes, including those of the directory itself, and syncs the copy.
fn copy_contents(from: &Path, to: &Path) -> Result<(), CommandError> {
    let copy = Subprocess::new("cp").args(["--archive", "--no-target-directory", "--"]);
    copy.args([from, to]).timeout(COPY_TIMEOUT).run()?;
    let sync = Subprocess::new("sync").arg("--file-system").arg(to);
    sync.timeout(COPY_TIMEOUT).run()?;
    Ok(())
}

fn guard_text(file_system: &str) -> String {
    format!(
        "# The data is being copied to the file system {file_system}.\n\
         # If that was interrupted, run: provision apply\n\
         [Unit]\n\
         AssertPathExists=!{GUARD}\n"
    )
}
