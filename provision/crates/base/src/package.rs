//! The request that `provision package` passes to the image builder, as JSON on its standard input.

use std::path::PathBuf;

use clap::ValueEnum;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What `provision package` builds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize, JsonSchema)]
pub enum PackageFormat {
    /// Debian packages for hosts and for the image builder
    #[default]
    Deb,
    /// The binaries, units and manual pages for hosts without dpkg
    Tar,
    /// A tarball with the server as etcd, etcdctl and etcdutl, for installers that download etcd
    Etcd,
    /// A container image of the server, as an OCI archive
    Container,
    /// All of these, with an SBOM and checksums
    Release,
}

/// The inputs of the packages.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct PackageRequest {
    pub format: PackageFormat,
    /// The size limit of the container image, if any.
    pub container_bytes_max: Option<u64>,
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
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct PackagedFile {
    /// The path on the host.
    pub path: String,
    pub content: String,
    /// Whether the file is compressed, as Debian requires for manual pages and changelogs. If so, `.gz` is added to the
    /// name.
    pub is_compressed: bool,
}
