//! A whole cluster, described by one file on the operator's machine.
//!
//! Every command but `render` opens a [`context::Context`], and takes up to four steps, which [`converge`] repeats:
//!
//! 1. [`observe`] asks each host for its state, and returns one record for each.
//! 2. [`plan`] derives the steps from these records, without I/O.
//! 3. [`confirm`] shows the plan, and requires consent for each step that takes something away.
//! 4. [`execute`] sends the steps to the hosts, as [`requests`] to their own `provision`.
//!
//! That `provision` is always of this release. A host of another one gets the package staged, or the run refuses it.

pub(crate) mod applied_settings;
pub(crate) mod commands;
pub(crate) mod confirm;
pub(crate) mod context;
pub(crate) mod converge;
mod drift;
pub(crate) mod execute;
mod generated;
mod going_back;
mod image_defaults;
mod monitoring;
pub(crate) mod observe;
pub(crate) mod plan;
pub(crate) mod read_only;
mod render;
pub(crate) mod requests;
mod results;
mod secrets;
pub(crate) mod situation;
mod starter;

#[cfg(test)]
pub(crate) use secrets::SecretsDir;

provision_base::command_results! {
    results::DeploymentPlan => ["deploy"],
    results::DeployedCluster => ["deploy", "recover"],
    results::RenderedCluster => ["render"],
    results::ClusterStatusResult => ["status"],
    results::Teardown => ["teardown"],
    results::StarterFile => ["init-config"],
    results::ClusterBackup => ["backup create"],
    results::UpdatedHosts => ["update-os"],
    results::ForwardedResults => ["backup list", "check", "defrag", "members", "pki renew", "pki status", "restart"],
}
