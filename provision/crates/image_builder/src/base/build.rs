use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sys::stat::{Mode, umask};
use provision_base::hint::Hint;
use provision_base::progress::{Step, note, skip};
use provision_base::shell_command;
use provision_base::subprocess::SubprocessError;

use super::privileges::{Obstacle, Privileges};
use super::sources::{AptSources, mirror_digest};
use super::user_namespace::{self, PROXY_VARIABLES, UserNamespace};
use super::{disk, tree};
use crate::description::{BaseSystem, ImageDescription};
use crate::support::digest;
use crate::support::error::{ImageError, file_error};
use crate::support::lock::DirLock;
use crate::support::paths::absolute;
use crate::support::remove::remove;
use crate::support::sudo::{chown_to_caller, create_dir_for_caller};

/// The version of the build procedure. Increment it when the disk assembly changes.
const RECIPE_VERSION: &str = "5";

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

/// The file beside a base disk that identifies the mirror of its packages.
fn mirror_file(disk: &Path) -> PathBuf {
    disk.with_extension("mirror")
}

/// Fails if the image names a mirror, and `disk` was built from another one. Images share the disk, so it may have been
/// prepared for another image. The origin of a user's own disk is unknown.
pub(crate) fn check_mirror(description: &ImageDescription, disk: &Path) -> Result<(), ImageError> {
    match (&description.customization.mirror, fs::read_to_string(mirror_file(disk))) {
        (Some(mirror), Ok(used)) if used != mirror_digest(mirror) => {
            let message = format!("the base system {} was built from another mirror", disk.display());
            let image = description.dir.display().to_string();
            let out = disk.parent().unwrap_or(disk).display().to_string();
            let command = shell_command!["provision", "image", "inputs", "--image", image, "--out", out];
            Err(ImageError::invalid(&description.dir.join("image.toml"), message).hint(Hint::run("run", command)))
        }
        _ => Ok(()),
    }
}

/// Builds the base disk in `dir`, unless its inputs are unchanged. Trees are cached in `cache`.
pub(crate) fn build(system: &BaseSystem, dir: &Path, cache: &Path) -> Result<BaseFiles, ImageError> {
    let files = BaseFiles::new(system, dir);
    for needed in [dir, cache] {
        create_dir_for_caller(needed)?;
    }
    match Privileges::for_building(system)? {
        Privileges::Root => build_as_root(system, &files, cache)?,
        Privileges::UserNamespace => build_in_namespace(system, dir, cache)?,
        Privileges::Sudo(obstacle) => build_with_sudo(&obstacle, system, dir, cache)?,
    }
    Ok(files)
}

fn build_as_root(system: &BaseSystem, files: &BaseFiles, cache: &Path) -> Result<(), ImageError> {
    // systemctl cannot enable units in a tree whose path has `..`.
    let cache = &absolute(cache)?;

    // Builds for all output directories share the cache's trees and its work directory.
    let _lock = DirLock::wait(cache, "base")?;
    let sources = AptSources::new(&system.suite, system.mirror.as_ref())?;
    let tar = tree::packages(system, &sources, cache)?;
    let stamp = stamp(system, &tar)?;
    if files.disk.exists() && fs::read_to_string(&files.stamp).is_ok_and(|found| found == stamp) {
        skip(
            "base",
            format!("The base system is up to date: {}", files.disk.display()),
        );
        return Ok(());
    }
    let step = Step::start("base", "Creating the disk of the base system");
    match assemble(system, &tar, cache, files) {
        Ok(()) => {
            for (path, text) in [
                (&mirror_file(&files.disk), mirror_digest(&sources.mirror)),
                (&files.stamp, stamp),
            ] {
                fs::write(path, text).map_err(file_error("write", path))?;
                chown_to_caller(path)?;
            }
            step.done(files.disk.display());
            Ok(())
        }
        Err(error) => {
            step.failed();
            Err(error)
        }
    }
}

