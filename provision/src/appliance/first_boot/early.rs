//! `provision first-boot --early`: spares a seed of `provision seeds` the stages of cloud-init, which take longer than
//! the rest of the first boot. A seed to which anything was added still gets cloud-init.

use super::cloud_config::{UserData, yaml};
use super::hostname::set_host_name;
use super::parts::{Format, unpack};
use super::seed_disk::{find_device, read_files};
use super::seed_files::{combine, of_cluster_seed};
use crate::host::HostError;
use crate::output::Output;
use crate::setup::first_boot_state::write;

/// The units of cloud-init have a condition on this file.
const MARKER: &str = "/run/provision/without-cloud-init";
/// The keys that `provision seeds` writes.
const USER_DATA_KEYS: [&str; 3] = ["hostname", "ssh_authorized_keys", "write_files"];
const META_DATA_KEYS: [&str; 2] = ["instance-id", "local-hostname"];

pub(super) fn run(output: &Output) -> Result<(), HostError> {
    let Some(device) = find_device() else {
        return Ok(());
    };
    let files = read_files(&device, ["user-data", "meta-data", "vendor-data", "network-config"])?;
    if let [Some(user_data), Some(meta_data), None, None] = files
        && let Some(name) = host_of_plain_seed(&user_data, &String::from_utf8_lossy(&meta_data))
    {
        // Before the network starts, so that the DHCP server learns the name.
        set_host_name(&name)?;
        write(MARKER, "", 0o644)?;
        output.progress("The seed is from provision seeds, so cloud-init does not run");
    }
    Ok(())
}

/// The host's name, if the seed has only what `provision seeds` writes.
fn host_of_plain_seed(user_data: &[u8], meta_data: &str) -> Option<String> {
    let [part] = unpack(user_data).try_into().ok()?;
    if part.format != Format::CloudConfig {
        return None;
    }

    let (user_data, meta_data) = (UserData::parse(&part.text).ok()?, yaml(meta_data).ok()?);
    let is_plain = user_data.keys.iter().all(|key| USER_DATA_KEYS.contains(&key.as_str()))
        && meta_data
            .as_object()?
            .keys()
            .all(|key| META_DATA_KEYS.contains(&key.as_str()))
        && user_data.files.len() == 2
        && of_cluster_seed(&combine(&user_data.files)).is_some();
    user_data.host_name.filter(|_| is_plain)
}

#[cfg(test)]
mod tests {
    use super::super::wrapping_tests::{gzip, multipart};
    use super::*;
    use crate::paths::{SEED_FILE, USER_DATA_LAYER};

    #[test]
    fn only_an_unchanged_seed_does_without_cloud_init() {
        let file = |path: &str| format!("  - {{ path: {path}, content: text }}\n");
        let start = format!(
            "#cloud-config\nhostname: db-1\ndisable_root: false\nssh_authorized_keys: [key]\nwrite_files:\n{}",
            file(USER_DATA_LAYER)
        );
        let (plain, meta_data) = (format!("{start}{}", file(SEED_FILE)), "instance-id: db-1\n");
        let part = ("Content-Type: text/cloud-config", plain.as_bytes());
        for seed in [plain.clone().into_bytes(), gzip(&multipart("B", &[part]))] {
            assert_eq!(host_of_plain_seed(&seed, meta_data).as_deref(), Some("db-1"));
        }
        let with_script = multipart("B", &[part, ("", b"#!/bin/sh\n")]);
        assert_eq!(host_of_plain_seed(&with_script, meta_data), None);
        assert_eq!(host_of_plain_seed(plain.as_bytes(), "public-keys: [key]\n"), None);
        assert_eq!(host_of_plain_seed(start.as_bytes(), meta_data), None);
        for added in [&file("/etc/motd"), "runcmd: [date]\n", "users: [admin]\n", "["] {
            assert_eq!(
                host_of_plain_seed(format!("{plain}{added}").as_bytes(), meta_data),
                None,
                "{added}"
            );
        }
    }
}
