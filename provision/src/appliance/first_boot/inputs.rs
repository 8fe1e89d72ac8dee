//! Reads the inputs of the first boot: credentials, a seed disk or cloud metadata, and the kernel command line.

use std::io::Read;
use std::path::Path;

use serde_json::Value;

use super::cloud_config::yaml;
use super::cloud_init;
use super::parts::{Part, SEED_BYTES_MAX, too_large, unpack};
use super::seed_data::SeedData;
use super::seed_files::{SeedFiles, combine};
use crate::appliance::first_boot::google::read_google_seed;
use crate::appliance::first_boot::seed_disk::read_seed;
use crate::host::{HostError, file_error};
use crate::paths;
use crate::setup::first_boot_state::SeedOutcome;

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
    /// False if the host has none.
    pub(super) is_found: bool,
    pub(super) user_data: SeedData,
    pub(super) vendor_data: SeedData,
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
        let mut documents = self.data().into_iter().flat_map(|(_, data)| &data.documents);
        documents.any(|document| document.has(key))
    }

    /// The data with its names. The later overrides the earlier.
    pub(super) fn data(&self) -> [(&'static str, &SeedData); 2] {
        [("vendor-data", &self.vendor_data), ("user-data", &self.user_data)]
    }

    /// What becomes of the seed, unless it is refused.
    pub(super) fn outcome(&self) -> SeedOutcome {
        let has_settings = |(_, data): &(&str, &SeedData)| !data.settings.is_empty() || !data.files.is_empty();
        if self.data().iter().any(has_settings) {
            SeedOutcome::Applied
        } else if self.is_found {
            SeedOutcome::WithoutSettings
        } else {
            SeedOutcome::NotFound
        }
    }

    /// The files that the seed has for Holdfast.
    pub(super) fn files(&self) -> SeedFiles {
        combine(self.data().into_iter().flat_map(|(_, data)| &data.files))
    }
}

/// Reads a file of a seed; `None` only if it does not exist.
pub(super) fn read_seed_file(path: &Path) -> Result<Option<Vec<u8>>, HostError> {
    let mut data = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(SEED_BYTES_MAX as u64 + 1).read_to_end(&mut data));
    match read {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(file_error("read", path.display())(error)),
        Ok(length) if length > SEED_BYTES_MAX => {
            Err(file_error("read", path.display())(std::io::Error::other(too_large())))
        }
        Ok(_) => Ok(Some(data)),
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
        has_user_data: Path::new(paths::USER_DATA_LAYER).exists() || !seed.files().is_empty(),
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
        let text = |data: Vec<u8>| String::from_utf8_lossy(&data).into_owned();
        let meta_data = meta_data.map(text).unwrap_or_default();

        // cloud-init then uses the data at that URL in place of the disk's.
        let (user_data, vendor_data) = if yaml(&meta_data).is_ok_and(|keys| keys["seedfrom"].is_string()) {
            fetched_data()
        } else {
            let mut own = interpret("user-data", user_data.as_deref().unwrap_or_default());
            if user_data.is_none() {
                own.problems.push("the disk has no file user-data".to_owned());
            }
            (own, interpret("vendor-data", &vendor_data.unwrap_or_default()))
        };
        return Ok(Seed {
            is_found: true,
            user_data,
            vendor_data,
            host_name: local_host_name(&meta_data),
            token: token.map(text),
            has_network_config: network.is_some(),
            is_from_cloud_init: false,
        });
    }
    if let Some(metadata) = read_google_seed()? {
        return Ok(Seed {
            is_found: true,
            user_data: interpret("user-data", metadata.user_data.unwrap_or_default().as_bytes()),
            host_name: metadata.name,
            token: metadata.token,
            ..Seed::default()
        });
    }

    let (user_data, vendor_data) = stored_data();
    Ok(Seed {
        is_found: cloud_init::has_data_source(),
        user_data,
        vendor_data,
        host_name: cloud_init::host_name(),
        is_from_cloud_init: true,
        ..Seed::default()
    })
}

/// The user data and the vendor data that cloud-init has received.
fn stored_data() -> (SeedData, SeedData) {
    // OpenStack has a second, dynamic vendor data.
    let stored = |name: &str| -> Vec<Part> { cloud_init::resolve(name, cloud_init::stored_parts(name)) };
    let vendor_parts = [stored("vendor-data"), stored("vendor-data2")].concat();
    (
        SeedData::new("user-data", &stored("user-data")),
        SeedData::new("vendor-data", &vendor_parts),
    )
}

/// The same for a disk whose metadata has `seedfrom`.
fn fetched_data() -> (SeedData, SeedData) {
    if cloud_init::has_data_source() {
        return stored_data();
    }
    let unknown = Part::undecodable("cloud-init has not fetched it from the URL in seedfrom");
    (SeedData::new("user-data", &[unknown]), SeedData::default())
}

fn interpret(name: &str, data: &[u8]) -> SeedData {
    SeedData::new(name, &cloud_init::resolve(name, unpack(data)))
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
