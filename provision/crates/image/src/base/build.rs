use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use provision_base::progress::{Step, skip};
use provision_base::subprocess::SubprocessError;

use super::{disk, tree};
use crate::description::BaseSystem;
use crate::support::digest;
use crate::support::error::{ImageError, file_error};
use crate::support::lock::DirLock;
use crate::support::remove::remove;
use crate::support::sudo::{chown_to_caller, create_dir_for_caller};

/// The version of the build procedure. Increment it when the disk assembly changes.
const RECIPE_VERSION: &str = "4";

/// The output files of a base build.
pub(crate) struct BaseFiles {
    /// Bootable disk, qcow2.
    pub(crate) disk: PathBuf,
    /// The kernel alone, for the KVM probe and the guest of a bake.
    pub(crate) kernel: PathBuf,
    /// Missing if the system has no initrd.
    pub(crate) initrd: PathBuf,
    /// Digest of the disk's inputs.
    pub(crate) stamp: PathBuf,
}

impl BaseFiles {
    /// The output paths for `system` in `dir`.
    pub(crate) fn new(system: &BaseSystem, dir: &Path) -> Self {
        let named = |ending: &str| dir.join(format!("{}-base.{ending}", system.name));
        Self {
            disk: named("qcow2"),
            kernel: named("vmlinuz"),
            initrd: named("initrd"),
            stamp: named("stamp"),
        }
    }
}

/// Builds the base disk in `dir`, unless its inputs are unchanged. Trees are cached in `cache`.
///
/// Only root can set the file owners inside the image, so other users re-execute through sudo.
pub(crate) fn build(system: &BaseSystem, dir: &Path, cache: &Path) -> Result<BaseFiles, ImageError> {
    let files = BaseFiles::new(system, dir);
    for needed in [dir, cache] {
        create_dir_for_caller(needed)?;
    }
    if !nix::unistd::geteuid().is_root() {
        build_with_sudo(system, dir, cache)?;
        return Ok(files);
    }
    // Builds for all output directories share the cache's trees and its work directory.
    let _lock = DirLock::wait(cache, "base")?;
    let tar = tree::packages(system, cache)?;
    let stamp = stamp(system, &tar)?;
    if files.disk.exists() && fs::read_to_string(&files.stamp).is_ok_and(|found| found == stamp) {
        skip(
            "base",
            format!("The base system is up to date: {}", files.disk.display()),
        );
        return Ok(files);
    }
    let step = Step::start("base", "Creating the disk of the base system");
    match assemble(system, &tar, cache, &files) {
        Ok(()) => {
            fs::write(&files.stamp, stamp).map_err(file_error("write", &files.stamp))?;
            chown_to_caller(&files.stamp)?;
            step.done(files.disk.display());
            Ok(files)
        }
        Err(error) => {
            step.failed();
            Err(error)
        }
    }
}

fn assemble(system: &BaseSystem, tar: &Path, cache: &Path, files: &BaseFiles) -> Result<(), ImageError> {
    let work = cache.join("work");
    remove(&work)?;
    fs::create_dir_all(&work).map_err(file_error("create", &work))?;
    let root = work.join("tree");
    tree::unpack(system, tar, &root)?;
    // The stamp describes the previous files, so it is removed before they are replaced.
    remove(&files.stamp)?;
    for (name, copy) in [("vmlinuz", &files.kernel), ("initrd.img", &files.initrd)] {
        remove(copy)?;
        if root.join(name).exists() {
            fs::copy(root.join(name), copy).map_err(file_error("write", copy))?;
            chown_to_caller(copy)?;
        }
    }
    let made = work.join("disk.qcow2");
    disk::assemble(&root, system.disk_bytes, &work, &made)?;
    fs::rename(&made, &files.disk).map_err(file_error("rename", &made))?;
    chown_to_caller(&files.disk)?;
    remove(&work)
}

fn build_with_sudo(system: &BaseSystem, dir: &Path, cache: &Path) -> Result<(), ImageError> {
    let program = std::env::current_exe().map_err(file_error("find", Path::new("provision")))?;
    let status = std::process::Command::new("sudo")
        .arg("--")
        .arg(&program)
        .args(["image", "base", "--system"])
        .arg(&system.dir)
        .arg("--out")
        .arg(dir)
        .arg("--cache")
        .arg(cache)
        // The caller prints the result.
        .stdout(std::process::Stdio::null())
        .status()
        .map_err(|source| match source.kind() {
            ErrorKind::NotFound => ImageError::NeedsRoot,
            _ => SubprocessError::from_spawn("sudo", source).into(),
        })?;
    if status.success() {
        return Ok(());
    }
    Err(SubprocessError::Failed {
        command: format!("sudo -- {} image base", program.display()),
        code: status.code(),
        message: "see above".to_owned(),
    }
    .into())
}

fn stamp(system: &BaseSystem, tar: &Path) -> Result<String, ImageError> {
    let mut parts: Vec<Vec<u8>> = vec![
        RECIPE_VERSION.into(),
        tar.display().to_string().into(),
        system.disk_bytes.to_string().into(),
        format!("{:?}", system.units).into(),
    ];
    for (path, overlay) in system.overlay()? {
        parts.push(format!("{} {:o}", path.display(), overlay.mode).into());
        parts.push(overlay.content);
    }
    Ok(digest::of_parts(parts))
}
