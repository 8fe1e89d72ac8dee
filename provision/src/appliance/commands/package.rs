//! `provision package`: renders the contents of the packages, and runs the image builder to assemble them.

use std::path::PathBuf;

use clap::Args;
use provision_base::builder;
use provision_base::package::{PackageFormat, PackageRequest};

use crate::appliance::builder::exec_package_builder;
use crate::appliance::package;
use crate::command::CommandError;
use crate::exit_code::Exit;
use crate::host::file_error;
use crate::output::Output;

#[derive(Debug, Args)]
pub(crate) struct PackageArguments {
    /// The server's binary
    #[arg(long, value_name = "FILE")]
    holdfast: PathBuf,
    /// The provision binary; defaults to the running one
    #[arg(long, value_name = "FILE")]
    provision: Option<PathBuf>,
    /// The image builder, for a package of its own; defaults to the one beside provision, if there is one
    #[arg(long, value_name = "FILE")]
    provision_image: Option<PathBuf>,
    /// What to build
    #[arg(long, value_enum, default_value = "deb")]
    format: PackageFormat,
    /// Fail if the container image has more bytes than this
    #[arg(long, value_name = "BYTES")]
    container_limit: Option<u64>,
    /// The directory for the packages; created if missing
    #[arg(long, value_name = "DIR", default_value = ".")]
    out: PathBuf,
}

pub(crate) fn run(
    arguments: &PackageArguments,
    program: &clap::Command,
    output: &Output,
) -> Result<Exit, CommandError> {
    let provision = match &arguments.provision {
        Some(path) => path.clone(),
        None => std::env::current_exe().map_err(file_error("find", "this program"))?,
    };
    let builder = match &arguments.provision_image {
        Some(path) => Some(path.clone()),
        None => Some(provision.with_file_name(builder::PROGRAM)).filter(|beside| beside.is_file()),
    };
    let request = PackageRequest {
        format: arguments.format,
        container_bytes_max: arguments.container_limit,
        holdfast: arguments.holdfast.clone(),
        provision,
        builder,
        host_files: package::files(program)?,
        builder_files: package::builder_files(program),
        out: arguments.out.clone(),
    };
    match exec_package_builder(&request, output.is_json())? {}
}
