//! How a host joins a running cluster, replaces a member, or leaves. [`join`] decides the steps, and [`host`] executes them.

pub(crate) mod commands;
pub(crate) mod host;
mod join;
pub(crate) mod repair;
#[cfg(test)]
mod tests;

pub(crate) use join::{
    DataDirContent, JoinEnvironment, JoinMode, JoinState, JoinStep, check_departure, check_removal, join_cluster,
    plan_steps,
};
