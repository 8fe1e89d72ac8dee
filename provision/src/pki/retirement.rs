//! Deletes every key with which a removed host could still open its cluster.

use std::path::Path;

use super::{CaCopy, CertDir, PkiError};
use crate::config::Spec;
use crate::desired::DirKind;
use crate::host::{file_error, sync_parent};
use crate::paths::CLIENTS_DIR;

/// `ca.crt` stays, because it has no secret, and says whose data the host has.
pub(crate) fn delete_keys(spec: &Spec) -> Result<(), PkiError> {
    // The host would take the CA's key back from a copy, so those go first.
    CaCopy::remove_all(spec)?;

    let dir = CertDir::for_host(&spec.tls);
    let mut entries = DirKind::Certificates.content(dir.path())?.own;
    entries.retain(|entry| *entry != dir.bundle_path());

    // A single host that has grown into the cluster still has its applications' files.
    entries.extend(Path::new(CLIENTS_DIR).exists().then(|| CLIENTS_DIR.into()));
    for entry in entries {
        let removed = if entry.is_dir() {
            std::fs::remove_dir_all(&entry)
        } else {
            std::fs::remove_file(&entry)
        };
        removed.map_err(file_error("remove", entry.display()))?;
        sync_parent(&entry)?;
    }
    Ok(())
}
