//! The plan: the steps that bring a target into its desired state. Pure code without side effects.

mod changes;
mod compare;
mod make;
mod step;
#[cfg(test)]
mod tests;

pub(crate) use changes::FileDiff;
pub(crate) use compare::Conflict;
#[cfg(test)]
pub(crate) use compare::ConflictKind;
pub(crate) use make::{Goal, Plan, PlanOptions, plan};
pub(crate) use step::{Phase, Step, WriteReason};
