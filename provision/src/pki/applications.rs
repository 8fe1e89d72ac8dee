//! The applications whose certificates the signers renew. The list follows `[[clients]]`.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{CertDir, PkiError, RevokedUsers};
use crate::clock;
use crate::host::records::state_file;

pub(crate) const APPLICATIONS_FILE: &str = "applications.json";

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

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ApplicationsRecord {
    #[serde(flatten)]
    pub(super) list: Applications,
    /// Of two members' lists, the one with the higher number is newer. Absent before 0.6.0.
    #[serde(default)]
    serial: u64,
}

impl Applications {
    pub(crate) fn read(dir: &CertDir) -> Result<Applications, PkiError> {
        Ok(ApplicationsRecord::read(dir)?.list)
    }

    pub(crate) fn write(&self, dir: &CertDir) -> Result<(), PkiError> {
        // The time orders it after the changes that this host has missed.
        let next = ApplicationsRecord::read(dir)?.serial.saturating_add(1);
        let record = ApplicationsRecord {
            list: self.clone(),
            serial: next.max(clock::unix_seconds()),
        };
        record.write(dir)
    }
}

impl ApplicationsRecord {
    pub(crate) fn read(dir: &CertDir) -> Result<ApplicationsRecord, PkiError> {
        Ok(state_file::read(&dir.authority_path(APPLICATIONS_FILE))?.unwrap_or_default())
    }

    pub(super) fn write(&self, dir: &CertDir) -> Result<(), PkiError> {
        dir.create(true)?;
        let json = serde_json::to_vec_pretty(self).expect("it can be serialized");
        dir.write_secret(APPLICATIONS_FILE, &json)
    }

    /// Leaves this host with the newer of the two lists, and with the revocations of both.
    pub(super) fn merge_into(&self, dir: &CertDir) -> Result<(), PkiError> {
        let own = ApplicationsRecord::read(dir)?;
        let is_newer = self.serial > own.serial || own == ApplicationsRecord::default();
        let mut merged = if is_newer { self.clone() } else { own.clone() };
        merged.list.revoked.0 = &own.list.revoked.0 | &self.list.revoked.0;
        if merged == own { Ok(()) } else { merged.write(dir) }
    }
}
