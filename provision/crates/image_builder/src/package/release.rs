//! The files that describe a release: its SBOM and its checksums.

use std::fs;
use std::path::{Path, PathBuf};

use super::container::ContainerImage;
use super::{build_time, tarball};
use crate::artifacts::crates;
use crate::artifacts::provenance::sum_line;
use crate::artifacts::sbom::{self, Subject};
use crate::bake::finish;
use crate::support::digest;
use crate::support::error::{ImageError, file_error};

pub(super) const SUMS: &str = "SHA256SUMS";

/// Lists the crates of both binaries, and the system's packages that the container image has files of.
pub(super) fn write_sbom(image: &ContainerImage, version: &str, work: &Path) -> Result<PathBuf, ImageError> {
    let shipped = work.join(tarball::TREE).join("bin");
    let binaries = ["holdfast", "provision"].map(|name| shipped.join(name));
    let [server, provisioner] = crates::of_binaries(&binaries)?;
    let release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    let suite = release.lines().find_map(|line| line.strip_prefix("VERSION_CODENAME="));
    let subject = Subject {
        name: "holdfast",
        sha256: digest::of_file(&image.archive)?,
        created: build_time(),
        programs: [&finish::program(&binaries[0])?, &finish::program(&binaries[1])?],
        suite: suite.unwrap_or("unknown"),
        packages: &image.packages,
        boot_loader: &[],
        customization: None,
    };
    let path = work.join(format!("holdfast-{version}-{}.cdx.json", image.architecture));
    let text = sbom::describe(&subject, &server, &provisioner).json();
    fs::write(&path, text).map_err(file_error("write", &path))?;
    Ok(path)
}

pub(super) fn write_sums<'a>(files: impl Iterator<Item = &'a Path>, work: &Path) -> Result<PathBuf, ImageError> {
    let text = files
        .map(|file| Ok(sum_line(file, &digest::of_file(file)?)))
        .collect::<Result<String, ImageError>>()?;
    let path = work.join(SUMS);
    fs::write(&path, text).map_err(file_error("write", &path))?;
    Ok(path)
}
