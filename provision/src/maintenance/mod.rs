//! Operations on a running cluster, one member at a time: restarts, upgrades, reboots and defragmentation.

pub(crate) mod commands;
pub(crate) mod defrag_policy;
pub(crate) mod hard_quota;
pub(crate) mod rolling;

pub(crate) use defrag_policy::fragmentation;
