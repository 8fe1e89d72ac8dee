//! Hashes of a member's keys and their history.

use std::time::Duration;

use proto::etcdserverpb::HashKvRequest;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{MemberClient, MemberError};

/// Also what `holdfast hashkv` prints. Two databases with the same hash, revision and compact revision have the same
/// keys and history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct KeyHash {
    pub(crate) hash: u32,
    #[serde(alias = "hashRevision")]
    pub(crate) revision: u64,
    /// The compacted revision; -1 if nothing was compacted.
    #[serde(alias = "compactRevision")]
    pub(crate) compact_revision: i64,
}

impl MemberClient {
    /// The hash of a state that has all acknowledged writes.
    pub(crate) fn current_hash(&mut self, timeout: Duration) -> Result<KeyHash, MemberError> {
        self.check_linearizable_read()?;
        let mut maintenance = self.maintenance();
        // For the revision of a compaction, a member would return the hash from before that compaction.
        let call = maintenance.hash_kv(HashKvRequest { revision: 0 });
        let response = self.call("Maintenance.HashKV", timeout, call)?;
        Ok(KeyHash {
            hash: response.hash,
            revision: response.header.unwrap_or_default().revision.cast_unsigned(),
            compact_revision: response.compact_revision,
        })
    }

    /// Returns the hash of the key history up to a revision, and the revision of the last compaction (-1 if nothing was
    /// compacted).
    ///
    /// # Errors
    /// When the revision is compacted, or the call fails otherwise or exceeds `timeout`.
    pub(crate) fn hash_kv(&mut self, revision: i64, timeout: Duration) -> Result<(u32, i64), MemberError> {
        let mut maintenance = self.maintenance();
        let call = maintenance.hash_kv(HashKvRequest { revision });
        let response = self.call("Maintenance.HashKV", timeout, call)?;
        Ok((response.hash, response.compact_revision))
    }
}
