//! The command `base`.

use std::path::{Path, PathBuf};

use schemars::JsonSchema;
use serde::Serialize;

use provision_base::builder::{BaseArguments, DEFAULT_IMAGE, OutputDirs};
use provision_base::output::Output;

use crate::base;
use crate::base::tools;
use crate::description::BaseSystem;
use crate::description::lookup::{built_in_store, find_description, read_description};
use crate::description::mirror::Mirror;
use crate::support::error::ImageError;
use crate::support::programs::needed_libc;

/// The files of the base system.
#[derive(Serialize, JsonSchema)]
pub(crate) struct BuiltBase {
    disk: PathBuf,
    kernel: PathBuf,
}

pub(crate) fn base(arguments: &BaseArguments, output: &Output) -> Result<(), ImageError> {
    let store = built_in_store(&arguments.places);
    let mirror = Mirror::from_raw(arguments.mirror.as_deref(), arguments.security_mirror.as_deref())
        .map_err(|error| ImageError::description("--mirror", error.to_string()))?;
    let mut system = if let Some(dir) = &arguments.system {
        BaseSystem::read(&find_description(dir, &store)?)?
    } else {
        // The other binaries may still be compiling. They are linked against the same glibc as this one.
        let libc = needed_libc(&[Path::new("/proc/self/exe")]);
        read_description(Path::new(DEFAULT_IMAGE), &store)?
            .select_system(libc)?
            .system
    };
    system.mirror = mirror.or(system.mirror);

    tools::require(&tools::for_base())?;
    let OutputDirs { out, cache } = &arguments.places;
    let made = base::build(&system, out, cache)?;
    output.line(&made.disk.display().to_string());
    output.result(BuiltBase {
        disk: made.disk,
        kernel: made.kernel,
    });
    Ok(())
}
