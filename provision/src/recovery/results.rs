//! The results of a restore or a recovery, and of its steps on a host.

use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::host::stored::RestorePreview;
use super::liveness::Contact;
use crate::config::{ClusterId, MemberId};
use crate::diagnosis::DiagnosisJson;

/// The result of `--plan`.
#[derive(Serialize, JsonSchema)]
pub(super) struct RecoveryPlan {
    /// Whether there is nothing to do.
    pub(super) in_sync: bool,
    pub(super) steps: usize,
    #[serde(flatten)]
    pub(super) details: PlanDetails,
}

#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
pub(super) enum PlanDetails {
    Restore(RestorePreview),
    /// This host has nothing to recover.
    Unchanged {
        diagnosis: DiagnosisJson,
        revision: (),
    },
    Scope {
        /// Whether further steps can be determined only after these.
        partial: bool,
    },
    None {},
}

/// The result of `recover-quorum --cluster --look`.
#[derive(Serialize, JsonSchema)]
pub(super) struct BestHost {
    /// The host with the newest data.
    pub(super) best: String,
}

/// The member's data was replaced.
#[derive(Serialize, JsonSchema)]
pub(super) struct RebuiltMember {
    /// The description of its new data.
    pub(super) backup: String,
    pub(super) revision: u64,
    pub(super) keys: u64,
    /// Where the previous data was moved.
    pub(super) kept: Vec<PathBuf>,
    /// The new cluster's token.
    pub(super) token: String,
    #[schemars(with = "String")]
    pub(super) member: MemberId,
    #[schemars(with = "String")]
    pub(super) cluster: ClusterId,
    /// A copy of the member's previous data, if one was made.
    pub(super) copy: Option<PathBuf>,
    /// Only from `recover`, unless the server is stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) diagnosis: Option<DiagnosisJson>,
}

/// The host has made no new cluster.
#[derive(Serialize, JsonSchema)]
pub(super) struct NoRebuild {
    pub(super) revision: (),
    /// Only from `recover`, unless the server is stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) diagnosis: Option<DiagnosisJson>,
}

#[derive(Serialize, Deserialize, JsonSchema)]
pub(super) struct ProbedMembers(pub(super) Vec<Contact>);

/// No cluster was named, so no archive was watched.
#[derive(Serialize, JsonSchema)]
pub(super) struct NoArchive;
