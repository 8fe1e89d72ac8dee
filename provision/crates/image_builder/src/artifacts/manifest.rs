//! The manifest: a JSON file next to an image that describes it and its content.

pub(crate) use provision_base::builder::ImageFormat;
use schemars::JsonSchema;
use serde::Serialize;

use crate::artifacts::additions::CustomizationRecord;

/// One Debian package in the image.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub(crate) struct Package {
    pub(crate) name: String,
    pub(crate) version: String,
    pub(crate) architecture: String,
    /// The source package, if its name differs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) source: Option<String>,
    /// The version of the source package, if it differs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) source_version: Option<String>,
    /// Such as `ubuntu/noble`, for a package of the build host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) distribution: Option<String>,
}

#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Manifest {
    pub(crate) schema: u32,
    pub(crate) name: String,
    /// `IMAGE_ID` and `IMAGE_VERSION` of the image's `/etc/os-release`, which identify this build. Null if it has none.
    pub(crate) image_id: Option<String>,
    pub(crate) image_version: Option<String>,
    /// The image file in each format; the first is the primary one, from which the others are converted.
    pub(crate) files: Vec<ImageFile>,
    /// The virtual size of the disk.
    pub(crate) disk_bytes: u64,
    pub(crate) suite: String,
    /// The Debian architecture name.
    pub(crate) architecture: String,
    /// The creation time, in Unix seconds.
    pub(crate) created: u64,
    pub(crate) server: BinaryInfo,
    pub(crate) provisioner: BinaryInfo,
    pub(crate) packages: Vec<Package>,
    /// The packages that the boot loader is from. They are not installed, so they get no updates.
    pub(crate) boot_loader: Vec<Package>,
    /// What the image's description adds to the base system.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) customization: Option<CustomizationRecord>,
}

/// One file that holds the image.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub(crate) struct ImageFile {
    pub(crate) file: String,
    pub(crate) format: ImageFormat,
    pub(crate) sha256: String,
    pub(crate) bytes: u64,
}

/// One of our binaries in the image.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct BinaryInfo {
    /// The output of `--version`.
    pub(crate) version: String,
    pub(crate) sha256: String,
    pub(crate) bytes: u64,
}

impl Manifest {
    /// The checksum of the primary image file.
    pub(crate) fn sha256(&self) -> String {
        let first = self.files.first();
        first.map_or_else(String::new, |file| file.sha256.clone())
    }

    /// The content of the manifest file.
    pub(crate) fn json(&self) -> String {
        serde_json::to_string_pretty(self).expect("a manifest has only plain values") + "\n"
    }
}

/// Parses the installed packages from dpkg's status file, or from control fields.
pub(crate) fn packages(status: &str) -> Vec<Package> {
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
    if field("Status").is_some_and(|status| status != "install ok installed") {
        return None;
    }
    // Advisories name the source of a signed binary, not the package that adds the signature.
    let source = field("Source").filter(|source| !source.is_empty());
    let is_signed = source
        .as_ref()
        .or(field("Package").as_ref())
        .is_some_and(|name| name.contains("-signed"));
    let source = field("Built-Using")
        .filter(|_| is_signed)
        .or(source)
        .unwrap_or_default();
    // The fields look like "gcc-12", "gcc-12 (12.2.0-14)" or "grub2 (= 2.12-9), other (= 1)".
    let first = source.split(',').next().unwrap_or_default();
    let mut words = first
        .split([' ', '(', '=', ')'])
        .filter(|word| !word.is_empty())
        .map(str::to_owned);
    Some(Package {
        name: field("Package")?,
        version: field("Version")?,
        architecture: field("Architecture")?,
        source: words.next(),
        source_version: words.next(),
        distribution: field("Distribution"),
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

    #[test]
    fn signed_package_has_the_source_of_its_binaries() {
        let source = |fields: &str| {
            let found = packages(&format!("Version: 1\nArchitecture: all\n{fields}")).remove(0);
            format!("{:?} {:?}", found.source, found.source_version)
        };
        let built_using = "Built-Using: grub2 (= 2.12-9), lzo2 (= 2)";
        let grub = r#"Some("grub2") Some("2.12-9")"#;
        assert_eq!(source(&format!("Package: grub-signed\n{built_using}")), grub);
        assert_eq!(
            source(&format!("Package: a\nSource: b-signed (1)\n{built_using}")),
            grub
        );
        assert_eq!(source(&format!("Package: a\n{built_using}")), "None None");
        assert_eq!(source("Package: a\nSource: grub2 (2.12-9)"), grub);
    }
}
