//! The keys without which Kubernetes cannot start, elect leaders or compact, and `provision` cannot repair a member or
//! raise the quota. No limit refuses them.

use std::ops::RangeInclusive;

use mvcc::{Revision, View};
use state_machine::key_range;

use crate::rpc::prefix::prefix_range;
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
/// These bound what a runaway client can store in such a directory to 1 MiB.
const DIRECTORY_KEYS_MAX: u64 = 256;
const DIRECTORY_PAIR_BYTES_MAX: u64 = 4096;

/// If Kubernetes compacts this store: the revisions from the one at which it last compacted to the one at which it did
/// so. The start is 0 before its first compaction.
pub(crate) fn last_kubernetes_compaction(view: &View) -> Option<RangeInclusive<Revision>> {
    let pair = view.get(COMPACTION_KEY, None).ok()??;
    let compacted = std::str::from_utf8(pair.value()).ok().and_then(|it| it.parse().ok());
    Some(Revision(compacted.unwrap_or(0))..=pair.mod_revision)
}

/// Whether Kubernetes depends on this put, whose key and value have `bytes`.
pub(super) fn is_essential(view: &View, key: &[u8], bytes: u64) -> bool {
    if OBJECTS.iter().any(|object| key.ends_with(object)) {
        return true;
    }
    let is_of_provision = key.starts_with(PROVISION_PREFIX);
    let directory = if is_of_provision {
        PROVISION_PREFIX
    } else {
        directory(key)
    };
    let has_room = || {
        let (first, end) = prefix_range(directory);
        let keys = view.count(&key_range(first.into(), end.into()), None);
        keys.is_ok_and(|keys| keys < DIRECTORY_KEYS_MAX)
    };
    let is_listed = is_of_provision || DIRECTORIES.iter().any(|it| directory.ends_with(it));
    bytes <= DIRECTORY_PAIR_BYTES_MAX && (key == COMPACTION_KEY || is_listed && has_room())
}
