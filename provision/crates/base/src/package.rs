//! The request that `provision package` passes to the image builder, as JSON on its standard input.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The inputs of the Debian packages.
#[derive(Debug, Serialize, Deserialize)]
pub struct PackageRequest {
    pub holdfast: PathBuf,
    pub provision: PathBuf,
    /// The image builder, which has a package of its own.
    pub builder: Option<PathBuf>,
    /// The files of the package for hosts, except its binaries and changelog.
    pub host_files: Vec<PackagedFile>,
    /// The files of the builder's package, except its binary and changelog.
    pub builder_files: Vec<PackagedFile>,
    /// The output directory.
    pub out: PathBuf,
}

/// A text file in a package.
#[derive(Debug, Serialize, Deserialize)]
pub struct PackagedFile {
    /// The path on the host.
    pub path: String,
    pub content: String,
    /// Whether the file is compressed, as Debian requires for manual pages and changelogs. If so, `.gz` is added to the
    /// name.
    pub is_compressed: bool,
}
