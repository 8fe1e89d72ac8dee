//! Reads secrets from the configured source.

use std::path::{Path, PathBuf};

use crate::config::SecretSource;
use crate::host::{HostError, file_error};

/// The directories in which systemd looks for credentials.
const STORES: [&str; 2] = ["/run/credstore", "/etc/credstore"];
/// systemd before 251 does not search the credential stores, so the units also load `/etc/credstore/NAME` by its path,
/// under the name `NAME@etc`. No configured name contains `@`.
const BY_PATH_SUFFIX: &str = "@etc";
/// The value that the units set for `NAME@etc` if the file does not exist.
const PLACEHOLDER: &[u8] = b"-";

/// Reads a secret.
///
/// # Errors
/// When the secret does not exist or cannot be read.
pub(crate) fn read_secret(source: &SecretSource) -> Result<String, HostError> {
    let path = match source {
        SecretSource::File(path) => path.as_path().to_owned(),
        SecretSource::Credential(name) => {
            let unit_dir = std::env::var_os("CREDENTIALS_DIRECTORY").map(PathBuf::from);
            credential_path(name, unit_dir.as_deref())?
        }
    };
    let bytes = std::fs::read(&path).map_err(file_error("read the secret", path.display()))?;
    // A byte order mark selects UTF-16, which PowerShell writes.
    Ok(encoding_rs::UTF_8.decode(&bytes).0.into_owned())
}

/// Finds the file of the credential `name`. A unit gets the directory of its credentials through its environment. A
/// command that runs in a terminal reads the file from systemd's credential store instead.
fn credential_path(name: &str, unit_dir: Option<&Path>) -> Result<PathBuf, HostError> {
    let by_name = unit_dir.map(|directory| directory.join(name));
    let by_path = unit_dir
        .map(|directory| directory.join(format!("{name}{BY_PATH_SUFFIX}")))
        .filter(|path| std::fs::read(path).is_ok_and(|content| content != PLACEHOLDER));
    let stored = STORES.iter().map(|store| Path::new(store).join(name));
    by_name
        .into_iter()
        .chain(by_path)
        .chain(stored)
        .find(|path| path.is_file())
        .ok_or_else(|| HostError::NoCredential(name.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_mark_selects_the_encoding_of_a_secret() {
        let file = tempfile::NamedTempFile::new().expect("temporary file");
        let source = SecretSource::File(file.path().display().to_string().try_into().expect("absolute"));
        let marked = "\u{feff}clé";
        let wide = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [Vec::from("clé"), Vec::from(marked), wide] {
            std::fs::write(&file, bytes).expect("written");
            assert_eq!(read_secret(&source).expect("readable"), "clé");
        }
    }

    #[test]
    fn credential_lookup_falls_back_to_etc_copy_unless_placeholder() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let [by_name, by_path] = ["test-key", "test-key@etc"].map(|it| directory.path().join(it));
        let found = || credential_path("test-key", Some(directory.path())).ok();
        std::fs::write(&by_path, "-").expect("placeholder");
        assert_eq!(found(), None);
        std::fs::write(&by_path, "secret").expect("credential");
        assert_eq!(found(), Some(by_path));
        std::fs::write(&by_name, "secret").expect("credential");
        assert_eq!(found(), Some(by_name));
    }
}
