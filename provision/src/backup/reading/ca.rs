//! Gets a store's CA back from its encrypted backups.
//!
//! Only the CA of the newest backup counts, whichever backup is restored. An earlier one may have been replaced after a leak.

use std::collections::BTreeSet;

use crate::backup::catalog::recorded_ca;
use crate::backup::stored::{BackupMeta, RemoteBackups};
use crate::command::CommandError;
use crate::config::{Spec, StoragePrefix};
use crate::host::read_secret;
use crate::output::Output;
use crate::pki::encryption::EncryptionError;
use crate::pki::{CaCopy, RecordedCa, SealedCa};

/// The backups of `origin` and of the incarnations that have continued it, or all without `origin`. Both lists have the
/// newest last.
pub(crate) fn of_store(backups: &[BackupMeta], origin: Option<StoragePrefix>) -> Vec<&BackupMeta> {
    let mut lineage = BTreeSet::from_iter(origin);
    let mut found = Vec::new();
    for backup in backups.iter().filter(|backup| !backup.is_of_clone()) {
        let mut own = backup.predecessors.iter().copied().chain([backup.storage_prefix()]);
        if origin.is_none() || own.any(|id| lineage.contains(&id)) {
            lineage.insert(backup.storage_prefix());
            found.push(backup);
        }
    }
    found
}

/// Those of a store's `backups` that have its present CA, the newest first.
pub(crate) fn with_present_ca<'a>(backups: &[&'a BackupMeta]) -> Vec<&'a BackupMeta> {
    let present = backups.last().and_then(|newest| newest.ca_fingerprint.as_deref());
    let has_it = |backup: &&BackupMeta| present.is_some() && backup.stored_ca() == present;
    backups.iter().rev().copied().filter(has_it).collect()
}

/// A store with another name than this host's never gives its CA away.
fn list(bucket: &RemoteBackups, spec: &Spec) -> Result<Vec<BackupMeta>, CommandError> {
    let mut backups = Vec::from_iter(bucket.list(None)?.into_iter().filter_map(|backup| backup.meta));
    backups.retain(|backup| backup.cluster_name.as_deref() == Some(spec.token.as_str()));
    Ok(backups)
}

/// The CA that the newest backup of the store `origin` names, in the bucket or on this host.
pub(crate) fn recorded(
    spec: &Spec,
    origin: StoragePrefix,
    output: &Output,
) -> Result<Option<RecordedCa>, CommandError> {
    let backups = match &spec.backup.remote {
        Some(remote) => list(&RemoteBackups::open(remote, output.bar("backup"))?, spec)?,
        None => Vec::new(),
    };
    let in_bucket = of_store(&backups, Some(origin)).pop().and_then(|newest| {
        Some(RecordedCa {
            fingerprint: newest.ca_fingerprint.clone()?,
            time: newest.unix_seconds(),
        })
    });
    Ok(in_bucket.into_iter().chain(recorded_ca(spec)).max_by_key(|ca| ca.time))
}

/// The CA of the store `origin`, if the bucket has it.
///
/// # Errors
/// When the bucket cannot be listed, or none of its copies can be read.
pub(crate) fn fetch(spec: &Spec, origin: StoragePrefix, output: &Output) -> Result<Option<CaCopy>, CommandError> {
    let Some(remote) = &spec.backup.remote else {
        return Ok(None);
    };
    let bucket = RemoteBackups::open(remote, output.bar("backup"))?;
    let backups = list(&bucket, spec)?;

    let read = |backup: &BackupMeta| {
        let identities = read_secret(remote.identity.as_ref().ok_or(EncryptionError::IdentityMissing)?)?;
        SealedCa::open(&bucket.read_ca(backup)?, &identities)
    };
    let mut first_error = None;
    for backup in with_present_ca(&of_store(&backups, Some(origin))) {
        match read(backup) {
            Ok(copy) => return Ok(Some(copy)),
            Err(error) => {
                first_error = first_error.or(Some(error.context(format!("cannot read the CA in {}", backup.name))));
            }
        }
    }
    first_error.map_or(Ok(None), Err)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::stored::StoredSnapshot;
    use crate::config::ClusterId;

    /// Each backup is its cluster, that of its predecessor, its CA, and whether it has a copy of that.
    #[track_caller]
    fn check(backups: &[(u64, u64, &str, bool)], origin: u64, expected: &[usize]) {
        let prefix = |cluster| StoragePrefix {
            cluster: ClusterId(cluster),
            incarnation: None,
        };
        let meta = |(position, &(cluster, predecessor, ca, has_ca)): (usize, &(u64, u64, &str, bool))| {
            let example = crate::backup::example_meta("c", "holdfast-19700101T001640Z-r10");
            BackupMeta {
                name: position.to_string(),
                cluster_id: ClusterId(cluster),
                incarnation: None,
                predecessors: vec![prefix(predecessor)],
                ca_fingerprint: Some(ca.to_owned()),
                stored: Some(StoredSnapshot {
                    file: String::new(),
                    size: 0,
                    sha256: example.sha256.clone(),
                    encrypted: true,
                    has_ca,
                }),
                ..example
            }
        };
        let backups = Vec::from_iter(backups.iter().enumerate().map(meta));
        let found = with_present_ca(&of_store(&backups, Some(prefix(origin))));
        assert_eq!(
            Vec::from_iter(found.iter().map(|backup| backup.name.parse::<usize>().unwrap())),
            expected
        );
    }

    #[test]
    fn only_the_last_ca_of_the_same_store_is_taken() {
        check(&[(1, 0, "a", true), (1, 0, "a", true), (1, 0, "a", false)], 1, &[1, 0]);
        check(&[(1, 0, "a", true), (2, 1, "b", true)], 1, &[1]);
        check(&[(1, 0, "a", true), (2, 1, "b", false)], 1, &[]);
        check(&[(1, 0, "a", true), (3, 0, "c", true)], 1, &[0]);
        check(&[(3, 0, "c", true)], 1, &[]);
    }
}
