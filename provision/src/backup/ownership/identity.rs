//! What a host knows about itself.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::backup::stored::Author;
use crate::config::StoragePrefix;

/// What a host knows about its cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostIdentity {
    /// The storage prefix of the running member's backups.
    pub(crate) running: Option<StoragePrefix>,
    /// The incarnation of the member, running or not.
    pub(crate) incarnation: Option<u64>,
    /// The storage prefixes of the incarnations that this host has been part of earlier.
    pub(crate) recorded: Vec<StoragePrefix>,
    pub(crate) author: Author,
    /// `cluster.token`
    pub(crate) cluster_name: String,
    /// The names that the hosts of its store have; `None` if `cluster_name` is enough to identify the store.
    pub(crate) member_names: Option<BTreeSet<String>>,
    pub(crate) is_single: bool,
    /// The member's data directory.
    pub(crate) data: PathBuf,
}

impl HostIdentity {
    /// Whether the member's data belongs to the incarnation with the storage prefix `id`.
    pub(crate) fn is_member_of(&self, id: StoragePrefix) -> bool {
        self.running == Some(id) || (self.incarnation.is_some() && self.incarnation == id.incarnation)
    }

    /// Whether the host remembers no store, as after a reinstallation.
    pub(crate) fn is_new(&self) -> bool {
        self.running.is_none() && self.incarnation.is_none() && self.recorded.is_empty()
    }
}
