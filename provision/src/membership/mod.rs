//! How a host joins a running cluster, replaces a member, or leaves. [`join`] decides the steps, and [`host`] executes them.

pub(crate) mod commands;
pub(crate) mod host;
mod join;
pub(crate) mod repair;
mod results;
#[cfg(test)]
mod tests;

pub(crate) use join::{
    DataDirContent, JoinEnvironment, JoinMode, JoinState, JoinStep, check_departure, check_removal, join_cluster,
    plan_steps,
};

provision_base::command_results! {
    results::JoinedMember => ["join", "replace", "repair", "recover", "first-boot"],
    results::CancelledJoin => ["join"],
    results::Removal => ["remove", "replace", "repair"],
}
