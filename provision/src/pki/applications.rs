//! The applications whose certificates the signing host renews. The list follows `[[clients]]`.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{CertDir, PkiError, RevokedUsers};
use crate::host::state_file;

const FILE: &str = "applications.json";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Applications {
    /// For each application, the validity of its certificates in seconds.
    pub(crate) validities: BTreeMap<String, u64>,
    /// The client URLs of the members.
    pub(crate) endpoints: Vec<String>,
    /// The store has this list too, but a restore can roll that one back. Absent before 0.6.0.
    #[serde(default, skip_serializing_if = "RevokedUsers::is_empty")]
    pub(crate) revoked: RevokedUsers,
}

impl Applications {
    pub(crate) fn read(dir: &CertDir) -> Result<Applications, PkiError> {
        Ok(state_file::read(&dir.authority_path(FILE))?.unwrap_or_default())
    }

    pub(crate) fn write(&self, dir: &CertDir) -> Result<(), PkiError> {
        dir.write_secret(FILE, &serde_json::to_vec_pretty(self).expect("it can be serialized"))
    }
}
