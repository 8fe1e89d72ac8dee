//! Reports on a host and its cluster, for operators and for monitoring.

pub(crate) mod commands;
pub(crate) mod metrics;
mod render;
