//! Reads the inputs of the first boot: credentials, a seed disk or cloud metadata, and the kernel command line.

use std::path::Path;

use serde_json::Value;

use super::cloud_config::{UserData, yaml};
use super::cloud_init;
use crate::host::{HostError, file_error};
use crate::image::first_boot::google::read_google_seed;
use crate::image::first_boot::seed_disk::read_seed;
use crate::paths;

/// The size limit of a systemd credential. Real credentials are much shorter.
const CREDENTIAL_BYTES_MAX: u64 = 256 << 10;
const COMMAND_LINE: &str = "/proc/cmdline";

/// The identity inputs that the boot environment provides.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct BootInputs {
    pub(super) credential_config: Option<String>,
    pub(super) credential_name: Option<String>,
    pub(super) has_user_data: bool,
    /// Whether the user data comes from `provision seeds`.
    pub(super) has_cluster_seed: bool,
    pub(super) seed: Seed,
    pub(super) token: Option<String>,
    pub(super) command_line: String,
}

/// From a disk labelled `cidata`, from another data source of cloud-init, or from Google's metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Seed {
    pub(super) user_data: Option<String>,
    pub(super) vendor_data: Option<String>,
    /// `local-hostname` of the metadata.
    pub(super) host_name: Option<String>,
    pub(super) token: Option<String>,
    pub(super) has_network_config: bool,
    /// If so, cloud-init alone decides who may log in.
    pub(super) is_from_cloud_init: bool,
}

impl Seed {
    /// Whether the user data or the vendor data turns on this key of cloud-init.
    pub(super) fn has(&self, key: &str) -> bool {
        let mut texts = self.user_data.iter().chain(&self.vendor_data);
        texts.any(|text| matches!(UserData::parse(text), Ok(Some(document)) if document.has(key)))
    }
}

pub(super) fn read_boot_inputs() -> Result<BootInputs, HostError> {
    let credential = |name: &str| -> Result<Option<String>, HostError> {
        let Some(dir) = std::env::var_os("CREDENTIALS_DIRECTORY") else {
            return Ok(None);
        };
        let path = Path::new(&dir).join(name);
        match std::fs::metadata(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Ok(metadata) if metadata.len() > CREDENTIAL_BYTES_MAX => {
                let error = std::io::Error::other("it is longer than 256 KiB");
                return Err(file_error("read the credential", path.display())(error));
            }
            _ => {}
        }
        let text = std::fs::read_to_string(&path).map_err(file_error("read the credential", path.display()))?;
        Ok(Some(text))
    };
    let seed = find_seed()?;
    Ok(BootInputs {
        credential_config: credential("provision.config")?,
        credential_name: credential("provision.name")?,
        has_user_data: Path::new(paths::USER_DATA_LAYER).exists(),
        has_cluster_seed: false,
        token: credential("provision.token")?.or(seed.token.clone()),
        seed,
        // The kernel command line is missing in some containers.
        command_line: std::fs::read_to_string(COMMAND_LINE).unwrap_or_default(),
    })
}

/// The disk is read again at each attempt, so that a corrected seed takes effect.
fn find_seed() -> Result<Seed, HostError> {
    let names = [
        "user-data",
        "vendor-data",
        "meta-data",
        "provision.token",
        "network-config",
    ];
    if let Some([user_data, vendor_data, meta_data, token, network]) = read_seed(names)? {
        return Ok(Seed {
            user_data,
            vendor_data,
            host_name: meta_data.as_deref().and_then(local_host_name),
            token,
            has_network_config: network.is_some(),
            is_from_cloud_init: false,
        });
    }
    if let Some(metadata) = read_google_seed()? {
        return Ok(Seed {
            user_data: metadata.user_data,
            host_name: metadata.name,
            token: metadata.token,
            ..Seed::default()
        });
    }
    Ok(Seed {
        user_data: cloud_init::data("user-data"),
        vendor_data: cloud_init::data("vendor-data"),
        host_name: cloud_init::host_name(),
        is_from_cloud_init: true,
        ..Seed::default()
    })
}

/// `meta_data` is YAML or JSON.
fn local_host_name(meta_data: &str) -> Option<String> {
    let name = match &yaml(meta_data).ok()?["local-hostname"] {
        Value::String(name) => name.clone(),
        Value::Number(name) => name.to_string(),
        _ => return None,
    };
    Some(name).filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_name_is_read_from_yaml_and_json() {
        for (meta_data, expected) in [
            ("instance-id: i\nlocal-hostname: \"db-1\"\n", Some("db-1")),
            (
                "{\n\"instance-id\": \"i\",\n\"local-hostname\": \"db-1\"\n}\n",
                Some("db-1"),
            ),
            ("local-hostname: 17\n", Some("17")),
            ("local-hostname:\n", None),
            ("", None),
        ] {
            assert_eq!(local_host_name(meta_data).as_deref(), expected);
        }
    }
}
