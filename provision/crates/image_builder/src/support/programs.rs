//! Finds the binaries of Holdfast, and the glibc that they need.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

use provision_base::elf::libc_version;

use provision_base::builder::CALLER_ENV;

use crate::support::error::{ImageError, file_error};

/// Linkers put the symbol names near the start of a binary, within this many bytes.
const SYMBOL_SCAN_BYTES: u64 = 16 << 20;

/// The newest glibc version that one of the binaries requires. A missing binary is reported later.
pub(crate) fn needed_libc(programs: &[&Path]) -> Option<(u32, u32)> {
    programs
        .iter()
        .filter_map(|program| {
            let mut start = Vec::new();
            let file = fs::File::open(program).ok()?;
            file.take(SYMBOL_SCAN_BYTES).read_to_end(&mut start).ok()?;
            libc_version(&start)
        })
        .max()
}

/// The calling `provision`, or else the one next to this binary or in PATH.
pub(crate) fn find_provisioner() -> Result<PathBuf, ImageError> {
    if let Some(caller) = std::env::var_os(CALLER_ENV) {
        return Ok(PathBuf::from(caller));
    }
    let own = std::env::current_exe().map_err(file_error("find", Path::new("this program")))?;
    let beside = own.with_file_name("provision");
    Ok(first_file(&[&beside], "provision").unwrap_or(beside))
}

/// The server binary in `target/release`, or else the installed server binary.
pub(crate) fn find_server(provisioner: &Path) -> PathBuf {
    let own = Path::new("target/release/holdfast");
    let installed = provisioner.with_file_name("holdfast");
    first_file(&[own, &installed], "holdfast").unwrap_or_else(|| own.to_owned())
}

/// The first of `candidates` that is a file, or else the program `name` in PATH.
pub(crate) fn first_file(candidates: &[&Path], name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let in_path = std::env::split_paths(&path).map(|dir| dir.join(name));
    candidates
        .iter()
        .map(|candidate| (*candidate).to_owned())
        .chain(in_path)
        .find(|candidate| candidate.is_file())
}
