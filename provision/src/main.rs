//! Sets up machines that run holdfast; the crate `image` bakes images that set themselves up.
//!
//! One engine serves a live host, a directory tree (an image being baked) and a dry run: it derives a [`plan`] from a
//! checked [`spec`] and the gathered [`facts`], and the [`host`] executes it.

mod adopt;
mod check;
mod cli;
mod cluster;
mod commands;
mod deploy;
mod encryption;
mod execute;
mod explain;
mod facts;
mod host;
mod live_status;
mod maintenance;
mod manual;
mod member;
mod monitoring;
mod net;
mod os_update;
mod package;
mod pki;
mod plan;
mod read_only_usr;
mod render;
mod rolling;
mod sandbox;
mod seed;
mod spec;
mod state;
mod store;

use std::process::ExitCode;

use provision_base::{clock, exit_code, output, paths, progress};

fn main() -> ExitCode {
    cli::run(std::env::args_os()).into()
}
