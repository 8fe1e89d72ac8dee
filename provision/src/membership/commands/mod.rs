//! The commands that add a member to a running cluster, or remove one.

pub(crate) mod join;
pub(crate) mod remove;
pub(crate) mod repair;
