//! The plan: the steps that bring a target into its desired state. Pure code without side effects.

mod builder;
mod compare;
mod diff;
mod disabled_units;
mod final_steps;
#[cfg(test)]
mod reload_tests;
mod server_change;
mod step;
#[cfg(test)]
mod tests;
mod timer_resets;

pub(crate) use builder::{Goal, Plan, PlanOptions, plan};
pub(crate) use compare::{Conflict, ConflictKind, access_matches};
pub(crate) use diff::{FileDiff, shown_value};
pub(crate) use disabled_units::disabled_by_operator;
pub(crate) use final_steps::{MemberFacts, final_steps};
pub(crate) use server_change::{RestartCause, ServerInputs};
pub(crate) use step::{FinalStep, Phase, Step, WriteReason};
