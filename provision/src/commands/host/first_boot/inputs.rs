//! Reads the inputs of the first boot: credentials, a seed disk or cloud metadata, and the kernel command line.

use std::path::Path;

use crate::host::{HostError, file_error, read_google_seed, read_seed};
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

/// The files on a disk labelled `cidata`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Seed {
    pub(super) user_data: Option<String>,
    pub(super) meta_data: Option<String>,
    pub(super) network: Option<String>,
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
        let text = std::fs::read_to_string(&path)
            .map_err(file_error("read the credential", path.display()))?;
        Ok(Some(text))
    };
    let seed = read_seed([
        "user-data",
        "meta-data",
        "provision.token",
        "network-config",
    ])?;
    let [user_data, meta_data, seed_token, network] = match seed {
        Some(files) => files,
        None => match read_google_seed()? {
            Some(metadata) => {
                let meta_data = metadata
                    .name
                    .map(|name| format!("local-hostname: {name}\n"));
                [metadata.user_data, meta_data, metadata.token, None]
            }
            None => Default::default(),
        },
    };
    Ok(BootInputs {
        credential_config: credential("provision.config")?,
        credential_name: credential("provision.name")?,
        has_user_data: Path::new(paths::USER_DATA_LAYER).exists(),
        has_cluster_seed: false,
        seed: Seed {
            user_data,
            meta_data,
            network,
        },
        token: credential("provision.token")?.or(seed_token),
        // The kernel command line is missing in some containers.
        command_line: std::fs::read_to_string(COMMAND_LINE).unwrap_or_default(),
    })
}
