//! Runs the image builder, a binary that production hosts do not have.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use provision_base::builder::CALLER_ENV;
pub(super) use provision_base::builder::{PACKAGE, PROGRAM};

use super::{HostError, file_error};

/// Replaces this process (`exec`) with the image builder, so that the builder controls the output, the exit code and
/// signal handling. Looks for the builder next to this binary first, then in PATH.
///
/// # Errors
/// When no builder is found. On success, this function does not return.
pub(crate) fn exec_builder(arguments: &[OsString]) -> Result<std::convert::Infallible, HostError> {
    let own = std::env::current_exe().map_err(file_error("find", "this program"))?;
    let beside = own.with_file_name(PROGRAM);
    let builder = if beside.is_file() {
        beside
    } else {
        PathBuf::from(PROGRAM)
    };
    let error = Command::new(&builder)
        .args(arguments)
        .env(CALLER_ENV, own)
        .exec();
    Err(match error.kind() {
        ErrorKind::NotFound => HostError::NoImageBuilder,
        _ => file_error("run", builder.display())(error),
    })
}
