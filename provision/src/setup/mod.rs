//! Turns a host into a member, and keeps it as configured. The target is a live host, or a directory tree.
//!
//! `bootstrap`, `apply`, `plan`, `reload`, the first boot and a recovery give a [`Request`] to [`converge()`], which has
//! the one order of the work:
//!
//! 1. [`observe`] gathers the facts about the host and its member.
//! 2. [`plan`] derives the steps from them, without I/O.
//! 3. [`confirm`] refuses what cannot succeed or needs consent, and shows the plan.
//! 4. [`execute`] runs the steps, and rolls them back if the server does not survive them.

pub(crate) mod commands;
pub(crate) mod confirm;
mod converge;
pub(crate) mod execute;
pub(crate) mod first_boot_state;
pub(crate) mod founding;
pub(crate) mod observe;
pub(crate) mod plan;
mod request;
pub(crate) mod results;
pub(crate) mod summary;
pub(crate) mod warning;

pub(crate) use converge::{
    Converged, Outcome, apply_files, apply_files_without_certificates, converge, plan_all, plan_files,
};
pub(crate) use request::{Activation, Checks, Request};

provision_base::command_results! {
    results::HostPlan => ["plan", "apply", "reload", "bootstrap", "adopt", "first-boot", "recover", "restore"],
    results::AppliedPlan => ["apply"],
    results::Reloaded => ["reload"],
    results::ServingMember => ["bootstrap", "first-boot"],
    results::RenderedFiles => ["render"],
    results::ShownOrigins => ["render"],
}
