//! The tarball: what the Debian package has below `/usr`, for other distributions.

use std::path::{Path, PathBuf};

use provision_base::elf;
use provision_base::package::PackageRequest;

use super::tree::{Program, archive, common_architecture, gzip, install_file, install_program};
use crate::support::error::ImageError;

/// The glibc of Enterprise Linux 9 and Amazon Linux 2023.
const LIBC_MAX: (u32, u32) = (2, 34);
/// The directory below the scratch directory that has the files.
pub(super) const TREE: &str = "tarball";

pub(super) fn build(request: &PackageRequest, version: &str, work: &Path) -> Result<PathBuf, ImageError> {
    let programs = [
        Program::read("bin/holdfast", &request.holdfast)?,
        Program::read("bin/provision", &request.provision)?,
    ];
    let architecture = common_architecture(programs.iter())?;
    let name = format!("holdfast-{version}-linux-{architecture}");
    let root = work.join(TREE);
    for program in &programs {
        if let Some((major, minor)) = elf::libc_version(&program.content).filter(|it| *it > LIBC_MAX) {
            let message = format!(
                "needs glibc {major}.{minor}, but the tarball must run with 2.34; build it on Debian 12 or Ubuntu 22.04"
            );
            return Err(ImageError::invalid(program.source, message));
        }
        install_program(&root, program)?;
    }
    for file in &request.host_files {
        // The tarball is unpacked into /usr. `provision apply` writes the files in /etc.
        if let Some(path) = file.path.strip_prefix("/usr/") {
            install_file(&root, path, file)?;
        }
    }
    let tar = work.join(format!("{name}.tar"));
    archive(&root, &[&format!("--transform=s,^\\.,{name},"), "."], &tar)?;
    gzip(&tar)
}
