//! How a host becomes a member of a cluster: as one of the initial members, by joining later, or by replacing another
//! member. Decisions are separate from their execution.

mod create;
mod join;
mod ready;
#[cfg(test)]
mod tests;

pub(crate) use create::{BootstrapDecision, BootstrapRefusal, BootstrapSpec, decide_bootstrap, unknown_members};
pub(crate) use join::{
    DataDirContent, JoinEnvironment, JoinMode, JoinState, JoinStep, check_departure, check_removal, join_cluster,
    plan_steps,
};
pub(crate) use ready::ReadyListener;
