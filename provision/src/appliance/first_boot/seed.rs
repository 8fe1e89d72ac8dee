//! Applies the parts of a seed that concern the operating system, and names those that nothing has applied.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use super::cloud_config::is_our_file;
use super::console::announce_seed_problems;
use super::inputs::Seed;
use super::{cloud_init, static_address};
use crate::appliance::seed::SeedDocument;
use crate::host::{HostError, file_error};
use crate::output::Output;
use crate::paths;
use crate::setup::first_boot_state::write;

/// What cannot be applied here does not concern Holdfast, so it does not stop the first boot.
pub(super) fn apply_seed(seed: &Seed, cluster_seed: Option<&SeedDocument>, output: &Output) -> Result<(), HostError> {
    if let Some(network) = cluster_seed.and_then(|seed| seed.network_config.as_ref()) {
        static_address::apply(network)?;
    }
    let has_cloud_init = cloud_init::has_run();
    let is_our_base = cloud_init::has_our_settings();
    let mut problems = Vec::new();
    for (_, data) in seed.data() {
        problems.extend_from_slice(&data.problems);
        if !has_cloud_init {
            problems.extend_from_slice(&data.left_to_cloud_init);
        }
    }

    let documents = seed.data().into_iter().flat_map(|(name, data)| {
        let documents = data.documents.iter();
        documents.map(move |document| (name, document))
    });
    for (name, document) in documents {
        let mut report = |problem: String| problems.push(format!("{name}: {problem}"));

        // The cloud-init of another base may have any modules, and reports its own problems.
        let mut unused = document.unused_keys(has_cloud_init);
        if !is_our_base {
            unused.retain(|key| !has_cloud_init && *key != "disable_root");
        }
        if !unused.is_empty() {
            report(format!("unknown or unsupported: {}", unused.join(", ")));
        }

        // On another base, cloud-init alone decides who may log in, if it runs.
        let lets_root_in = if is_our_base {
            !seed.is_from_cloud_init
        } else {
            !has_cloud_init && !seed.has("disable_root")
        };
        let root_keys = if lets_root_in {
            document.root_keys.as_slice()
        } else {
            &[]
        };
        authorize_root_keys(root_keys)?;

        if !has_cloud_init {
            if document.ssh_keys.iter().any(|key| !root_keys.contains(key)) {
                report("SSH keys that are not for root need cloud-init".to_owned());
            }
            for file in document.files.iter().filter(|file| !is_our_file(&file.path)) {
                report(format!("writing {} needs cloud-init", file.path));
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

/// Lets the operator log in to a host whose seed is refused. The same mistake may have kept cloud-init from installing
/// the keys. On another base, root may not be meant to log in.
pub(super) fn authorize_keys_of_refused_seed(seed: &Seed) -> Result<(), HostError> {
    if !cloud_init::has_our_settings() {
        return Ok(());
    }
    for (_, data) in seed.data() {
        authorize_root_keys(&data.recovered_keys)?;
        for document in &data.documents {
            authorize_root_keys(&document.root_keys)?;
        }
    }
    Ok(())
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
