//! `provision recover`: the way back from a lost member, a lost quorum or a total loss.
//!
//! [`decision`] chooses the way from the diagnosis and the comparison of all data. [`commands`] executes it on one
//! host, and `deploy` on all hosts of a cluster's file.
//!
//! A recovery is never automatic, because only the operator can know that a silent host is lost.

pub(crate) mod commands;
pub(crate) mod decision;
#[cfg(test)]
mod model_tests;
pub(crate) mod rollback;
