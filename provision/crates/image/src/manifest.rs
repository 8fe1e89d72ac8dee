//! The manifest: a JSON file next to an image that describes it and its content.

pub(super) use provision_base::builder::ImageFormat;
use serde::Serialize;

use super::customization::CustomizationRecord;

/// One Debian package in the image.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct Package {
    pub(super) name: String,
    pub(super) version: String,
    pub(super) architecture: String,
    /// The source package, if its name differs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) source: Option<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct Manifest {
    pub(super) schema: u32,
    pub(super) name: String,
    /// The image file in each format; the first is the primary one, from which the others are converted.
    pub(super) files: Vec<ImageFile>,
    /// The virtual size of the disk.
    pub(super) disk_bytes: u64,
    pub(super) suite: String,
    /// The Debian architecture name.
    pub(super) architecture: String,
    /// The creation time, in Unix seconds.
    pub(super) created: u64,
    pub(super) server: BinaryInfo,
    pub(super) provisioner: BinaryInfo,
    pub(super) packages: Vec<Package>,
    /// What the image's description adds to the base system.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) customization: Option<CustomizationRecord>,
}

/// One file that holds the image.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct ImageFile {
    pub(super) file: String,
    pub(super) format: ImageFormat,
    pub(super) sha256: String,
    pub(super) bytes: u64,
}

/// One of our binaries in the image.
#[derive(Debug, Serialize)]
pub(super) struct BinaryInfo {
    /// The output of `--version`.
    pub(super) version: String,
    pub(super) sha256: String,
    pub(super) bytes: u64,
}

impl Manifest {
    /// The checksum of the primary image file.
    pub(super) fn sha256(&self) -> String {
        let first = self.files.first();
        first.map_or_else(String::new, |file| file.sha256.clone())
    }

    /// The content of the manifest file.
    pub(super) fn json(&self) -> String {
        serde_json::to_string_pretty(self).expect("a manifest has only plain values") + "\n"
    }
}

/// Parses the installed packages from dpkg's status file.
pub(super) fn packages(status: &str) -> Vec<Package> {
    let mut packages: Vec<Package> = status.split("\n\n").filter_map(package).collect();
    packages.sort_by(|one, other| one.name.cmp(&other.name));
    packages
}

fn package(paragraph: &str) -> Option<Package> {
    let field = |name: &str| {
        paragraph.lines().find_map(|line| {
            let (key, value) = line.split_once(": ")?;
            (key == name).then(|| value.to_owned())
        })
    };
    if field("Status")? != "install ok installed" {
        return None;
    }
    Some(Package {
        name: field("Package")?,
        version: field("Version")?,
        architecture: field("Architecture")?,
        // If the source package has a different version, the field looks like "gcc-12 (12.2.0-14)", so keep only the
        // first word.
        source: field("Source").and_then(|source| source.split(' ').next().map(str::to_owned)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_installed_packages_are_listed() {
        let status = "Package: b\nStatus: install ok installed\nArchitecture: amd64\nVersion: 1:2.0\n\
            Source: b-source (2.0)\nDescription: x\n more: text\n\n\
            Package: gone\nStatus: deinstall ok config-files\nArchitecture: amd64\nVersion: 1\n\n\
            Package: a\nStatus: install ok installed\nArchitecture: all\nVersion: 3\n";
        let found: Vec<_> = packages(status)
            .into_iter()
            .map(|package| (package.name, package.version, package.source))
            .collect();
        assert_eq!(
            found,
            [
                ("a".to_owned(), "3".to_owned(), None),
                ("b".to_owned(), "1:2.0".to_owned(), Some("b-source".to_owned()))
            ]
        );
    }
}
