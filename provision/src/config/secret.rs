//! The source of a secret. The configuration file never contains the secret itself.

use std::fmt;

use schemars::JsonSchema;
use serde::Deserialize;

use super::AbsolutePath;

const CREDENTIAL_PREFIX: &str = "credential:";
/// Longest name of a credential; systemd uses it as a file name.
const NAME_BYTES_MAX: usize = 128;

/// `credential:NAME`, or the path of a file.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
pub(crate) enum SecretSource {
    /// A systemd credential of the unit.
    Credential(String),
    File(AbsolutePath),
}

impl SecretSource {
    /// The name of the systemd credential, or `None` if the secret is in a file.
    pub(crate) fn credential(&self) -> Option<&str> {
        match self {
            SecretSource::Credential(name) => Some(name),
            SecretSource::File(_) => None,
        }
    }

    /// Where a host stores the secret permanently.
    pub(crate) fn stored_path(&self) -> String {
        match self {
            SecretSource::Credential(name) => format!("/etc/credstore/{name}"),
            SecretSource::File(path) => path.to_string(),
        }
    }

    /// The path of the file, or `None` if the secret is a systemd credential.
    pub(crate) fn file(&self) -> Option<&AbsolutePath> {
        match self {
            SecretSource::Credential(_) => None,
            SecretSource::File(path) => Some(path),
        }
    }
}

impl TryFrom<String> for SecretSource {
    type Error = String;

    fn try_from(text: String) -> Result<SecretSource, String> {
        let Some(name) = text.strip_prefix(CREDENTIAL_PREFIX) else {
            return AbsolutePath::try_from(text)
                .map(SecretSource::File)
                .map_err(|error| format!("{error} (or write \"credential:NAME\")"));
        };
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(is_allowed) {
            return Err(format!(
                "{text:?} is not a valid credential name; use letters, digits, '.', '_' and '-'"
            ));
        }
        Ok(SecretSource::Credential(name.to_owned()))
    }
}

impl fmt::Display for SecretSource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SecretSource::Credential(name) => write!(formatter, "{CREDENTIAL_PREFIX}{name}"),
            SecretSource::File(path) => path.fmt(formatter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_source_must_be_credential_or_file() {
        for good in ["credential:s3-backup", "/etc/holdfast/s3.credentials"] {
            let source = SecretSource::try_from(good.to_owned()).expect(good);
            assert_eq!(source.to_string(), good);
        }
        for bad in ["AKIA123", "credential:", "credential:a/b", "credential:a:b", "etc/x"] {
            assert!(SecretSource::try_from(bad.to_owned()).is_err(), "{bad:?}");
        }
    }
}
