//! The plan: the steps that bring a target into its desired state. Pure code without side effects.

mod builder;
mod compare;
mod diff;
mod step;
#[cfg(test)]
mod tests;

pub(crate) use builder::{Goal, Plan, PlanOptions, plan};
pub(crate) use compare::{Conflict, ConflictFacts, ConflictKind};
pub(crate) use diff::{FileDiff, redact};
pub(crate) use step::{FinalStep, Phase, Step, UnitStepFacts, WriteReason};
