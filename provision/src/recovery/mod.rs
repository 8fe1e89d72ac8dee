//! Every restore and every recovery, on this host or on the hosts of a cluster's file.
//!
//! The [`commands`] parse their arguments into a [`request::Request`], and [`pipeline`] has the one order of its steps:
//!
//! 1. **Survey.** The target, [`host`] or [`cluster`], observes the members and reads their [`data`].
//! 2. **Choose.** [`decision`] finds the data that continues. Between the two histories of a [`fork`], the operator
//!    chooses.
//! 3. **Plan.** [`plan`] lists the steps, and what they lose. [`fit`] compares the data with the disks and the quotas.
//! 4. **Confirm.** The question names the members that were not read. A sign of life from one is a refusal ([`liveness`]).
//! 5. **Execute.** The target runs the steps of the plan.
//!
//! A recovery is never automatic, because only the operator can know that a silent host is lost.

mod cluster;
pub(crate) mod commands;
mod data;
mod decision;
mod fit;
mod fork;
mod host;
mod liveness;
mod missing_disks;
#[cfg(test)]
mod model_tests;
mod pipeline;
mod plan;
mod request;
mod results;

pub(crate) use cluster::requests::HANDLERS;

provision_base::command_results! {
    results::RecoveryPlan => ["recover", "restore", "deploy"],
    results::RebuiltMember => ["recover", "restore"],
    results::NoRebuild => ["recover", "restore"],
}
