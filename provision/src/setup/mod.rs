//! Turns a host into a member, and keeps it as configured: plans, their execution, bootstrap, join and adoption.
//!
//! One engine serves a live host, a directory tree (an image being baked) and a dry run: it derives a [`plan`] from the
//! configuration and the facts about the host, and executes it.

pub(crate) mod adopt;
pub(crate) mod commands;
pub(crate) mod drop_ins;
pub(crate) mod execute;
#[cfg(test)]
mod execute_tests;
mod final_steps;
pub(crate) mod first_boot_state;
mod hidden_files;
mod lowered_quota;
pub(crate) mod membership;
mod overridden_edits;
mod phase_summary;
pub(crate) mod plan;
pub(crate) mod planning;
pub(crate) mod reload;
pub(crate) mod repair;
pub(crate) mod retention;
mod rolling_apply;
mod sandbox;
mod schedules;
pub(crate) mod server_check;
pub(crate) mod store;
pub(crate) mod unit_overrides;
pub(crate) mod wait_for_members;
