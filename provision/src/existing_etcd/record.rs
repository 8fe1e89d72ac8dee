//! The record of an adoption, which the way back to etcd needs.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{Dependents, Supervisor};
use crate::config::MemberId;
use crate::host::records::state_file;
use crate::host::{HostError, Ownership, SavedOwnership, file_error, remove_if_present, replace_file, sync_parent};
use crate::paths;

/// The state needed to run etcd again on its data. Written to disk before anything is changed.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AdoptionRecord {
    pub(crate) keeper: Supervisor,
    /// The version of the etcd that was taken over. Earlier releases of provision did not record the version.
    #[serde(default)]
    pub(crate) version: Option<String>,
    /// The data directories, with their previous owners.
    pub(crate) folders: Vec<SavedOwnership>,
    /// The units that depend on etcd, as they were before the takeover or the return to etcd began.
    #[serde(default)]
    pub(crate) dependents: Dependents,
    /// The names of the cluster's members at that time, by ID. Earlier releases of provision did not record them.
    #[serde(default, with = "decimal_keys")]
    pub(crate) members: BTreeMap<MemberId, String>,
    /// The operator's timers that the takeover turns off. Absent before 0.6.0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) defrag_timers: Vec<String>,
}

/// The record has the members' IDs in decimal.
mod decimal_keys {
    use serde::{Deserialize, Deserializer, Serializer};

    use super::{BTreeMap, MemberId};

    type Names = BTreeMap<MemberId, String>;

    pub(super) fn serialize<S: Serializer>(names: &Names, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(names.iter().map(|(id, name)| (id.0, name)))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Names, D::Error> {
        let names = BTreeMap::<u64, String>::deserialize(deserializer)?;
        Ok(names.into_iter().map(|(id, name)| (MemberId(id), name)).collect())
    }
}

impl AdoptionRecord {
    /// The record of an interrupted takeover.
    pub(crate) fn unfinished() -> Result<Option<AdoptionRecord>, HostError> {
        state_file::read(Path::new(paths::ADOPTION_FILE))
    }

    /// The record of the completed takeover that created this host's member.
    pub(crate) fn completed() -> Result<Option<AdoptionRecord>, HostError> {
        state_file::read(Path::new(paths::ADOPTED_FILE))
    }

    /// Marks the start of a takeover, or of its rollback.
    pub(crate) fn write(&self) -> Result<(), HostError> {
        let text = serde_json::to_vec_pretty(self).expect("paths and numbers serialize");
        write_private_file(Path::new(paths::ADOPTION_FILE), &text)
    }

    /// Marks the takeover as complete, and keeps the record for `adopt --back`.
    pub(crate) fn mark_finished() -> Result<(), HostError> {
        let (from, to) = (paths::ADOPTION_FILE, paths::ADOPTED_FILE);
        std::fs::rename(from, to).map_err(file_error("move", from))?;
        sync_parent(Path::new(to))
    }

    pub(crate) fn remove_records() -> Result<(), HostError> {
        for path in [paths::ADOPTED_FILE, paths::ADOPTION_FILE] {
            remove_if_present(Path::new(path))?;
        }
        sync_parent(Path::new(paths::ADOPTION_FILE))
    }
}

/// Writes a file that only root can read, because the service's group may not exist yet.
pub(crate) fn write_private_file(path: &Path, content: &[u8]) -> Result<(), HostError> {
    let dir = path.parent().unwrap_or(Path::new("/"));
    std::fs::create_dir_all(dir).map_err(file_error("create", dir.display()))?;
    let ownership = Ownership {
        ids: Some((0, 0)),
        mode: 0o600,
    };
    replace_file(path, content, ownership)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_has_member_ids_in_decimal() {
        let text = r#"{"keeper":"StaticPod","folders":[],"members":{"16":"a"}}"#;
        let record: AdoptionRecord = serde_json::from_str(text).expect("valid");
        assert_eq!(record.members[&MemberId(16)], "a");

        let written = serde_json::to_string(&record).expect("plain data");
        assert!(written.contains(r#""members":{"16":"a"}"#), "{written}");
    }
}
