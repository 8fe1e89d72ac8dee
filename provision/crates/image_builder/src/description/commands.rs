//! The command `export`.

use std::path::Path;

use serde_json::json;

use provision_base::builder::ExportArguments;
use provision_base::output::Output;

use crate::description::built_in;
use crate::support::error::ImageError;

pub(crate) fn export(arguments: &ExportArguments, output: &Output) -> Result<(), ImageError> {
    let written = built_in::export(&arguments.into, Path::new(""))?;
    let into = arguments.into.display();
    output.line(&format!("{written} files written below {into}"));
    output.result(json!({ "folder": arguments.into, "written": written }));
    Ok(())
}