fn assemble(system: &BaseSystem, tar: &Path, cache: &Path, files: &BaseFiles) -> Result<(), ImageError> {
    let work = user_namespace::scratch_dir().as_deref().unwrap_or(cache).join("work");
    remove(&work)?;
    fs::create_dir_all(&work).map_err(file_error("create", &work))?;
    let root = work.join("tree");

    // systemctl creates directories in the tree, whose modes must not depend on the user's umask.
    let users_umask = umask(Mode::S_IWGRP | Mode::S_IWOTH);
    let unpacked = tree::unpack(system, tar, &root);
    umask(users_umask);
    unpacked?;

    // The stamp describes the previous files, so it is removed before they are replaced.
    remove(&files.stamp)?;
    for (name, copy) in [("vmlinuz", &files.kernel), ("initrd.img", &files.initrd)] {
        remove(copy)?;
        if root.join(name).exists() {
            fs::copy(root.join(name), copy).map_err(file_error("write", copy))?;
            chown_to_caller(copy)?;
        }
    }
    // Beside its final name, because the cache may be on another file system.
    let made = files.disk.with_extension("part");
    remove(&made)?;
    disk::assemble(&root, system.disk_bytes, &work, &made)?;
    fs::rename(&made, &files.disk).map_err(file_error("rename", &made))?;
    chown_to_caller(&files.disk)?;
    remove(&work)
}

fn build_in_namespace(system: &BaseSystem, dir: &Path, cache: &Path) -> Result<(), ImageError> {
    let namespace = UserNamespace::new().map_err(file_error("create a directory in", Path::new("/tmp")))?;
    build_through(namespace.command(), system, dir, cache)
}

fn build_with_sudo(obstacle: &Obstacle, system: &BaseSystem, dir: &Path, cache: &Path) -> Result<(), ImageError> {
    note("base", format!("Using sudo, because {obstacle}"));
    let mut sudo = Command::new("sudo");
    for name in PROXY_VARIABLES {
        if std::env::var_os(name).is_some() {
            sudo.arg(format!("--preserve-env={name}"));
        }
    }
    sudo.arg("--");
    build_through(sudo, system, dir, cache).map_err(|error| error.hint(obstacle.remedy()))
}

/// Runs `image base` of this binary through `wrapper`, which makes it root.
fn build_through(mut wrapper: Command, system: &BaseSystem, dir: &Path, cache: &Path) -> Result<(), ImageError> {
    let program = std::env::current_exe().map_err(file_error("find", Path::new("provision")))?;
    let mirror_flags = system.mirror.as_ref().map(|mirror| {
        [
            "--mirror",
            mirror.main.as_str(),
            "--security-mirror",
            mirror.security.as_str(),
        ]
    });
    let status = wrapper
        .arg(&program)
        .args(["image", "base", "--system"])
        .arg(&system.dir)
        .arg("--out")
        .arg(dir)
        .arg("--cache")
        .arg(cache)
        .args(mirror_flags.into_iter().flatten())
        // The caller prints the result.
        .stdout(Stdio::null())
        .status()
        .map_err(|source| SubprocessError::from_spawn(wrapper.get_program(), source))?;
    if status.success() {
        return Ok(());
    }
    Err(SubprocessError::Failed {
        command: format!("{} {} image base", wrapper.get_program().display(), program.display()),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::description::mirror::Mirror;

    #[test]
    fn base_from_another_mirror_is_refused_only_if_the_image_names_one() {
        let dir = tempfile::tempdir().expect("a directory can be made");
        let disk = dir.path().join("base.qcow2");
        let mirror = |url| Mirror::from_raw(url, None).expect("it is valid");
        let used = mirror(Some("http://a/debian")).expect("it is set");
        fs::write(mirror_file(&disk), mirror_digest(&used)).expect("it can be written");

        let mut description = ImageDescription::default();
        for (url, is_accepted) in [
            (None, true),
            (Some("http://a/debian"), true),
            (Some("http://b/debian"), false),
        ] {
            description.customization.mirror = mirror(url);
            assert_eq!(check_mirror(&description, &disk).is_ok(), is_accepted, "{url:?}");
        }
    }
}
