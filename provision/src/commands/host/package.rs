//! `provision package`: builds the Debian packages.

use std::path::PathBuf;

use clap::Args;
use provision_base::builder;
use serde_json::json;

use crate::commands::CommandError;
use crate::exit_code::Exit;
use crate::host::{HostError, file_error};
use crate::output::Output;
use crate::package::{self, PackageError, PackageInputs, Packages};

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
    std::fs::create_dir_all(&arguments.out)
        .map_err(file_error("create", arguments.out.display()))?;
    let bar = output.bar("package");
    bar.message("dpkg-deb compresses the programs");
    let Packages { hosts, builder } = package::build(
        &PackageInputs {
            holdfast: arguments.holdfast.clone(),
            provision,
            builder,
            out: arguments.out.clone(),
        },
        program,
    )?;
    bar.clear();
    let hosts = hosts.display().to_string();
    let builder = builder.map(|path| path.display().to_string());
    output.result(json!({ "package": hosts, "image_package": builder }));
    output.line(&format!(
        "{hosts} is ready. Next, on a host: apt install ./NAME.deb, then provision check"
    ));
    if let Some(builder) = builder {
        output.line(&format!(
            "{builder} is ready, for machines that bake images"
        ));
    }
    Ok(Exit::Done)
}

impl From<PackageError> for CommandError {
    fn from(error: PackageError) -> CommandError {
        match error {
            PackageError::Host(error) => CommandError::Host(error),
            PackageError::Render(error) => CommandError::Render(error),
            PackageError::Child(error) => CommandError::Host(HostError::Child(error)),
            error @ (PackageError::NotAProgram(_) | PackageError::ArchitectureMismatch { .. }) => {
                CommandError::Usage(error.to_string())
            }
        }
    }
}
