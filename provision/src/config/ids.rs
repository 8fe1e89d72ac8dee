//! The IDs of incarnations and of their backups. Files, JSON and messages have them in hexadecimal.

use std::fmt;
use std::str::FromStr;

use etcd_types::ClusterId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct IncarnationId(pub(crate) u64);

impl FromStr for IncarnationId {
    type Err = String;

    fn from_str(text: &str) -> Result<IncarnationId, String> {
        let id = u64::from_str_radix(text, 16);
        id.map(IncarnationId)
            .map_err(|_| format!("{text:?} is not the hexadecimal ID of an incarnation"))
    }
}

impl TryFrom<String> for IncarnationId {
    type Error = String;

    fn try_from(text: String) -> Result<IncarnationId, String> {
        text.parse()
    }
}

impl From<IncarnationId> for String {
    fn from(id: IncarnationId) -> String {
        id.to_string()
    }
}

impl fmt::Display for IncarnationId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", self.0)
    }
}

/// Names the directories of one incarnation's backups and log archive: `CLUSTER-INCARNATION`, or `CLUSTER` if the member
/// had no incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct StoragePrefix {
    pub(crate) cluster: ClusterId,
    pub(crate) incarnation: Option<u64>,
}

impl FromStr for StoragePrefix {
    type Err = String;

    /// Accepts only what [`fmt::Display`] writes, because any other text names another directory.
    fn from_str(text: &str) -> Result<StoragePrefix, String> {
        let parse = || {
            let mut parts = text.splitn(2, '-');
            Some(StoragePrefix {
                cluster: parts.next()?.parse().ok()?,
                incarnation: parts.next().map(|it| u64::from_str_radix(it, 16)).transpose().ok()?,
            })
        };
        parse().filter(|prefix| prefix.to_string() == text).ok_or_else(|| {
            format!("{text:?} is not the ID of a cluster's backups; see: provision backup list --remote")
        })
    }
}

impl TryFrom<String> for StoragePrefix {
    type Error = String;

    fn try_from(text: String) -> Result<StoragePrefix, String> {
        text.parse()
    }
}

impl From<StoragePrefix> for String {
    fn from(prefix: StoragePrefix) -> String {
        prefix.to_string()
    }
}

impl fmt::Display for StoragePrefix {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.incarnation {
            Some(incarnation) => write!(formatter, "{}-{incarnation:016x}", self.cluster),
            None => self.cluster.fmt(formatter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_prefix_has_one_spelling() {
        for text in ["c", "551a742292b08018-6b3393066e5fc504", "c-0000000000000001"] {
            assert_eq!(text.parse::<StoragePrefix>().expect(text).to_string(), text);
        }
        for text in ["", "0c", "C", "+c", "c-", "c-1", "c-0000000000000001-2", "log"] {
            assert!(text.parse::<StoragePrefix>().is_err(), "{text}");
        }
    }
}
