//! Makes a NoCloud disk: a FAT file system with the label `CIDATA`.

use std::path::Path;

use crate::subprocess::{Subprocess, SubprocessError};

/// The name of the disk that [`make`] writes.
pub const FILE_NAME: &str = "disk";
/// 1 MiB, in sectors, heads and sectors per track: four times the longest user data of a cloud.
const GEOMETRY: [&str; 6] = ["-T", "2048", "-h", "2", "-s", "32"];

/// Writes a disk with the files `user-data` and `meta-data` of `dir` into that directory.
///
/// # Errors
/// When mtools are missing, or the files do not fit.
pub fn make(dir: &Path) -> Result<(), SubprocessError> {
    let mtools = |program: &'static str| Subprocess::new(program).dir(dir).args(["-i", FILE_NAME]);
    mtools("mformat")
        .args(GEOMETRY)
        .args(["-C", "-v", "CIDATA", "::"])
        .run()?;
    mtools("mcopy").args(["user-data", "meta-data", "::"]).run()?;
    Ok(())
}
