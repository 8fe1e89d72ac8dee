//! `provision completion` and `provision man`, generated from the definition of the command line.

use std::path::{Path, PathBuf};

use clap::Args;
use schemars::JsonSchema;
use serde::Serialize;

use crate::appliance::manual::{CompletionShell, completion_text, pages};
use crate::command::CommandError;
use crate::exit_code::Exit;
use crate::host::{HostError, file_error};
use crate::output::Output;

#[derive(Debug, Args)]
pub(crate) struct CompletionArguments {
    /// The shell; the Debian package installs all three
    shell: CompletionShell,
}

#[derive(Debug, Args)]
pub(crate) struct ManArguments {
    /// Write a page for each command into DIR; otherwise print the main page
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

pub(crate) fn completion(
    arguments: &CompletionArguments,
    program: &clap::Command,
    output: &Output,
) -> Result<Exit, CommandError> {
    output.raw(&completion_text(program, arguments.shell));
    Ok(Exit::Done)
}

/// The manual was written to the directory of `--out`.
#[derive(Serialize, JsonSchema)]
pub(super) struct WrittenManual {
    /// The number of pages.
    pages: usize,
}

pub(crate) fn man(arguments: &ManArguments, program: &clap::Command, output: &Output) -> Result<Exit, CommandError> {
    let pages = pages(program);
    match &arguments.out {
        None => output.raw(&pages[0].1),
        Some(dir) => {
            write_pages(dir, &pages)?;
            output.result(WrittenManual { pages: pages.len() });
            output.line(&format!(
                "{} pages in {}. Next: man -l {}",
                pages.len(),
                dir.display(),
                dir.join(&pages[0].0).display()
            ));
        }
    }
    Ok(Exit::Done)
}

fn write_pages(dir: &Path, pages: &[(String, String)]) -> Result<(), HostError> {
    std::fs::create_dir_all(dir).map_err(file_error("create", dir.display()))?;
    for (name, text) in pages {
        let path = dir.join(name);
        std::fs::write(&path, text).map_err(file_error("write", path.display()))?;
    }
    Ok(())
}
