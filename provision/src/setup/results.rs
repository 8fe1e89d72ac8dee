//! The results of the commands that set a host up.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::plan::{Conflict, Plan, Step};
use crate::config::{ClusterId, MemberId};

/// The plan for one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct HostPlan {
    /// Whether there are neither steps nor conflicts.
    pub(crate) in_sync: bool,
    pub(crate) steps: usize,
    pub(crate) conflicts: usize,
    /// Whether the steps complete an interrupted run.
    pub(crate) resumes: bool,
    pub(crate) effects: PlanEffects,
}

impl HostPlan {
    pub(super) fn of(plan: &Plan) -> HostPlan {
        let conflict = |conflict: &Conflict| PlanConflict {
            path: conflict.path.clone(),
            can_be_overwritten: conflict.can_be_overwritten(),
            detail: conflict.to_string(),
        };
        HostPlan {
            in_sync: plan.is_empty(),
            steps: plan.step_count(),
            conflicts: plan.conflicts.len(),
            resumes: plan.resumes,
            effects: PlanEffects {
                restarts_server: plan.restarts_server(),
                reloads_server: plan.steps.contains(&Step::ReloadServer),
                conflicts: plan.conflicts.iter().map(conflict).collect(),
            },
        }
    }
}

/// What a plan means for the server and its operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct PlanEffects {
    pub(crate) restarts_server: bool,
    /// Whether the server takes new settings without a restart.
    pub(crate) reloads_server: bool,
    /// No step is executed while any of them remains.
    pub(crate) conflicts: Vec<PlanConflict>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct PlanConflict {
    pub(crate) path: String,
    /// Whether `--overwrite-drift` resolves it.
    pub(crate) can_be_overwritten: bool,
    pub(crate) detail: String,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct AppliedPlan {
    /// The number of executed steps.
    pub(crate) changed: usize,
    /// False if a step was left out for lack of a leader, or has failed without harm to the member.
    pub(crate) in_sync: bool,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct Reloaded {
    /// The number of executed steps.
    pub(crate) changed: usize,
}

/// The host matches its configuration, and its member serves.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ServingMember {
    /// The number of executed steps.
    pub(crate) changed: usize,
    /// Always true.
    pub(crate) in_sync: bool,
    /// The member's client URL on this host.
    pub(crate) url: String,
    #[schemars(with = "String")]
    pub(crate) member_id: MemberId,
    #[schemars(with = "String")]
    pub(crate) cluster_id: ClusterId,
    pub(crate) revision: i64,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct RenderedFiles {
    pub(crate) files: usize,
    /// Where the configuration comes from.
    pub(crate) source: String,
}

/// The result of `render --show-origin` without `--out`.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ShownOrigins {
    /// The number of configured values.
    pub(crate) values: usize,
}
