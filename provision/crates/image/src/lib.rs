//! The code of `provision-image`, which builds and tests bootable images. `provision image` runs it.
//!
//! A directory under `images/` describes an image. The base system is built from Debian packages without loop devices,
//! Packer boots it and installs the two binaries, the result is compressed, and the final file is booted through its own
//! boot loader and tested. The commands that run inside the guest, `provision image check` and `provision image
//! sysprep`, are part of `provision`, because images and hosts have no builder.

mod accelerator;
mod activity;
mod appliance;
mod architecture;
mod bake;
mod base;
mod boot_test;
mod budget;
mod built_in;
mod command;
mod content;
mod crates;
mod customization;
mod description;
mod diff;
mod digest;
mod error;
mod finish;
mod guest;
mod health;
mod launch;
mod local_cluster;
mod local_vm;
mod lock;
mod machine;
mod manifest;
mod offline_image;
mod package;
mod packer;
mod provenance;
mod remove;
mod report;
mod sbom;
mod signature;
mod sudo;
#[cfg(test)]
mod template_tests;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use provision_base::builder::BuilderCommand;
use provision_base::exit_code::Exit;
use provision_base::output::{Output, print_clap_error};
use provision_base::version;

/// Builds and tests bootable images that run holdfast
#[derive(Debug, Parser)]
#[command(name = provision_base::builder::PROGRAM, version = version::current(), max_term_width = 100)]
struct CommandLine {
    /// Print JSON for machines, one object per line
    #[arg(long, global = true)]
    json: bool,
    #[command(flatten)]
    _of_hosts: IgnoredGlobalOptions,
    #[command(subcommand)]
    command: Invocation,
}

/// Global options of `provision`, which forwards all its arguments. They are accepted and ignored.
#[derive(Debug, Args)]
struct IgnoredGlobalOptions {
    #[arg(long = "config", global = true, hide = true)]
    _config: Option<PathBuf>,
    #[arg(long = "profile", global = true, hide = true)]
    _profile: Option<String>,
    #[arg(long = "root", global = true, hide = true)]
    _root: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Invocation {
    #[command(flatten)]
    Directly(BuilderCommand),
    /// The form in which `provision` forwards its arguments
    #[command(subcommand, hide = true)]
    Image(BuilderCommand),
    /// Build packages from the request that `provision package` passes on standard input
    #[command(hide = true)]
    Package,
    /// Check an image description; the template runs this
    #[command(hide = true)]
    CheckBake(launch::CheckArguments),
    /// Start the guest of a bake; the template runs this in place of QEMU
    #[command(hide = true)]
    Launch(launch::LaunchArguments),
    /// Collect what the guest needs of an image description; the template runs this
    #[command(hide = true)]
    Stage(customization::StageArguments),
    /// Turn the disk that Packer has built into an image; the template's post-processor runs this
    #[command(hide = true)]
    Finish(finish::FinishArguments),
}

/// Runs the command in the arguments of the process. `build_version` is the version of the binary.
#[must_use]
pub fn run(build_version: &'static str) -> ExitCode {
    version::set_current(build_version);
    let exit = match CommandLine::try_parse() {
        Ok(line) => {
            let output = Output::from_process(line.json);
            let result = match &line.command {
                Invocation::Directly(command) | Invocation::Image(command) => command::run(command, &output),
                Invocation::Package => package::run(&output),
                Invocation::CheckBake(arguments) => launch::check(arguments),
                Invocation::Launch(arguments) => launch::run(arguments),
                Invocation::Stage(arguments) => customization::stage(arguments),
                Invocation::Finish(arguments) => finish::run(arguments),
            };
            output.final_exit(match result {
                Ok(()) => Exit::Done,
                Err(error) => {
                    output.error_with(&error.to_string(), &error.hints(), &serde_json::Value::Null);
                    error.exit()
                }
            })
        }
        Err(error) => print_clap_error(&error),
    };
    exit.into()
}
