//! Moves a member's data to a data disk that was added later.
//!
//! A drop-in keeps the server from starting for the whole move, also after a power failure, so it never sees a partial
//! copy or an empty directory. The old data is moved aside once the copy is complete. Therefore an interrupted move
//! copies again if the old data is still there, and otherwise only mounts the disk.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use provision_base::subprocess::Subprocess;

use super::data_disk::{by_label, is_mount_point, mount};
use crate::clock;
use crate::command::{CommandError, Hint};
use crate::config::{ByteSize, DataDisk, Spec};
use crate::desired::DirKind;
use crate::desired::space::FileSystem;
use crate::host::files::set_aside::{aside_path, move_entries};
use crate::host::{
    HostError, Ownership, Target, UnitAction, file_error, parent_dir, remove_if_present, replace_file, sync_parent,
    systemd, tree_bytes,
};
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

/// Moves the data, and starts the server again if the move has stopped it. Returns the place of the old data, unless an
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
        old = move_beside(dir)?;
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

/// Inside `dir`, the disk would hide the old data.
fn move_beside(dir: &Path) -> Result<Option<PathBuf>, HostError> {
    let to = aside_path(dir, clock::unix_seconds());
    fs::create_dir_all(&to).map_err(file_error("create", to.display()))?;
    copy_access(dir, &to)?;

    // An interrupted move continues as long as `member` is there.
    let mut entries = DirKind::Data.content(dir)?.own;
    entries.sort_by_key(|path| path.ends_with("member"));
    move_entries(&entries, to)
}

fn copy_access(from: &Path, to: &Path) -> Result<(), HostError> {
    let like = fs::metadata(from).map_err(file_error("access", from.display()))?;
    chown(to, Some(like.uid()), Some(like.gid()))
        .and_then(|()| fs::set_permissions(to, like.permissions()))
        .map_err(file_error("set the owner and mode of", to.display()))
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
    let on_disk = DirKind::Data.content(to)?;
    if on_disk.is_shared() {
        return Err(CommandError::refused(format!(
            "the disk {} has files of other programs ({}), which would lose access to it, so nothing was moved",
            disk.label,
            on_disk.foreign_names()
        ))
        .hint(Hint::text("use a blank disk")));
    }

    let entries = DirKind::Data.content(from)?.own;
    let copy_of = |entry: &PathBuf| to.join(entry.file_name().unwrap_or_default());
    let copies: Vec<PathBuf> = entries.iter().map(copy_of).collect();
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

/// Copies our entries with their owners and modes, including those of the directory itself, and syncs the copy.
fn copy_contents(from: &Path, to: &Path) -> Result<(), CommandError> {
    let copy = Subprocess::new("cp").args(["--archive", "--"]);
    let entries = DirKind::Data.content(from)?.own;
    copy.args(&entries).arg(to).timeout(COPY_TIMEOUT).run()?;
    copy_access(from, to)?;
    let sync = Subprocess::new("sync").arg("--file-system").arg(to);
    sync.timeout(COPY_TIMEOUT).run()?;
    Ok(())
}

/// Whether this is the drop-in that keeps the server from starting during a move.
pub(crate) fn is_guard(path: &str, text: &str) -> bool {
    let directives = crate::host::parse_directives(text);
    path == GUARD && directives.iter().all(|directive| directive.key == "AssertPathExists")
}

fn guard_text(file_system: &str) -> String {
    format!(
        "# The data is being copied to the file system {file_system}.\n\
         # If that was interrupted, run: provision apply\n\
         [Unit]\n\
         AssertPathExists=!{GUARD}\n"
    )
}
