//! Applies the parts of a seed that concern the operating system, and names those that nothing has applied.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use super::cloud_config::UserData;
use super::console::announce_seed_problems;
use super::identity::is_provision_data;
use super::inputs::BootInputs;
use super::{cloud_init, static_address};
use crate::host::{HostError, file_error};
use crate::image::seed::SeedDocument;
use crate::output::Output;
use crate::paths;
use crate::setup::first_boot_state::write;

/// What cannot be applied does not stop the first boot: the host should at least be reachable.
pub(super) fn apply_seed(
    inputs: &mut BootInputs,
    cluster_seed: Option<&SeedDocument>,
    output: &Output,
) -> Result<(), HostError> {
    if let Some(network) = cluster_seed.and_then(|seed| seed.network_config.as_ref()) {
        static_address::apply(network)?;
    }
    let has_cloud_init = cloud_init::has_run();
    let is_our_base = cloud_init::has_our_settings();
    let mut problems = Vec::new();
    let seed = &inputs.seed;
    for (name, text) in [("vendor-data", &seed.vendor_data), ("user-data", &seed.user_data)] {
        let Some(text) = text.as_deref().filter(|text| !text.trim().is_empty()) else {
            continue;
        };
        let mut report = |problem: String| problems.push(format!("{name}: {problem}"));
        let document = match UserData::parse(text) {
            Ok(Some(document)) => document,
            Ok(None) if has_cloud_init || is_provision_data(text) => continue,
            Ok(None) => {
                report("its first line is neither #cloud-config nor #provision".to_owned());
                continue;
            }
            Err(why) => {
                // The further lines quote the text, which may have secrets.
                report(format!("not YAML: {}", why.lines().next().unwrap_or_default()));
                continue;
            }
        };

        // The cloud-init of another base may have any modules, and reports its own problems.
        let mut unused = document.unused_keys(has_cloud_init);
        if !is_our_base {
            unused.retain(|key| !has_cloud_init && *key != "disable_root");
        }
        if !unused.is_empty() {
            report(format!("unknown or unsupported: {}", unused.join(", ")));
        }

        // Root is the only account of our base. On another base, cloud-init alone decides who may log in, if it runs.
        if is_our_base && !seed.is_from_cloud_init {
            authorize_root_keys(&document.ssh_keys)?;
        } else if !has_cloud_init {
            let root_keys = if seed.has("disable_root") {
                &[]
            } else {
                document.root_keys.as_slice()
            };
            authorize_root_keys(root_keys)?;
            if document.ssh_keys.iter().any(|key| !root_keys.contains(key)) {
                report("SSH keys that are not for root need cloud-init".to_owned());
            }
        }

        for (path, content) in document.files.iter().filter(|_| cluster_seed.is_none()) {
            let is_config = Path::new(path).parent() == Some(paths::CONFIG_LAYERS.as_ref());
            // With `defer`, cloud-init writes a file only after the server has started.
            if has_cloud_init && (!is_config || Path::new(path).exists()) {
                continue;
            }
            match content {
                Some(content) if is_config => {
                    write(path, content, 0o640)?;
                    inputs.has_user_data = true;
                }
                _ if has_cloud_init => report(format!("{path} is not written yet; later, run: provision apply")),
                _ => report(format!("writing {path} needs cloud-init")),
            }
        }
    }
    if has_cloud_init {
        problems.extend(cloud_init::problems());
    } else if seed.has_network_config {
        problems.push("network-config: it needs cloud-init, which has not run".to_owned());
    }
    announce_seed_problems(&problems, output)
}

/// Adds keys to root's `authorized_keys`.
fn authorize_root_keys(keys: &[String]) -> Result<(), HostError> {
    let path = Path::new(paths::ROOT_KEYS);
    let mut text = std::fs::read_to_string(path).unwrap_or_default();
    let is_new = |key: &&String| !text.lines().any(|line| line == **key);
    let new: Vec<&String> = keys.iter().filter(is_new).collect();
    if new.is_empty() {
        return Ok(());
    }
    if !text.is_empty() && !text.ends_with('\n') {
        text.push('\n');
    }
    for key in new {
        text.push_str(key);
        text.push('\n');
    }
    let dir = path.parent().unwrap_or(Path::new("/"));
    if !dir.exists() {
        let made = DirBuilder::new().mode(0o700).create(dir);
        made.map_err(file_error("create", dir.display()))?;
    }
    write(paths::ROOT_KEYS, &text, 0o600)
}
