//! The software bill of materials (SBOM) of an image, in CycloneDX 1.5, for vulnerability scanners.
//!
//! Debian packages come from dpkg's status in the image, and crates from the lock file that both binaries were built
//! with. Of a customized image, the added files and the scripts are listed too, but not what a script has downloaded.

use std::collections::BTreeMap;
use std::fmt::Write;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use serde::Serialize;

use crate::artifacts::additions::CustomizationRecord;
use crate::artifacts::crates::{CrateId, LinkedCrates};
use crate::artifacts::manifest::{BinaryInfo, Manifest, Package};

/// The SBOM document. It is reproducible: the same inputs give the same output.
///
/// `cyclonedx-bom` has these types too, but takes 30 CPU seconds to compile, and needs a crate whose licence
/// `deny.toml` does not allow.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Sbom {
    bom_format: &'static str,
    spec_version: &'static str,
    serial_number: String,
    version: u32,
    metadata: Metadata,
    components: Vec<Component>,
    dependencies: Vec<Dependency>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    compositions: Vec<Composition>,
}

/// States that the dependencies of some components are not fully known.
#[derive(Debug, Serialize)]
struct Composition {
    aggregate: &'static str,
    dependencies: [String; 1],
}

#[derive(Debug, Serialize)]
struct Metadata {
    timestamp: String,
    tools: Tools,
    component: Component,
}

#[derive(Debug, Serialize)]
struct Tools {
    components: Vec<Component>,
}

#[derive(Debug, Serialize)]
struct Component {
    #[serde(rename = "type")]
    kind: &'static str,
    #[serde(rename = "bom-ref", skip_serializing_if = "String::is_empty")]
    reference: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    supplier: Option<Supplier>,
    name: String,
    version: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    hashes: Vec<Hash>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    licenses: Vec<Licence>,
    #[serde(skip_serializing_if = "Option::is_none")]
    purl: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    properties: Vec<Property>,
}

#[derive(Debug, Serialize)]
struct Property {
    name: String,
    value: String,
}

#[derive(Debug, Serialize)]
struct Supplier {
    name: &'static str,
}

#[derive(Debug, Serialize)]
struct Hash {
    alg: &'static str,
    content: String,
}

