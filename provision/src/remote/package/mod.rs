//! The packages that `deploy` installs: the Debian package, and the tarball for all other hosts.
//!
//! The operator's machine may lack dpkg, and may have another architecture. So it reads the files itself, and runs none
//! of their binaries.

mod deb;
mod tarball;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};

use provision_base::subprocess::SubprocessError;

use crate::command::{CommandError, Hint, shell_command};
use crate::exit_code::Exit;
use crate::host::records::state::Sha256Hex;

/// The binaries below `/usr` by which a package is compared with a host. Builds with uncommitted changes share one
/// version.
const BINARIES: [&str; 2] = ["bin/holdfast", "bin/provision"];
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Deb,
    Tarball,
}

impl Format {
    pub(super) fn extension(self) -> &'static str {
        match self {
            Format::Deb => "deb",
            Format::Tarball => "tar.gz",
        }
    }

    /// The name under which a release has the file.
    pub(crate) fn file_name(self, version: &str, architecture: &str) -> String {
        match self {
            Format::Deb => format!("holdfast_{version}_{architecture}.deb"),
            Format::Tarball => format!("holdfast-{version}-linux-{architecture}.tar.gz"),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Package {
    pub(crate) path: PathBuf,
    pub(crate) format: Format,
    pub(crate) version: String,
    /// Debian's name for it.
    pub(crate) architecture: String,
    pub(crate) sha256: Sha256Hex,
    /// The MD5 sums of the server and of `provision`, as dpkg records them.
    pub(crate) binaries: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
enum PackageError {
    #[error("the file is truncated or damaged ({0})")]
    Damaged(#[from] io::Error),
    /// The file is intact, but is not a package for hosts.
    #[error("{0}")]
    Unsuitable(String),
    #[error(transparent)]
    Decompressor(#[from] SubprocessError),
}

impl Package {
    pub(crate) fn read(path: &Path) -> Result<Package, CommandError> {
        let invalid = |why: String| {
            let text = format!("deploy.packages: {}: {why}", path.display());
            CommandError::of_hosts(Exit::BadConfiguration, text)
        };
        let content = std::fs::read(path).map_err(|error| {
            let error = invalid(error.to_string());
            let package = shell_command!["provision", "package", "--holdfast", crate::paths::SERVER_BINARY];
            let (make, package) = if path.extension().is_some_and(|extension| extension == "deb") {
                (shell_command!["make", "deb"], package)
            } else {
                (shell_command!["make", "dist"], package.args(["--format", "tar"]))
            };
            error
                .hint(Hint::text("download it from the release's directory"))
                .hint(Hint::run("or, to build it", make))
                .hint(Hint::run("or, from the installed binaries", package))
        })?;

        // An artifact store may have renamed the file, so only the content counts.
        let package = if content.starts_with(deb::MAGIC) {
            deb::read(path, &content)
        } else if content.starts_with(GZIP_MAGIC) {
            tarball::read(path, &content)
        } else {
            let text = "this is neither a Debian package nor a compressed tarball";
            Err(PackageError::Unsuitable(text.to_owned()))
        };

        package.map_err(|error| {
            let [deb, tarball] = [Format::Deb, Format::Tarball].map(|format| format.file_name("VERSION", "ARCH"));
            let advice = match error {
                PackageError::Damaged(_) => Some(Hint::text("copy or download it again")),
                PackageError::Unsuitable(_) => Some(Hint::text(format!("name {deb} or {tarball}"))),
                PackageError::Decompressor(_) => None,
            };
            invalid(error.to_string()).with_hints(advice)
        })
    }
}
