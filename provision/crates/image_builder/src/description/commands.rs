//! The command `export`.

use std::path::{Path, PathBuf};

use schemars::JsonSchema;
use serde::Serialize;

use provision_base::builder::ExportArguments;
use provision_base::output::Output;

use crate::description::built_in;
use crate::support::error::ImageError;

/// The built-in descriptions and templates were exported.
#[derive(Serialize, JsonSchema)]
pub(crate) struct ExportedFiles {
    folder: PathBuf,
    /// The number of files that this run has written.
    written: usize,
}

pub(crate) fn export(arguments: &ExportArguments, output: &Output) -> Result<(), ImageError> {
    let written = built_in::export(&arguments.into, Path::new(""))?;
    let into = arguments.into.display();
    output.line(&format!("{written} files written below {into}"));
    output.result(ExportedFiles {
        folder: arguments.into.clone(),
        written,
    });
    Ok(())
}
