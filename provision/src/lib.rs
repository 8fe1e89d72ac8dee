//! Sets up machines that run holdfast; the crate `provision-image` bakes images that set themselves up.
//!
//! Each directory is one feature, with its logic and its commands. ARCHITECTURE.md lists them in the order of their
//! dependencies.

mod adoption;
mod appliance;
mod applications;
mod backup;
mod checks;
mod cli;
mod client;
mod cluster_file;
mod command;
mod config;
mod deploy;
mod desired;
mod diagnosis;
#[cfg(test)]
mod earlier_release_tests;
mod existing_etcd;
mod host;
mod invocation;
mod maintenance;
mod membership;
mod pki;
mod recovery;
mod remote;
mod setup;
mod size;
mod status;
mod survey;

use std::process::ExitCode;

use provision_base::{clock, exit_code, output, paths, progress, version};

/// Runs the command in the arguments of the process. `build_version` is the version of the binary.
pub fn run(build_version: &'static str) -> ExitCode {
    version::set_current(build_version);
    cli::run(std::env::args_os()).into()
}
