//! `provision image`: runs the in-guest subcommands itself, and delegates all others to the image builder.

use std::ffi::OsString;
use std::io::Read;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use provision_base::builder::BuilderCommand;
use provision_base::checks::{CheckResult, Checks};
use schemars::JsonSchema;
use serde::Serialize;

use crate::appliance::booted_checks::image_verdict;
use crate::appliance::builder::exec_builder;
use crate::appliance::install::review::{self, ReviewArguments};
use crate::appliance::install::{self, InstallArguments};
use crate::command::CommandError;
use crate::exit_code::Exit;
use crate::host::file_error;
use crate::output::Output;

#[derive(Debug, Subcommand)]
pub(crate) enum ImageCommand {
    #[command(flatten)]
    Builder(Box<BuilderCommand>),
    /// Run the `[[booted]]` checks of a checks.toml on this host
    Check(CheckArguments),
    /// Inside a guest that is being baked: install the first boot and the configuration, and remove the guest's identity
    Install(InstallArguments),
    /// Check the configuration and the files of an image in a directory; the image builder runs this
    #[command(hide = true)]
    Review(ReviewArguments),
}

#[derive(Debug, Args)]
pub(crate) struct CheckArguments {
    /// A checks.toml, or - for standard input
    #[arg(value_name = "FILE")]
    checks: PathBuf,
}

/// The results of the `[[booted]]` checks, in the order of the file.
#[derive(Serialize, JsonSchema)]
pub(crate) struct BootedCheckResults(Vec<CheckResult>);

/// Runs an image subcommand. `arguments` are the arguments of the process, starting with the program's name.
pub(crate) fn run(command: &ImageCommand, arguments: &[OsString], output: &Output) -> Result<Exit, CommandError> {
    match command {
        ImageCommand::Builder(_) => match exec_builder(&arguments[1..])? {},
        ImageCommand::Check(arguments) => check(&arguments.checks, output),
        ImageCommand::Install(arguments) => install::run(arguments, output),
        ImageCommand::Review(arguments) => review::run(arguments, output),
    }
}

fn check(path: &Path, output: &Output) -> Result<Exit, CommandError> {
    let text = if path == Path::new("-") {
        let mut text = String::new();
        let read = std::io::stdin().lock().read_to_string(&mut text);
        read.map(|_| text)
    } else {
        std::fs::read_to_string(path)
    };
    let text = text.map_err(file_error("read", path.display()))?;
    let checks =
        Checks::parse(&text).map_err(|message| CommandError::usage(format!("{}: {message}", path.display())))?;
    let verdicts: Vec<CheckResult> = checks.booted.iter().map(image_verdict).collect();
    for verdict in &verdicts {
        let word = if verdict.passed { "ok" } else { "FAIL" };
        output.line(&format!("{word:<4}  {:<58}  {}", verdict.name, verdict.found));
    }
    output.result(BootedCheckResults(verdicts.clone()));
    let failed: Vec<&str> = verdicts
        .iter()
        .filter(|verdict| !verdict.passed)
        .map(|verdict| &verdict.name[..])
        .collect();
    if failed.is_empty() {
        return Ok(Exit::Done);
    }
    output.error(&format!(
        "this host: {} of {} checks failed: {}",
        failed.len(),
        verdicts.len(),
        failed.join(", ")
    ));
    Ok(Exit::VerificationFailed)
}
