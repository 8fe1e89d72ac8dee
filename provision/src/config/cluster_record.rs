//! A host's recorded membership, which completes `[cluster]`. It is stored in `state.json`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ClusterId, MemberId};

/// A host's cluster membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct ClusterRecord {
    pub(crate) stage: Stage,
    /// Each ID is absent until it is known.
    #[schemars(with = "Option<String>")]
    pub(crate) cluster_id: Option<ClusterId>,
    #[schemars(with = "Option<String>")]
    pub(crate) member_id: Option<MemberId>,
    /// All members of the cluster at the time this host's member started.
    pub(crate) members: Vec<RecordedMember>,
    /// Whether the host had `cluster.mode = "single"`. Its record then says nothing about the cluster of another mode.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_single: bool,
}

/// A member at the time this host's member started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct RecordedMember {
    pub(crate) name: String,
    pub(crate) peer: String,
}

/// A host's progress in becoming a cluster member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Stage {
    /// The host may start as one of the first members of a new cluster.
    Founding,
    /// The host has been added to the cluster as a learner.
    Joining,
    /// The host has been a member. If its data is lost, it must not start again as an empty member.
    Member,
}
