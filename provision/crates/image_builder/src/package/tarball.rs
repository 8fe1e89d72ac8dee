//! The tarballs: ours, for distributions without dpkg, and one in the layout of etcd's releases.

use std::path::{Path, PathBuf};

use provision_base::elf;
use provision_base::package::PackageRequest;

use super::tree::{Program, archive, common_architecture, gzip, install_file, install_program};
use crate::support::error::{ImageError, file_error};

/// The glibc of Enterprise Linux 9 and Amazon Linux 2023, which an ordinary build on Debian 12 needs. The binaries of
/// `make dist` need only 2.28.
const LIBC_MAX: (u32, u32) = (2, 34);
/// The directory below the scratch directory that has the files of our tarball.
pub(super) const TREE: &str = "tarball";

/// The files that the Debian package has below `/usr`.
pub(super) fn build(request: &PackageRequest, version: &str, work: &Path) -> Result<PathBuf, ImageError> {
    let programs = [
        Program::read("bin/holdfast", &request.holdfast)?,
        Program::read("bin/provision", &request.provision)?,
    ];
    let architecture = common_architecture(programs.iter())?;
    let root = work.join(TREE);
    for program in &programs {
        install_portable_program(&root, program)?;
    }
    for file in &request.host_files {
        // The tarball is unpacked into /usr. `provision apply` writes the files in /etc.
        if let Some(path) = file.path.strip_prefix("/usr/") {
            install_file(&root, path, file)?;
        }
    }
    pack(&root, &format!("holdfast-{version}-linux-{architecture}"), work)
}

/// The server under etcd's three names. Installers derive the names of the file and of its directory from etcd's
/// version, so neither can have ours.
pub(super) fn build_in_etcd_layout(
    request: &PackageRequest,
    etcd_version: &str,
    work: &Path,
) -> Result<PathBuf, ImageError> {
    let server = Program::read("etcd", &request.holdfast)?;
    let name = format!("etcd-v{etcd_version}-linux-{}", server.architecture);
    let root = work.join(&name);
    install_portable_program(&root, &server)?;
    // Scripts extract or move each file alone, which breaks any kind of link.
    for tool in ["etcdctl", "etcdutl"].map(|tool| root.join(tool)) {
        std::fs::copy(root.join(server.path), &tool).map_err(file_error("write", &tool))?;
    }
    if let Some(licence) = request.host_files.iter().find(|file| file.path.ends_with("/copyright")) {
        install_file(&root, "copyright", licence)?;
    }
    pack(&root, &name, work)
}

/// Unlike a package, a tarball cannot declare the glibc that it needs.
fn install_portable_program(root: &Path, program: &Program<'_>) -> Result<(), ImageError> {
    if let Some((major, minor)) = elf::libc_version(&program.content).filter(|needed| *needed > LIBC_MAX) {
        let message =
            format!("needs glibc {major}.{minor}, but a tarball must run with 2.34; build it with `make dist`");
        return Err(ImageError::invalid(program.source, message));
    }
    install_program(root, program)
}

/// Writes `NAME.tar.gz`, in which `root` is the directory `NAME`.
fn pack(root: &Path, name: &str, work: &Path) -> Result<PathBuf, ImageError> {
    let tar = work.join(format!("{name}.tar"));
    archive(root, &[&format!("--transform=s,^\\.,{name},"), "."], &tar)?;
    gzip(&tar)
}
