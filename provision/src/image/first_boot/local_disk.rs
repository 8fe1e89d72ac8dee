//! Makes a local disk of a cloud instance the data disk: `node.use_local_disk`.

use std::path::{Path, PathBuf};

use crate::checks::instance_disks;
use crate::config::{Cluster, Spec};
use crate::host::{HostError, is_blank};
use crate::output::Output;
use crate::paths;
use crate::setup::first_boot_state::write;

/// In [`paths::IMAGE_LAYERS`]. Its name sorts first, so that every other file overrides it.
const LAYER: &str = "00-local-disk.toml";
const LABEL: &str = "holdfast-data";

/// Writes the settings for the first blank local disk, if one is wanted. Returns whether it has.
pub(super) fn choose(spec: &Spec, output: &Output) -> Result<bool, HostError> {
    // A stop of the instance erases the disk, and with it the only copy of a single member's data.
    let prefers_network = spec.cluster == Cluster::Single && spec.accepts_network_storage;
    let has_data = spec.data_dir.as_path().join("member").exists();
    if !spec.uses_local_disk || spec.data_disk.is_some() || prefers_network || has_data {
        return Ok(false);
    }
    for name in instance_disks(Path::new("/sys")) {
        let device = stable_path(&Path::new("/dev").join(name));
        if is_blank(&device)? {
            let device = toml::Value::from(device.display().to_string());
            let text = format!(
                "# Written at the first boot, because of node.use_local_disk.\n\
                 [node]\ndata_disk = \"{LABEL}\"\nformat_blank = {device}\n"
            );
            write(&format!("{}/{LAYER}", paths::IMAGE_LAYERS), &text, 0o644)?;
            output.progress(&format!(
                "The data will be on the local disk {device}, which is erased when the instance stops"
            ));
            return Ok(true);
        }
    }
    Ok(false)
}

/// A path for `device` that does not depend on the order in which disks are found.
fn stable_path(device: &Path) -> PathBuf {
    let links = std::fs::read_dir("/dev/disk/by-id")
        .into_iter()
        .flatten()
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|link| link.canonicalize().is_ok_and(|found| found == device));
    // The configuration does not allow udev's escapes.
    links
        .filter(|link| !link.to_string_lossy().contains('\\'))
        .min()
        .unwrap_or_else(|| device.to_owned())
}
