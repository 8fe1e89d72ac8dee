//! The Debian package that `deploy` installs.

use std::path::{Path, PathBuf};

use provision_base::subprocess::Subprocess;
use sha2::{Digest, Sha256};

use crate::command::{Hint, shell_command};
use crate::deploy::DeployError;
use crate::exit_code::Exit;
use crate::host::state::Sha256Hex;

/// The binaries by which a package is compared with a host. Builds with uncommitted changes share one version.
const BINARIES: [&str; 2] = ["usr/bin/holdfast", "usr/bin/provision"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Package {
    pub(crate) path: PathBuf,
    pub(crate) version: String,
    pub(crate) architecture: String,
    pub(crate) sha256: Sha256Hex,
    /// The MD5 sums of the server and of `provision`, as dpkg records them.
    pub(crate) binaries: Vec<String>,
}

impl Package {
    pub(crate) fn read(path: &Path) -> Result<Package, DeployError> {
        let invalid = |why: String| {
            let text = format!("deploy.packages: {}: {why}", path.display());
            DeployError::new(Exit::BadConfiguration, text)
        };
        let content = std::fs::read(path).map_err(|error| {
            invalid(error.to_string())
                .hint(Hint::run("to build it", shell_command!["make", "deb"]))
                .hint(Hint::run(
                    "or, from the installed binaries",
                    shell_command!["provision", "package", "--holdfast", crate::paths::SERVER_BINARY],
                ))
        })?;
        let control = |name: &str| {
            let command = Subprocess::new("dpkg-deb").args(["--info", "--"]);
            let result = command.arg(path).arg(name).run();
            result.map_err(|error| invalid(error.to_string()))
        };
        let (fields, sums) = (control("control")?.stdout_text(), control("md5sums")?.stdout_text());
        let field = |name: &str| {
            let value = fields.lines().find_map(|line| line.strip_prefix(name));
            value.unwrap_or_default().trim().to_owned()
        };
        let sum = |binary: &str| {
            let line = sums.lines().find_map(|line| line.strip_suffix(binary));
            line.map(|sum| sum.trim().to_owned())
        };
        let binaries: Option<Vec<String>> = BINARIES.into_iter().map(sum).collect();
        match (field("Package:").as_str(), binaries) {
            ("holdfast", Some(binaries)) => Ok(Package {
                path: path.to_owned(),
                version: field("Version:"),
                architecture: field("Architecture:"),
                sha256: Sha256Hex::from_digest(&Sha256::digest(content)),
                binaries,
            }),
            (name, _) => Err(invalid(format!(
                "this is the package {name}; hosts need the package holdfast"
            ))),
        }
    }
}
