//! Runs the image builder, a binary that production hosts do not have.

use std::convert::Infallible;
use std::ffi::OsString;
use std::fs::File;
use std::io::{ErrorKind, Seek, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use nix::sys::memfd::{MFdFlags, memfd_create};
use provision_base::builder::CALLER_ENV;
pub(super) use provision_base::builder::PROGRAM;
use provision_base::package::PackageRequest;

use crate::host::{HostError, file_error};

/// Replaces this process (`exec`) with the image builder, so that the builder controls the output, the exit code and
/// signal handling. Looks for the builder next to this binary first, then in PATH.
///
/// # Errors
/// When no builder is found. On success, this function does not return.
pub(crate) fn exec_builder(arguments: &[OsString]) -> Result<Infallible, HostError> {
    exec(arguments, Stdio::inherit())
}

/// Like [`exec_builder`], for building the Debian packages.
pub(crate) fn exec_package_builder(request: &PackageRequest, json: bool) -> Result<Infallible, HostError> {
    // The request is larger than a pipe's buffer, and no process remains to write it after `exec`.
    let write_request = || -> std::io::Result<File> {
        let mut file = File::from(memfd_create("request", MFdFlags::MFD_CLOEXEC)?);
        file.write_all(&serde_json::to_vec(request)?)?;
        file.rewind()?;
        Ok(file)
    };
    let input = write_request().map_err(file_error("write", "the request to the image builder"))?;
    let mut arguments = vec![OsString::from("package")];
    arguments.extend(json.then(|| "--json".into()));
    exec(&arguments, input.into())
}

fn exec(arguments: &[OsString], input: Stdio) -> Result<Infallible, HostError> {
    let own = std::env::current_exe().map_err(file_error("find", "this program"))?;
    let beside = own.with_file_name(PROGRAM);
    let builder = if beside.is_file() {
        beside
    } else {
        PathBuf::from(PROGRAM)
    };
    let error = Command::new(&builder)
        .args(arguments)
        .stdin(input)
        .env(CALLER_ENV, own)
        .exec();
    Err(match error.kind() {
        ErrorKind::NotFound => HostError::NoImageBuilder,
        _ => file_error("run", builder.display())(error),
    })
}