#[derive(Debug, Serialize)]
struct Licence {
    expression: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Dependency {
    #[serde(rename = "ref")]
    reference: String,
    depends_on: Vec<String>,
}

/// What an SBOM describes: an image, or the files of a release.
pub(crate) struct Subject<'a> {
    pub(crate) name: &'a str,
    /// The checksum of its main file.
    pub(crate) sha256: String,
    pub(crate) created: u64,
    /// The server, and the provisioner.
    pub(crate) programs: [&'a BinaryInfo; 2],
    pub(crate) suite: &'a str,
    pub(crate) packages: &'a [Package],
    pub(crate) boot_loader: &'a [Package],
    pub(crate) customization: Option<&'a CustomizationRecord>,
}

impl<'a> From<&'a Manifest> for Subject<'a> {
    fn from(manifest: &'a Manifest) -> Subject<'a> {
        Subject {
            name: &manifest.name,
            sha256: manifest.sha256(),
            created: manifest.created,
            programs: [&manifest.server, &manifest.provisioner],
            suite: &manifest.suite,
            packages: &manifest.packages,
            boot_loader: &manifest.boot_loader,
            customization: manifest.customization.as_ref(),
        }
    }
}

pub(crate) fn describe(subject: &Subject<'_>, server: &LinkedCrates, provisioner: &LinkedCrates) -> Sbom {
    let image = format!("image:{}", subject.name);
    let programs = [
        ("holdfast", subject.programs[0], server),
        ("provision", subject.programs[1], provisioner),
    ];
    let mut components = Vec::new();
    let mut dependencies = Vec::new();
    let mut parts = Vec::new();
    let mut compositions = Vec::new();
    for (name, program, linked) in programs {
        let component = program_component(name, program, linked);
        if !linked.is_complete {
            compositions.push(Composition {
                aggregate: "incomplete",
                dependencies: [component.reference.clone()],
            });
        }
        parts.push(component.reference.clone());
        dependencies.push(Dependency {
            reference: component.reference.clone(),
            depends_on: linked.dependencies.iter().map(crate_url).collect(),
        });
        components.push(component);
    }
    // Scanners use the operating system component to select the advisories for its packages.
    let system = component(
        "operating-system",
        "debian",
        debian_release(subject.suite),
        format!("system:{}", subject.suite),
    );
    parts.push(system.reference.clone());
    let mut of_system = Vec::new();
    for package in subject.packages {
        let mut package_files = subject.customization.iter().flat_map(|record| &record.package_files);
        let component = match package_files.find(|file| file.package == package.name) {
            Some(file) => local_package_component(package, &file.sha256),
            None => package_component(package, subject.suite),
        };
        of_system.push(component.reference.clone());
        components.push(component);
    }
    for package in subject.boot_loader {
        let component = package_component(package, subject.suite);
        // An image may install the same package.
        if !of_system.contains(&component.reference) {
            of_system.push(component.reference.clone());
            components.push(component);
        }
    }
    dependencies.push(Dependency {
        reference: system.reference.clone(),
        depends_on: of_system,
    });
    components.push(system);
    for component in subject.customization.into_iter().flat_map(file_components) {
        parts.push(component.reference.clone());
        components.push(component);
    }
    let crates: BTreeMap<_, _> = server.crates.iter().chain(&provisioner.crates).collect();
    for (id, found) in crates {
        components.push(Component {
            hashes: hashes(found.sha256.clone()),
            licenses: found.licence.clone().map(expression).into_iter().collect(),
            ..component("library", &id.name, &id.version, crate_url(id))
        });
        dependencies.push(Dependency {
            reference: crate_url(id),
            depends_on: found.dependencies.iter().map(crate_url).collect(),
        });
    }
    dependencies.insert(
        0,
        Dependency {
            reference: image.clone(),
            depends_on: parts,
        },
    );
    Sbom {
        compositions,
        bom_format: "CycloneDX",
        spec_version: "1.5",
        serial_number: serial_number(&subject.sha256),
        version: 1,
        metadata: Metadata {
            timestamp: timespec::format_utc(subject.created),
            tools: Tools {
                components: vec![component(
                    "application",
                    "provision",
                    provision_base::version::current(),
                    String::new(),
                )],
            },
            component: Component {
                purl: None,
                hashes: hashes(Some(subject.sha256.clone())),
                ..component("container", subject.name, &server.version, image)
            },
        },
        components,
        dependencies,
    }
}

impl Sbom {
    /// The content of the SBOM file.
    pub(crate) fn json(&self) -> String {
        serde_json::to_string_pretty(self).expect("an SBOM has only plain values") + "\n"
    }
}

/// A component whose reference is its package URL.
fn component(kind: &'static str, name: &str, version: &str, reference: String) -> Component {
    Component {
        kind,
        supplier: None,
        name: name.to_owned(),
        version: version.to_owned(),
        hashes: Vec::new(),
        licenses: Vec::new(),
        purl: reference.starts_with("pkg:").then(|| reference.clone()),
        properties: Vec::new(),
        reference,
    }
}

fn program_component(name: &str, program: &BinaryInfo, linked: &LinkedCrates) -> Component {
    let reference = format!("program:{name}@{}", linked.version);
    Component {
        hashes: hashes(Some(program.sha256.clone())),
        licenses: vec![expression(env!("CARGO_PKG_LICENSE").to_owned())],
        ..component("application", name, &linked.version, reference)
    }
}

/// The version number of a Debian suite, or its name if the number is unknown.
fn debian_release(suite: &str) -> &str {
    match suite {
        "bookworm" => "12",
        "trixie" => "13",
        other => other,
    }
}

fn package_component(package: &Package, suite: &str) -> Component {
    let distribution = package.distribution.as_ref().and_then(|it| it.split_once('/'));
    let (vendor, suite) = distribution.unwrap_or(("debian", suite));
    let mut url = format!(
        "pkg:deb/{vendor}/{}@{}?arch={}&distro={}",
        percent_encode(&package.name),
        percent_encode(&package.version),
        percent_encode(&package.architecture),
        percent_encode(suite)
    );
    // Debian tracks vulnerabilities by source package, so the URL also names the source package.
    if let Some(source) = &package.source {
        write!(url, "&upstream={}", percent_encode(source)).expect("a string takes everything");
    }
    Component {
        supplier: (vendor == "debian").then_some(Supplier { name: "Debian" }),
        properties: source_properties(package),
        ..component("library", &package.name, &package.version, url)
    }
}

/// The source package as Trivy reads it; Trivy ignores `upstream` in the URL.
fn source_properties(package: &Package) -> Vec<Property> {
    let version = package.source_version.as_ref().unwrap_or(&package.version);
    let (epoch, version) = version.split_once(':').unwrap_or(("", version));
    let (version, release) = version.rsplit_once('-').unwrap_or((version, ""));
    let name = package.source.as_ref().unwrap_or(&package.name);
    let parts = [
        ("Name", &**name),
        ("Epoch", epoch),
        ("Version", version),
        ("Release", release),
    ];
    let property = |(name, value): (&str, &str)| Property {
        name: format!("aquasecurity:trivy:Src{name}"),
        value: value.to_owned(),
    };
    parts
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(property)
        .collect()
}

/// A package from a file is not Debian's, so Debian's advisories for a package of that name do not apply.
fn local_package_component(package: &Package, sha256: &str) -> Component {
    let (name, version) = (percent_encode(&package.name), percent_encode(&package.version));
    let url = format!("pkg:generic/{name}@{version}");
    Component {
        hashes: hashes(Some(sha256.to_owned())),
        ..component("library", &package.name, &package.version, url)
    }
}

/// The added files and the scripts. A file has no version, so the start of its digest stands for one.
fn file_components(record: &CustomizationRecord) -> Vec<Component> {
    let file_component = |name: &str, sha256: &str, reference: String| Component {
        hashes: hashes(Some(sha256.to_owned())),
        ..component("file", name, sha256.get(..12).unwrap_or(sha256), reference)
    };
    let files =
        (record.files.iter()).map(|file| file_component(&file.path, &file.sha256, format!("file:{}", file.path)));
    let scripts = (record.scripts.iter().enumerate())
        .map(|(index, script)| file_component(&script.name, &script.sha256, format!("script:{index}:{}", script.name)));
    files.chain(scripts).collect()
}

fn crate_url(id: &CrateId) -> String {
    format!("pkg:cargo/{}@{}", percent_encode(&id.name), percent_encode(&id.version))
}

fn hashes(sha256: Option<String>) -> Vec<Hash> {
    let hash = |content| Hash {
        alg: "SHA-256",
        content,
    };
    sha256.map(hash).into_iter().collect()
}

fn expression(expression: String) -> Licence {
    Licence { expression }
}

/// A version 8 UUID derived from the image's checksum, so that it is stable for an image.
fn serial_number(sha256: &str) -> String {
    let digits: String = sha256.chars().take(32).collect();
    let part = |from: usize, to: usize| digits.get(from..to).unwrap_or_default();
    format!(
        "urn:uuid:{}-{}-8{}-8{}-{}",
        part(0, 8),
        part(8, 12),
        part(13, 16),
        part(17, 20),
        part(20, 32)
    )
}

/// Percent-encoding for package URLs: a colon is kept, a plus sign is encoded.
fn percent_encode(text: &str) -> PercentEncode<'_> {
    const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'.')
        .remove(b'-')
        .remove(b'_')
        .remove(b'~')
        .remove(b':');
    utf8_percent_encode(text, ENCODED)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::{Value, json};

    use super::*;
    use crate::artifacts::crates::Crate;
    use crate::artifacts::manifest::{ImageFile, ImageFormat};

    const DIGEST: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

    fn id(name: &str, version: &str) -> CrateId {
        CrateId {
            name: name.to_owned(),
            version: version.to_owned(),
        }
    }

    fn linked(version: &str, needs: &[(&str, &str)]) -> LinkedCrates {
        let needs: BTreeSet<CrateId> = needs.iter().map(|(name, of)| id(name, of)).collect();
        let described = |id: &CrateId| Crate {
            licence: Some("MIT OR Apache-2.0".to_owned()),
            sha256: Some(DIGEST.to_owned()),
            dependencies: if id.name == "log" {
                BTreeSet::new()
            } else {
                needs.iter().filter(|id| id.name == "log").cloned().collect()
            },
        };
        LinkedCrates {
            version: version.to_owned(),
            is_complete: needs.len() > 1,
            crates: needs.iter().map(|id| (id.clone(), described(id))).collect(),
            dependencies: needs,
        }
    }

    fn sample_sbom() -> Value {
        let program = || BinaryInfo {
            version: "x 0.1.0".to_owned(),
            sha256: DIGEST.to_owned(),
            bytes: 1,
        };
        let manifest = Manifest {
            schema: 2,
            name: "holdfast-single".to_owned(),
            image_id: None,
            image_version: None,
            files: vec![ImageFile {
                file: "holdfast-single.qcow2".to_owned(),
                format: ImageFormat::Qcow2,
                sha256: DIGEST.to_owned(),
                bytes: 1,
            }],
            disk_bytes: 8 << 30,
            suite: "bookworm".to_owned(),
            architecture: "amd64".to_owned(),
            created: 951_782_400,
            server: program(),
            provisioner: program(),
            packages: vec![Package {
                name: "libstdc++6".to_owned(),
                version: "1:12.2.0-14+deb12u1".to_owned(),
                architecture: "amd64".to_owned(),
                source: Some("gcc-12".to_owned()),
                source_version: None,
                distribution: None,
            }],
            boot_loader: crate::artifacts::manifest::packages(
                "Package: grub-pc-bin\nVersion: 2.12-1\nArchitecture: amd64\nSource: grub2\nDistribution: ubuntu/noble",
            ),
            customization: None,
        };
        let server = linked("0.1.0", &[("log", "0.4.1"), ("raft", "0.7.0")]);
        let provisioner = linked("0.1.0", &[("log", "0.4.1")]);
        let text = describe(&(&manifest).into(), &server, &provisioner).json();
        serde_json::from_str(&text).expect("it is JSON")
    }

    #[test]
    fn package_url_includes_the_source_package() {
        let sbom = sample_sbom();
        let components = sbom["components"].as_array().expect("there are some");
        let package = components
            .iter()
            .find(|component| component["name"] == "libstdc++6")
            .expect("it is there");
        assert_eq!(
            package["purl"],
            "pkg:deb/debian/libstdc%2B%2B6@1:12.2.0-14%2Bdeb12u1?arch=amd64&distro=bookworm&upstream=gcc-12"
        );
        assert_eq!(package["supplier"]["name"], "Debian");
        let property =
            |name: &str, value: &str| json!({ "name": format!("aquasecurity:trivy:{name}"), "value": value });
        let expected = [
            property("SrcName", "gcc-12"),
            property("SrcEpoch", "1"),
            property("SrcVersion", "12.2.0"),
            property("SrcRelease", "14+deb12u1"),
        ];
        assert_eq!(package["properties"], json!(expected));
        let grub = "pkg:deb/ubuntu/grub-pc-bin@2.12-1?arch=amd64&distro=noble&upstream=grub2";
        assert!(components.iter().any(|component| component["purl"] == grub));
    }

    #[test]
    fn shared_crate_is_listed_once_with_licence_and_hash() {
        let sbom = sample_sbom();
        let components = sbom["components"].as_array().expect("there are some");
        let logs: Vec<_> = components
            .iter()
            .filter(|component| component["name"] == "log")
            .collect();
        let expected = json!({
            "type": "library", "bom-ref": "pkg:cargo/log@0.4.1", "name": "log", "version": "0.4.1",
            "hashes": [{ "alg": "SHA-256", "content": DIGEST }],
            "licenses": [{ "expression": "MIT OR Apache-2.0" }], "purl": "pkg:cargo/log@0.4.1",
        });
        assert_eq!(logs, [&expected]);
    }

    #[test]
    fn dependency_graph_refers_only_to_known_components() {
        let sbom = sample_sbom();
        let mut known: BTreeSet<&str> = sbom["components"]
            .as_array()
            .expect("there are some")
            .iter()
            .filter_map(|component| component["bom-ref"].as_str())
            .collect();
        known.insert("image:holdfast-single");
        let dependencies = sbom["dependencies"].as_array().expect("there are some");
        for dependency in dependencies {
            let on = dependency["dependsOn"].as_array().expect("a list");
            for reference in on.iter().chain([&dependency["ref"]]) {
                assert!(known.contains(reference.as_str().unwrap_or_default()));
            }
        }
        assert_eq!(dependencies[0]["ref"], "image:holdfast-single");
        assert_eq!(dependencies[0]["dependsOn"].as_array().map(Vec::len), Some(3));
    }

    #[test]
    fn incomplete_crate_list_is_marked() {
        let expected = json!([{ "aggregate": "incomplete", "dependencies": ["program:provision@0.1.0"] }]);
        assert_eq!(sample_sbom()["compositions"], expected);
    }

    #[test]
    fn serial_number_and_timestamp_are_deterministic() {
        let sbom = sample_sbom();
        assert_eq!(sbom["serialNumber"], "urn:uuid:01234567-89ab-8def-8123-456789abcdef");
        assert_eq!(sbom["metadata"]["timestamp"], "2000-02-29T00:00:00Z");
        assert_eq!(sbom, sample_sbom());
    }
}
