//! Which incarnations a host belongs to.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use crate::backup::ownership::HostIdentity;
use crate::backup::stored::{Author, BackupError};
use crate::client::{LogPosition, MemberAddress, MemberClient};
use crate::config::{Cluster, Spec, StoragePrefix};
use crate::host::maintenance::runs::write_state_file;
use crate::host::records::state_file;
use crate::host::{HostError, remove_if_present};

/// The file that lists this host's incarnations, in the maintenance state directory.
const INCARNATIONS_FILE: &str = "incarnations.json";
/// The file beside it that says from which data the last restore or recovery on this host has made its cluster.
pub(crate) const ANCESTOR_FILE: &str = "ancestor.json";
/// A member that does not respond in this time counts as stopped.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of recorded incarnations. Older incarnations are still found through the backups of their successors.
const RECORDED_MAX: usize = 16;

impl HostIdentity {
    /// Asks this host's member, or else reads its data directory.
    pub(crate) fn query(spec: &Spec, data: &Path, state: &Path) -> HostIdentity {
        let position = MemberClient::connect_for_probe(&MemberAddress::local(spec), MEMBER_TIMEOUT)
            .and_then(|mut member| member.position());
        HostIdentity::new(spec, position.ok().as_ref(), data, state)
    }

    /// `position` is the member's log position, or `None` if the member does not respond.
    pub(crate) fn new(spec: &Spec, position: Option<&LogPosition>, data: &Path, state: &Path) -> HostIdentity {
        // The server's `member/incarnation` file starts with the incarnation in hexadecimal. It is unreadable if the data
        // disk has failed, and the host's own record then identifies the store.
        let stored = std::fs::read_to_string(data.join("member/incarnation")).unwrap_or_default();
        let stored = u64::from_str_radix(stored.split(' ').next().unwrap_or_default(), 16);
        HostIdentity {
            running: position.map(LogPosition::storage_prefix),
            incarnation: match position {
                Some(position) => position.incarnation,
                None => stored.ok().filter(|incarnation| *incarnation != 0),
            },
            // Without its record, the host counts as reinstalled: it removes fewer backups, and a restore checks whose they
            // are. `status` reports the error.
            recorded: recorded_incarnations(state).unwrap_or_default(),
            author: Author::of_host(spec, state),
            cluster_name: spec.token.as_str().to_owned(),
            member_names: member_names(spec),
            is_single: spec.cluster == Cluster::Single,
            data: data.to_owned(),
        }
    }
}

/// The hosts of one image share any token, and unrelated clusters share the default one.
fn member_names(spec: &Spec) -> Option<BTreeSet<String>> {
    match &spec.cluster {
        Cluster::Single => Some(BTreeSet::new()),
        Cluster::Static {
            members,
            names_known: true,
            ..
        } if spec.has_default_token() => Some(members.iter().map(|member| member.name.to_string()).collect()),
        _ => None,
    }
}

pub(crate) fn forget_incarnations(state: &Path) -> Result<(), BackupError> {
    remove_if_present(&state.join(INCARNATIONS_FILE))?;
    Ok(())
}

/// The incarnations that this host has been part of.
pub(crate) fn recorded_incarnations(state: &Path) -> Result<Vec<StoragePrefix>, HostError> {
    Ok(state_file::read(&state.join(INCARNATIONS_FILE))?.unwrap_or_default())
}

/// Adds the storage prefix `id` to [`recorded_incarnations`]. A file that cannot be read stays as it is.
pub(crate) fn record_incarnation(state: &Path, id: StoragePrefix) -> Result<(), BackupError> {
    let mut ids = recorded_incarnations(state)?;
    if ids.contains(&id) {
        return Ok(());
    }
    ids.push(id);
    let ids = &ids[ids.len().saturating_sub(RECORDED_MAX)..];
    let text = serde_json::to_vec(ids).expect("strings serialize");
    Ok(write_state_file(&state.join(INCARNATIONS_FILE), &text)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ClusterId;

    #[test]
    fn damaged_list_of_incarnations_is_not_overwritten() {
        let state = tempfile::tempdir().expect("temporary directory");
        let path = state.path().join(INCARNATIONS_FILE);
        let id = StoragePrefix {
            cluster: ClusterId(1),
            incarnation: Some(2),
        };
        std::fs::write(&path, "[").expect("a file");
        assert!(record_incarnation(state.path(), id).is_err());
        assert_eq!(std::fs::read(&path).expect("kept"), b"[");

        std::fs::remove_file(&path).expect("removed");
        record_incarnation(state.path(), id).expect("recorded");
        assert_eq!(recorded_incarnations(state.path()).expect("readable"), [id]);
    }
}
