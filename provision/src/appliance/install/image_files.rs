//! The files that an image needs on any base: the first boot, the screen, the greeting and the name of the build.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use provision_base::image_release::{ImageRelease, OS_RELEASE};
use serde_json::json;

use crate::clock;
use crate::host::systemd::drop_in_origin::{IMAGE_RECORD, UNTIL_FIRST_BOOT, image_record};
use crate::host::{HostError, Target, file_error};
use crate::output::{Output, StepStatus};
use crate::paths::{IMAGE_LAYERS, NODE_EXPORTER, UNIT_DIR};
use crate::setup::first_boot_state::write;

/// Each of these is wanted by `multi-user.target`.
const UNITS: [(&str, &str); 3] = [
    (
        "provision-first-boot.service",
        include_str!("files/provision-first-boot.service"),
    ),
    (
        "provision-console.service",
        include_str!("files/provision-console.service"),
    ),
    // Our own base has a unit of this name, which makes only one key.
    ("ssh-host-key.service", include_str!("files/ssh-host-key.service")),
];
/// Services that have nothing to do until the host is a member.
const MEMBER_SERVICES: [&str; 3] = ["holdfast-metrics", "holdfast-pending", "holdfast-repair"];
const IMAGE_RELEASE: &str = "/usr/lib/holdfast/image-release";
const APT_CONFIG_DIR: &str = "/etc/apt/apt.conf.d";

/// Installs the files, and enables the units. The guest's own files and masks take precedence.
pub(super) fn install(output: &Output) -> Result<(), HostError> {
    for (name, text) in UNITS {
        write_unless_present(&format!("{UNIT_DIR}/{name}"), text)?;
        enable_unless_masked(name)?;
    }
    for service in MEMBER_SERVICES {
        let drop_in = format!("{UNIT_DIR}/{service}.service.d/{UNTIL_FIRST_BOOT}");
        write_unless_present(&drop_in, include_str!("files/10-image.conf"))?;
    }
    write(IMAGE_RECORD, &image_record(&Target::Live)?, 0o644)?;

    write_unless_present("/etc/profile.d/holdfast.sh", include_str!("files/holdfast.sh"))?;
    write_unless_present(
        "/usr/lib/tmpfiles.d/holdfast-console.conf",
        include_str!("files/holdfast-console.conf"),
    )?;
    write_default_settings(Path::new("/"))?;

    let text = "installed the first boot, the screen and the greeting";
    output.log(StepStatus::Changed, super::PHASE, text, json!({}));
    Ok(())
}

/// Writes the settings that follow from the programs in the tree `root`.
pub(super) fn write_default_settings(root: &Path) -> Result<(), HostError> {
    let in_tree = |path: &str| root.join(path.trim_start_matches('/'));
    if !in_tree(NODE_EXPORTER).exists() {
        return Ok(());
    }
    let layer = in_tree(IMAGE_LAYERS).join("10-node-exporter.toml");
    write_unless_present(&layer.to_string_lossy(), include_str!("files/10-node-exporter.toml"))
}

fn write_unless_present(path: &str, text: &str) -> Result<(), HostError> {
    if fs::symlink_metadata(path).is_ok() {
        return Ok(());
    }
    write(path, text, 0o644)
}

fn enable_unless_masked(name: &str) -> Result<(), HostError> {
    let unit = Path::new(UNIT_DIR).join(name);
    let wants = Path::new(UNIT_DIR).join("multi-user.target.wants");
    let link = wants.join(name);
    if is_masked(&unit) || link.is_symlink() {
        return Ok(());
    }
    fs::create_dir_all(&wants).map_err(file_error("create", wants.display()))?;
    symlink(&unit, &link).map_err(file_error("create", link.display()))
}

/// A unit is masked by an empty file, or by a link to `/dev/null`.
pub(super) fn is_masked(unit: &Path) -> bool {
    fs::metadata(unit).is_ok_and(|metadata| metadata.len() == 0)
}

/// Adds the name and the time of this build to `/etc/os-release`.
pub(super) fn write_release(name: &str) -> Result<(), HostError> {
    let release = ImageRelease::new(name, &timespec::format_utc(clock::unix_seconds())).lines();
    let present = fs::read_to_string(OS_RELEASE).map_err(file_error("read", OS_RELEASE))?;
    let kept: Vec<&str> = present.lines().filter(|line| !line.starts_with("IMAGE_")).collect();
    write(OS_RELEASE, &format!("{}\n{release}", kept.join("\n")), 0o644)?;

    // An upgrade of the package base-files restores the distribution's file, so apt adds the keys again.
    if Path::new(APT_CONFIG_DIR).is_dir() {
        let merge = format!("{{ grep -v ^IMAGE_ {OS_RELEASE} && cat {IMAGE_RELEASE}; }} >{OS_RELEASE}.new");
        let hook = format!("DPkg::Post-Invoke {{ \"{merge} && mv {OS_RELEASE}.new {OS_RELEASE} || true\"; }};\n");
        write(&format!("{APT_CONFIG_DIR}/20-holdfast-image"), &hook, 0o644)?;
    }
    write(IMAGE_RELEASE, &release, 0o644)
}
