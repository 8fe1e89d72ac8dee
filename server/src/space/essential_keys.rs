//! The keys without which Kubernetes cannot start, elect leaders or compact, and `provision` cannot repair a member or
//! raise the quota. The guard and the budgets leave extra room for them.

use std::ops::RangeInclusive;

use mvcc::{Revision, View};

use crate::telemetry::usage::directory;

/// kube-apiserver puts the revision of each compaction into this key. It is outside the server's `--etcd-prefix`.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";

/// Single objects: the endpoints of the Service `kubernetes`, and the allocations that an API server repairs before it
/// becomes ready.
const OBJECTS: [&[u8]; 4] = [
    b"/services/endpoints/default/kubernetes",
    b"/endpointslices/default/kubernetes",
    b"/ranges/serviceips",
    b"/ranges/servicenodeports",
];

/// Directories of small objects: the addresses and identities of API servers, and the leases of leaders.
const DIRECTORIES: [&[u8]; 3] = [b"/masterleases/", b"/peerserverleases/", b"/leases/kube-system/"];
/// The cluster's lock, and the records of `provision`.
const PROVISION_PREFIX: &[u8] = b"/provision/";
/// A larger object in such a directory is not one of these.
const DIRECTORY_PAIR_BYTES_MAX: u64 = 4096;

/// If Kubernetes compacts this store: the revisions from the one at which it last compacted to the one at which it did
/// so. The start is 0 before its first compaction.
pub(crate) fn last_kubernetes_compaction(view: &View) -> Option<RangeInclusive<Revision>> {
    let pair = view.get(COMPACTION_KEY, None).ok()??;
    let compacted = std::str::from_utf8(pair.value())
        .ok()
        .and_then(|text| text.parse().ok());
    Some(Revision(compacted.unwrap_or(0))..=pair.mod_revision)
}

/// Whether Kubernetes or `provision` depends on this put, whose key and value have `bytes`.
pub(super) fn is_essential(key: &[u8], bytes: u64) -> bool {
    let directory = directory(key);
    let is_listed = key == COMPACTION_KEY
        || key.starts_with(PROVISION_PREFIX)
        || DIRECTORIES.iter().any(|listed| directory.ends_with(listed));
    let is_small = bytes <= DIRECTORY_PAIR_BYTES_MAX;
    let is_single_object = OBJECTS.iter().any(|object| key.ends_with(object));

    (is_listed && is_small) || is_single_object
}
