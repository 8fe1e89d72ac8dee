//! The results of a restore or a recovery.

use std::path::PathBuf;

use schemars::JsonSchema;
use serde::Serialize;

use super::host::stored::RestorePreview;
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
    /// Always null.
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
