//! Operations on all members of a cluster, one at a time: gather the state of all members, check it, take the lock,
//! and work in steps.
//!
//! Other hosts are only reached through their members' API. Work on a host itself, such as a restart, is done by the
//! command on that host, which waits for its turn.

mod cluster_ops;
mod defrag;
mod error;
mod gate;
pub(crate) mod reboot;
pub(crate) mod restart;
#[cfg(test)]
mod tests;
pub(crate) mod turn;

pub(crate) use cluster_ops::{ClusterOps, LiveCluster, LocalOperation, ServiceRestart};
pub(crate) use defrag::{DefragOutcome, DefragResult, DefragRun, DefragStep, next_step, run as defragment};
pub(crate) use error::RollingError;
pub(crate) use gate::{GateStep, find_blockers};
pub(crate) use restart::{restart_or_roll_back, run as restart, shut_down};
