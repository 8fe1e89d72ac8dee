//! The root file system tree of the base system: Debian's packages, cached as a tar file, overlaid with the image's own
//! files.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::boot_loader;
use super::sources::AptSources;
use crate::description::BaseSystem;
use crate::support::activity;
use crate::support::digest;
use crate::support::error::{ImageError, file_error};
use crate::support::remove::remove;
use crate::support::sudo::chown_to_caller;
use provision_base::clock;
use provision_base::hint::Hint;
use provision_base::progress::Step;
use provision_base::subprocess::Subprocess;

/// Timeout for installing the packages: it takes two minutes on an idle host, but twenty on a crowded one, and a mirror
/// may be slow. apt detects a stalled download itself.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(7200);
/// The number of cached trees that are kept. Older trees are removed.
const CACHED_TREES_MAX: usize = 3;
/// Part of the cache key: increment when the way the tree is built changes.
const RECIPE_VERSION: &str = "5";
/// A fixed date (Debian 12's release) for tools that write timestamps into files (initramfs, password ages), so that
/// the tree is reproducible.
const SOURCE_DATE_EPOCH: &str = "1686355200";

/// Returns a tar file of the installed packages. Reuses a cached one that was built today from the same inputs.
pub(super) fn packages(system: &BaseSystem, sources: &AptSources, cache: &Path) -> Result<PathBuf, ImageError> {
    let tar = cache.join(format!("tree-{}.tar", &cache_key(system, sources)?[..16]));
    if tar.exists() {
        return Ok(tar);
    }
    let part = tar.with_extension("part.tar");
    let (suite, mirror) = (&system.suite, sources.host());
    let what = format!("Building the base system (Debian {suite} from {mirror})");
    let log = cache.join("mmdebstrap.log");
    // An interrupted build under sudo leaves these to root.
    remove(&part)?;
    remove(&log)?;
    let installed = installer(system, sources, &part)
        .log(&log)
        .timeout(INSTALL_TIMEOUT)
        .run_step_with(Step::start("base", what), activity::of_mmdebstrap);
    chown_to_caller(&log)?;
    installed.map_err(|error| {
        let hint = format!(
            "if {mirror} is unreachable or lacks {suite}, name another mirror in image.toml, with the key mirror"
        );
        ImageError::from(error).hint(Hint::text(hint))
    })?;
    fs::rename(&part, &tar).map_err(file_error("rename", &part))?;
    chown_to_caller(&tar)?;
    prune_cached_trees(cache)?;
    Ok(tar)
}

/// Unpacks the packages and applies the image's overlay.
pub(super) fn unpack(system: &BaseSystem, tar: &Path, tree: &Path) -> Result<(), ImageError> {
    fs::create_dir_all(tree).map_err(file_error("create", tree))?;
    Subprocess::new("tar")
        .args([
            "--extract",
            "--preserve-permissions",
            "--numeric-owner",
            "--xattrs",
            "--xattrs-include=*",
            // A user namespace cannot create device nodes, and a host mounts its own /dev.
            "--exclude=./dev/*",
        ])
        .arg("--file")
        .arg(tar)
        .arg("--directory")
        .arg(tree)
        .run()?;
    apply_overlay(system, tree)?;
    configure_units(system, tree)?;
    boot_loader::record_packages(tree)?;
    boot_loader::link_known_good_kernel(tree)?;
    clean(tree)
}

fn cache_key(system: &BaseSystem, sources: &AptSources) -> Result<String, ImageError> {
    let mut packages = system.packages.clone();
    packages.sort();
    let day = clock::unix_seconds() / 86_400;
    let mut parts = vec![RECIPE_VERSION.to_owned(), system.suite.clone(), day.to_string()];
    for list in [
        &packages,
        &system.dpkg_exclude,
        &system.dpkg_include,
        &system.early_files,
        &sources.lines(&system.suite),
        &sources.apt_options,
    ] {
        parts.push(list.join("\n"));
    }
    for early in &system.early_files {
        let path = system.file(early);
        parts.push(fs::read_to_string(&path).map_err(file_error("read", &path))?);
    }
    Ok(digest::of_parts(parts))
}

fn installer(system: &BaseSystem, sources: &AptSources, output: &Path) -> Subprocess {
    let mut tool = Subprocess::new("mmdebstrap")
        .args(["--variant=minbase", "--mode=root", "--format=tar"])
        .arg("--hook-dir=/usr/share/mmdebstrap/hooks/eatmydata")
        .arg("--aptopt=APT::Install-Recommends \"false\"")
        .arg("--aptopt=Acquire::Languages \"none\"");
    for option in &sources.apt_options {
        tool = tool.arg(format!("--aptopt={option}"));
    }
    for path in &system.dpkg_exclude {
        tool = tool.arg(format!("--dpkgopt=path-exclude={path}"));
    }
    for path in &system.dpkg_include {
        tool = tool.arg(format!("--dpkgopt=path-include={path}"));
    }
    for early in &system.early_files {
        let dir = Path::new(early).parent().unwrap_or(Path::new(""));
        let from = system.file(early);
        tool = tool
            .arg(format!("--essential-hook=mkdir -p \"$1/{}\"", dir.display()))
            .arg(format!("--essential-hook=upload '{}' '/{early}'", from.display()));
        if fs::read(&from).is_ok_and(|content| content.starts_with(b"#!")) {
            tool = tool.arg(format!("--essential-hook=chmod 0755 \"$1/{early}\""));
        }
    }
    tool.arg(format!("--customize-hook={}", boot_loader::fetch_signed_hook()))
        .arg(format!("--include={}", system.packages.join(",")))
        .arg(&system.suite)
        .arg(output)
        // The host's URLs may contain credentials, which must not appear in a command line.
        .arg("-")
        .input(sources.lines(&system.suite).join("\n") + "\n")
        .env("DEBIAN_FRONTEND", "noninteractive")
        .env("SOURCE_DATE_EPOCH", SOURCE_DATE_EPOCH)
        // Root's own settings of Python would change the bytecode in the tree. Only py3compile is to write it: the
        // bytecode of an import depends on the time of its source file, which the tar file does not keep.
        .without_variables("PYTHON")
        .env("PYTHONDONTWRITEBYTECODE", "1")
}

