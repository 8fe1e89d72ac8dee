//! Refuses a first start on a directory in which etcd has stored keys of its v2 API, unless the operator has consented.

use std::collections::BTreeSet;
use std::sync::Arc;

use consensus::{EntryKind, Index};
use member::{Marker, RecoveredDataDir, SkippedV2Keys, V2_API_REMOVED_IN, v2_keys_after, v2_refusal};
use storage::disk::Disk;

use crate::config::Config;
use crate::revision_log;
use crate::startup::bootstrap::ClusterQuerier;
use crate::startup::start_error::StartError;

/// The peer route that responds with `true` if the member knows of a consent.
pub(crate) const CONSENT_ROUTE: &str = "/holdfast/v2-consent";

/// Only keys that etcd has stored since Holdfast last ran on the directory count.
pub(super) fn check(
    config: &Config,
    disk: &Arc<dyn Disk>,
    found: &RecoveredDataDir,
    querier: &dyn ClusterQuerier,
) -> Result<(), StartError> {
    let (data, log) = (&config.data_dir, found.log.recovered());
    if found.machine.members().version_numbers() >= Some(V2_API_REMOVED_IN) {
        return Ok(());
    }

    let names_after = |index| v2_keys_after(index, found.snapshot.index, &found.v2_tree, &log.entries).names();
    let skipped = SkippedV2Keys::read(&**disk, data)?.map_or(Index(0), |skipped| skipped.index);
    let Some(names) = names_after(skipped) else {
        return Ok(());
    };

    match names_after(skipped.max(served_until(config, disk, found))) {
        None => tracing::warn!(keys = names, "an earlier release has dropped these keys of the v2 API"),
        Some(_) if config.drops_v2_data || has_peer_with_consent(config, found, querier) => {
            tracing::warn!(
                keys = names,
                "dropping the keys of the v2 API, as --v2-deprecation allows"
            );
            Marker::v2_consent(data).write(&**disk, &names)?;
        }
        Some(unserved) => return Err(StartError::refused(data, v2_refusal(&unserved))),
    }
    let index = log.entries.last().map_or(found.snapshot.index, |entry| entry.index);
    Ok(SkippedV2Keys { index, names }.write(&**disk, data)?)
}

/// The last entry that Holdfast is known to have applied here. Releases up to 0.3.0 dropped the keys without a record.
fn served_until(config: &Config, disk: &Arc<dyn Disk>, found: &RecoveredDataDir) -> Index {
    let entries = &found.log.recovered().entries;
    let applied = Index(found.machine.applied().index);
    let has_later_change = entries
        .iter()
        .any(|entry| entry.index > applied && entry.kind != EntryKind::Normal);
    let is_single = found.machine.members().iter().count() == 1 && !has_later_change;

    // A single member begins a term only at a start. etcd then always publishes itself, which is a second entry.
    let previous_term = entries
        .iter()
        .nth_back(1)
        .map_or(found.snapshot.term, |entry| entry.term);
    match entries.last() {
        Some(last) if is_single && last.term > previous_term => last.index,
        _ => Index(revision_log::last_recorded_index(disk, &config.data_dir.join("member"))),
    }
}

fn has_peer_with_consent(config: &Config, found: &RecoveredDataDir, querier: &dyn ClusterQuerier) -> bool {
    let own = &found.log.recovered().metadata;
    let members = found.machine.members();
    let stored = members.iter().filter(|other| other.id.0 != own.node_id.0);

    // The database of an etcd 3.4 without v3 writes is at the start of the log, where there are no members yet.
    let listed = config.initial_cluster.iter().filter(|other| other.name != config.name);
    let urls: BTreeSet<&str> = stored
        .flat_map(|other| other.peer_urls.iter().map(String::as_str))
        .chain(listed.flat_map(|other| other.peer_urls.iter().map(|url| url.as_str())))
        .collect();
    urls.iter()
        .any(|url| querier.has_v2_consent(url, own.cluster_id) == Ok(true))
}
