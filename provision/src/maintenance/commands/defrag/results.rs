//! The JSON results of `provision defrag`.

use schemars::JsonSchema;
use serde::Serialize;

use crate::config::MemberId;

/// Whether to defragment.
#[derive(Clone, Copy, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "DefragDecision")]
pub(super) enum Decision {
    Run,
    /// There is nothing to do.
    Skip,
    /// A later run may do it.
    Defer,
    /// The member is unhealthy, or a defragmentation would not help.
    Refuse,
}

impl Decision {
    pub(super) fn name(self) -> &'static str {
        match self {
            Decision::Run => "run",
            Decision::Skip => "skip",
            Decision::Defer => "defer",
            Decision::Refuse => "refuse",
        }
    }
}

/// The decision of a run that has stopped early, or of a single member's plan.
#[derive(Serialize, JsonSchema)]
pub(crate) struct DefragVerdict {
    pub(super) decision: Decision,
    pub(super) why: String,
}

/// The only member of a cluster was defragmented.
#[derive(Serialize, JsonSchema)]
pub(crate) struct SingleDefragResult {
    /// Always `run`.
    pub(super) decision: Decision,
    /// The size of the database, in bytes.
    pub(super) size_before: u64,
    /// In bytes.
    pub(super) size_after: u64,
    pub(super) took_ms: u64,
}

/// The plan for a cluster of several members.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ClusterDefragPlan {
    /// The first step, or `nothing to do`.
    pub(super) first: String,
    /// What prevents it now; empty if it could run.
    pub(super) against: Vec<String>,
}

/// Members were defragmented, one after the other.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ClusterDefragResult {
    /// Always `run`.
    pub(super) decision: Decision,
    pub(super) members: Vec<DefragmentedMember>,
    /// Why other members were left out.
    pub(super) put_off: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct DefragmentedMember {
    /// The member's ID, in hexadecimal.
    #[schemars(with = "String")]
    pub(super) member: MemberId,
    /// The size of the database, in bytes.
    pub(super) size_before: u64,
    /// In bytes.
    pub(super) size_after: u64,
}