fn apply_overlay(system: &BaseSystem, tree: &Path) -> Result<(), ImageError> {
    for (target, overlay) in system.overlay()? {
        write_file(tree, &target, &overlay.content, overlay.mode)?;
    }
    Ok(())
}

pub(super) fn write_file(tree: &Path, target: &Path, content: &[u8], mode: u32) -> Result<(), ImageError> {
    let path = tree.join(target);
    make_dirs(tree, target)?;
    // Do not write through a symlink installed by a package.
    if path.is_symlink() {
        fs::remove_file(&path).map_err(file_error("remove", &path))?;
    }
    fs::write(&path, content).map_err(file_error("write", &path))?;
    fs::set_permissions(&path, fs::Permissions::from_mode(mode)).map_err(file_error("set the mode of", &path))
}

/// Creates the directories above `target`.
pub(super) fn make_dirs(tree: &Path, target: &Path) -> Result<(), ImageError> {
    let mut dir = tree.to_owned();
    for part in target.parent().unwrap_or(Path::new("")).components() {
        dir.push(part);
        if !dir.exists() {
            fs::create_dir(&dir).map_err(file_error("create", &dir))?;
            let mode = fs::Permissions::from_mode(0o755);
            fs::set_permissions(&dir, mode).map_err(file_error("set the mode of", &dir))?;
        }
    }
    Ok(())
}

fn configure_units(system: &BaseSystem, tree: &Path) -> Result<(), ImageError> {
    let units = &system.units;
    for (verb, names) in [
        ("enable", &units.enable),
        ("disable", &units.disable),
        ("mask", &units.mask),
    ] {
        if names.is_empty() {
            continue;
        }
        let mut root = std::ffi::OsString::from("--root=");
        root.push(tree);
        Subprocess::new("systemctl")
            .arg(root)
            .arg("--no-pager")
            .arg(verb)
            .args(names)
            .run()?;
    }
    for name in &units.mask_generators {
        write_file(tree, &Path::new("etc/systemd/system-generators").join(name), b"", 0o644)?;
    }
    Ok(())
}

/// Removes files specific to the build host.
fn clean(tree: &Path) -> Result<(), ImageError> {
    // Leave the machine-id empty instead of removing it. systemd treats a missing machine-id as a first boot, and its
    // presets would then override the configured unit states.
    let machine_id = tree.join("etc/machine-id");
    fs::write(&machine_id, "").map_err(file_error("write", &machine_id))?;
    // The packages' scripts have built the caches that systemd would otherwise rebuild at the first boot.
    for marker in ["etc/.updated", "var/.updated"] {
        write_file(tree, Path::new(marker), b"", 0o644)?;
    }
    let resolver = tree.join("etc/resolv.conf");
    remove(&resolver)?;
    std::os::unix::fs::symlink("../run/systemd/resolve/stub-resolv.conf", &resolver)
        .map_err(file_error("link", &resolver))?;
    for left_over in [
        "etc/apt/apt.conf.d/99mmdebstrap",
        "etc/apt/sources.list",
        "etc/apt/sources.list.d/0000sources.list",
        "var/lib/dbus/machine-id",
    ] {
        remove(&tree.join(left_over))?;
    }
    for dir in ["var/lib/apt/lists", "var/cache/apt", "var/log"] {
        remove_files(&tree.join(dir), |_| true)?;
    }
    remove_files(&tree.join("etc/ssh"), |name| name.starts_with("ssh_host_"))
}

fn remove_files(dir: &Path, should_remove: impl Fn(&str) -> bool + Copy) -> Result<(), ImageError> {
    let Ok(entries) = fs::read_dir(dir) else {
        return Ok(());
    };
    for entry in entries {
        let path = entry.map_err(file_error("list", dir))?.path();
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned());
        if path.is_dir() && !path.is_symlink() {
            remove_files(&path, should_remove)?;
        } else if name.is_some_and(|name| should_remove(&name)) {
            remove(&path)?;
        }
    }
    Ok(())
}

fn prune_cached_trees(cache: &Path) -> Result<(), ImageError> {
    let mut trees = Vec::new();
    for entry in fs::read_dir(cache).map_err(file_error("list", cache))? {
        let entry = entry.map_err(file_error("list", cache))?;
        if entry.file_name().to_string_lossy().starts_with("tree-") {
            let made = entry.metadata().and_then(|metadata| metadata.modified());
            trees.push((made.map_err(file_error("look at", &entry.path()))?, entry.path()));
        }
    }
    trees.sort();
    trees.reverse();
    for (_, path) in trees.into_iter().skip(CACHED_TREES_MAX) {
        remove(&path)?;
    }
    Ok(())
}
