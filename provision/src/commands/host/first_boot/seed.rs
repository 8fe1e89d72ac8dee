//! Applies the parts of a cloud-init seed that concern the operating system: SSH keys and network addresses.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use super::cloud_config::{self, UserData};
use super::inputs::Seed;
use crate::commands::shared::first_boot::write;
use crate::host::{ChildCommand, HostError, file_error};
use crate::output::Output;
use crate::paths;

/// Applies the SSH keys and network configuration of a cloud-init seed disk. Parse errors are reported but not fatal.
pub(super) fn apply_seed(seed: &Seed, output: &Output) -> Result<(), HostError> {
    match seed.user_data.as_deref().map(UserData::parse) {
        Some(Ok(Some(user_data))) => authorize_root_keys(&user_data.ssh_keys)?,
        Some(Err(why)) => output.progress(&format!("The seed's user-data is not YAML: {why}")),
        Some(Ok(None)) | None => {}
    }
    let networks = match seed.network.as_deref().map(cloud_config::networks) {
        Some(Ok(networks)) => networks,
        Some(Err(why)) => {
            output.progress(&format!("The seed's network-config is not used: {why}"));
            return Ok(());
        }
        None => return Ok(()),
    };
    let mut has_changed = false;
    for (number, text) in networks.iter().enumerate() {
        let path = format!("{}/10-seed-{number}.network", paths::NETWORK_DIR);
        if std::fs::read_to_string(&path).ok().as_ref() != Some(text) {
            write(&path, text, 0o644)?;
            has_changed = true;
        }
    }
    if has_changed {
        ChildCommand::new("networkctl")
            .arg("reload")
            .run_checked()?;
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
