//! Reports on a host and its cluster, for operators and for monitoring.

pub(crate) mod commands;
mod live;
pub(crate) mod metrics;
