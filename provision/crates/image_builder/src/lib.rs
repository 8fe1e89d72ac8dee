//! The code of `provision-image`, which builds and tests bootable images. `provision image` runs it.
//!
//! A directory under `images/` describes an image. The base system is built from Debian packages without loop devices,
//! Packer boots it and installs the two binaries, the result is compressed, and the final file is booted through its own
//! boot loader and tested. The commands that run inside the guest, `provision image check` and `provision image
//! install`, are part of `provision`, because images and hosts have no builder.

mod artifacts;
mod bake;
mod base;
mod boot_test;
mod description;
mod package;
#[cfg(test)]
mod schema_tests;
mod support;
mod vm;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use provision_base::builder::BuilderCommand;
use provision_base::exit_code::Exit;
use provision_base::output::{Output, print_clap_error};
use provision_base::version;

use crate::bake::{finish, stage};
use crate::support::error::ImageError;

provision_base::command_results! {
    artifacts::commands::SignedImage => ["image sign"],
    artifacts::diff::SystemDiff => ["image diff"],
    artifacts::provenance::VerifiedImage => ["image verify"],
    bake::commands::BakeInputs => ["image inputs"],
    bake::commands::BuiltImage => ["image build"],
    base::commands::BuiltBase => ["image base"],
    boot_test::report::TestReport => ["image test"],
    description::commands::ExportedFiles => ["image export"],
    package::BuiltPackages => ["package"],
    vm::appliance::Appliance => ["image start"],
    vm::local_cluster::LocalCluster => ["image start-cluster"],
}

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
    /// Check an image description, and collect what the guest needs of it; the template runs this
    #[command(hide = true)]
    Stage(stage::StageArguments),
    /// Turn the disk that Packer has built into an image; the template's post-processor runs this
    #[command(hide = true)]
    Finish(finish::FinishArguments),
}

/// Runs the command in the arguments of the process. `build_version` is the version of the binary.
pub fn run(build_version: &'static str) -> ExitCode {
    version::set_current(build_version);
    provision_base::subprocess::use_bake_timeout();
    let exit = match CommandLine::try_parse() {
        Ok(line) => {
            let output = Output::from_process(line.json);
            let result = match &line.command {
                Invocation::Directly(command) | Invocation::Image(command) => run_command(command, &output),
                Invocation::Package => package::run(&output),
                Invocation::Stage(arguments) => stage::stage(arguments),
                Invocation::Finish(arguments) => finish::run(arguments),
            };
            output.final_exit(match result {
                Ok(()) => Exit::Done,
                Err(error) => {
                    output.error_with(&error.to_string(), &error.hints(), None);
                    error.exit()
                }
            })
        }
        Err(error) => print_clap_error(&error),
    };
    exit.into()
}

/// Executes a command. Results go to stdout, progress to stderr.
fn run_command(command: &BuilderCommand, output: &Output) -> Result<(), ImageError> {
    match command {
        BuilderCommand::Build(arguments) => bake::commands::build(arguments, output),
        BuilderCommand::Test(arguments) => boot_test::commands::test(arguments, output),
        BuilderCommand::Start(arguments) => vm::commands::start(arguments, output),
        BuilderCommand::Stop(arguments) => vm::appliance::stop(&arguments.folder),
        BuilderCommand::StartCluster(arguments) => vm::commands::start_cluster(arguments, output),
        BuilderCommand::StopCluster(arguments) => vm::local_cluster::stop(&arguments.folder),
        BuilderCommand::Export(arguments) => description::commands::export(arguments, output),
        BuilderCommand::Sign(arguments) => artifacts::commands::sign(arguments, output),
        BuilderCommand::Verify(arguments) => artifacts::commands::verify(arguments, output),
        BuilderCommand::Diff(arguments) => artifacts::commands::diff(arguments, output),
        BuilderCommand::Base(arguments) => base::commands::base(arguments, output),
        BuilderCommand::Inputs(arguments) => bake::commands::inputs(arguments, output),
    }
}
