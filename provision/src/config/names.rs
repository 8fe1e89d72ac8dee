//! Names that are passed to the server and the cluster.

use std::fmt;

use schemars::JsonSchema;
use serde::Deserialize;

/// Maximum length of a member name or cluster token. It equals the maximum length of a host name.
const NAME_BYTES_MAX: usize = 64;

/// Longest label of an ext4 file system.
const LABEL_BYTES_MAX: usize = 16;

/// A member's name. `=` and `,` separate members in the server's flags, so a name has neither.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
pub(crate) struct MemberName(String);

/// The cluster token, from which the ids of the cluster and its members are derived.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
pub(crate) struct ClusterToken(String);

/// The label of a file system.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
pub(crate) struct DiskLabel(String);

impl DiskLabel {
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for DiskLabel {
    type Error = String;

    fn try_from(text: String) -> Result<DiskLabel, String> {
        check_name("disk label", &text)?;
        if text.len() > LABEL_BYTES_MAX {
            return Err(format!(
                "{text:?} is longer than {LABEL_BYTES_MAX} bytes, the limit for a disk label"
            ));
        }
        Ok(DiskLabel(text))
    }
}

impl fmt::Display for DiskLabel {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl MemberName {
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl ClusterToken {
    /// The token for an arbitrary text that is not empty: other characters become `-`, and the excess is cut off.
    pub(crate) fn similar_to(text: &str) -> ClusterToken {
        let replace = |byte: u8| if is_allowed(byte) { char::from(byte) } else { '-' };
        ClusterToken(text.bytes().take(NAME_BYTES_MAX).map(replace).collect())
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for MemberName {
    type Error = String;

    fn try_from(text: String) -> Result<MemberName, String> {
        check_name("member name", &text)?;
        Ok(MemberName(text))
    }
}

impl TryFrom<String> for ClusterToken {
    type Error = String;

    fn try_from(text: String) -> Result<ClusterToken, String> {
        check_name("cluster token", &text)?;
        Ok(ClusterToken(text))
    }
}

impl fmt::Display for MemberName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl fmt::Display for ClusterToken {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

fn is_allowed(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"._-".contains(&byte)
}

fn check_name(what: &str, text: &str) -> Result<(), String> {
    if text.is_empty() || text.len() > NAME_BYTES_MAX || !text.bytes().all(is_allowed) {
        return Err(format!(
            "{text:?} is not a {what}; use 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' and '-'"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_names_reject_separators() {
        assert!(MemberName::try_from("node-1.example".to_owned()).is_ok());
        for bad in ["", "a=b", "a,b", "a b", "a\nb", "ü", &"a".repeat(65)] {
            assert!(MemberName::try_from(bad.to_owned()).is_err(), "{bad:?} was accepted");
        }
    }
}
