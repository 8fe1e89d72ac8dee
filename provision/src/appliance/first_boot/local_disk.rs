//! Makes a local disk of a cloud instance the data disk: `node.use_local_disk`.

use crate::config::{Cluster, Spec};
use crate::host::disk::instance_disk;
use crate::host::{HostError, has_data};
use crate::output::Output;
use crate::setup::first_boot_state::write;

/// Writes the settings for a blank local disk, if one is wanted. Returns whether it has.
pub(super) fn choose(spec: &Spec, output: &Output) -> Result<bool, HostError> {
    // A stop of the instance erases the disk, and with it the only copy of a single member's data.
    let prefers_network = spec.cluster == Cluster::Single && spec.accepts_network_storage;
    if !spec.uses_local_disk || spec.data_disk.is_some() || prefers_network || has_data(spec) {
        return Ok(false);
    }

    let search = instance_disk::search()?;
    for why in &search.skipped {
        output.progress(&format!("The local disk {why}, so it is not used"));
    }
    let Some(device) = search.blank else {
        return Ok(false);
    };
    write(&instance_disk::layer_path(), &instance_disk::layer_text(&device), 0o644)?;
    output.progress(&format!(
        "The data will be on the local disk {}, which is erased when the instance stops",
        device.display()
    ));
    Ok(true)
}
