//! A whole cluster, described by one file on the operator's machine.
//!
//! Every command opens a [`context::Context`], and takes up to four steps, which [`converge`] repeats:
//!
//! 1. [`observe`] asks each host for its state, and returns one record for each.
//! 2. [`plan`] derives the steps from these records, without I/O.
//! 3. [`confirm`] shows the plan, and requires consent for each step that takes something away.
//! 4. [`execute`] sends the steps to the hosts, as requests to their own `provision` ([`remote`]).

pub(crate) mod applied_settings;
pub(crate) mod commands;
mod confirm;
mod context;
mod converge;
mod error;
mod execute;
mod file;
mod history;
mod kubernetes_size;
mod monitoring;
mod observe;
mod plan;
mod remote;
mod secrets;
mod situation;
mod starter;

pub(crate) use error::DeployError;
pub(crate) use file::{ClusterFile, HostEntry};
pub(crate) use remote::{LONG_LIMIT, SHORT_LIMIT};
