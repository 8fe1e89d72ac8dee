//! The provisioner's persistent state, which is stored in `state.json` on the provisioned host.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::config::ClusterRecord;

/// The version of the file format. Increase it when a key changes its meaning.
const STATE_SCHEMA: u32 = 1;

/// The files that earlier runs wrote, and those that an unfinished run was about to write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct State {
    pub(crate) schema: u32,
    /// Maps each path to the hash of the content written there.
    pub(crate) files: BTreeMap<String, Sha256Hex>,
    /// The hash of everything that the running server was started with.
    pub(crate) server_started_with: Option<Sha256Hex>,
    /// The hash of its unit alone, which a reload cannot change. Absent before 0.3.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) server_unit: Option<Sha256Hex>,
    /// The units that the last finished run wanted enabled. Absent before 0.3.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) enabled_units: Option<Vec<String>>,
    /// A run that started and did not finish. Any of its changes may have been made on the host.
    pub(crate) unfinished: Option<UnfinishedRun>,
    /// This host's cluster membership; absent for a single member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cluster: Option<ClusterRecord>,
    /// Whether this host has had a store, or was asked to create one. Absent before 0.3.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) has_had_store: Option<bool>,
    /// Absent before 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) fixed_access: Option<FixedAccess>,
    /// The protections that the last finished run had on, in case the applied settings are deleted. Absent before
    /// 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) protections: Option<Vec<String>>,
    /// Whether the operator's files were last applied with TLS and authentication as their defaults, in case the applied
    /// settings are deleted. Absent before 0.6.0.
    #[serde(default)]
    pub(crate) has_closed_defaults: bool,
}

/// A directory whose file system has ignored a change of these attributes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FixedAccess {
    pub(crate) path: String,
    pub(crate) attributes: crate::host::FileAttributes,
}

/// A run in progress, or one interrupted by a crash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnfinishedRun {
    /// Maps each path to the hash of the content about to be written.
    pub(crate) files: BTreeMap<String, Sha256Hex>,
}

/// A SHA-256 in lower-case hexadecimal digits.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Sha256Hex(String);

impl Sha256Hex {
    /// The hash of `bytes`.
    pub(crate) fn of(bytes: &[u8]) -> Sha256Hex {
        Sha256Hex::from_digest(&Sha256::digest(bytes))
    }

    pub(crate) fn from_digest(digest: &[u8]) -> Sha256Hex {
        Sha256Hex(hex::encode(digest))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

/// Why the recorded state cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StateError {
    /// The file is damaged, or was not written by provision.
    #[error("{path} is not a state file of provision ({cause})")]
    Damaged {
        path: &'static str,
        cause: serde_json::Error,
    },
    /// The file was written by a later version of provision.
    #[error("{path} has schema {found}, but this version of provision reads {STATE_SCHEMA}")]
    TooNew { path: &'static str, found: u32 },
}

impl Default for State {
    fn default() -> State {
        State {
            schema: STATE_SCHEMA,
            files: BTreeMap::new(),
            server_started_with: None,
            server_unit: None,
            enabled_units: None,
            unfinished: None,
            cluster: None,
            has_had_store: None,
            fixed_access: None,
            protections: None,
            has_closed_defaults: false,
        }
    }
}

impl State {
    /// Parses the content of `path`.
    ///
    /// # Errors
    /// When the file is damaged or was written by a later version.
    pub(crate) fn from_bytes(path: &'static str, bytes: &[u8]) -> Result<State, StateError> {
        let state: State = serde_json::from_slice(bytes).map_err(|cause| StateError::Damaged { path, cause })?;
        if state.schema != STATE_SCHEMA {
            return Err(StateError::TooNew {
                path,
                found: state.schema,
            });
        }
        Ok(state)
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = serde_json::to_vec_pretty(self).expect("strings and maps always serialize");
        bytes.push(b'\n');
        bytes
    }

    /// Whether we wrote this content to this path, or were about to.
    pub(crate) fn wrote(&self, path: &str, content: &Sha256Hex) -> bool {
        let intended = self.unfinished.as_ref().and_then(|run| run.files.get(path));
        self.files.get(path) == Some(content) || intended == Some(content)
    }

    /// Whether we ever wrote to this path.
    pub(crate) fn manages(&self, path: &str) -> bool {
        self.files.contains_key(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_round_trips_and_newer_schema_is_rejected() {
        let mut state = State::default();
        state.files.insert("/etc/x".to_owned(), Sha256Hex::of(b"x"));
        let read = State::from_bytes("s", &state.to_bytes()).expect("own state");
        assert_eq!(read, state);
        state.schema = 2;
        assert!(matches!(
            State::from_bytes("s", &state.to_bytes()),
            Err(StateError::TooNew { found: 2, .. })
        ));
        assert!(matches!(State::from_bytes("s", b"{}"), Err(StateError::Damaged { .. })));
    }
}
