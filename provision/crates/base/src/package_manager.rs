//! How software gets onto a machine. Messages name apt and Debian's packages only where they exist.

use std::path::Path;

pub const APT_GET: &str = "/usr/bin/apt-get";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PackageManager {
    Apt,
    /// Any other one, or none. The names of its packages are unknown.
    #[default]
    Other,
}

impl PackageManager {
    /// The package manager of this machine.
    #[must_use]
    pub fn local() -> PackageManager {
        if Path::new(APT_GET).exists() {
            PackageManager::Apt
        } else {
            PackageManager::Other
        }
    }

    /// Tells the operator to install `software`, which Debian ships in `debian_package`.
    #[must_use]
    pub fn install_advice(self, software: &str, debian_package: &str) -> String {
        match self {
            PackageManager::Apt => format!("install the Debian package {debian_package}"),
            PackageManager::Other => format!("install {software}"),
        }
    }
}
